//! Labels the Dataplane of a proxy that has lost its connection, long before its lease expires ([`crate::leases`]). Callers then prefer the
//! service's connected instances. If the service has none, they keep calling the disconnected ones.
//!
//! Invariant: a proxy is labelled only if this process saw it disconnect while most others stayed. So a control plane that restarts or is
//! cut off labels nobody before a lease has expired. Tests: `tests/it/leases.rs`.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use ursa_model::{
    Kind, Resource, ResourceKey,
    proxy_faults::{self, DISCONNECTED},
};
use ursa_state::{StoreView, WriteOp};
use ursa_zone_world::{
    phase::{self, ProxyPhase},
    proxy::ProxyId,
};

use crate::{
    connections::ConnectedProxies,
    leases::{self, LEASE},
};

/// Time that a proxy has to reconnect before it is labelled. After a broken stream, Envoy reconnects within a second.
const GRACE: Duration = Duration::from_secs(5);

/// Tracks the proxies that have disconnected lately.
#[derive(Default)]
pub(crate) struct Absences {
    /// When each proxy disconnected. An entry counts for one [`LEASE`].
    recent: BTreeMap<ProxyId, Instant>,
    /// When each proxy is to be labelled.
    due: BTreeMap<ProxyId, Instant>,
    /// The proxies that were connected at the last pass.
    before: ConnectedProxies,
}

impl Absences {
    /// Returns the ops that add and remove the label. `touched` has the proxies whose Dataplane or connection changed since the last pass.
    pub(crate) fn ops<'a>(
        &mut self,
        view: &StoreView,
        connected: &ConnectedProxies,
        touched: impl IntoIterator<Item = &'a ProxyId>,
    ) -> Vec<WriteOp> {
        let (now, mut ops, mut has_lost) = (Instant::now(), Vec::new(), false);
        let stored = |proxy: &ProxyId| view.get(&ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).ok()?);
        for proxy in touched {
            let before = self.before.get(proxy);
            match (stored(proxy), connected.get(proxy)) {
                (Some(dataplane), None) => {
                    if before.is_some() && ProxyPhase::of(dataplane) == ProxyPhase::Serving {
                        has_lost = true;
                        self.recent.insert(proxy.clone(), now);
                        self.due.insert(proxy.clone(), now + GRACE);
                    }
                }
                (dataplane, connection) => {
                    self.recent.remove(proxy);
                    self.due.remove(proxy);
                    // After a restart, the reports of the previous sidecar process no longer apply.
                    let has_restarted = connection.is_some_and(|c| !c.new.warm && before.is_none_or(|before| before.stream != c.stream));
                    let is_outdated = |key: &str| key == DISCONNECTED.0 || (has_restarted && proxy_faults::is_label(key));
                    ops.extend(dataplane.and_then(|dataplane| without(dataplane, is_outdated)));
                }
            }
        }
        self.before = connected.clone();
        if has_lost {
            self.recent.retain(|_, since| now < *since + LEASE);
            if has_common_cause(self.recent.len(), connected.size()) {
                self.due.clear();
                let dataplanes = self.recent.keys().filter_map(stored);
                ops.extend(dataplanes.filter_map(|dataplane| without(dataplane, |key| key == DISCONNECTED.0)));
            }
        }
        self.due.retain(|proxy, due| {
            ops.extend(
                stored(proxy)
                    .filter(|_| *due <= now)
                    .and_then(|dataplane| leases::disconnected(dataplane)),
            );
            *due > now
        });
        ops
    }

    /// Returns the time until the next proxy is to be labelled.
    pub(crate) fn next(&self) -> Option<Duration> {
        self.due.values().min().map(|due| due.saturating_duration_since(Instant::now()))
    }
}

/// Whether so many proxies have disconnected that the fault is more likely at this control plane.
fn has_common_cause(lost: usize, connected: usize) -> bool {
    connected == 0 || (lost > 1 && lost * 2 > connected) || leases::are_many(lost, connected)
}

fn without(dataplane: &Resource, is_outdated: impl Fn(&str) -> bool) -> Option<WriteOp> {
    dataplane.labels.keys().find(|key| is_outdated(key))?;
    let mut labels = dataplane.labels.clone();
    labels.retain(|key, _| !is_outdated(key));
    phase::relabel(dataplane, labels)
}
