//! Finds the Pod of the mesh that has an address, and keeps the ranges in which Pods have their addresses.
//!
//! Every sidecar gets the ranges, so they are wide and never shrink. A Pod's change then concerns only the sidecars that have called its
//! address. The ranges also hold Pods without a sidecar, and in some clouds nodes and databases.

use std::{net::IpAddr, sync::Arc};

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use ursa_model::{
    kind::dataplane::Dataplane,
    service_labels::{POD_PHASE, TERMINATING, is_pod, second_address},
};
use ursa_policy::ParsedResource;

use crate::{
    changes::{ConfigDependencyKey, MeshChanges},
    ranges::CidrRange,
};

type Pod = Arc<ParsedResource<Dataplane>>;

/// Returns a proxy's IP addresses: one, or two for a Pod with both IP families.
pub fn addresses(proxy: &ParsedResource<Dataplane>) -> impl Iterator<Item = IpAddr> + use<> {
    let first = proxy.spec.networking.address.parse::<IpAddr>().ok();
    first.into_iter().chain(second_address(&proxy.resource))
}

/// Returns the addresses at which sidecars can call a proxy directly. Only a Pod with inbounds has some.
pub(crate) fn called_at(proxy: &ParsedResource<Dataplane>) -> impl Iterator<Item = IpAddr> + use<> {
    let is_called = is_pod(&proxy.resource) && !proxy.spec.networking.inbound.is_empty();
    is_called.then(|| addresses(proxy)).into_iter().flatten()
}

fn range(address: IpAddr) -> CidrRange {
    CidrRange::around(address, if address.is_ipv4() { 16 } else { 48 })
}

/// The Pods of one mesh, by address. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct PodIndex {
    /// An address has two Pods if the cluster reuses it before the zone has seen the first one end.
    by_address: RedBlackTreeMapSync<IpAddr, Vec<Pod>>,
    ranges: RedBlackTreeSetSync<CidrRange>,
}

impl PodIndex {
    /// Returns the Pod that has the address now.
    pub fn at(&self, address: IpAddr) -> Option<&Pod> {
        let all = self.by_address.get(&address)?.iter();
        all.max_by_key(|pod| (pod.resource.label(POD_PHASE) != Some(TERMINATING), pod.resource.created))
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.by_address.keys().copied()
    }

    pub fn ranges(&self) -> impl Iterator<Item = CidrRange> {
        self.ranges.iter().copied()
    }

    /// Whether an address is in one of the ranges.
    pub fn covers(&self, address: IpAddr) -> bool {
        self.ranges.contains(&range(address))
    }

    /// Applies the creation, change or deletion of a proxy.
    pub(crate) fn change(&mut self, before: Option<&Pod>, after: Option<&Pod>, changes: &mut MeshChanges) {
        for (pod, exists) in [(before, false), (after, true)] {
            let Some(pod) = pod else { continue };
            for address in called_at(pod) {
                let mut all = self.by_address.get(&address).cloned().unwrap_or_default();
                all.retain(|other| other.resource.key != pod.resource.key);
                all.extend(exists.then(|| pod.clone()));
                match all.is_empty() {
                    true => drop(self.by_address.remove_mut(&address)),
                    false => self.by_address.insert_mut(address, all),
                }
                changes
                    .topics
                    .extend([ConfigDependencyKey::Pod(address), ConfigDependencyKey::AnyPod]);
                if !self.covers(address) {
                    self.ranges.insert_mut(range(address));
                    changes.topics.insert(ConfigDependencyKey::PodRanges);
                }
            }
        }
    }
}
