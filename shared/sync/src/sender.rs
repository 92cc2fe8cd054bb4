//! The sending end of a sync stream, for both directions.
//!
//! The state machine takes the peer's requests, newer content, retry timers and backpressure signals ([`KdsSender::pace`]). It returns
//! responses and reports. It does no I/O and reads no clock.
//!
//! Invariants:
//! - The first response of a type is the complete set, and is never sent before there is content.
//! - An unmodified Kuma peer has at most one unacknowledged response per type.
//! - A progress marker for revision N is sent after everything up to N.
//!
//! **Rounds.** A peer that subscribed to progress markers gets the changes of all types at once, followed by a marker. This is one *round*, and it
//! does not wait for ACKs. The peer acknowledges the marker when everything before it is stored. At most [`MAX_ROUNDS`] markers are unacknowledged,
//! and further changes are coalesced meanwhile. If configured, a marker is also sent for a revision that contains nothing for the peer, so that the
//! peer's applied revision advances.
//!
//! **Digests.** Each marker also carries the expected digests of the kinds in its round ([`crate::digest`]). The first marker, and the next marker
//! after a heartbeat, carry the digests of all kinds. If a kind differs, the peer subscribes to it again and gets the complete set. A peer whose
//! digest matches the content at its revision resumes from there ([`KdsSender::resume`]).
//!
//! **Rejected resources.** As in Kuma, a resource counts as delivered once it is sent. The sender remembers the resources that the peer
//! rejects. It identifies them from the text of the NACK, or from the response if that contained only one resource. Otherwise it splits the
//! response into halves and resends them, until it has found the rejected resource.
//!
//! Source: Kuma, `pkg/kds/server` and `pkg/kds/client/stream.go`.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use ursa_model::{Kind, ResourceKey, wire};
use ursa_proto::discovery::{ControlPlane, DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource};
use ursa_state::GlobalRevision;

use crate::{
    FULL_SET_TYPE_URL, MAX_MESSAGE_BYTES, PROGRESS_TYPE_URL, RESUMED_TYPE_URL, digest,
    distribution::KdsSnapshot,
    mapping::{EncodedKdsResource, SyncRecipient},
    peer::{KdsPeerFeatures, KdsPeerInfo},
    revision,
};

mod content;

pub use content::NackedResource;
use content::{InFlight, Limit, Next, TypeState};

/// Maximum number of unacknowledged rounds per stream. A round is a group of responses that ends with a progress marker. With a higher
/// limit, changes would queue up instead of being coalesced.
pub const MAX_ROUNDS: usize = 8;
/// Maximum bytes of resources in one response, for a peer that accepts a set of resources split over several responses. This limit
/// determines the memory cost of a connected zone, because the transport keeps a buffer of twice the largest response until the stream
/// ends.
pub const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum bytes of resources in one response to an unmodified Kuma peer, which accepts messages of up to [`MAX_MESSAGE_BYTES`].
pub const STOCK_BYTES: usize = MAX_MESSAGE_BYTES - 64 * 1024;
/// Maximum number of resources in a [`KdsSenderReport::Refusing`].
pub const MAX_REPORTED: usize = 64;
/// Maximum length of a stored NACK text.
const MAX_TEXT: usize = 4096;
/// Maximum number of unknown type names that are remembered. Each name is reported only once.
const MAX_UNKNOWN: usize = 64;

/// An input of [`KdsSender::handle`].
#[derive(Clone, Debug)]
pub enum KdsSenderEvent {
    /// The peer subscribes to a type, or accepts or refuses a response.
    Request(DeltaDiscoveryRequest),
    /// There is newer content.
    Content(KdsSnapshot),
    /// Time to send refused resources again.
    Retry,
    /// The heartbeat timer has fired, so the digests of all kinds are sent again. If ACKs are still outstanding, the digests are sent with
    /// the next progress marker.
    Heartbeat,
    /// The transport has accepted all earlier responses and has room for more. This event is needed only if backpressure was turned on with
    /// [`KdsSender::pace`].
    Room,
}

/// An output of [`KdsSender::handle`], which the caller carries out.
#[derive(Clone, Debug, PartialEq)]
pub enum KdsSenderAction {
    Send(DeltaDiscoveryResponse),
    Report(KdsSenderReport),
}

/// An occurrence that the caller logs or counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KdsSenderReport {
    /// A response is sent, with this many resources and removals.
    Sent { kind: Kind, resources: usize },
    /// The peer accepted a response.
    Acked { kind: Kind },
    /// The peer refused a response. `names` lists the refused resources, and is empty if they are not known yet.
    Nacked { kind: Kind, names: Vec<String>, text: String },
    /// The set of refused resources has changed. This has the first [`MAX_REPORTED`] of [`KdsSender::refused_own`], and whether there are more.
    Refusing { resources: Vec<ResourceKey>, has_more: bool },
    /// Everything up to this revision was sent.
    SentUpTo(GlobalRevision),
    /// The peer has stored everything up to this revision.
    StoredUpTo(GlobalRevision),
    /// The peer subscribes to a type that is not sent here. It gets no answer.
    Unknown { type_url: String },
    /// The first response for a kind would be larger than a Kuma peer accepts, and it cannot be split for such a peer. No resources of this
    /// kind are sent until they fit into one response.
    TooLarge { kind: Kind, bytes: usize },
    /// The peer has subscribed to a type again, because its digest did not match. It gets the complete set.
    AskedAgain { kind: Kind },
}

/// Configuration of a sender.
#[derive(Clone, Debug, Default)]
pub struct KdsSenderConfig {
    /// The value of `control_plane.identifier` in responses: `global`, or the zone's name.
    pub identifier: String,
    /// The peer.
    pub recipient: SyncRecipient,
    /// Kinds that are sent in this direction.
    pub kinds: BTreeSet<Kind>,
    /// Whether progress markers are also sent for revisions that contain no changes for the peer.
    pub announce_idle: bool,
    /// Maximum bytes of resources in one response to a peer that accepts a set in several responses ([`CHUNK_BYTES`]). Zero means no limit.
    pub chunk_bytes: usize,
    /// Maximum bytes of resources in one response to an unmodified Kuma peer ([`STOCK_BYTES`]). Zero means no limit.
    pub stock_bytes: usize,
}

/// State machine of a sync stream's sending end. Pass it events with [`Self::handle`] and carry out the actions that it returns.
#[derive(Clone, Debug)]
pub struct KdsSender {
    config: KdsSenderConfig,
    content: Option<Arc<KdsSnapshot>>,
    types: BTreeMap<Kind, TypeState>,
    last_nonce: u64,
    progress: Option<Progress>,
    /// Whether the peer accepts a set of resources that is split over several responses. A peer that supports progress markers does,
    /// because it merges all responses up to the next marker.
    takes_chunks: bool,
    /// Whether something was sent after the last marker.
    dirty: bool,
    /// The kinds whose digests are sent with the next progress marker. `None` means all kinds.
    digests_due: Option<BTreeSet<Kind>>,
    /// Whether the last [`KdsSender::flush`] left nothing to send.
    flushed: bool,
    sent_up_to: Option<GlobalRevision>,
    stored_up_to: Option<GlobalRevision>,
    unknown: BTreeSet<String>,
    /// The content that the peer already has, if the stream resumes. Each type starts from this content instead of sending a complete set.
    resume: Option<Arc<KdsSnapshot>>,
    resumed: bool,
    pace: Pace,
}

/// How the parts of a large set are passed to the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    AllAtOnce,
    OneByOne,
    /// Parts are sent one by one, and the next part is waiting for [`KdsSenderEvent::Room`].
    Waiting,
}

#[derive(Clone, Debug, Default)]
struct Progress {
    last: Option<GlobalRevision>,
    /// The last marker that the peer acknowledged.
    stored: Option<GlobalRevision>,
    in_flight: VecDeque<(u64, GlobalRevision)>,
}

impl KdsSender {
    pub fn new(config: KdsSenderConfig) -> Self {
        Self {
            takes_chunks: config.recipient.features.contains(KdsPeerFeatures::PROGRESS),
            config,
            content: None,
            types: BTreeMap::new(),
            last_nonce: 0,
            progress: None,
            dirty: false,
            digests_due: None,
            flushed: false,
            sent_up_to: None,
            stored_up_to: None,
            unknown: BTreeSet::new(),
            resume: None,
            resumed: false,
            pace: Pace::AllAtOnce,
        }
    }

    /// The peer.
    pub fn recipient(&self) -> &SyncRecipient {
        &self.config.recipient
    }

    /// Resumes the stream from `held`, which is exactly what the peer has. Call it before the first event.
    pub fn resume(&mut self, held: KdsSnapshot) {
        self.resume = Some(Arc::new(held));
    }

    /// Turns on backpressure: each part of a large set waits until the transport has taken the previous one. Otherwise 1,000 zones that connect
    /// at once would each have their whole set in memory as responses.
    pub fn pace(&mut self) {
        self.pace = Pace::OneByOne;
    }

    /// Whether the sender is waiting for [`KdsSenderEvent::Room`] before it sends more.
    pub fn wants_room(&self) -> bool {
        self.pace == Pace::Waiting
    }

    pub fn handle(&mut self, event: KdsSenderEvent) -> Vec<KdsSenderAction> {
        let mut out = Vec::new();
        match event {
            KdsSenderEvent::Request(request) => self.on_request(request, &mut out),
            KdsSenderEvent::Content(content) => {
                self.content = Some(Arc::new(content.seen_by(&self.config.recipient)));
                self.flush(&mut out);
            }
            KdsSenderEvent::Retry => {
                self.queue_retries();
                self.flush(&mut out);
            }
            KdsSenderEvent::Room if self.wants_room() => {
                self.pace = Pace::OneByOne;
                self.flush(&mut out);
            }
            KdsSenderEvent::Room => {}
            KdsSenderEvent::Heartbeat => {
                self.digests_due = None;
                if self.progress.as_ref().is_some_and(|p| p.last.is_some() && p.in_flight.is_empty()) {
                    self.dirty = true;
                    self.flush(&mut out);
                }
            }
        }
        out
    }

    /// Whether refused resources are waiting for a retry. If so, the caller should start a backoff timer that produces [`KdsSenderEvent::Retry`].
    pub fn wants_retry(&self) -> bool {
        self.types
            .values()
            .any(|t| !t.refused.is_empty() && t.retry.is_empty() && t.in_flight.is_empty())
    }

    /// Returns the resources that the peer currently rejects, with their kinds and names.
    pub fn refused(&self) -> impl Iterator<Item = (Kind, &str, &NackedResource)> {
        self.types
            .iter()
            .flat_map(|(kind, t)| t.refused.iter().map(move |(name, r)| (*kind, name.as_ref(), r)))
    }

    /// Returns the keys of the resources that the peer currently rejects, except those that are only passed on from other zones.
    pub fn refused_own(&self) -> impl Iterator<Item = &ResourceKey> {
        self.types.iter().flat_map(|(kind, state)| {
            let sent = state
                .refused
                .keys()
                .filter_map(move |name| state.sent.as_ref()?.get(&(*kind, name.clone())));
            sent.filter(|entry| entry.from.is_none()).map(|entry| &entry.source)
        })
    }

    /// Number of unanswered responses of a type.
    pub fn unanswered(&self, kind: Kind) -> usize {
        self.types.get(&kind).map_or(0, |t| t.in_flight.len())
    }

    fn on_request(&mut self, request: DeltaDiscoveryRequest, out: &mut Vec<KdsSenderAction>) {
        if request.type_url == PROGRESS_TYPE_URL {
            self.on_progress(&request, out);
            return;
        }
        let kind = request.type_url.parse::<Kind>().ok().filter(|k| self.config.kinds.contains(k));
        let Some(kind) = kind else {
            // Do not respond. An empty response would make a stock peer delete its resources of this type.
            let type_url: String = request.type_url.chars().take(64).collect();
            if self.unknown.len() < MAX_UNKNOWN && self.unknown.insert(type_url.clone()) {
                out.push(KdsSenderAction::Report(KdsSenderReport::Unknown { type_url }));
            }
            return;
        };
        if request.response_nonce.is_empty() {
            self.takes_chunks |= KdsPeerInfo::of(request.node.as_ref()).features.contains(KdsPeerFeatures::PROGRESS);
            match self.types.get_mut(&kind) {
                Some(state) if self.progress.is_some() => {
                    state.again();
                    out.push(KdsSenderAction::Report(KdsSenderReport::AskedAgain { kind }));
                }
                Some(_) => {}
                None => {
                    let held = self.resume.as_ref().filter(|_| digest::is_covered(kind)).cloned();
                    self.types.insert(kind, TypeState::beginning_with(held));
                }
            }
        } else if let Ok(nonce) = request.response_nonce.parse::<u64>() {
            // If the peer uses progress markers, no response waits for the ACK of an earlier one. So an ACK unblocks nothing, and needs no
            // flush.
            let frees_nothing = self.progress.is_some() && request.error_detail.is_none();
            self.on_answer(kind, nonce, request.error_detail.map(|e| e.message), out);
            if frees_nothing {
                return;
            }
        }
        self.flush(out);
    }

    fn on_progress(&mut self, request: &DeltaDiscoveryRequest, out: &mut Vec<KdsSenderAction>) {
        self.takes_chunks = true;
        let progress = self.progress.get_or_insert_default();
        if let Ok(nonce) = request.response_nonce.parse::<u64>()
            && let Some(position) = progress.in_flight.iter().position(|(n, _)| *n == nonce)
        {
            // ACKs arrive in order, so the ACK of a marker also covers all earlier markers.
            let answered = progress.in_flight.drain(..=position).next_back();
            if let (Some((_, revision)), None) = (answered, &request.error_detail) {
                progress.stored = Some(revision);
                // Report each revision only once. A marker that is sent as a heartbeat has the same revision as the previous marker.
                if self.stored_up_to.replace(revision) != Some(revision) {
                    out.push(KdsSenderAction::Report(KdsSenderReport::StoredUpTo(revision)));
                }
            }
            // Fast path: the last flush left nothing to send, so skip the check of each resource type. This matters with a thousand zones.
            if let Some(content) = self.content.clone().filter(|_| self.flushed) {
                return self.close_round(&content, out);
            }
        }
        self.flush(out);
    }

    fn on_answer(&mut self, kind: Kind, nonce: u64, error: Option<String>, out: &mut Vec<KdsSenderAction>) {
        let Some(state) = self.types.get_mut(&kind) else { return };
        // A stale nonce is ignored.
        let Some(position) = state.in_flight.iter().position(|f| f.nonce == nonce) else {
            return;
        };
        let Some(answered) = state.in_flight.remove(position) else { return };
        let Some(text) = error else {
            for entry in &answered.entries {
                if state.refused.get(&entry.name).is_some_and(|r| r.version == entry.version) {
                    state.refused.remove(&entry.name);
                }
            }
            out.push(KdsSenderAction::Report(KdsSenderReport::Acked { kind }));
            return;
        };
        let text: String = text.chars().take(MAX_TEXT).collect();
        let sent: Vec<_> = answered.entries.iter().map(|e| (e.name.clone(), e.version.clone())).collect();
        let named: Vec<_> = sent.iter().filter(|(name, _)| mentions(&text, name)).cloned().collect();
        let (blamed, suspect) = match (named.is_empty(), sent.len()) {
            (false, _) => (named, None),
            (true, 0 | 1) => (sent.clone(), None),
            (true, _) => (sent.clone(), Some(nonce)),
        };
        for (name, _) in &sent {
            if !blamed.iter().any(|(b, _)| b == name) {
                state.refused.remove(name);
            }
        }
        let names = if suspect.is_none() {
            blamed.iter().map(|(name, _)| name.to_string()).collect()
        } else {
            Vec::new()
        };
        for (name, version) in blamed {
            // Skip the resource if a newer version was sent meanwhile. That can happen with a peer that uses progress markers, because the
            // sender does not wait for its ACKs. The newer version gets its own ACK or NACK.
            if state
                .sent
                .as_ref()
                .and_then(|s| s.get(&(kind, name.clone())))
                .is_none_or(|e| e.version != version)
            {
                continue;
            }
            state.refused.insert(
                name,
                NackedResource {
                    version,
                    text: text.clone(),
                    suspect,
                },
            );
        }
        out.push(KdsSenderAction::Report(KdsSenderReport::Nacked { kind, names, text }));
        if let Some(group) = suspect {
            self.split(kind, group);
        }
    }

    /// Searches for a rejected resource that the NACK did not name: splits the resources of the rejected response (`group`) into two
    /// halves, and queues each half to be sent again.
    fn split(&mut self, kind: Kind, group: u64) {
        let Some(state) = self.types.get_mut(&kind) else { return };
        let names: Vec<_> = state
            .refused
            .iter()
            .filter(|(_, r)| r.suspect == Some(group))
            .map(|(n, _)| n.clone())
            .collect();
        let half = names.len().div_ceil(2).max(1);
        state.retry.extend(names.chunks(half).map(<[_]>::to_vec));
    }

    /// Queues a retry for all refused resources that are not queued yet. Each gets its own response, so that one refusal does not hide
    /// another.
    fn queue_retries(&mut self) {
        for state in self.types.values_mut().filter(|t| t.retry.is_empty() && t.in_flight.is_empty()) {
            state.retry.extend(state.refused.keys().map(|name| vec![name.clone()]));
        }
    }

    fn flush(&mut self, out: &mut Vec<KdsSenderAction>) {
        self.flushed = false;
        let Some(content) = self.content.clone() else { return };
        let rounds = self.progress.as_ref().map(|p| p.in_flight.len());
        if rounds.is_some_and(|r| r >= MAX_ROUNDS) || self.wants_room() {
            return;
        }
        let pipelined = rounds.is_some();
        if let Some(held) = self.resume.as_ref().filter(|_| !self.resumed && !self.types.is_empty()) {
            let revision = revision::format(held.at());
            self.resumed = true;
            let message = self.control(RESUMED_TYPE_URL, revision);
            out.push(KdsSenderAction::Send(message));
        }
        let kinds: Vec<Kind> = self.types.keys().copied().collect();
        let mut complete = !kinds.is_empty();
        let limit = if self.takes_chunks {
            Limit::Chunks(self.config.chunk_bytes)
        } else {
            Limit::Whole(self.config.stock_bytes)
        };
        for kind in kinds {
            while let Some(state) = self.types.get_mut(&kind) {
                if !pipelined && !state.in_flight.is_empty() {
                    complete &= state.is_fully_sent(&content);
                    break;
                }
                match state.next(&self.config.recipient, kind, &content, limit) {
                    Next::Nothing => {
                        complete &= state.is_fully_sent(&content);
                        break;
                    }
                    Next::TooLarge(bytes) => {
                        complete = false;
                        out.push(KdsSenderAction::Report(KdsSenderReport::TooLarge { kind, bytes }));
                        break;
                    }
                    Next::Response((upserts, removals)) => {
                        let waits = pipelined && state.has_parts() && self.pace == Pace::OneByOne;
                        if state.announces_full_set() {
                            let message = self.control(FULL_SET_TYPE_URL, kind.name().to_owned());
                            out.push(KdsSenderAction::Send(message));
                        }
                        let response = self.respond(kind, &content, upserts, removals, out);
                        out.push(KdsSenderAction::Send(response));
                        if waits {
                            self.pace = Pace::Waiting;
                            return;
                        }
                    }
                }
            }
        }
        if complete {
            self.flushed = pipelined;
            self.close_round(&content, out);
        }
    }

    /// Builds a control message with one of Ursa's own types. Only Ursa peers get these messages.
    fn control(&mut self, type_url: &str, text: String) -> DeltaDiscoveryResponse {
        self.last_nonce += 1;
        DeltaDiscoveryResponse {
            system_version_info: text,
            type_url: type_url.to_owned(),
            nonce: self.last_nonce.to_string(),
            control_plane: Some(ControlPlane {
                identifier: self.config.identifier.clone(),
            }),
            ..DeltaDiscoveryResponse::default()
        }
    }

    /// Returns the digests that the peer should have, as resources whose name is the kind and whose version is the digest. Kinds with refused
    /// resources are left out.
    fn digests(&mut self, content: &KdsSnapshot) -> Vec<Resource> {
        let due = self.digests_due.replace(BTreeSet::new());
        let due = self
            .types
            .iter()
            .filter(|(kind, _)| due.as_ref().is_none_or(|due| due.contains(kind)));
        let whole = due.filter(|(kind, state)| digest::is_covered(**kind) && state.refused.is_empty());
        let sums = whole.filter_map(|(kind, _)| Some((kind, content.sum(*kind, &self.config.recipient)?)));
        let entry = |(kind, sum): (&Kind, _)| Resource {
            name: kind.name().to_owned(),
            version: digest::format(sum),
            ..Resource::default()
        };
        sums.map(entry).collect()
    }

    fn respond(
        &mut self,
        kind: Kind,
        content: &KdsSnapshot,
        upserts: Vec<Arc<EncodedKdsResource>>,
        removals: Vec<Arc<str>>,
        out: &mut Vec<KdsSenderAction>,
    ) -> DeltaDiscoveryResponse {
        self.last_nonce += 1;
        let nonce = self.last_nonce;
        self.dirty = true;
        if let Some(due) = &mut self.digests_due {
            due.insert(kind);
        }
        out.push(KdsSenderAction::Report(KdsSenderReport::Sent {
            kind,
            resources: upserts.len() + removals.len(),
        }));
        let resources = upserts.iter().map(|e| resource(e)).collect();
        if let Some(state) = self.types.get_mut(&kind) {
            state.in_flight.push_back(InFlight { nonce, entries: upserts });
        }
        DeltaDiscoveryResponse {
            system_version_info: revision::format(content.at()),
            resources,
            type_url: kind.name().to_owned(),
            nonce: nonce.to_string(),
            removed_resources: removals.iter().map(ToString::to_string).collect(),
            control_plane: Some(ControlPlane {
                identifier: self.config.identifier.clone(),
            }),
        }
    }

    /// Sends the progress marker that ends the current group of responses (a round). Call it when all changes in `content` have been sent,
    /// for all types.
    fn close_round(&mut self, content: &KdsSnapshot, out: &mut Vec<KdsSenderAction>) {
        let at = content.at();
        let last = self.progress.as_ref().map(|p| p.last);
        let moved = last.is_some_and(|last| last != Some(at) && (self.config.announce_idle || last.is_none()));
        if last.is_some() && (self.dirty || moved) {
            self.dirty = false;
            let mut marker = self.control(PROGRESS_TYPE_URL, revision::format(at));
            marker.resources = self.digests(content);
            if let Some(progress) = &mut self.progress {
                progress.last = Some(at);
                progress.in_flight.push_back((self.last_nonce, at));
            }
            out.push(KdsSenderAction::Send(marker));
        }
        if self.sent_up_to != Some(at) {
            self.sent_up_to = Some(at);
            out.push(KdsSenderAction::Report(KdsSenderReport::SentUpTo(at)));
        }
        // If the peer has acknowledged the last marker and nothing was sent since, it is up to date with this revision too.
        let all = self
            .progress
            .as_ref()
            .is_some_and(|p| p.in_flight.is_empty() && p.last.is_some() && p.stored == p.last);
        if all && !self.dirty && self.stored_up_to != Some(at) {
            self.stored_up_to = Some(at);
            out.push(KdsSenderAction::Report(KdsSenderReport::StoredUpTo(at)));
        }
    }
}

fn resource(entry: &EncodedKdsResource) -> Resource {
    Resource {
        version: entry.version.to_string(),
        resource: Some(ursa_proto::Any {
            type_url: wire::RESOURCE_TYPE_URL.to_owned(),
            value: entry.bytes.clone(),
        }),
        name: entry.name.to_string(),
        aliases: Vec::new(),
    }
}

/// Whether a text contains a resource's name, and not only as part of a longer name.
fn mentions(text: &str, name: &str) -> bool {
    let part_of_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    text.match_indices(name).any(|(at, _)| {
        let before = text[..at].chars().next_back();
        let after = text[at + name.len()..].chars().next();
        !before.is_some_and(part_of_name) && !after.is_some_and(part_of_name)
    })
}

#[cfg(test)]
mod tests;
