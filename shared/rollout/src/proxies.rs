//! Reads what the zones report about the proxies that a rollout affects. Also implements the gate `config`, which checks whether a proxy
//! rejects its configuration because of the rollout.

use std::sync::Arc;

use ursa_model::{
    Resource,
    kind::dataplane_insight::LagCause,
    kind::rollout::{NackCount, RolloutPhase, RolloutStatus},
};
use ursa_state::{ResourceCatalog, observed::subscriptions};

use crate::{
    RolloutScope, RolloutStep,
    effect::{self, Effect, Lag},
    scope::{Exposure, insight},
    waves::some_of,
};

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
    pub(crate) refusals: NackCount,
    has_changes: bool,
}

impl Proxies {
    pub(crate) fn of(scope: &RolloutScope, catalog: &ResourceCatalog) -> Self {
        let mut all = Self::default();
        for (proxy, exposure) in &scope.proxies {
            let Some(stream) = insight(catalog, proxy).and_then(|insight| subscriptions(insight).pop()) else {
                continue;
            };
            let has_changes = exposure.has_changes();
            all.connected += u64::from(has_changes && stream.disconnect_time.is_none());
            if let Some(count @ 1..) = stream.rejected().and_then(|text| text.parse::<u64>().ok()) {
                let connected = stream.connect_time.clone().unwrap_or_default();
                let (proxy, refusals) = (proxy.clone(), NackCount { connected, count });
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

    /// The proxies that have rejected a configuration since the wave began, for any reason.
    pub(crate) fn newly_refusing(&self, status: &RolloutStatus) -> impl Iterator<Item = &Refusing> {
        // If the stored list of rejecting proxies is incomplete, compare only the totals. The list is incomplete if it is full, or if an
        // earlier release of Ursa began the wave.
        let is_incomplete = status.refusing.len() >= MAX_REFUSING || (status.refusing.is_empty() && status.rejections > 0);
        let may_have_new = !is_incomplete || self.rejections() > status.rejections;
        self.refusing.iter().filter(move |one| {
            let before = status.refusing.get(one.proxy.name());
            may_have_new && before.is_none_or(|before| before.connected != one.refusals.connected || before.count < one.refusals.count)
        })
    }

    /// Returns the rollout's next step if changed proxies reject the wave. A zone says whether a refusal began with the wave. In a zone
    /// that cannot, every new refusal counts. If unchanged proxies reject their configuration too, another change may be the cause, so the
    /// rollout is paused and not rolled back.
    pub(crate) fn step_for_refusals(&self, status: &RolloutStatus, scope: &RolloutScope, effect: &Effect) -> Option<RolloutStep> {
        let is_caused = |(_, lag): &Lag<'_>| lag.cause == LagCause::Refused && lag.began_with_change;
        let known = effect.lagging(0).filter(is_caused).filter_map(|(zone, lag)| {
            let exposure = Some(scope.of_proxy(zone, lag)).filter(|exposure| *exposure > Exposure::Never)?;
            Some((effect::names(&[(zone, lag)]), exposure.has_changes()))
        });
        let assumed = self.newly_refusing(status).filter_map(|one| {
            let zone = Some(one.proxy.zone().unwrap_or_default()).filter(|zone| !effect.can_answer(zone))?;
            Some((format!("{} in {zone}", one.proxy.display_name()), one.has_changes))
        });
        let (with, without): (Vec<_>, Vec<_>) = known.chain(assumed).partition(|(_, has_changes)| *has_changes);
        let names = |proxies: &[(String, bool)]| some_of(proxies.iter().map(|(name, _)| name.as_str()));
        let refused = format!("Envoy refused the configuration of {}", names(&with));
        let see = "see `ursactl events --reason ConfigRefused`";
        match (with.is_empty(), without.is_empty()) {
            (true, _) => None,
            (_, true) => Some(RolloutStep::RollBack(format!("{refused}; {see}"))),
            _ => (status.phase == RolloutPhase::Running)
                .then(|| RolloutStep::Pause(format!("{refused}, but also of {}, without the changes; {see}", names(&without)))),
        }
    }
}
