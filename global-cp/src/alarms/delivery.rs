//! The task that brings one receiver up to date with the ledger. It has no queue: a receiver that was down gets each alarm's newest state.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use tracing::{debug, info, warn};
use ursa_backend::ReadFreshness;
use ursa_model::{Kind, Timestamp};
use ursa_runtime::{Backoff, CancellationToken, lease::Deadline};

use super::{
    ACTOR, Alarms,
    ledger::{Ledger, Record},
    messages::ALERT_LASTS,
    receiver::Receiver,
    settings::Format,
};

/// Minimum time between two requests. Slack allows a webhook one message a second.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum time between two attempts to reach a receiver that fails.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Alertmanager forgets its alerts when it restarts, so they are repeated at this interval.
const REPEAT: Duration = Duration::from_secs(30);
/// For how many milliseconds a resolved alert is still repeated, as Alertmanager expects of its clients.
const REPEAT_RESOLVED: u64 = 5 * 60 * 1000;

/// The state of the task for one receiver.
pub(super) struct Delivery {
    alarms: Arc<Alarms>,
    receiver: Arc<Receiver>,
    /// The versions that the receiver has accepted and the store lacks, by the id and the opening time of the alarm. They keep a message
    /// from being repeated while the store takes no writes.
    unrecorded: BTreeMap<(String, Timestamp), (u32, Timestamp)>,
    /// Why the last request failed.
    failure: Option<String>,
    repeat: Deadline,
    /// The end of the pause that the receiver has asked for.
    retry_after: Deadline,
    /// How often the receiver has refused the message of an alarm, by its id. Other messages go first.
    refusals: BTreeMap<String, u32>,
    /// When to look for the alerts that a restore has left in an Alertmanager. By then, the problems that last have new alarms.
    orphans: Option<Deadline>,
}

impl Delivery {
    pub(super) fn new(alarms: Arc<Alarms>, receiver: Arc<Receiver>) -> Self {
        Self {
            orphans: (receiver.format == Format::Alertmanager).then(|| Deadline::after(2 * (alarms.settle + alarms.interval))),
            retry_after: Deadline::after(Duration::ZERO),
            refusals: BTreeMap::new(),
            alarms,
            receiver,
            unrecorded: BTreeMap::new(),
            failure: None,
            repeat: Deadline::after(Duration::ZERO),
        }
    }

    /// Sends what is due after each change of the ledger and after each pass. Returns when the store shuts down.
    pub(super) async fn run(mut self, cancel: &CancellationToken) {
        let (mut views, mut passes) = (
            self.alarms.plane.store.subscribe_to(&[Kind::Config]),
            self.alarms.unstored.subscribe(),
        );
        let mut backoff = Backoff::new(PAUSE, MAX_BACKOFF);
        loop {
            self.retry_after.passed().await;
            let stored = self.ledger_if_leader().await;
            if let Some(ledger) = &stored {
                self.refusals.retain(|id, _| ledger.records.iter().any(|record| record.id == *id));
                self.end_orphans(ledger).await;
            }
            let leads = stored.is_some();
            let due = self.due(stored.unwrap_or_default());
            self.send(&due).await;
            self.record(leads).await;
            if self.failure.is_none() {
                backoff.reset();
            } else if !backoff.wait(cancel).await {
                return;
            }
            if !due.is_empty() {
                Deadline::after(PAUSE).passed().await;
            } else if tokio::select! { changed = views.changed() => changed, passed = passes.changed() => passed }.is_err() {
                return;
            }
        }
    }

    /// Reads the ledger with a quorum, so that a deposed leader sends nothing.
    async fn ledger_if_leader(&self) -> Option<Ledger> {
        self.alarms.plane.lead().await?;
        let catalog = self.alarms.catalog(ReadFreshness::Linearizable).await.ok()?;
        self.alarms.plane.lead().await?;
        Ledger::read(&catalog.durable).ok()
    }

    /// After a restore, ends the alerts of the alarms that the backup lacks. They would otherwise fire until they expire.
    async fn end_orphans(&mut self, ledger: &Ledger) {
        if self.orphans.take_if(|due| due.has_passed()).is_none() {
            return;
        }
        let origin = self
            .alarms
            .plane
            .store
            .view()
            .origin()
            .map(|origin| (origin.history.to_string(), origin.at));
        if let Some((history, _)) = origin.filter(|(_, at)| Timestamp::now().0 < at.0 + ALERT_LASTS)
            && let Err(failure) = self.receiver.end_orphans(&history, &ledger.records).await
        {
            debug!(
                receiver = self.receiver.name,
                reason = failure.reason,
                "cannot resolve the alerts from before the restore yet"
            );
            self.orphans = Some(Deadline::after(REPEAT));
        }
    }

    /// Returns the alarms for the next request.
    fn due(&self, mut ledger: Ledger) -> Vec<Record> {
        ledger.records.extend(self.alarms.unstored.borrow().records.iter().cloned());
        self.mark_sent(&mut ledger);
        ledger
            .records
            .retain(|record| record.is_for(&self.receiver.name, &self.receiver.selector));
        let (all, now) = (ledger.records.into_iter(), Timestamp::now());
        let is_unsent = |record: &Record| !record.is_sent_to(&self.receiver.name);
        let is_repeated = |record: &Record| record.ended.is_none_or(|ended| now.0 < ended.0 + REPEAT_RESOLVED);
        let urgency = |record: &Record| {
            (
                self.refusals.get(&record.id).copied(),
                Reverse(record.description.severity),
                record.opened,
            )
        };
        match self.receiver.format {
            Format::Slack => Vec::from_iter(all.filter(is_unsent).min_by_key(urgency)),
            Format::Alertmanager if !self.repeat.has_passed() && !all.as_slice().iter().any(is_unsent) => Vec::new(),
            Format::Alertmanager => all.filter(|record| is_unsent(record) || is_repeated(record)).collect(),
        }
    }

    async fn send(&mut self, due: &[Record]) {
        if due.is_empty() {
            self.failure = None;
            return;
        }
        let history = self.alarms.plane.store.view().history_id().to_string();
        let (receiver, failure) = (self.receiver.name.as_str(), self.receiver.send(due, &history).await.err());
        let failure = failure.map(|failure| {
            self.retry_after.renew(failure.retry_after);
            for record in due.iter().filter(|_| failure.is_refusal) {
                *self.refusals.entry(record.id.clone()).or_default() += 1;
            }
            failure.reason
        });
        match &failure {
            Some(reason) if failure != self.failure => warn!(receiver, reason, "cannot deliver a notification: trying again"),
            Some(_) => {}
            None => {
                for record in due.iter().filter(|record| !record.is_sent_to(receiver)) {
                    info!(
                        receiver,
                        alarm = record.id,
                        resolved = record.ended.is_some(),
                        "a notification was sent"
                    );
                    self.unrecorded
                        .insert((record.id.clone(), record.opened), (record.version, Timestamp::now()));
                    self.refusals.remove(&record.id);
                }
                self.repeat.renew(REPEAT);
            }
        }
        self.failure = failure;
    }

    fn mark_sent(&self, ledger: &mut Ledger) {
        for record in &mut ledger.records {
            if let Some((version, at)) = self.unrecorded.get(&(record.id.clone(), record.opened)) {
                record.mark_sent(&self.receiver.name, *version, *at);
            }
        }
    }

    /// Stores what the receiver has accepted. The leader also stores whether the receiver fails, so that every node can show it.
    async fn record(&mut self, leads: bool) {
        if !leads && self.unrecorded.is_empty() {
            return;
        }
        self.alarms.unstored.send_if_modified(|ledger| {
            self.mark_sent(ledger);
            false
        });
        let name = &self.receiver.name;
        let change = |ledger: &mut Ledger| {
            self.mark_sent(ledger);
            if leads {
                ledger.failures.remove(name);
                ledger.failures.extend(self.failure.clone().map(|why| (name.clone(), why)));
            }
            Ok(())
        };
        match self.alarms.update(ACTOR, change).await {
            Ok(_) => self.unrecorded.clear(),
            Err(error) => debug!(receiver = name, %error, "the sent notifications cannot be recorded yet"),
        }
    }
}
