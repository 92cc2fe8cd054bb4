//! The state that a recovery shares with the streams of the proxies that it holds.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::sync::watch;
use ursa_runtime::lease::within;
use ursa_zone_world::proxy::ProxyId;

/// What a proxy gets that already runs a configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Nothing.
    Silent,
    /// Only the trusted root certificates.
    TrustOnly,
    /// Everything.
    #[default]
    Released,
}

/// Keeps new configuration from running proxies while their zone recovers. By default it holds none. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct RecoveryConfigFreeze(Arc<State>);

#[derive(Debug, Default)]
struct State {
    phase: watch::Sender<Phase>,
    arrived: watch::Sender<BTreeSet<ProxyId>>,
    /// The number of held proxies that lack the newest roots.
    without_trust: watch::Sender<usize>,
}

/// A held stream's place in the hold.
pub(crate) struct Ticket {
    pub(crate) phase: watch::Receiver<Phase>,
    /// The hold, until the proxy has the newest roots.
    waiting: Option<RecoveryConfigFreeze>,
}

impl RecoveryConfigFreeze {
    pub(crate) fn phase(&self) -> Phase {
        *self.0.phase.borrow()
    }

    pub(crate) fn set(&self, phase: Phase) {
        self.0.phase.send_replace(phase);
    }

    pub(crate) async fn reaches(&self, is_wanted: fn(Phase) -> bool) {
        let _ = self.0.phase.subscribe().wait_for(|phase| is_wanted(*phase)).await.is_ok();
    }

    /// Waits until no further proxy has arrived for this long.
    pub(crate) async fn quiet(&self, time: Duration) {
        let mut arrived = self.0.arrived.subscribe();
        while within(time, arrived.changed()).await.is_ok() {}
    }

    pub(crate) async fn all_have_trust(&self) {
        let _ = self.0.without_trust.subscribe().wait_for(|count| *count == 0).await.is_ok();
    }

    /// Returns a ticket if the proxy, which already runs a configuration, must be held.
    pub(crate) fn enter(&self, proxy: &ProxyId) -> Option<Ticket> {
        if self.phase() == Phase::Released {
            return None;
        }
        self.0.arrived.send_if_modified(|arrived| arrived.insert(proxy.clone()));
        self.0.without_trust.send_modify(|count| *count += 1);
        Some(Ticket {
            phase: self.0.phase.subscribe(),
            waiting: Some(self.clone()),
        })
    }
}

impl Ticket {
    /// Records that the proxy has the newest roots, or needs none.
    pub(crate) fn has_trust(&mut self) {
        if let Some(hold) = self.waiting.take() {
            hold.0.without_trust.send_modify(|count| *count = count.saturating_sub(1));
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.has_trust();
    }
}
