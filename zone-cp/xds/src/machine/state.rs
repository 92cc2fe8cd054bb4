//! Tracks one resource type on a stream: what the client subscribed to, holds, rejected and lacks.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::Arc,
};

use super::super::{relative::Relative, response::SentXdsVersions};
use crate::snapshot::{SharedResourceDiff, XdsName, XdsResourceBatch, XdsResourceSet, XdsType};

/// A response that the client has not yet ACKed or NACKed.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) nonce: String,
    pub(super) sent: Arc<SentXdsVersions>,
}

/// The subscriptions, known versions and rejections of one resource type on one stream.
#[derive(Debug, Default)]
pub(super) struct TypeState {
    /// Whether the first request for this type has arrived.
    pub(super) subscribed: bool,
    pub(super) wildcard: bool,
    pub(super) names: Relative<()>,
    /// The version last sent to the client, by resource name. The value is `None` if the client was
    /// told that the resource does not exist, or if a NACK left its version unknown.
    pub(super) known: Relative<Option<Arc<str>>>,
    /// Changes to the resources that many proxies share, which have not been applied to this client's `known` map yet.
    ahead: Arc<SharedResourceDiff>,
    /// By resource name, the version that the client rejected while it was the only resource in a response.
    pub(super) refused: BTreeMap<XdsName, Arc<str>>,
    /// The rejected listeners whose only problem is a socket in use.
    pub(super) unbound: BTreeSet<XdsName>,
    /// The resources of a NACKed response, with their versions. It is not known which of them the client rejected, so they are resent in
    /// smaller groups to find out.
    pub(super) suspects: BTreeMap<XdsName, Arc<str>>,
    /// The names in `suspects`, split into groups that are each resent in one response. A name that has since been removed from `suspects`
    /// is skipped.
    parts: VecDeque<Vec<XdsName>>,
    /// Whether the last response resent resources of a NACKed response. If so, the next response carries new resources first, so that
    /// resent and new resources take turns.
    probed: bool,
    pub(super) in_flight: Option<InFlight>,
    /// Whether a response is due even if it is empty. A starting Envoy waits for the first response to a wildcard subscription.
    pub(super) owes_answer: bool,
    /// Endpoints to send again, because their cluster changed.
    pub(super) again: BTreeSet<XdsName>,
    /// The clusters that changed before the first request for endpoints. Only that request says which endpoints a reconnected client has.
    pub(super) changed_early: Vec<XdsName>,
    /// A batch of changed clusters whose endpoints must all be sent again.
    pub(super) again_with: Arc<XdsResourceBatch>,
    /// Whether the client is known to have all resources of this type. While it is `true`, the search for missing resources is skipped. Set
    /// it to `false` on any event that may leave the client without a resource of this type.
    pub(super) has_all: bool,
}

impl TypeState {
    /// Handles a NACK. If the response had one resource, that resource is marked as rejected. If the response had several resources, the
    /// invalid one is unknown. Envoy may have accepted every resource that its error message does not name. But if Envoy could not decode
    /// one resource, it accepted none.
    ///
    /// The resources of a NACKed response are resent in smaller groups. The resources that the error message does not name form the first
    /// group. Each resource that the message names is then sent in its own response. If the message names none or all of the resources,
    /// they are split into two halves. The groups always shrink, so the search ends.
    pub(super) fn refuse(&mut self, kind: XdsType, sent: &SentXdsVersions, message: &str) {
        let resources: Vec<(XdsName, Arc<str>)> = sent.iter().filter_map(|(n, v)| Some((n.clone(), v?.clone()))).collect();
        for (name, _) in &resources {
            // After a NACK, the client's version of the resource is unknown: it may have the new version, an older version, or none.
            self.known.insert(name.clone(), None);
        }
        if !resources.is_empty() {
            // If the rejected response had both resources and removals, Envoy may have ignored the removals too. A rejected response with
            // only removals is not retried.
            for (name, _) in sent.iter().filter(|(_, version)| version.is_none()) {
                if kind.is_wildcard() {
                    self.known.insert(name.clone(), None);
                } else {
                    self.known.remove(name);
                }
            }
        }
        let parts = match <[_; 1]>::try_from(resources) {
            Ok([(name, version)]) => {
                if kind == XdsType::Listener && message.contains(super::CANNOT_BIND) {
                    self.unbound.insert(name.clone());
                } else {
                    self.unbound.remove(&name);
                }
                self.refused.insert(name, version);
                return;
            }
            Err(resources) => {
                let (named, others): (Vec<_>, Vec<_>) = resources.into_iter().partition(|(name, _)| message.contains(&**name));
                if named.is_empty() || others.is_empty() {
                    let mut first = [named, others].concat();
                    let second = first.split_off(first.len() / 2);
                    vec![first, second]
                } else {
                    let alone = named.into_iter().map(|one| vec![one]);
                    [others].into_iter().chain(alone).collect()
                }
            }
        };
        for part in parts.into_iter().filter(|p| !p.is_empty()) {
            self.parts.push_back(part.iter().map(|(name, _)| name.clone()).collect());
            self.suspects.extend(part);
        }
    }

    /// Compares the client's state with the resources of a new snapshot. Changes to the resources that many proxies share are saved in
    /// `ahead`, so that they can be sent later as one batch.
    pub(super) fn compare(&mut self, available: &XdsResourceSet) {
        let common = available.common();
        self.ahead = common.since(self.known.common());
        if self.ahead.is_empty() {
            self.known.rebase(common);
        }
        // `names` is stored as a difference from the resources that many proxies share. Update its base only if the client subscribes by
        // name. Otherwise `names` is almost empty, and the difference would list nearly every shared resource.
        if self.subscribed && !self.wildcard {
            self.names.rebase(common);
        }
        debug_assert!(!self.has_all || self.find_lacking(available).next().is_none());
        let has_all = self.lacking(available).next().is_none();
        self.has_all = has_all;
    }

    /// Whether this resource type needs no work: no response is due, and no change is waiting to be applied to the client's state.
    pub(super) fn is_idle(&self) -> bool {
        self.has_all && !self.owes_answer && self.ahead.is_empty() && self.again_with.is_empty() && self.suspects.is_empty()
    }

    /// Whether a response awaits its ACK, and nothing is left to send after it.
    pub(super) fn is_idle_after_answer(&self, available: &XdsResourceSet) -> bool {
        self.in_flight.is_some() && self.again_with.is_empty() && self.lacking(available).next().is_none()
    }

    /// Returns the next resources to send as one batch, which is built once for all proxies that need it. The batch holds either all
    /// changed shared resources, or the endpoints of all changed shared clusters. Returns an empty batch if this client cannot use the
    /// whole batch. The caller then checks each resource separately.
    pub(super) fn batch(&mut self, available: &XdsResourceSet) -> Arc<XdsResourceBatch> {
        let (ahead, clusters) = (mem::take(&mut self.ahead), mem::take(&mut self.again_with));
        let common = available.common();
        if !ahead.newer.is_empty() && ahead.gone.is_empty() && self.lacks_all(&ahead.newer, available) {
            self.known.catch_up(common, &ahead);
            self.send_again(clusters.names().filter(|cluster| !ahead.newer.contains(cluster)));
            return ahead.newer.clone();
        }
        self.known.rebase(common);
        if ahead.is_empty() && !clusters.is_empty() {
            let endpoints = common.among(&clusters);
            if self.lacks_all(&endpoints, available) {
                // The endpoints that are not in the shared batch are specific to this client, and
                // are sent individually.
                let are_all = endpoints.len() == clusters.len();
                self.send_again(clusters.names().filter(|cluster| !are_all && !endpoints.contains(cluster)));
                return endpoints;
            }
        }
        self.send_again(clusters.names());
        Arc::default()
    }

    /// Whether the whole batch can be sent to this client.
    fn lacks_all(&self, batch: &XdsResourceBatch, available: &XdsResourceSet) -> bool {
        let known = self.known.differing().map(|(name, _)| name);
        let asked = self.names.differing().map(|(name, _)| name).filter(|_| !self.wildcard);
        let mut special = known.chain(asked).chain(available.own().keys());
        self.suspects.is_empty() && self.refused.is_empty() && !special.any(|name| batch.contains(name))
    }

    /// Marks the endpoints of these clusters to be sent again. Clusters whose endpoints the client has not received before are skipped.
    pub(super) fn send_again<'a>(&mut self, clusters: impl Iterator<Item = &'a XdsName>) {
        if !self.subscribed {
            return self.changed_early.extend(clusters.cloned());
        }
        let held = clusters.filter(|cluster| self.known.get(cluster).flatten().is_some());
        self.again.extend(held.cloned());
        self.has_all &= self.again.is_empty();
    }

    /// Queues a retry of the listeners whose socket was in use. Each is sent in a separate response.
    pub(super) fn retry(&mut self) {
        self.has_all &= self.unbound.is_empty();
        for name in mem::take(&mut self.unbound) {
            if let Some(version) = self.refused.remove(&name) {
                self.suspects.insert(name.clone(), version);
                self.parts.push_back(vec![name]);
            }
        }
    }

    /// Picks the resource names for the next response from `missing`. The returned `bool` is `true` if these resources belong to a NACKed
    /// response, and are resent to find the invalid one.
    pub(super) fn next_part(&mut self, missing: Vec<XdsName>, newest: &XdsResourceSet) -> (Vec<XdsName>, bool) {
        if self.suspects.is_empty() {
            return (missing, false);
        }
        // Separate the resources that are unchanged since their response was NACKed from all others. Only the unchanged ones stay in the
        // search for the invalid resource.
        let (current, new): (BTreeSet<XdsName>, BTreeSet<XdsName>) = missing.into_iter().partition(|name| {
            self.suspects
                .get(name)
                .is_some_and(|v| newest.get(name).is_some_and(|r| r.version == *v))
        });
        self.suspects.retain(|name, _| current.contains(name));
        if !new.is_empty() && self.probed {
            self.probed = false;
            return (new.into_iter().collect(), false);
        }
        while let Some(mut part) = self.parts.pop_front() {
            part.retain(|name| self.suspects.remove(name).is_some());
            if !part.is_empty() {
                self.probed = true;
                return (part, true);
            }
        }
        self.suspects.clear();
        (new.into_iter().chain(current).collect(), false)
    }

    /// Returns the names of the resources that the client has, but that are no longer in `available`.
    pub(super) fn gone(&self, available: &XdsResourceSet) -> Vec<XdsName> {
        // Check only the names at which `known` differs from the shared resources, and the shared resources that were just removed. Every
        // other name in `known` is a shared resource that still exists.
        let names = self.known.differing().map(|(name, _)| name).chain(&self.ahead.gone);
        let held = names.filter(|name| self.known.contains(name) && !available.contains_key(name));
        held.collect::<BTreeSet<&XdsName>>().into_iter().cloned().collect()
    }

    /// Yields the names that the client has not been sent yet, possibly with duplicates.
    pub(super) fn untold<'a>(&'a self, available: &'a XdsResourceSet) -> impl Iterator<Item = &'a XdsName> {
        let common = self.known.differing().map(|(name, _)| name).chain(&self.ahead.came);
        let names = common.chain(available.own().keys());
        names.filter(|name| !self.known.contains(name) && available.contains_key(name))
    }

    /// Returns the sorted names of the resources whose newest version the client lacks and has not rejected. Removed resources are not
    /// included. For types that are subscribed by name, the client unsubscribes from them itself. For wildcard types, removals are sent in
    /// a separate step.
    pub(super) fn missing(&self, available: &XdsResourceSet) -> Vec<XdsName> {
        let names: BTreeSet<&XdsName> = self.lacking(available).collect();
        names.into_iter().cloned().collect()
    }

    /// Yields the names that [`Self::missing`] returns, in any order and with duplicates.
    pub(super) fn lacking<'a>(&'a self, available: &'a XdsResourceSet) -> impl Iterator<Item = &'a XdsName> {
        (!self.has_all).then(|| self.find_lacking(available)).into_iter().flatten()
    }

    fn find_lacking<'a>(&'a self, available: &'a XdsResourceSet) -> impl Iterator<Item = &'a XdsName> {
        // Check only the resources that changed, that are specific to this client, or for which the client's state differs from the shared
        // resources. The client has subscribed to all other resources and already has them.
        let known = self.known.differing().map(|(name, _)| name).chain(self.ahead.newer.names());
        let asked = self.names.differing().map(|(name, _)| name);
        let names = known.chain(asked).chain(available.own().keys()).chain(&self.again);
        names.filter(|name| match available.get(name) {
            _ if !self.wildcard && !self.names.contains(name) => false,
            Some(resource) => {
                let version = &resource.version;
                self.refused.get(*name) != Some(version)
                    && (self.again.contains(*name) || self.known.get(name).flatten().as_ref() != Some(version))
            }
            // Tell the client once that the resource does not exist, so that it stops waiting.
            None => !self.wildcard && !self.known.contains(name),
        })
    }
}
