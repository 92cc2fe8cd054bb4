//! One Envoy's delta ADS stream as a pure state machine: requests and snapshots in, responses and reports out. No I/O, no clock.
//!
//! Invariants:
//! - each resource type has at most one response that awaits an ACK or NACK. A subscription is served even while a response of another type
//!   awaits its ACK, because Envoy subscribes to endpoints before it ACKs their clusters;
//! - make before break: a snapshot's listeners and routes are sent only after the client has accepted its clusters and endpoints. A cluster
//!   is removed only after the listeners, filters and routes that refer to it are gone;
//! - filters are sent only after the client has answered the snapshot's listeners. So are routes during [`closing`], which relies on both;
//! - one invalid resource does not block the others. The resources of a NACKed response are resent in smaller and smaller groups, until the
//!   invalid resource is the only one in its response. Each resource version is therefore NACKed at most a logarithmic number of times;
//! - a resource that was NACKed as the only resource in a response is not sent again until its content changes. The exception is a listener
//!   whose socket is in use. Such a listener is sent again on [`AdsEvent::Retry`]. It is also sent again when the proxy's other listeners
//!   change, because one of them may have held the socket;
//! - if a resource is NACKed as the only resource in a response, its fallback versions are sent instead, one at a time until the client
//!   accepts one ([`ProxySnapshot::fallbacks`]). Filters get their fallbacks without that search;
//! - a resource version that the client already has is not sent again. The exception is the endpoints of a changed cluster, because Envoy
//!   does not use the changed cluster until it receives the endpoints again.
//!
//! Source: <https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol>, "Incremental xDS".

use std::{collections::BTreeMap, mem, sync::Arc};

use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use ursa_state::GlobalRevision;

pub use self::pending::ConfigPendingReason;
use self::{
    closing::Closing,
    state::{InFlight, TypeState},
};
use super::{
    fallbacks::{CANNOT_BIND, Refusals},
    guards::GUARD_TYPES,
    response::{AdsResponse, SentXdsVersions},
};
use crate::snapshot::{ProxySnapshot, XdsName, XdsType};

mod closing;
mod pending;
mod state;

/// Maximum number of subscribed names per type. An ingress has the most: four filters for each HTTP port that is called.
const MAX_NAMES: usize = 100_000;
/// Maximum length of a resource name, in bytes.
const MAX_NAME: usize = 2_048;
/// A client with more than this many names of a type may add only names of [`MAX_NAME_OF_MANY`] bytes. That limits the memory that a
/// broken client can use.
const MANY_NAMES: usize = 20_000;
const MAX_NAME_OF_MANY: usize = 512;
/// Maximum stored length of a NACK's reason, in characters.
const MAX_MESSAGE: usize = 2_048;

/// The types that make up listeners.
const OF_LISTENERS: [XdsType; 3] = [XdsType::Listener, XdsType::Filter, XdsType::Route];

/// An input of the machine.
#[allow(clippy::large_enum_variant, reason = "events are handled at once and never kept")]
#[derive(Debug)]
pub enum AdsEvent {
    Request(DeltaDiscoveryRequest),
    Snapshot(Arc<ProxySnapshot>),
    /// It is time to retry the listeners whose sockets were in use.
    Retry,
}

/// An output of the machine, which the caller must carry out.
#[derive(Debug)]
pub enum AdsAction {
    Send {
        kind: XdsType,
        response: Box<AdsResponse>,
        /// Number of resources in the response that the client already had in the same version.
        /// This happens for the endpoints of a changed cluster.
        unchanged: usize,
    },
    Report(AdsReport),
    /// Close the stream, because the client violated the protocol.
    Close(tonic::Status),
}

/// A fact about the proxy, for insights and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdsReport {
    Acked(XdsType),
    Nacked {
        kind: XdsType,
        names: Vec<String>,
        message: String,
    },
    /// The client has acknowledged or rejected every resource of the snapshot with these revisions. `refused` says whether it rejected any
    /// resource.
    Settled {
        zone_revision: u64,
        global: Option<GlobalRevision>,
        refused: bool,
    },
}

/// The state of one delta ADS stream. Feed it [`AdsEvent`]s, and carry out the [`AdsAction`]s that it returns.
#[derive(Debug, Default)]
pub struct AdsStateMachine {
    types: BTreeMap<XdsType, Box<TypeState>>,
    /// The snapshot that the client should run: the newest one, with fallbacks in place of rejected resources, and with the marks of
    /// `closing`.
    snapshot: Option<Arc<ProxySnapshot>>,
    newest: Option<Arc<ProxySnapshot>>,
    refusals: Refusals,
    closing: Closing,
    nonce: u64,
    settled: Option<(u64, Option<GlobalRevision>)>,
    /// Whether the client accepted the snapshot. `None` while a response is unsent or unanswered.
    standing: Option<Standing>,
    /// Number of snapshots whose resources differed from those of the snapshot before.
    changes: u64,
}

/// Whether the client accepted all of the newest snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    RunsAll,
    Refuses,
}

impl AdsStateMachine {
    pub fn new() -> Self {
        Self {
            types: XdsType::ALL.into_iter().map(|t| (t, Box::default())).collect(),
            ..Self::default()
        }
    }

    /// Whether the client has accepted the whole newest snapshot.
    pub fn runs_all(&self) -> bool {
        self.standing == Some(Standing::RunsAll)
    }

    /// Whether the client has acknowledged or rejected all listeners, filters and routes of the newest snapshot. Pending endpoint updates do
    /// not count.
    pub fn has_listeners(&self) -> bool {
        let Some(snapshot) = &self.snapshot else { return false };
        self.types[&XdsType::Listener].subscribed
            && OF_LISTENERS.into_iter().all(|kind| self.is_settled(kind, snapshot))
            // The client never asks for the filters and routes of a listener that it has refused.
            && (self.has_parts_of_listeners(snapshot) || self.refuses_any(XdsType::Listener, snapshot))
    }

    /// Whether the client has accepted all clusters and endpoints of the newest snapshot.
    pub fn has_clusters(&self) -> bool {
        let Some(snapshot) = &self.snapshot else { return false };
        self.foundations_in_place(snapshot)
            && !self.refuses_any(XdsType::Cluster, snapshot)
            && !self.refuses_any(XdsType::Endpoint, snapshot)
    }

    /// Whether the client has been sent all filters and routes of the snapshot.
    fn has_parts_of_listeners(&self, snapshot: &ProxySnapshot) -> bool {
        let is_told = |kind: XdsType| self.types[&kind].untold(snapshot.of(kind)).next().is_none();
        is_told(XdsType::Filter) && is_told(XdsType::Route)
    }

    /// Whether a listener was rejected only because its socket is in use. The caller should then send [`AdsEvent::Retry`], with back-off.
    pub fn wants_retry(&self) -> bool {
        let listeners = &self.types[&XdsType::Listener];
        listeners.in_flight.is_none() && !listeners.unbound.is_empty()
    }

    /// Whether the client rejected part of the newest snapshot, accepted the rest, and nothing is left to send.
    pub fn refuses(&self) -> bool {
        self.standing == Some(Standing::Refuses)
    }

    fn retry(&mut self) {
        if let Some(listeners) = self.types.get_mut(&XdsType::Listener) {
            listeners.retry();
        }
    }

    pub fn handle(&mut self, event: AdsEvent) -> Vec<AdsAction> {
        let mut actions = Vec::new();
        match event {
            AdsEvent::Snapshot(newest) => {
                self.closing.compare(&newest);
                self.newest = Some(newest);
                self.changes += u64::from(self.serve());
            }
            AdsEvent::Retry => self.retry(),
            AdsEvent::Request(request) => {
                // Envoy subscribes to each filter in a request of its own, before it answers the listeners. Nothing can be sent for them yet.
                let is_early = request.type_url == XdsType::Filter.type_url()
                    && request.response_nonce.is_empty()
                    && self.types[&XdsType::Listener].in_flight.is_some();
                if let Err(status) = self.request(request, &mut actions) {
                    actions.push(AdsAction::Close(status));
                    return actions;
                }
                if is_early {
                    return actions;
                }
            }
        }
        self.respond(&mut actions);
        actions
    }

    /// Derives the snapshot that the client should run from the newest one. Returns whether its resources differ from those before.
    fn serve(&mut self) -> bool {
        let Some(newest) = &self.newest else { return false };
        let snapshot = self.closing.served(self.refusals.served(newest));
        let before = self.snapshot.replace(snapshot.clone());
        let mut differs = false;
        for (kind, state) in &mut self.types {
            if before
                .as_ref()
                .is_some_and(|before| snapshot.of(*kind).same_versions(before.of(*kind)))
            {
                continue;
            }
            (differs, state.has_all) = (true, false);
            // A changed listener may have freed the socket that another one needs.
            if *kind == XdsType::Listener {
                state.retry();
            }
        }
        differs
    }

    fn request(&mut self, request: DeltaDiscoveryRequest, actions: &mut Vec<AdsAction>) -> Result<(), tonic::Status> {
        let Some(kind) = XdsType::by_type_url(&request.type_url) else {
            // Ignore a type that this control plane does not serve, as the protocol allows. A newer Envoy may ask for more types.
            return if request.type_url.is_empty() {
                Err(tonic::Status::invalid_argument("a request without type_url"))
            } else {
                Ok(())
            };
        };
        check_limits(kind, self.types[&kind].names.len_at_most(), &request)?;
        if GUARD_TYPES.contains(&kind) && !self.types[&kind].subscribed {
            self.closing.has(kind, request.initial_resource_versions.iter());
            if let Some(newest) = &self.newest {
                self.closing.compare(newest);
            }
            self.serve();
        }
        let state = self.types.entry(kind).or_default();
        let names_nothing = request.resource_names_subscribe.is_empty() && request.resource_names_unsubscribe.is_empty();
        state.has_all &= state.subscribed && names_nothing && request.error_detail.is_none() && state.refused.is_empty();
        if !state.subscribed {
            state.subscribed = true;
            state.wildcard = kind.is_wildcard() && request.resource_names_subscribe.is_empty();
            state.owes_answer = state.wildcard && request.initial_resource_versions.is_empty();
            state.known = request
                .initial_resource_versions
                .into_iter()
                .map(|(name, version)| (name.into(), Some(version.into())))
                .collect();
            let changed = mem::take(&mut state.changed_early);
            state.send_again(changed.iter());
        }
        for name in request.resource_names_subscribe {
            if name == "*" {
                state.wildcard = true;
                state.owes_answer |= state.known.len() == 0;
            } else if state.names.contains(&name) {
                // If the client subscribes again to a name that it has already subscribed to, it wants the resource to be resent.
                state.known.remove(&name);
            } else {
                // Reuse the resource's name string, to save memory.
                let resource = self.snapshot.as_ref().and_then(|snapshot| snapshot.of(kind).get(&name));
                state.names.insert(
                    resource.filter(|r| *r.name == name).map_or_else(|| name.into(), |r| r.name.clone()),
                    (),
                );
            }
        }
        for name in request.resource_names_unsubscribe {
            if name == "*" {
                state.wildcard = false;
            }
            state.names.remove(&name);
            state.known.remove(&name);
            state.refused.remove(name.as_str());
            state.again.remove(name.as_str());
            state.suspects.remove(name.as_str());
        }
        if state.in_flight.as_ref().is_none_or(|f| f.nonce != request.response_nonce) {
            return Ok(());
        }
        let Some(answered) = state.in_flight.take() else { return Ok(()) };
        match request.error_detail {
            None => {
                if !state.refused.is_empty() {
                    for (name, _) in answered.sent.iter().filter(|(_, version)| version.is_some()) {
                        state.refused.remove(name);
                        state.unbound.remove(name);
                    }
                }
                actions.push(AdsAction::Report(AdsReport::Acked(kind)));
            }
            Some(error) => {
                let names = answered.sent.iter().map(|(name, _)| name.to_string()).collect();
                let message: String = error.message.chars().take(MAX_MESSAGE).collect();
                if let Some(newest) = &self.newest
                    && self.refusals.note_response(newest, kind, &answered.sent, &message)
                {
                    self.snapshot = Some(self.closing.served(self.refusals.served(newest)));
                }
                state.refuse(kind, &answered.sent, &message);
                let message = ursa_model::envoy::without_dumps(&error.message).chars().take(MAX_MESSAGE).collect();
                actions.push(AdsAction::Report(AdsReport::Nacked { kind, names, message }));
            }
        }
        Ok(())
    }

    /// For each resource type, sends the resources that the client lacks, in make-before-break order. Emits a `Settled` report when the
    /// client has responded to everything and nothing is left to send.
    fn respond(&mut self, actions: &mut Vec<AdsAction>) {
        let Some(snapshot) = self.snapshot.clone() else { return };
        for (kind, state) in &mut self.types {
            state.compare(snapshot.of(*kind));
        }
        for kind in XdsType::ALL {
            if self.types[&kind].is_idle() {
                continue;
            }
            let hold = match kind {
                XdsType::Secret | XdsType::Cluster | XdsType::Endpoint => false,
                XdsType::Listener => !self.foundations_in_place(&snapshot),
                XdsType::Route => {
                    !self.foundations_in_place(&snapshot) || (self.closing.is_under_way() && !self.is_settled(XdsType::Listener, &snapshot))
                }
                XdsType::Filter => {
                    !(self.lacks_only_tables(&snapshot) || self.foundations_in_place(&snapshot))
                        || !self.is_settled(XdsType::Listener, &snapshot)
                }
            };
            if !hold {
                self.send_missing(kind, &snapshot, actions);
            }
        }
        self.send_removals(&snapshot, actions);
        let done = XdsType::ALL.into_iter().all(|kind| self.is_settled(kind, &snapshot)) && self.types[&XdsType::Cluster].subscribed;
        let is_refused = |kind: XdsType, name: &str| {
            let newest = snapshot.of(kind).get(name);
            newest.is_some_and(|resource| self.types[&kind].refused.get(name) == Some(&resource.version))
        };
        if done && self.closing.finish(is_refused) {
            self.serve();
            return self.respond(actions);
        }
        let at = (snapshot.zone_revision, snapshot.global);
        let refused = done && XdsType::ALL.into_iter().any(|kind| self.refuses_any(kind, &snapshot));
        self.standing = done.then_some(if refused { Standing::Refuses } else { Standing::RunsAll });
        if done && self.settled != Some(at) {
            self.settled = Some(at);
            actions.push(AdsAction::Report(AdsReport::Settled {
                zone_revision: at.0,
                global: at.1,
                refused,
            }));
        }
    }

    /// Whether the client has accepted the snapshot's clusters and endpoints, so that listeners and routes may refer to them. The endpoints
    /// of a rejected cluster are ignored: the client never requests them, so waiting for them would block the listeners forever. The
    /// same holds for a patched cluster, which may be gone or may no longer use EDS.
    fn foundations_in_place(&self, snapshot: &ProxySnapshot) -> bool {
        let (clusters, endpoints) = (&self.types[&XdsType::Cluster], &self.types[&XdsType::Endpoint]);
        let refused = |name: &XdsName| {
            let newest = snapshot.of(XdsType::Cluster).get(name).map(|r| &r.version);
            newest.is_some() && clusters.refused.get(name) == newest
        };
        let is_patched = |name: &XdsName| snapshot.fallbacks.contains_key(&(XdsType::Cluster, name.to_string()));
        self.is_settled(XdsType::Cluster, snapshot)
            && self.is_settled(XdsType::Endpoint, snapshot)
            && endpoints
                .untold(snapshot.of(XdsType::Endpoint))
                .all(|name| refused(name) || is_patched(name))
    }

    /// Whether the snapshot's listeners, filters and routes are in place, so that old clusters can be
    /// removed safely. On a new stream of a running Envoy, this is known only after its
    /// subscriptions have arrived.
    fn nothing_names_old_clusters(&self, snapshot: &ProxySnapshot) -> bool {
        // If Envoy rejected one of them, it keeps using the previous version, which may still refer to the old clusters.
        let is_in_place = |kind: XdsType| self.is_settled(kind, snapshot) && !self.refuses_any(kind, snapshot);
        self.types[&XdsType::Listener].subscribed && OF_LISTENERS.into_iter().all(is_in_place) && self.has_parts_of_listeners(snapshot)
    }

    /// Whether the client rejected a resource of this type that is still in the snapshot.
    fn refuses_any(&self, kind: XdsType, snapshot: &ProxySnapshot) -> bool {
        self.types[&kind]
            .refused
            .iter()
            .any(|(name, version)| snapshot.of(kind).get(name).is_some_and(|r| r.version == *version))
    }

    /// Whether all responses of this type are answered, and nothing is left to send except cluster removals.
    fn is_settled(&self, kind: XdsType, snapshot: &ProxySnapshot) -> bool {
        let state = &self.types[&kind];
        let owes = state.in_flight.is_some() || state.owes_answer || !state.again_with.is_empty();
        !state.subscribed || (!owes && state.lacking(snapshot.of(kind)).next().is_none())
    }

    fn send_missing(&mut self, kind: XdsType, snapshot: &Arc<ProxySnapshot>, actions: &mut Vec<AdsAction>) {
        let Some(state) = self.types.get_mut(&kind) else { return };
        if !state.subscribed || state.in_flight.is_some() {
            return;
        }
        let batch = state.batch(snapshot.of(kind));
        state.again.retain(|name| !batch.contains(name));
        let names = state.missing(snapshot.of(kind));
        let (names, probing) = state.next_part(names, snapshot.of(kind));
        if batch.is_empty() && names.is_empty() && !state.owes_answer {
            return;
        }
        state.owes_answer = false;
        let mut unchanged = 0;
        let (mut sent, mut removed) = (Vec::with_capacity(names.len()), Vec::new());
        for name in names {
            let version = snapshot.of(kind).get(&name).map(|resource| &resource.version);
            let told = version.is_some() && state.known.get(&name).flatten().as_ref() == version;
            if told && !probing && !state.again.contains(&name) {
                unchanged += 1;
            }
            if version.is_some() {
                state.again.remove(&name);
            }
            state.known.insert(name.clone(), version.cloned());
            let part = if version.is_some() { &mut sent } else { &mut removed };
            part.push((name, version.cloned()));
        }
        if kind == XdsType::Listener {
            // Send new and removed listeners in one response. Envoy applies removals first, so a
            // new listener can take over the address of a removed one.
            for name in state.gone(snapshot.of(kind)) {
                state.known.remove(&name);
                removed.push((name, None));
            }
        }
        sent.append(&mut removed);
        state.has_all = false;
        if kind == XdsType::Cluster
            && let Some(endpoints) = self.types.get_mut(&XdsType::Endpoint)
        {
            endpoints.send_again(sent.iter().map(|(name, _)| name));
            if endpoints.subscribed {
                let before = mem::replace(&mut endpoints.again_with, batch.clone());
                endpoints.send_again(before.names());
            }
        }
        self.send(kind, snapshot, SentXdsVersions { batch, others: sent }, unchanged, actions);
    }

    /// Sends the removals of clusters and listeners that the snapshot no longer has. A cluster is removed only after the client has
    /// accepted the snapshot's listeners and routes. A listener is not removed before the snapshot's new listeners are sent.
    fn send_removals(&mut self, snapshot: &Arc<ProxySnapshot>, actions: &mut Vec<AdsAction>) {
        for kind in [XdsType::Listener, XdsType::Cluster] {
            let state = &self.types[&kind];
            if !state.subscribed
                || state.in_flight.is_some()
                || (kind == XdsType::Listener && state.lacking(snapshot.of(kind)).next().is_some())
            {
                continue;
            }
            let gone = state.gone(snapshot.of(kind));
            if gone.is_empty() || (kind == XdsType::Cluster && !self.nothing_names_old_clusters(snapshot)) {
                continue;
            }
            let Some(state) = self.types.get_mut(&kind) else { continue };
            state.has_all = false;
            for name in &gone {
                // Forget that the client has this resource, but keep any record of its rejection in `refused`. If a later snapshot adds the
                // resource again with the rejected content, that content must not be sent again.
                state.known.remove(name);
            }
            let sent = SentXdsVersions {
                others: gone.into_iter().map(|name| (name, None)).collect(),
                ..SentXdsVersions::default()
            };
            self.send(kind, snapshot, sent, 0, actions);
        }
    }

    fn send(
        &mut self,
        kind: XdsType,
        snapshot: &Arc<ProxySnapshot>,
        sent: SentXdsVersions,
        unchanged: usize,
        actions: &mut Vec<AdsAction>,
    ) {
        self.nonce += 1;
        let nonce = self.nonce.to_string();
        let removed = sent.iter().filter(|(_, version)| version.is_none());
        let head = DeltaDiscoveryResponse {
            system_version_info: snapshot.zone_revision.to_string(),
            type_url: kind.type_url().into(),
            nonce: nonce.clone(),
            removed_resources: removed.map(|(name, _)| name.to_string()).collect(),
            ..DeltaDiscoveryResponse::default()
        };
        let sent = Arc::new(sent);
        if let Some(state) = self.types.get_mut(&kind) {
            state.in_flight = Some(InFlight { nonce, sent: sent.clone() });
        }
        let response = Box::new(AdsResponse {
            head,
            kind,
            snapshot: snapshot.clone(),
            sent,
        });
        actions.push(AdsAction::Send { kind, response, unchanged });
    }
}

/// Checks the number and the length of a request's names. The client has at most `subscribed` names of this type already.
fn check_limits(kind: XdsType, subscribed: usize, request: &DeltaDiscoveryRequest) -> Result<(), tonic::Status> {
    let (added, known) = (&request.resource_names_subscribe, &request.initial_resource_versions);
    let count = known.len().max(subscribed + added.len());
    if count > MAX_NAMES {
        let message = format!("it needs more than {MAX_NAMES} {}: it has too many services", kind.plural());
        return Err(tonic::Status::resource_exhausted(message));
    }
    let longest = if count > MANY_NAMES { MAX_NAME_OF_MANY } else { MAX_NAME };
    if added.iter().chain(known.keys()).any(|name| name.len() > longest) {
        return Err(tonic::Status::invalid_argument(format!(
            "a resource name is longer than {longest} bytes"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
