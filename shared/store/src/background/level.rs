//! Raises the feature level of the Raft group once the stored resources need a higher level, and all members support it. The leader does
//! this with one log entry. The level is not raised while a member is unreachable, and no node can join while the level is being raised.
use std::sync::Weak;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_state::StoreCommand;

use crate::Error;
use crate::level;
use crate::net::admission::say_hello;
use crate::net::call::CallError;
use crate::net::{PeerCallRejection, RaftPeers};
use crate::raft::members;
use crate::store::{Inner, Store};

/// Interval between checks of the members' feature levels. A check also runs when the leader changes, or when a member announces its
/// levels. The timer is needed because no event tells when a member starts or stops responding.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// If a member has not responded for this long, the feature levels that it announced are ignored. It may have restarted with another
/// version.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// Raises the feature level whenever possible, until the store closes.
pub(super) async fn run(inner: Weak<Inner>, peers: RaftPeers, closing: CancellationToken) {
    let (mut leads, mut announced) = (peers.leader(), peers.shared.announced.subscribe());
    let mut ticker = heartbeat::every(CHECK_INTERVAL, &closing);
    loop {
        if *leads.borrow_and_update() == Some(peers.node_id()) {
            let Some(store) = inner.upgrade().map(Store::from) else { return };
            if let Err(error) = store.raise_level().await {
                tracing::debug!(error = %ErrorChain(&error), "the feature level is not raised now");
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

impl RaftPeers {
    /// Asks the other members which feature levels they support, and updates [`RaftPeers::status`]. Otherwise a follower learns that of
    /// another follower only seconds after either has started.
    pub fn ask_levels(&self) -> BoxFuture<'_, ()> {
        let ask = move |node: u64| async move {
            // A member refuses the first call of a node that has restarted.
            if matches!(
                say_hello(self, node).await,
                Err(CallError::Refused(PeerCallRejection::Introduce { .. }))
            ) {
                let _ = say_hello(self, node).await;
            }
        };
        let asked = join_all(self.others().into_iter().map(ask));
        Box::pin(async move {
            asked.await;
        })
    }

    /// Makes this node, if it leads, check at once whether the feature level must rise.
    pub fn check_level_now(&self) {
        self.shared.announced.send_modify(|_| {});
    }
}

impl Store {
    /// Raises the feature level to what the stored resources need, as far as all members support it. Only the leader can. Returns the
    /// resulting level.
    ///
    /// # Errors
    /// Fails if the proposal of the new level fails.
    pub async fn raise_level(&self) -> Result<u32, Error> {
        let inner = self.inner();
        let needed = (inner.config.needed_level)(&self.view());
        if needed <= self.feature_level() {
            return Ok(self.feature_level());
        }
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
        let Some(next) = level::next(now, needed, &said) else {
            return Ok(now);
        };
        self.submit(&StoreCommand::RaiseFeatureLevel { level: next }).await?;
        tracing::info!(from = now, to = next, "raised the Raft group's feature level");
        Ok(self.feature_level())
    }
}
