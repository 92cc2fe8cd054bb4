//! Events: human-readable records of what happened to a proxy, a zone, a node, a certificate or a resource. All parts of a control plane report them
//! into a bounded queue, from which they are stored.
//!
//! Invariants: reporting never blocks. Reports that do not fit into the queue are counted. An event names resources but contains none of their
//! content.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use ursa_model::{Kind, Labels, ResourceKey, Timestamp, hash::is_hashed_from};

mod reasons;

pub use reasons::{EventReason, EventSeverity};

/// Capacity of the queue of reports that wait to be stored. Reporters never wait for the disk, so reports are dropped while the queue is
/// full.
const QUEUE: usize = 4_096;
/// Maximum message length, in characters. Envoy's reason for rejecting a configuration may name hundreds of resources.
const MAX_MESSAGE: usize = 2_048;
/// Maximum length of a subject's name, in characters. A limit is needed because the name may come from a rejected peer, which can send any
/// text.
const MAX_NAME: usize = 253;
/// The subject kind for a node of the control plane. The subject's name is the node's id.
pub const NODE: &str = "Node";
/// The subject kind for a user of the API. Only administrators see these events.
pub const USER: &str = "User";

/// What an event is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Subject")]
pub struct EventSubject {
    /// The kind of a resource, [`NODE`] or [`USER`].
    #[serde(default)]
    pub kind: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    /// The name of the subject. It is empty if the event is about many resources of the kind.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
}

impl EventSubject {
    /// A node of the control plane.
    pub fn node(id: u64) -> Self {
        Self {
            kind: NODE.to_owned(),
            name: id.to_string(),
            ..Self::default()
        }
    }

    pub fn user(name: &str) -> Self {
        Self {
            kind: USER.to_owned(),
            name: name.chars().take(MAX_NAME).collect(),
            ..Self::default()
        }
    }

    /// The subject for a zone. The zone need not exist.
    pub fn zone(name: &str) -> Self {
        Self::named(Kind::Zone, "", name)
    }

    /// The subject for a resource that need not exist. Truncates `mesh` and `name`, because they may come from a client.
    pub fn named(kind: Kind, mesh: &str, name: &str) -> Self {
        let short = |text: &str| text.chars().take(MAX_NAME).collect();
        Self {
            kind: kind.name().to_owned(),
            mesh: short(mesh),
            name: short(name),
        }
    }

    /// Whether the subject is a resource that was synced from another control plane, where it is called `name`. The local name differs,
    /// because zone sync appends a hash to it.
    fn has_original_name(&self, name: &str) -> bool {
        is_hashed_from(&self.name, name) && self.kind.parse::<Kind>().is_ok_and(|kind| kind.descriptor().hashed)
    }
}

impl From<&ResourceKey> for EventSubject {
    fn from(key: &ResourceKey) -> Self {
        Self::named(key.kind(), key.mesh(), key.name())
    }
}

/// The facts of an event that programs read, so that none has to parse the message. Events of versions before 0.5 have no details.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct EventDetails {
    /// The workload of a lost proxy.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub workload: String,
    /// Whether a lost proxy was a zone ingress.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ingress: bool,
    /// The labels of a lost proxy. Empty if they are too long, and before 0.6.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The address of the machine whose clock differs. Empty for the clock of the zone control plane.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub machine: String,
    /// When a proxy started from its stored configuration, in milliseconds since 1970, by the proxy's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<u64>,
    /// When that proxy had last written its stored configuration, in the same unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written: Option<u64>,
}

/// An event as its source reports it, before it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    pub at: Timestamp,
    pub reason: EventReason,
    pub severity: EventSeverity,
    pub subject: EventSubject,
    /// The zone that the event belongs to. Empty if it belongs to none.
    pub zone: String,
    pub revision: Option<u64>,
    pub message: String,
    pub details: Option<EventDetails>,
    /// Number of occurrences since the last report.
    pub times: u64,
}

impl NewEvent {
    /// Creates a report of something that happened once, at the current time.
    pub fn new(reason: EventReason, subject: EventSubject, message: impl AsRef<str>) -> Self {
        Self {
            at: Timestamp::now(),
            reason,
            severity: reason.severity(),
            subject,
            zone: String::new(),
            revision: None,
            message: message.as_ref().chars().take(MAX_MESSAGE).collect(),
            details: None,
            times: 1,
        }
    }

    /// Raises the severity to `Warning`, whatever the default of the reason is.
    #[must_use]
    pub fn warning(mut self) -> Self {
        self.severity = EventSeverity::Warning;
        self
    }

    #[must_use]
    pub fn in_zone(mut self, zone: &str) -> Self {
        self.zone = zone.chars().take(MAX_NAME).collect();
        self
    }

    /// Adds details. Truncates their texts, because they may come from a zone.
    #[must_use]
    pub fn with_details(mut self, mut details: EventDetails) -> Self {
        for text in [&mut details.workload, &mut details.machine] {
            *text = text.chars().take(MAX_NAME).collect();
        }
        if details.labels.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > MAX_MESSAGE {
            details.labels.clear();
        }
        self.details = Some(details);
        self
    }

    #[must_use]
    pub fn at_revision(mut self, revision: u64) -> Self {
        self.revision = Some(revision);
        self
    }

    #[must_use]
    pub fn times(mut self, times: u64) -> Self {
        self.times = times.max(1);
        self
    }

    /// A hash of reason, subject, zone and message. Repeated reports of the same thing have the same hash.
    pub fn dedup_hash(&self) -> u64 {
        dedup_hash(self.reason.name(), &self.subject, &self.zone, &self.message)
    }
}

fn dedup_hash(reason: &str, subject: &EventSubject, zone: &str, message: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (reason, subject, zone, message).hash(&mut hasher);
    hasher.finish()
}

/// A stored event. Repeated reports are merged into one event with a count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEvent {
    /// The id of the event: the time in microseconds since 1970, raised if necessary so that ids always increase. An event that happens
    /// again gets a new id.
    pub id: u64,
    /// Time of the last occurrence.
    pub time: Timestamp,
    /// Time of the first occurrence.
    pub first: Timestamp,
    pub count: u64,
    pub severity: EventSeverity,
    /// The name of a [`EventReason`]. It is a string, because another version of the program may have written it.
    pub reason: String,
    pub subject: EventSubject,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// ID of the control plane node that recorded the event.
    pub node: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<EventDetails>,
}

impl StoredEvent {
    /// Creates the event with this `id` from its first report at `node`.
    pub fn new(id: u64, node: u64, report: NewEvent) -> Self {
        Self {
            id,
            time: report.at,
            first: report.at,
            count: report.times,
            severity: report.severity,
            reason: report.reason.name().to_owned(),
            subject: report.subject,
            zone: report.zone,
            node,
            revision: report.revision,
            message: report.message,
            details: report.details,
        }
    }

    /// The hash that [`NewEvent::dedup_hash`] gives for the reports of this event.
    pub fn dedup_hash(&self) -> u64 {
        dedup_hash(&self.reason, &self.subject, &self.zone, &self.message)
    }
}

/// Selects events. An empty field matches every event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// The kind of the event's subject.
    pub kind: String,
    /// The name of the event's subject. For a synced resource, both its local name and its original name match.
    pub name: String,
    /// Matches subjects in this mesh, and the Mesh itself.
    pub mesh: String,
    /// Matches events that belong to this zone, and the Zone itself.
    pub zone: String,
    pub severity: Option<EventSeverity>,
    pub reason: String,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// Excludes events about these kinds of subjects, because the reader has no permission to see them.
    pub hidden: Vec<&'static str>,
}

impl EventFilter {
    pub fn matches(&self, event: &StoredEvent) -> bool {
        let any = |wanted: &str, is: &str| wanted.is_empty() || wanted == is;
        let itself = |kind: Kind, wanted: &str| event.subject.kind == kind.name() && event.subject.name == wanted;
        any(&self.kind, &event.subject.kind)
            && (any(&self.name, &event.subject.name) || event.subject.has_original_name(&self.name))
            && (any(&self.mesh, &event.subject.mesh) || itself(Kind::Mesh, &self.mesh))
            && (any(&self.zone, &event.zone) || itself(Kind::Zone, &self.zone))
            && any(&self.reason, &event.reason)
            && self.severity.is_none_or(|wanted| wanted == event.severity)
            && self.since.is_none_or(|since| event.time >= since)
            && self.until.is_none_or(|until| event.time <= until)
            && !self.hidden.contains(&event.subject.kind.as_str())
    }
}

/// A handle for reporting events. Clones share one queue. The default recorder discards all reports.
#[derive(Clone, Debug)]
pub struct EventRecorder(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// The zone for reports that do not name one.
    zone: String,
    queue: mpsc::Sender<NewEvent>,
    recorded: AtomicU64,
    lost: AtomicU64,
}

impl Default for EventRecorder {
    fn default() -> Self {
        Self::new().0
    }
}

impl EventRecorder {
    /// Creates a recorder, and the receiver for the task that stores the events.
    pub fn new() -> (Self, mpsc::Receiver<NewEvent>) {
        Self::in_zone("")
    }

    /// Like [`EventRecorder::new`], for a zone control plane. Reports that name no zone are assigned to `zone`.
    pub fn in_zone(zone: &str) -> (Self, mpsc::Receiver<NewEvent>) {
        let (queue, reports) = mpsc::channel(QUEUE);
        let inner = Inner {
            zone: zone.to_owned(),
            queue,
            recorded: AtomicU64::new(0),
            lost: AtomicU64::new(0),
        };
        (Self(Arc::new(inner)), reports)
    }

    /// Queues a report without blocking. If the queue is full, the report is dropped and counted.
    pub fn record(&self, mut report: NewEvent) {
        let Inner { zone, queue, recorded, .. } = &*self.0;
        if report.zone.is_empty() {
            report.zone.clone_from(zone);
        }
        match queue.try_send(report) {
            Ok(()) => {
                recorded.fetch_add(1, Ordering::Relaxed);
            }
            Err(mpsc::error::TrySendError::Full(_)) => self.lose(1),
            // The receiver is gone, so events are not stored.
            Err(mpsc::error::TrySendError::Closed(_)) => {}
        }
    }

    /// Adds `reports` to the count of lost reports.
    pub fn lose(&self, reports: u64) {
        self.0.lost.fetch_add(reports, Ordering::Relaxed);
    }

    /// The numbers of queued and of lost reports since the start.
    pub fn counts(&self) -> (u64, u64) {
        (self.0.recorded.load(Ordering::Relaxed), self.0.lost.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_and_counts_further_events() {
        let (recorder, mut queue) = EventRecorder::new();
        let report = NewEvent::new(EventReason::ZoneOnline, EventSubject::zone("east"), "");
        for _ in 0..QUEUE + 3 {
            recorder.record(report.clone());
        }
        assert_eq!(recorder.counts(), (QUEUE as u64, 3));
        assert_eq!(queue.try_recv().unwrap(), report);
        drop(queue);
        recorder.record(report.clone());
        assert_eq!(recorder.counts(), (QUEUE as u64, 3), "nobody listens: nothing is lost");
        EventRecorder::default().record(report);
    }

    #[test]
    fn event_filters_match_by_their_fields() {
        let proxy = EventSubject::named(Kind::Dataplane, "default", "web");
        let report = NewEvent::new(EventReason::ProxyRefused, proxy, "x".repeat(5_000)).in_zone("east");
        assert_eq!(report.message.len(), MAX_MESSAGE);
        let event = StoredEvent::new(1, 1, report.clone());
        assert_eq!(event.dedup_hash(), report.dedup_hash());
        let text = |text: &str| text.to_owned();
        let all = EventFilter::default();
        let time = event.time;
        let matching = [
            EventFilter {
                kind: text("Dataplane"),
                name: text("web"),
                ..all.clone()
            },
            EventFilter {
                mesh: text("default"),
                zone: text("east"),
                ..all.clone()
            },
            EventFilter {
                severity: Some(EventSeverity::Warning),
                reason: text("ProxyRefused"),
                ..all.clone()
            },
            EventFilter {
                since: Some(time),
                until: Some(time),
                ..all.clone()
            },
            EventFilter {
                hidden: vec!["Secret"],
                ..all.clone()
            },
            all.clone(),
        ];
        assert!(matching.iter().all(|filter| filter.matches(&event)));
        let others = [
            EventFilter {
                kind: text("Zone"),
                ..all.clone()
            },
            EventFilter {
                name: text("web-2"),
                ..all.clone()
            },
            EventFilter {
                mesh: text("other"),
                ..all.clone()
            },
            EventFilter {
                zone: text("west"),
                ..all.clone()
            },
            EventFilter {
                severity: Some(EventSeverity::Normal),
                ..all.clone()
            },
            EventFilter {
                reason: text("ProxyConnected"),
                ..all.clone()
            },
            EventFilter {
                since: Some(Timestamp(time.0 + 1)),
                ..all.clone()
            },
            EventFilter {
                until: Some(Timestamp(time.0 - 1)),
                ..all.clone()
            },
            EventFilter {
                hidden: vec!["Dataplane"],
                ..all.clone()
            },
        ];
        assert!(!others.iter().any(|filter| filter.matches(&event)));
        let at_global = |kind: Kind, name: &str| super::StoredEvent {
            subject: EventSubject::named(kind, "default", name),
            ..event.clone()
        };
        let web = |event: &super::StoredEvent| {
            let (kind, name) = (event.subject.kind.clone(), text("web"));
            EventFilter { kind, name, ..all.clone() }.matches(event)
        };
        let stored = ursa_model::hash::hashed("default", "web", &["east"]);
        assert!(web(&at_global(Kind::Dataplane, &stored)) && web(&at_global(Kind::MeshIdentity, &stored)));
        assert!(!web(&at_global(Kind::Dataplane, &stored.replace("web", "web-2"))));
        assert!(!web(&at_global(Kind::Secret, &stored)), "names of secrets stay as they are");
        let itself = super::StoredEvent {
            subject: EventSubject::zone("east"),
            zone: String::new(),
            ..event
        };
        assert!(EventFilter { zone: text("east"), ..all }.matches(&itself));
    }
}
