//! Closes the connections of a filter chain when a caller has lost its right to them.
//!
//! A new guard applies only to new connections, and Envoy closes open ones only when it replaces their chain. So the client first gets the
//! listener with a mark on that chain, then the new guard, and then the listener without the mark. This replaces the chain twice. The
//! second time closes what the old guard let in between the first two steps. If the stream breaks at any step, the client still has the
//! old guard or the mark, so the next stream completes the work. Source: Envoy, `intro/arch_overview/listeners/listener_filters`, "Filter
//! chain only update".

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use envoy_types::pb::envoy::config::{core::v3::Metadata, listener::v3::Listener};
use prost::Message;

use crate::{
    admission::loses_callers,
    names,
    snapshot::{Name, ProxySnapshot, XdsResource, XdsType},
};

/// The metadata key that marks a chain.
const MARK: &str = "ursa.closing";

/// Tracks the guards of one client, and the chains that are being replaced.
#[derive(Debug, Default)]
pub(super) struct Closing {
    /// The last version of each guard that the client may have.
    guards: BTreeMap<Name, Arc<str>>,
    /// The guards whose chains are marked.
    marked: BTreeSet<Name>,
}

impl Closing {
    /// Records the versions of the filters that a reconnecting client has.
    pub(super) fn has<'a>(&mut self, versions: impl Iterator<Item = (&'a String, &'a String)>) {
        let guards = versions.filter(|(name, _)| name.ends_with(names::GUARD));
        self.guards = guards
            .map(|(name, version)| (name.as_str().into(), version.as_str().into()))
            .collect();
    }

    /// Marks the chains at which this snapshot admits fewer callers than before.
    pub(super) fn compare(&mut self, newest: &ProxySnapshot) {
        let guards = newest
            .of(XdsType::Filter)
            .own()
            .iter()
            .filter(|(name, _)| name.ends_with(names::GUARD));
        let guards = guards.map(|(name, guard)| (name.clone(), guard.version.clone())).collect();
        for (name, before) in mem::replace(&mut self.guards, guards) {
            if self.guards.get(&name).is_some_and(|now| loses_callers(&before, now)) {
                self.marked.insert(name);
            }
        }
    }

    pub(super) fn is_under_way(&self) -> bool {
        !self.marked.is_empty()
    }

    /// Removes the marks, and returns whether there were any. Call it when the client has answered the marked listeners and the new guards.
    /// A listener that `is_refused` keeps its mark, so that the client does not count as up to date while its connections are still open.
    pub(super) fn finish(&mut self, is_refused: impl Fn(&str) -> bool) -> bool {
        let before = self.marked.len();
        self.marked.retain(|guard| is_refused(names::listener_of(guard)));
        self.marked.len() < before
    }

    /// Returns the snapshot with the marks in its listeners.
    pub(super) fn served(&self, mut snapshot: Arc<ProxySnapshot>) -> Arc<ProxySnapshot> {
        let mut by_listener: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for guard in &self.marked {
            let chains = by_listener.entry(names::listener_of(guard)).or_default();
            chains.insert(names::chain_of(guard));
        }
        for (name, chains) in by_listener {
            if let Some(marked) = snapshot
                .of(XdsType::Listener)
                .get(name)
                .and_then(|listener| mark(listener, &chains))
            {
                let listeners = Arc::make_mut(&mut snapshot).resources.entry(XdsType::Listener).or_default();
                listeners.insert(name, marked);
            }
        }
        snapshot
    }
}

/// Returns the listener with a mark on these chains, which are named as by [`names::chain_of`].
fn mark(listener: &XdsResource, chains: &BTreeSet<&str>) -> Option<XdsResource> {
    let mut message = Listener::decode(listener.bytes.clone()).ok()?;
    let mut version = format!("{} {MARK}", listener.version);
    for (index, chain) in message.filter_chains.iter_mut().enumerate() {
        if chain.filters.iter().any(|filter| chains.contains(names::chain_of(&filter.name))) {
            let metadata: &mut Metadata = chain.metadata.get_or_insert_default();
            metadata.filter_metadata.entry(MARK.into()).or_default();
            version += &format!(" {index}");
        }
    }
    Some(XdsResource::new(
        XdsType::Listener,
        &listener.name,
        version.into(),
        message.encode_to_vec(),
    ))
}

#[cfg(test)]
mod tests;
