//! Records the events of this control plane in the node's own database, and reads them for `GET /events`.
//!
//! Other parts of the process report events, and never wait for them to be recorded. The submodules derive further events from stored
//! resources, from the reported state of zones and proxies, and from the state of the other nodes. Every node of a global control plane has
//! these inputs, so all nodes have the same events.

use std::{fmt, sync::Arc};

use futures::future::BoxFuture;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter},
};
use tokio::sync::watch;
use tracing::debug;
use ursa_backend::StoreUnavailable;
use ursa_runtime::{
    SharedMetricsRegistry,
    error::ErrorChain,
    tasks::{TaskExitPolicy, TaskGroup},
};
use ursa_state::events::{EventFilter, EventReason, EventRecorder, EventSubject, NewEvent, StoredEvent};
use ursa_store::{
    Store,
    local::{self, events::EventLog},
};

use crate::config;

pub(crate) mod forward;
mod nodes;
mod resources;
pub(crate) mod zones;

/// Gives the REST API read access to the event log.
pub(crate) struct EventReader {
    log: EventLog,
    /// Owns the tasks of clients that follow the events.
    tasks: TaskGroup,
}

impl ursa_backend::EventLogReader for EventReader {
    fn older(&self, filter: EventFilter, than: Option<u64>, limit: usize) -> BoxFuture<'_, Result<Vec<StoredEvent>, StoreUnavailable>> {
        Box::pin(async move { self.log.older(filter, than, limit).await.map_err(|error| unavailable(&error)) })
    }

    fn newer(&self, filter: EventFilter, than: u64, limit: usize) -> BoxFuture<'_, Result<(Vec<StoredEvent>, u64), StoreUnavailable>> {
        Box::pin(async move { self.log.newer(filter, than, limit).await.map_err(|error| unavailable(&error)) })
    }

    fn newest(&self) -> watch::Receiver<u64> {
        self.log.newest()
    }

    fn tasks(&self) -> &TaskGroup {
        &self.tasks
    }
}

fn unavailable(error: &local::Error) -> StoreUnavailable {
    debug!(error = %ErrorChain(error), "the events cannot be read");
    StoreUnavailable {
        reason: "the events of this node cannot be read at the moment",
        leader: None,
    }
}

/// Counts the reports that were recorded and those that were lost.
#[derive(Debug)]
struct Counts(EventRecorder);

impl Collector for Counts {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let (recorded, lost) = self.0.counts();
        for (name, help, value) in [
            ("events_recorded", "Events that were submitted for storage", recorded),
            ("events_lost", "Events that were not kept: too many at once, or no disk space", lost),
        ] {
            let metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            ConstCounter::new(value).encode(metric)?;
        }
        Ok(())
    }
}

/// The inputs for starting the event log: store, configuration, metrics registry and task groups.
pub(crate) struct Parts<'a> {
    pub(crate) store: &'a Store,
    pub(crate) config: &'a config::EventsConfig,
    pub(crate) node: u64,
    pub(crate) zone: &'a str,
    pub(crate) registry: &'a SharedMetricsRegistry,
    /// Task group for the clients that stream events. At shutdown, these tasks stop together with those of other clients.
    pub(crate) front: &'a TaskGroup,
    /// Task group for the tasks that write events. At shutdown, these tasks stop last.
    pub(crate) back: &'a TaskGroup,
}

/// Starts recording events, if events are enabled in the configuration and the node has a local database.
pub(crate) fn keep(parts: &Parts<'_>) -> (EventRecorder, Option<Arc<EventReader>>) {
    let (recorder, reports) = EventRecorder::in_zone(parts.zone);
    parts.registry.lock().register_collector(Box::new(Counts(recorder.clone())));
    let (Some(keep), Some(local)) = (parts.config.keep(), parts.store.local()) else {
        return (recorder, None);
    };
    let log = EventLog::new(local.clone(), parts.node, keep);
    let (writing, counted) = (log.clone(), recorder.clone());
    parts
        .back
        .spawn("events", TaskExitPolicy::Ignore, |cancel| writing.run(counted, reports, cancel));
    let started = format!("version {} was started", env!("CARGO_PKG_VERSION"));
    recorder.record(NewEvent::new(EventReason::NodeStarted, EventSubject::node(parts.node), started));
    let (store, told, to) = (parts.store.clone(), log.clone(), recorder.clone());
    parts.back.spawn("events-of-resources", TaskExitPolicy::Ignore, |cancel| {
        resources::watch(store, told, to, cancel)
    });
    if let Some(peers) = parts.store.peers() {
        let (store, peers, to) = (parts.store.clone(), peers.clone(), recorder.clone());
        parts.back.spawn("events-of-nodes", TaskExitPolicy::Ignore, |cancel| {
            nodes::watch(store, peers, to, cancel)
        });
    }
    let kept = EventReader {
        log,
        tasks: parts.front.clone(),
    };
    (recorder, Some(Arc::new(kept)))
}
