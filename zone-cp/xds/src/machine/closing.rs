//! Closes the connections of a filter chain when it has lost a trust domain, or a caller at a proxy without Ursa's module.
//!
//! A new guard applies only to new connections or requests, and Envoy ends open ones only when it replaces their chain. It chooses the chain
//! before it sees the certificate, so the other callers lose their connections too. The client first gets the listener with a mark on that
//! chain, then the new guard, and then the listener without the mark. This replaces the chain twice. The second time closes what the old
//! guard let in between the first two steps. If the stream breaks at any step, the client still has the old guard or the mark, so the next
//! stream completes the work. Source: Envoy, `intro/arch_overview/listeners/listener_filters`, "Filter chain only update".

use std::sync::Arc;

use envoy_types::pb::envoy::config::{core::v3::Metadata, listener::v3::Listener};
use prost::Message;

use crate::{
    admission::Loss,
    guards::{GuardVersions, RestrictedFilterChains},
    snapshot::{ProxySnapshot, XdsResource, XdsType},
};

/// The metadata key that marks a chain.
const MARK: &str = "ursa.closing";

/// Tracks the guards of one client, and the chains that are being replaced.
#[derive(Debug, Default)]
pub(super) struct Closing {
    /// The last version of each guard that the client may have.
    guards: GuardVersions,
    marked: RestrictedFilterChains,
}

impl Closing {
    /// Records the versions of the filters or routes that a reconnecting client has.
    pub(super) fn has<'a>(&mut self, kind: XdsType, versions: impl Iterator<Item = (&'a String, &'a String)>) {
        self.guards.replace(kind, versions);
    }

    /// Marks the chains at which this snapshot admits fewer callers than before.
    pub(super) fn compare(&mut self, newest: &ProxySnapshot) {
        self.guards.find_narrowed(newest, Loss::Chain, &mut self.marked);
        self.guards = GuardVersions::of(newest);
    }

    pub(super) fn is_under_way(&self) -> bool {
        !self.marked.0.is_empty()
    }

    /// Removes the marks, and returns whether there were any. Call it when the client has answered the marked listeners and the new guards.
    /// A chain keeps its mark while its listener or its routes are refused, because the lost caller can still have connections there.
    pub(super) fn finish(&mut self, is_refused: impl Fn(XdsType, &str) -> bool) -> bool {
        let mut has_removed = false;
        self.marked.0.retain(|listener, chains| {
            let before = chains.len();
            chains.retain(|chain| is_refused(XdsType::Listener, listener) || is_refused(XdsType::Route, chain));
            has_removed |= chains.len() < before;
            !chains.is_empty()
        });
        has_removed
    }

    /// Returns the snapshot with the marks in its listeners.
    pub(super) fn served(&self, mut snapshot: Arc<ProxySnapshot>) -> Arc<ProxySnapshot> {
        for name in self.marked.0.keys() {
            let listener = snapshot.of(XdsType::Listener).get(name);
            if let Some(marked) = listener.and_then(|listener| mark(listener, &self.marked.indexes(listener))) {
                let listeners = Arc::make_mut(&mut snapshot).resources.entry(XdsType::Listener).or_default();
                listeners.insert(name.clone(), marked);
            }
        }
        snapshot
    }
}

/// Returns the listener with a mark on the chains at these positions, or `None` if there are none.
fn mark(listener: &XdsResource, indexes: &[usize]) -> Option<XdsResource> {
    indexes.first()?;
    let mut message = Listener::decode(listener.bytes.clone()).ok()?;
    let mut version = format!("{} {MARK}", listener.version);
    for index in indexes {
        let metadata: &mut Metadata = message.filter_chains.get_mut(*index)?.metadata.get_or_insert_default();
        metadata.filter_metadata.entry(MARK.into()).or_default();
        version += &format!(" {index}");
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
