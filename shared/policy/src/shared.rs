//! A cache of merged rules, shared by all proxies to which the same policies apply.
//! Invariant: a [`MergedRuleCache`] belongs to one set of policies and destinations. Create a new one when either changes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use ursa_model::{
    Kind, Resource,
    kind::{ALL, common::TargetKind},
    labels,
};

use crate::{
    DestinationIndex,
    access::{RoutedDenial, routed},
    inbound::InboundRules,
    order,
    outbound::OutboundResourceRules,
    policy::{ParsedPolicy, PolicyIndex},
};

/// A set of policies of one kind. Each element is an index into `Sorted::all`, which lists that kind's policies in rising precedence.
type PolicyIndexes = Vec<u32>;

/// Caches merged rules for proxies to which the same policies apply. Create a new one when the policies or destinations change.
#[derive(Debug, Default)]
pub struct MergedRuleCache {
    sorted: OnceLock<BTreeMap<Kind, Sorted>>,
    routed: OnceLock<Arc<[RoutedDenial]>>,
    inbound: Mutex<HashMap<(Kind, PolicyIndexes), Arc<InboundRules>>>,
    outbound: Mutex<HashMap<(Kind, PolicyIndexes), Arc<OutboundResourceRules>>>,
}

/// The policies of one kind.
#[derive(Debug, Default)]
struct Sorted {
    /// The policies, in rising precedence.
    all: Vec<Arc<ParsedPolicy>>,
    /// For each workload, the indexes of the policies that target only that workload. In a large mesh, most policies target a single
    /// workload.
    by_workload: HashMap<String, PolicyIndexes>,
    /// Indexes of the policies that do not target a single workload.
    others: PolicyIndexes,
}

impl Sorted {
    fn of(policies: &[Arc<ParsedPolicy>]) -> Self {
        let mut all = policies.to_vec();
        order::sort(&mut all);
        let mut out = Self::default();
        for (place, policy) in (0..).zip(&all) {
            let target = policy.target.as_ref().filter(|target| target.kind == TargetKind::Dataplane);
            let workload = target.and_then(|target| target.labels.as_ref()?.get(labels::WORKLOAD));
            match workload {
                Some(workload) => out.by_workload.entry(workload.clone()).or_default().push(place),
                None => out.others.push(place),
            }
        }
        out.all = all;
        out
    }
}

impl MergedRuleCache {
    /// Returns the denials that routes extend to their backends.
    pub fn routed_denials(&self, policies: &PolicyIndex, destinations: &DestinationIndex) -> &Arc<[RoutedDenial]> {
        self.routed.get_or_init(|| routed::all(policies, destinations).into())
    }

    /// The policies of a kind that may apply to a proxy, with their indexes, in rising precedence.
    pub(crate) fn candidates<'a>(&'a self, policies: &PolicyIndex, kind: Kind, dataplane: &Resource) -> Vec<(u32, &'a ParsedPolicy)> {
        let sorted = self.sorted.get_or_init(|| {
            let kinds = ALL.iter().filter(|kind| kind.descriptor().policy.is_some());
            kinds.map(|kind| (*kind, Sorted::of(policies.of(*kind)))).collect()
        });
        let Some(sorted) = sorted.get(&kind).filter(|sorted| !sorted.all.is_empty()) else {
            return Vec::new();
        };
        let workload = dataplane.label(labels::WORKLOAD).unwrap_or_default();
        let own = sorted.by_workload.get(workload).into_iter().flatten();
        let mut places: PolicyIndexes = own.chain(&sorted.others).copied().collect();
        places.sort_unstable();
        let at = |place: u32| Some((place, sorted.all.get(usize::try_from(place).ok()?)?.as_ref()));
        places.into_iter().filter_map(at).collect()
    }

    /// Returns the merged inbound rules of the policies `chosen`, from the cache if possible.
    pub(crate) fn inbound(&self, kind: Kind, chosen: &[(u32, &ParsedPolicy)]) -> Arc<InboundRules> {
        once(&self.inbound, kind, chosen, || {
            InboundRules::new(chosen.iter().map(|(_, policy)| *policy))
        })
    }

    /// The outbound rules of these policies. Calls `build` if they are not cached.
    pub(crate) fn outbound(
        &self,
        kind: Kind,
        chosen: &[(u32, &ParsedPolicy)],
        build: impl FnOnce() -> OutboundResourceRules,
    ) -> Arc<OutboundResourceRules> {
        once(&self.outbound, kind, chosen, build)
    }
}

fn once<T>(
    known: &Mutex<HashMap<(Kind, PolicyIndexes), Arc<T>>>,
    kind: Kind,
    chosen: &[(u32, &ParsedPolicy)],
    build: impl FnOnce() -> T,
) -> Arc<T> {
    let key = (kind, chosen.iter().map(|(place, _)| *place).collect());
    if let Some(rules) = known.lock().get(&key) {
        return rules.clone();
    }
    // Build outside the lock. If two proxies build the same rules at once, the first result is kept.
    let made = Arc::new(build());
    known.lock().entry(key).or_insert(made).clone()
}
