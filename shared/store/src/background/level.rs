//! Raises the feature level of the group once all members know the next one. The leader does so with one entry. A member that does not
//! answer keeps the level where it is, and no node can join while it is raised.
use std::sync::Weak;
use std::time::Duration;

use ursa_runtime::error::Chain;
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_state::Command;

use crate::Error;
use crate::level;
use crate::net::Peers;
use crate::raft::members;
use crate::store::{Inner, Store};

/// Interval of the checks. Changes trigger one as well, but not every member that starts or stops answering causes such a change.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A member that was silent for this long may have been replaced by another version.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// Runs until the store ends.
pub(super) async fn run(inner: Weak<Inner>, peers: Peers, closing: CancellationToken) {
    let (mut leads, mut announced) = (peers.leader(), peers.shared.announced.subscribe());
    let mut ticker = heartbeat::every(CHECK_INTERVAL, &closing);
    loop {
        if *leads.borrow_and_update() == Some(peers.node_id()) {
            let Some(store) = inner.upgrade().map(Store::from) else { return };
            if let Err(error) = store.raise_level().await {
                tracing::debug!(error = %Chain(&error), "the feature level is not raised now");
            }
        }
        tokio::select! {
            biased;
            changed = leads.changed() => if changed.is_err() { return },
            changed = announced.changed() => if changed.is_err() { return },
            ticked = ticker.tick() => if !ticked { return },
        }
    }
}

impl Store {
    /// Raises the level if this node leads and all members know a higher one. Returns the resulting level.
    ///
    /// # Errors
    /// As for a proposal.
    pub(crate) async fn raise_level(&self) -> Result<u32, Error> {
        let inner = self.inner();
        let _turn = inner.changing.lock().await;
        let now = self.feature_level();
        let mine = inner.config.levels();
        let group = members::group_state(&inner.raft, SILENT_AFTER);
        let said = match &inner.peers {
            None => vec![Some(mine)],
            Some(peers) => {
                let announced = peers.shared.announced.borrow();
                let of = |node: &u64| match *node == peers.node_id() {
                    true => Some(mine),
                    false => announced.get(node).copied().filter(|_| group.answering.contains(node)),
                };
                group.nodes.keys().map(of).collect()
            }
        };
        let Some(next) = level::next(now, &said) else { return Ok(now) };
        self.submit(&Command::RaiseFeatureLevel { level: next }).await?;
        tracing::info!(from = now, to = next, "the group has gone to the next feature level");
        Ok(self.feature_level())
    }
}
