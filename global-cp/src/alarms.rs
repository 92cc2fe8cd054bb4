//! Tells the person on call about bad calls, failed checks and rollbacks.
//!
//! ```text
//! zones, checks ──> [`problems`] ──> [`tracker`] ──> [`ledger`] in the store ──> [`delivery`] ──> Alertmanager, Slack
//!                        '─────────> [`routes`] <──────'
//! ```
//! Invariants:
//! - The store holds which alarms are open, and what each receiver has accepted. So a new leader neither repeats nor forgets a message.
//! - A message is recorded after it was sent. If the leader dies between the two, the message is sent twice.
//! - Each receiver has a task of its own, and nothing else waits for that task.
//! - Without a receiver, a silence and an acknowledged alarm, nothing runs in the background.

mod delivery;
mod ledger;
mod messages;
mod problems;
mod receiver;
mod routes;
mod settings;
mod silences;
#[cfg(test)]
mod tests;
mod tracker;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::Context as _;
use futures::future::join3;
use tokio::sync::watch;
use tracing::{debug, warn};
use ursa_backend::{ApiBackend, ReadFreshness};
use ursa_diagnosis::{CheckFinding, CheckStatus, FindingSubject, listed};
use ursa_model::{Kind, Timestamp};
use ursa_plane::{ControlPlane, ControlPlaneProcess};
use ursa_questions::{question, survey::ZoneReplies};
use ursa_rest::{Error, SelfCheckSource};
use ursa_runtime::{CancellationToken, heartbeat, tasks::TaskExitPolicy};
use ursa_state::{Changeset, RequestId, ResourceCatalog, Revision, StoreView};

pub use self::settings::NotificationsConfig;
use self::{
    delivery::Delivery,
    ledger::Ledger,
    problems::{NodeReport, Observation},
    receiver::Receiver,
    settings::Selectors,
    tracker::Tracker,
};

/// Maximum number of attempts to change the ledger while others change it too.
const MAX_ATTEMPTS: usize = 32;
/// The actor of the control plane's own writes to the ledger.
const ACTOR: &str = "alarms";

/// The state that the tasks and the routes share.
struct Alarms {
    plane: ControlPlane,
    own_state: SelfCheckSource,
    node: u64,
    receivers: Vec<Arc<Receiver>>,
    interval: Duration,
    settle: Duration,
    /// The alarms that say that this node cannot use the store, and so are only in memory. Each pass wakes the subscribers.
    unstored: watch::Sender<Ledger>,
}

/// Starts the tasks that track and send alarms, and adds their routes and their check to the API. `gui` is the URL for links.
pub(crate) fn start(host: &ControlPlaneProcess, node: u64, settings: &NotificationsConfig, gui: &str) -> anyhow::Result<()> {
    let mut receivers = Vec::new();
    for (name, receiver) in &settings.receivers {
        let receiver = Receiver::new(name, receiver, gui).with_context(|| format!("notifications.receivers.{name}"))?;
        receivers.push(Arc::new(receiver));
    }
    let alarms = Arc::new(Alarms {
        plane: host.plane.clone(),
        own_state: host.self_check_source(),
        node,
        receivers,
        interval: settings.interval,
        settle: settings.settle,
        unstored: watch::Sender::default(),
    });
    for receiver in &alarms.receivers {
        let delivery = Delivery::new(alarms.clone(), receiver.clone());
        host.tasks.spawn("notifications", TaskExitPolicy::Shutdown, |cancel| async move {
            cancel.run_until_cancelled(Box::pin(delivery.run(&cancel))).await;
            cancel.cancelled().await;
        });
    }
    let store = host.plane.store.clone();
    host.check_records::<Ledger>();
    host.add_check("notifications", move || failing_receivers(Ledger::read(&store.view())));
    let (plane, selectors) = (host.plane.clone(), alarms.selectors());
    host.add_check("receivers", move || idle_selectors(&selectors, &plane.source().peek()));
    host.add_routes(routes::routes(&alarms));
    host.tasks.spawn("alarms", TaskExitPolicy::Shutdown, |cancel| async move {
        cancel.run_until_cancelled(Box::pin(alarms.track(&cancel))).await;
        // If the store has shut down, the process is about to exit.
        cancel.cancelled().await;
    });
    Ok(())
}

fn idle_selectors(selectors: &Selectors, catalog: &ResourceCatalog) -> Vec<CheckFinding> {
    let advice = "Correct `notifications.receivers` of the global control plane; `ursactl get services -A` lists the names";
    let found = selectors.iter().filter_map(|(name, selector)| {
        Some(
            CheckFinding::new(CheckStatus::Warning, selector.warning(name, catalog)?, advice)
                .about(FindingSubject::named("Receiver", name)),
        )
    });
    found.collect()
}

fn failing_receivers(ledger: Result<Ledger, Error>) -> Vec<CheckFinding> {
    let advice = "Ursa keeps trying. Check `notifications.receivers` of the global control plane, then run `ursactl alarms test`";
    // The check `records` reports an unreadable ledger.
    let Ok(ledger) = ledger else { return Vec::new() };
    let failing = ledger.failures.iter().map(|(name, why)| {
        CheckFinding::new(CheckStatus::Warning, format!("Notifications do not reach {name}: {why}"), advice)
            .about(FindingSubject::named("Receiver", name))
    });
    let all: BTreeSet<String> = ledger.nodes.values().flat_map(|node| node.receivers.clone()).collect();
    let lacking = ledger.nodes.iter().filter(|(_, node)| node.receivers != all).map(|(id, node)| {
        let message = format!(
            "While node {id} leads, nothing is sent to {}",
            listed(all.difference(&node.receivers))
        );
        CheckFinding::new(CheckStatus::Warning, message, "Give all nodes the same `notifications.receivers`")
            .about(FindingSubject::named("Node", &id.to_string()))
    });
    failing.chain(lacking).collect()
}

impl Alarms {
    async fn catalog(&self, freshness: ReadFreshness) -> Result<ResourceCatalog, Error> {
        self.plane.catalog(freshness).await.map_err(|why| Error::unavailable(&why))
    }

    /// Runs the checks here and in all zones, and returns what is wrong now.
    async fn observe(&self, catalog: &ResourceCatalog) -> Result<Observation, Error> {
        let zones = self.plane.respondent().ok_or_else(|| Error::try_later("this node is starting"))?;
        let (evidence, own, zones) = Box::pin(join3(
            ursa_rest::health_evidence(&self.plane, catalog, None, None, Some(ursa_traffic::TrafficQuery::default())),
            (self.own_state)(),
            ZoneReplies::ask(&*zones, question::HealthFindingsQuery { mesh: None }),
        ))
        .await;
        let (evidence, nodes) = (evidence?, Ledger::read(&catalog.durable)?.nodes);
        let observed = tokio::task::spawn_blocking(move || Observation::of(&evidence, &own, &zones, nodes)).await;
        observed.map_err(|_| Error::internal("Could not judge the health"))
    }

    /// Changes the stored ledger. `change` runs again if another write came between. Nothing is written if it changes nothing.
    async fn update<T>(&self, actor: &str, mut change: impl FnMut(&mut Ledger) -> Result<T, Error>) -> Result<(T, Revision), Error> {
        for _ in 0..MAX_ATTEMPTS {
            let view = self.catalog(ReadFreshness::Linearizable).await?.durable;
            let before = Ledger::read(&view)?;
            let mut ledger = before.clone();
            let result = change(&mut ledger)?;
            if ledger == before {
                return Ok((result, view.revision()));
            }
            let id = RequestId(uuid::Uuid::new_v4().as_u128());
            let mut set = Changeset::atomic(id, Timestamp::now(), vec![ledger.write(&view)?]);
            set.actor = actor.to_owned();
            let applied = ApiBackend::propose(&self.plane, set).await;
            let applied = applied.map_err(|why| ursa_rest::propose_error(&why, id))?;
            if applied.rejected.is_none() {
                return Ok((result, applied.revision));
            }
        }
        Err(Error::try_later("the alarms change too quickly"))
    }

    fn selectors(&self) -> Selectors {
        self.receivers
            .iter()
            .map(|receiver| (receiver.name.clone(), receiver.selector.clone()))
            .collect()
    }

    /// Opens and resolves alarms, at each interval and at once after a rollback. Returns when the store shuts down.
    async fn track(&self, cancel: &CancellationToken) {
        let mut views = self.plane.store.subscribe_to(&[Kind::Config, Kind::Rollout]);
        let mut ticker = heartbeat::every(self.interval, cancel);
        let (mut leading, mut of_store) = (None, Tracker::new(self.settle, self.selectors()));
        let mut has_failed = false;
        let has_work = |view: &StoreView| !self.receivers.is_empty() || Ledger::is_stored(view);
        while views.wait_for(has_work).await.is_ok() {
            let rollback = problems::last_rollback(&self.plane.store.view());
            let failure = self.pass(&mut leading).await.err();
            match &failure {
                Some(error) if has_failed => debug!(%error, "alarms still cannot be tracked"),
                Some(error) => warn!(%error, "alarms cannot be tracked"),
                None => {}
            }
            has_failed = failure.is_some();
            let seen = Observation::of_store(self.node, failure.as_ref());
            self.unstored.send_modify(|ledger| {
                of_store.advance(ledger, &seen, Timestamp::now());
                ledger.prune(&self.selectors(), Timestamp::now());
            });
            // A corrected rollout can replace a rolled back one before the next interval.
            let rolled_back = async { views.wait_for(|view| problems::last_rollback(view) > rollback).await.is_ok() };
            let goes_on = tokio::select! { ticked = ticker.tick() => ticked, is_open = rolled_back => is_open };
            if !goes_on {
                return;
            }
        }
    }

    /// Stores this node's report, and updates the alarms if this node leads. `leading` has the tracker of a term.
    async fn pass(&self, leading: &mut Option<(u64, Tracker)>) -> Result<(), Error> {
        let own = (self.own_state)().await;
        let report = NodeReport::new(self.selectors().into_keys().collect(), &own, Timestamp::now());
        let members = Vec::from_iter(own.cluster.iter().flat_map(|cluster| &cluster.members).map(|member| member.id));
        let add_report = |ledger: &mut Ledger| {
            ledger.report(self.node, &report, &members);
            Ok(())
        };
        self.update(ACTOR, add_report).await?;
        let catalog = self.catalog(ReadFreshness::Linearizable).await?;
        let Some((_, term)) = self.plane.lead().await else { return Ok(()) };
        leading.take_if(|(known, _)| *known != term);
        let (_, tracker) = leading.get_or_insert_with(|| (term, Tracker::new(self.settle, self.selectors())));
        let has_receivers = !self.receivers.is_empty();
        let seen = match has_receivers || Ledger::read(&catalog.durable)?.open().next().is_some() {
            true => Some(self.observe(&catalog).await?),
            false => None,
        };
        let advance = |ledger: &mut Ledger| {
            if let Some(seen) = &seen {
                tracker.advance(ledger, seen, Timestamp::now());
            }
            ledger.prune(&self.selectors(), Timestamp::now());
            Ok(())
        };
        self.update(ACTOR, advance).await.map(drop)
    }
}
