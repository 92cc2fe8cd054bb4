//! The methods of `ControlPlaneProcess` that support zone sync: for the KDS server at a global control plane, and for the KDS client at a zone.

use std::sync::Arc;

use tokio::sync::watch;
use ursa_backend::ApiBackend;
use ursa_model::ZoneName;
use ursa_runtime::{tasks::TaskExitPolicy, throttle::LogThrottle};
use ursa_sync::{KdsClientStatus, ZoneAuth, client::EventUploader, events::ZoneEventListener, quotas::QuotaGrantor};

use super::ControlPlaneProcess;
use crate::{
    cluster::StoreQuorum,
    events::{
        forward::{self, FromZones},
        zones,
    },
    questions::ZoneQuestions,
    rollouts,
};

impl ControlPlaneProcess {
    /// Returns the cluster state that the KDS server needs: whether this node is in contact with a Raft quorum, and which node serves each
    /// zone stream. Returns `None` in a zone.
    pub fn group(&self) -> Option<ursa_sync::GlobalNodeGroup> {
        let group = self.group.as_ref()?;
        Some(ursa_sync::GlobalNodeGroup {
            quorum: Arc::new(StoreQuorum(self.plane.store.quorum_contact())),
            claims: group.claims().clone(),
        })
    }

    /// Exposes pending deletions in the REST API, where administrators can confirm or cancel them.
    pub fn show_pending_deletions(&self, deletions: ursa_sync::DeletionRegistry) {
        let (watched, to) = (deletions.clone(), self.events.clone());
        self.tasks.spawn("events-of-deletions", TaskExitPolicy::Ignore, |cancel| {
            zones::watch_deletions(watched, to, cancel)
        });
        self.pending_deletions.set(deletions);
    }

    /// Lets the REST API forward queries about a proxy to the proxy's zone. This also works if that zone is connected to another node.
    pub fn ask_zones(&self, lines: ursa_sync::server::DiagnosticQueryStreams) {
        let questions = ZoneQuestions::new(lines, self.plane.store.clone());
        if let Some(group) = &self.group {
            group.serve_questions(questions.clone());
        }
        self.plane.answer_questions(Arc::new(questions));
    }

    /// Advances rollouts and CA rotations whenever this node is the leader.
    pub fn supervise_rollouts(&self) {
        let plane = self.plane.clone();
        self.tasks
            .spawn("rollouts", TaskExitPolicy::Shutdown, |cancel| rollouts::run(plane, cancel));
    }

    /// Returns the quotas that all zones share. The Raft leader of the global control plane counts their use.
    pub fn quotas(&self) -> Arc<dyn QuotaGrantor> {
        Arc::new(self.quotas.clone())
    }

    /// Returns the listener that receives events from zones and records them on every node of the global control plane.
    pub fn events_of_zones(&self) -> Arc<dyn ZoneEventListener> {
        Arc::new(FromZones {
            recorder: self.events.clone(),
            store: self.plane.store.clone(),
        })
    }

    /// Forwards this zone's warnings to the global.
    pub fn forward_warnings(&self, zone: &ZoneName, global: EventUploader) {
        let Some(events) = self.plane.events() else { return };
        let (zone, store) = (zone.clone(), self.plane.store.clone());
        self.tasks.spawn("events-for-global", TaskExitPolicy::Ignore, |cancel| {
            forward::run(events, global, store, zone, cancel)
        });
    }

    /// Wraps `auth` so that each refused zone is reported as an event.
    pub fn watch_refusals(&self, auth: impl ZoneAuth) -> Arc<dyn ZoneAuth> {
        Arc::new(zones::Watched {
            auth,
            recorder: self.events.clone(),
            refusals: LogThrottle::default(),
        })
    }

    /// Reports the state of the zone's connection to the global.
    pub fn watch_global(&self, zone: &ZoneName, status: watch::Receiver<KdsClientStatus>) {
        let (zone, to) = (zone.to_string(), self.events.clone());
        self.tasks.spawn("events-of-global", TaskExitPolicy::Ignore, |cancel| {
            zones::watch_global(status, zone, to, cancel)
        });
    }
}
