//! Reads what the zones report about the proxies that a rollout affects. Also implements the gate `config`, which checks whether a proxy
//! has newly rejected its configuration.

use std::sync::Arc;

use ursa_model::{
    Resource,
    kind::rollout::{Phase, Refusals, RolloutStatus},
};
use ursa_state::{Catalog, observed::subscriptions};

use crate::{Scope, Step, scope::insight, waves::some_of};

/// Maximum number of proxies in [`RolloutStatus::refusing`].
pub(crate) const MAX_REFUSING: usize = 200;

/// The state of the proxies that a rollout affects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Proxies {
    /// Number of connected proxies that have the rollout's changes.
    pub(crate) connected: u64,
    pub(crate) refusing: Vec<Refusing>,
}

/// A proxy whose Envoy has refused a configuration.
#[derive(Clone, Debug)]
pub(crate) struct Refusing {
    pub(crate) proxy: Arc<Resource>,
    pub(crate) refusals: Refusals,
    has_changes: bool,
}

fn names(proxies: &[&Refusing]) -> String {
    let name = |one: &&Refusing| format!("{} in {}", one.proxy.display_name(), one.proxy.zone().unwrap_or_default());
    some_of(proxies.iter().map(name).collect::<Vec<_>>().iter().map(String::as_str))
}

impl Proxies {
    pub(crate) fn of(scope: &Scope, catalog: &Catalog) -> Self {
        let mut all = Self::default();
        for (proxy, exposure) in &scope.proxies {
            let Some(stream) = insight(catalog, proxy).and_then(|insight| subscriptions(insight).pop()) else {
                continue;
            };
            let has_changes = exposure.has_changes();
            all.connected += u64::from(has_changes && stream.disconnect_time.is_none());
            if let Some(count @ 1..) = stream.rejected().and_then(|text| text.parse::<u64>().ok()) {
                let connected = stream.connect_time.clone().unwrap_or_default();
                let (proxy, refusals) = (proxy.clone(), Refusals { connected, count });
                all.refusing.push(Refusing {
                    proxy,
                    refusals,
                    has_changes,
                });
            }
        }
        all
    }

    /// Total number of configurations that the changed proxies have rejected.
    pub(crate) fn rejections(&self) -> u64 {
        let own = self.refusing.iter().filter(|one| one.has_changes);
        own.fold(0, |sum, one| sum.saturating_add(one.refusals.count))
    }

    /// Returns the rollout's next step if changed proxies have rejected their configuration since the wave began. If unchanged proxies
    /// reject theirs too, another change may be the cause, so the rollout is paused and not rolled back.
    pub(crate) fn step_for_refusals(&self, status: &RolloutStatus) -> Option<Step> {
        // If the stored list of rejecting proxies is incomplete, compare only the totals. The list is incomplete if it is full, or if an
        // earlier release of Ursa began the wave.
        let is_incomplete = status.refusing.len() >= MAX_REFUSING || (status.refusing.is_empty() && status.rejections > 0);
        if is_incomplete && self.rejections() <= status.rejections {
            return None;
        }
        let is_new = |one: &&Refusing| {
            let before = status.refusing.get(one.proxy.name());
            before.is_none_or(|before| before.connected != one.refusals.connected || before.count < one.refusals.count)
        };
        let (with, without): (Vec<_>, Vec<_>) = self.refusing.iter().filter(is_new).partition(|one| one.has_changes);
        let refused = format!("Envoy refused the configuration of {}", names(&with));
        let see = "see `ursactl events --reason ConfigRefused`";
        match (with.is_empty(), without.is_empty()) {
            (true, _) => None,
            (_, true) => Some(Step::RollBack(format!("{refused}; {see}"))),
            _ => (status.phase == Phase::Running)
                .then(|| Step::Pause(format!("{refused}, but also of {}, without the changes; {see}", names(&without)))),
        }
    }
}
