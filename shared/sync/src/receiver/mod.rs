//! The receiving end of a sync stream, for both directions.
//!
//! The state machine takes the peer's responses and the results of storing, each with the newest catalog. It returns requests (subscriptions, ACKs and
//! NACKs), batches to store, and reports. It does no I/O and reads no clock.
//!
//! Invariants:
//! - The end of the stream deletes nothing.
//! - A resource that does not belong to the peer is neither changed nor deleted.
//! - At most one batch is being stored at a time.
//! - If the peer sends progress markers, a batch ends at a marker, so that half of a revision is never stored.
//!
//! **ACKs** are sent after the batch was stored, to Ursa and Kuma peers alike. So an ACK means "on disk", the ACK of a marker means "this zone runs that
//! revision", and a refusal by the store becomes a NACK. This adds no latency: a sender that supports markers does not wait for ACKs, and a stock sender has
//! nothing newer for a type that it has just sent. Responses that arrive while a batch is being stored are merged into the next batch.
//!
//! Source: Kuma, `pkg/kds/client/kds_client.go` and `pkg/kds/store/sync.go`. What a batch does to the store is decided in [`batch`].

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{
    Kind, ResourceKey,
    kind::config::{CLUSTER_ID, Config as ConfigSpec},
};
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, ErrorDetail};
use ursa_state::{GlobalRevision, HistoryId, ResourceCatalog};

use crate::{
    FULL_SET_TYPE_URL, PROGRESS_TYPE_URL, RESUMED_TYPE_URL,
    digest::{self, ResourceHash, StoredResourceDigests},
    peer::LocalNodeInfo,
    revision,
    scope::KdsReceiverRole,
};

pub mod batch;
mod pending;
mod read;

pub use batch::{DeletionHoldReason, KdsReceivedBatch, PendingDeletions};

use pending::{Pending, nack_text};

/// Reading pauses when this many received bytes wait for a progress marker or for the store. An initial sync of all kinds fits in.
const MAX_WAITING: usize = 64 * 1024 * 1024;
/// Maximum bytes that a peer may send without a progress marker. More is a protocol error.
const MAX_UNMARKED: usize = 4 * MAX_WAITING;
/// A history id that no real store has. While deletions are pending, it replaces the recorded history id of a peer whose revision has
/// decreased. The ids then never match, so the peer still counts as one that may have lost data.
const UNPROVEN: HistoryId = HistoryId(0);
/// Maximum number of refused resources that are remembered per kind. Exceeding it can only cause a needless resync of the kind.
const MAX_TAINTED: usize = 4096;

/// An input of [`KdsReceiver::handle`].
#[derive(Clone, Debug)]
pub enum KdsReceiverEvent {
    /// The stream is open.
    Start,
    Response(DeltaDiscoveryResponse),
    /// The last batch was stored, except for the resources that the store rejected.
    Stored {
        refused: Vec<(ResourceKey, String)>,
    },
    /// The last batch was not stored.
    Failed(String),
    /// The grace period of these pending deletions is over.
    GraceOver(BTreeSet<ResourceKey>),
    /// The operator confirmed the pending deletions of this kind, or of all kinds.
    Confirmed(Option<Kind>),
}

/// An output of [`KdsReceiver::handle`], which the caller carries out.
#[derive(Clone, Debug, PartialEq)]
pub enum KdsReceiverAction {
    Send(DeltaDiscoveryRequest),
    /// Store this, then report the result with [`KdsReceiverEvent::Stored`] or [`KdsReceiverEvent::Failed`].
    Apply(Box<KdsReceivedBatch>),
    Report(KdsReceiverReport),
    /// End the stream.
    Close(StreamCloseReason),
}

/// Why the stream must end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamCloseReason {
    /// The peer violates the protocol. Nothing of the message is kept.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// What the peer sent cannot be stored now. A new stream will send it again.
    #[error("cannot store: {0}")]
    Store(String),
}

/// An occurrence that the caller logs or counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KdsReceiverReport {
    Received {
        kind: Kind,
        resources: usize,
    },
    /// Refused resources, by their names on the wire.
    Refused {
        kind: Kind,
        names: Vec<String>,
        text: String,
    },
    /// Pending deletions of a kind. Replaces the last report for the kind.
    PendingDeletions {
        kind: Kind,
        deletions: PendingDeletions,
    },
    /// The number of received resources that named another zone than the one that sent them. Their zone name was corrected.
    Rewritten(usize),
    /// The peer has sent everything up to this revision.
    UpTo(GlobalRevision),
    /// The peer resumes from the revision that is stored here.
    Resumed(GlobalRevision),
    /// The stored resources of a kind do not match the peer's digest. `repair` tells whether the complete set is requested again.
    Differs {
        kind: Kind,
        repair: bool,
    },
}

/// Configuration of a receiver.
#[derive(Clone, Debug)]
pub struct KdsReceiverConfig {
    pub site: KdsReceiverRole,
    /// How this end identifies itself in its requests.
    pub identity: LocalNodeInfo,
    /// Kinds to subscribe to.
    pub kinds: Vec<Kind>,
    /// Whether the peer announced that it sends progress markers.
    pub progress: bool,
    /// The history id and revision that the peer's store had when last seen. If the history id is unchanged and the revision has not
    /// decreased, the peer has lost no data. Stored resources that are missing from its initial sync are then deleted at once.
    pub known: Option<GlobalRevision>,
}

/// State machine of a sync stream's receiving end. Pass it events with [`Self::handle`] and carry out the actions that it returns.
#[derive(Clone, Debug)]
pub struct KdsReceiver {
    config: KdsReceiverConfig,
    /// Whether the first response of each type has arrived.
    first_seen: BTreeMap<Kind, bool>,
    /// The changes that were received since the last progress marker. They are not stored until the next marker arrives.
    open: Pending,
    /// Received changes that are ready to be stored. They wait here until the previous batch has been stored.
    ready: Pending,
    /// The batch that is being stored, with the ACKs and NACKs to send afterwards.
    storing: Option<Storing>,
    deletions: BTreeMap<Kind, PendingDeletions>,
    /// In a zone: the global's cluster id, as the zone had it stored when the stream began. The next field, `cluster_id_named`, tells
    /// whether the global has sent a cluster id on this stream.
    cluster_id: Option<String>,
    cluster_id_named: bool,
    /// Digests of the resources that this end has stored from the peer.
    tally: StoredResourceDigests,
    /// The wire names of the resources that this end currently rejects. A kind with such resources is skipped when digests are compared.
    tainted: BTreeMap<Kind, BTreeSet<String>>,
    /// Kinds whose complete set was requested again because their digests differed from the peer's, and whose digests do not match yet.
    /// They are not requested a third time, because that would not help.
    repaired: BTreeSet<Kind>,
    /// Kinds whose complete set was requested again after a digest mismatch, and has not started to arrive yet.
    asked: BTreeSet<Kind>,
    closed: bool,
}

/// A batch that is being stored.
#[derive(Clone, Debug, Default)]
struct Storing {
    answers: Vec<pending::Answer>,
    /// The digests that the store must match once the batch is stored.
    digests: BTreeMap<Kind, ResourceHash>,
}

impl KdsReceiver {
    pub fn new(config: KdsReceiverConfig) -> Self {
        let first_seen = config.kinds.iter().map(|k| (*k, false)).collect();
        Self {
            tally: StoredResourceDigests::new(config.site.clone()),
            config,
            first_seen,
            open: Pending::default(),
            ready: Pending::default(),
            storing: None,
            deletions: BTreeMap::new(),
            cluster_id: None,
            cluster_id_named: false,
            tainted: BTreeMap::new(),
            repaired: BTreeSet::new(),
            asked: BTreeSet::new(),
            closed: false,
        }
    }

    /// Starts with the digests from an earlier stream, so that they need not be computed from scratch.
    #[must_use]
    pub fn with_tally(mut self, tally: StoredResourceDigests) -> Self {
        self.tally = tally;
        self
    }

    /// Handles one event and returns the actions to carry out. `catalog` is the newest state of the local store. With [`KdsReceiverEvent::Stored`],
    /// it must contain the stored batch.
    pub fn handle(&mut self, event: KdsReceiverEvent, catalog: &ResourceCatalog) -> Vec<KdsReceiverAction> {
        let mut out = Vec::new();
        if self.closed {
            return out;
        }
        match event {
            KdsReceiverEvent::Start => {
                self.cluster_id = cluster_id(catalog);
                self.subscribe(&mut out);
            }
            KdsReceiverEvent::Response(response) => {
                if let Err(close) = self.on_response(response, &mut out) {
                    self.closed = true;
                    out.push(KdsReceiverAction::Close(close));
                    return out;
                }
                self.release(catalog, &mut out);
            }
            KdsReceiverEvent::Stored { refused } => {
                self.answer(&refused, catalog, &mut out);
                self.release(catalog, &mut out);
            }
            KdsReceiverEvent::GraceOver(keys) => {
                let same = self.is_the_same_global(catalog);
                let by_time = |wait| match wait {
                    DeletionHoldReason::Grace => true,
                    DeletionHoldReason::Operator => same,
                    DeletionHoldReason::OtherHistory => false,
                };
                self.remove_pending(|deletions, key| by_time(deletions.wait) && keys.contains(key));
                self.release(catalog, &mut out);
            }
            KdsReceiverEvent::Confirmed(kind) => {
                self.remove_pending(|_, key| kind.is_none_or(|kind| kind == key.kind()));
                self.release(catalog, &mut out);
            }
            KdsReceiverEvent::Failed(why) => {
                self.closed = true;
                out.push(KdsReceiverAction::Close(StreamCloseReason::Store(why)));
            }
        }
        out
    }

    /// Whether the caller should read from the stream. If not, check again after the next [`KdsReceiverEvent::Stored`].
    pub fn has_room(&self) -> bool {
        self.storing.is_none() || self.open.bytes + self.ready.bytes < MAX_WAITING
    }

    /// Pending deletions, by kind.
    pub fn deletions(&self) -> &BTreeMap<Kind, PendingDeletions> {
        &self.deletions
    }

    /// Whether the global has sent the same cluster id as before. A Kuma global reports no history id, but it gets a new cluster id when it
    /// loses its store. So an unchanged cluster id shows that the global has not lost its store.
    fn is_the_same_global(&self, catalog: &ResourceCatalog) -> bool {
        matches!(self.config.site, KdsReceiverRole::Zone)
            && self.cluster_id_named
            && self.cluster_id.is_some()
            && self.cluster_id == cluster_id(catalog)
    }

    /// Carries out the pending deletions that `which` selects. It skips resources that the peer has sent or removed in the meantime.
    fn remove_pending(&mut self, which: impl Fn(&PendingDeletions, &ResourceKey) -> bool) {
        for deletions in self.deletions.values() {
            for key in deletions.keys.iter().filter(|k| which(deletions, k) && !self.open.mentions(k)) {
                match deletions.from_backup.get(key) {
                    _ if self.ready.mentions(key) => {}
                    Some(older) => self.ready.accept(older.clone()),
                    None => self.ready.remove(key.clone()),
                }
            }
        }
    }

    /// Records that the peer reports progress. A zone learns that from response headers, after the stream was opened.
    pub fn peer_reports_progress(&mut self) -> Vec<KdsReceiverAction> {
        if std::mem::replace(&mut self.config.progress, true) {
            Vec::new()
        } else {
            let ours = self.config.kinds.iter().filter(|kind| kind.descriptor().is_ours);
            let asked = ours.map(|kind| kind.name()).chain([PROGRESS_TYPE_URL]);
            asked.map(|type_url| KdsReceiverAction::Send(self.initial(type_url))).collect()
        }
    }

    fn initial(&self, type_url: &str) -> DeltaDiscoveryRequest {
        DeltaDiscoveryRequest {
            node: Some(self.config.identity.full_node()),
            type_url: type_url.to_owned(),
            resource_names_subscribe: vec!["*".to_owned()],
            ..DeltaDiscoveryRequest::default()
        }
    }

    /// Subscribes to each type that the peer supports. The subscription to progress markers comes last, to mark the end of the list.
    fn subscribe(&self, out: &mut Vec<KdsReceiverAction>) {
        let known = self
            .config
            .kinds
            .iter()
            .filter(|kind| self.config.progress || !kind.descriptor().is_ours);
        out.extend(known.map(|kind| KdsReceiverAction::Send(self.initial(kind.name()))));
        if self.config.progress {
            out.push(KdsReceiverAction::Send(self.initial(PROGRESS_TYPE_URL)));
        }
    }

    fn on_response(&mut self, response: DeltaDiscoveryResponse, out: &mut Vec<KdsReceiverAction>) -> Result<(), StreamCloseReason> {
        let protocol = |what: String| StreamCloseReason::Protocol(what);
        let shown = |text: &str| text.chars().take(64).collect::<String>();
        if response.nonce.is_empty() {
            return Err(protocol("a response without nonce".into()));
        }
        if response.type_url == PROGRESS_TYPE_URL && self.config.progress {
            let at = revision::parse(&response.system_version_info).ok_or_else(|| {
                protocol(format!(
                    "a progress marker without revision: {:?}",
                    shown(&response.system_version_info)
                ))
            })?;
            let digests = response
                .resources
                .iter()
                .filter_map(|r| Some((r.name.parse().ok()?, digest::parse(&r.version)?)));
            let mut open = std::mem::take(&mut self.open);
            open.mark(at, response.nonce, digests.collect());
            self.ready.append(open);
            out.push(KdsReceiverAction::Report(KdsReceiverReport::UpTo(at)));
            return Ok(());
        }
        if response.type_url == RESUMED_TYPE_URL {
            return self.on_resumed(&response.system_version_info, out);
        }
        if response.type_url == FULL_SET_TYPE_URL {
            let kind = response.system_version_info.parse().ok().filter(|k| self.repaired.contains(k));
            self.asked.retain(|asked| Some(*asked) != kind);
            let seen = kind.and_then(|k| self.first_seen.get_mut(&k));
            *seen.ok_or_else(|| protocol("a complete set that was not asked for".into()))? = false;
            return Ok(());
        }
        let kind = response.type_url.parse::<Kind>().ok();
        let Some((kind, seen)) = kind.and_then(|k| self.first_seen.get_mut(&k).map(|seen| (k, seen))) else {
            return Err(protocol(format!("type {:?} was not asked for", shown(&response.type_url))));
        };
        let first = !std::mem::replace(seen, true);
        let resources = response.resources.len() + response.removed_resources.len();
        let pending = self.read(kind, first, response, out)?;
        out.push(KdsReceiverAction::Report(KdsReceiverReport::Received { kind, resources }));
        if self.config.progress {
            self.open.append(pending);
        } else {
            self.ready.append(pending);
        }
        if self.open.bytes > MAX_UNMARKED {
            return Err(protocol(format!("no progress marker within {MAX_UNMARKED} bytes")));
        }
        Ok(())
    }

    /// Handles the peer's message that the stream resumes from our stored revision. This must be its first message.
    fn on_resumed(&mut self, text: &str, out: &mut Vec<KdsReceiverAction>) -> Result<(), StreamCloseReason> {
        let at = revision::parse(text).filter(|at| self.config.known == Some(*at));
        let (Some(at), true) = (at, self.config.progress && self.first_seen.values().all(|seen| !seen)) else {
            return Err(StreamCloseReason::Protocol(format!(
                "unexpected resume message: {:?}",
                text.chars().take(64).collect::<String>()
            )));
        };
        for (_, seen) in self.first_seen.iter_mut().filter(|(kind, _)| digest::is_covered(**kind)) {
            *seen = true;
        }
        out.push(KdsReceiverAction::Report(KdsReceiverReport::Resumed(at)));
        Ok(())
    }

    /// Compares the stored resources with the peer's digests. A kind that differs is requested again.
    fn check(&mut self, digests: &BTreeMap<Kind, ResourceHash>, catalog: &ResourceCatalog, out: &mut Vec<KdsReceiverAction>) {
        if digests.is_empty() {
            return;
        }
        self.tally.update(catalog);
        for (kind, want) in digests {
            let ours =
                self.first_seen.contains_key(kind) && digest::is_covered(*kind) && self.tainted.get(kind).is_none_or(BTreeSet::is_empty);
            let deletions = self.deletions.get(kind).is_some_and(|h| !h.keys.is_empty());
            if !ours || deletions {
                continue;
            }
            if self.tally.sum(*kind) == *want {
                if !self.asked.contains(kind) {
                    self.repaired.remove(kind);
                }
                continue;
            }
            let repair = self.repaired.insert(*kind);
            out.push(KdsReceiverAction::Report(KdsReceiverReport::Differs { kind: *kind, repair }));
            if repair {
                self.asked.insert(*kind);
                out.push(KdsReceiverAction::Send(self.initial(kind.name())));
            }
        }
    }

    /// Emits the next batch to store, if received changes are ready and no other batch is being stored.
    fn release(&mut self, catalog: &ResourceCatalog, out: &mut Vec<KdsReceiverAction>) {
        if self.storing.is_some() || self.ready.is_empty() {
            return;
        }
        let mut pending = std::mem::take(&mut self.ready);
        let known = self.config.known;
        let mut batch = batch::build(&mut pending, &self.config.site, catalog, known);
        self.cluster_id_named |= batch.mentioned.iter().any(|k| k.kind() == Kind::Config && k.name() == CLUSTER_ID);
        for (kind, deletions) in batch.deletions.clone() {
            out.push(KdsReceiverAction::Report(KdsReceiverReport::PendingDeletions {
                kind,
                deletions: deletions.clone(),
            }));
            self.deletions.insert(kind, deletions);
        }
        self.drop_returned(&batch, catalog, out);
        self.update_known_peer(&mut batch);
        // If the zone has a new history id, the global must store that id even if the batch is empty.
        let identity = matches!(self.config.site, KdsReceiverRole::Global { .. })
            && batch.peer.is_some_and(|at| known.map(|k| k.history) != Some(at.history));
        self.storing = Some(Storing {
            answers: pending.answers,
            digests: pending.digests,
        });
        if batch.is_empty() && !identity {
            self.answer(&[], catalog, out);
        } else {
            out.push(KdsReceiverAction::Apply(Box::new(batch)));
        }
    }

    /// Records the history id and revision of the peer's store, for this stream and the next. It does not while deletions are pending, or
    /// the next stream would conclude that the peer has lost no data, and would carry out those deletions.
    fn update_known_peer(&mut self, batch: &mut KdsReceivedBatch) {
        let Some(at) = batch.peer else { return };
        if self.deletions.values().all(|deletions| deletions.keys.is_empty()) {
            self.config.known = Some(at);
            return;
        }
        (batch.peer, batch.global) = (None, None);
        // A peer whose revision has decreased will reach the old revision again later, and would then look as if it had lost nothing.
        // Forget its history id to prevent that.
        if let Some(known) = self.config.known.filter(|known| known.history == at.history) {
            let unproven = GlobalRevision {
                history: UNPROVEN,
                ..known
            };
            self.config.known = Some(unproven);
            batch.global = matches!(self.config.site, KdsReceiverRole::Zone).then_some(unproven);
        }
    }

    /// Cancels the pending deletion of each resource that the peer has sent again or deleted by name, or that is no longer stored.
    fn drop_returned(&mut self, batch: &KdsReceivedBatch, catalog: &ResourceCatalog, out: &mut Vec<KdsReceiverAction>) {
        for (kind, deletions) in &mut self.deletions {
            let before = deletions.keys.len();
            let PendingDeletions { keys, from_backup, .. } = deletions;
            from_backup.retain(|key, _| !batch.mentioned.contains(key));
            keys.retain(|key| from_backup.contains_key(key) || (!batch.mentioned.contains(key) && catalog.get(key).is_some()));
            if deletions.keys.len() != before {
                out.push(KdsReceiverAction::Report(KdsReceiverReport::PendingDeletions {
                    kind: *kind,
                    deletions: deletions.clone(),
                }));
            }
        }
    }

    /// Sends the ACKs and NACKs for the batch that was just stored.
    fn answer(&mut self, refused: &[(ResourceKey, String)], catalog: &ResourceCatalog, out: &mut Vec<KdsReceiverAction>) {
        let Storing { mut answers, digests } = self.storing.take().unwrap_or_default();
        for (key, why) in refused {
            if let Some((answer, wire_name)) = answers.iter_mut().find_map(|a| a.keys.get(key).cloned().map(|name| (a, name))) {
                answer.refused.push((wire_name, why.clone()));
            }
        }
        for answer in answers {
            self.track_refused(&answer);
            let mut request = DeltaDiscoveryRequest {
                node: Some(self.config.identity.bare_node()),
                type_url: answer.type_url,
                response_nonce: answer.nonce,
                ..DeltaDiscoveryRequest::default()
            };
            if !answer.refused.is_empty() {
                let text = nack_text(&answer.refused);
                request.resource_names_subscribe = vec!["*".to_owned()];
                request.error_detail = Some(ErrorDetail {
                    code: 0,
                    message: text.clone(),
                });
                if let Ok(kind) = request.type_url.parse() {
                    let names = answer.refused.into_iter().map(|(name, _)| name).collect();
                    out.push(KdsReceiverAction::Report(KdsReceiverReport::Refused { kind, names, text }));
                }
            }
            out.push(KdsReceiverAction::Send(request));
        }
        self.check(&digests, catalog, out);
    }

    /// Updates the set of rejected resources: removes those that the peer sent again or left out of a complete set, and adds new ones.
    fn track_refused(&mut self, answer: &pending::Answer) {
        let Ok(kind) = answer.type_url.parse::<Kind>() else { return };
        let tainted = self.tainted.entry(kind).or_default();
        if answer.full {
            tainted.clear();
        }
        for name in &answer.named {
            tainted.remove(name);
        }
        let room = MAX_TAINTED.saturating_sub(tainted.len());
        tainted.extend(answer.refused.iter().take(room).map(|(name, _)| name.clone()));
    }
}

/// Returns the cluster id from the Config resource that the global syncs to its zones.
fn cluster_id(catalog: &ResourceCatalog) -> Option<String> {
    let key = ResourceKey::new(Kind::Config, "", CLUSTER_ID).ok()?;
    Some(catalog.get(&key)?.spec::<ConfigSpec>().ok()?.config)
}

#[cfg(test)]
mod tests;
