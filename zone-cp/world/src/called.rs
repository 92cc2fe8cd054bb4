//! Remembers the services that each workload of this zone has called, so that its new instances
//! start with those services.
//!
//! The calls are stored in one Config resource per workload, because Configs are not synced to
//! other zones and older nodes can read them.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use rpds::HashTrieMapSync;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ursa_model::{Kri, Resource, Timestamp, labels};
use ursa_state::{
    StoreView,
    records::{self, InternalRecordKind, StoredRecord},
};

use crate::changes::{ConfigDependencyKey, MeshChanges};

/// A service is forgotten after this many days without a call.
pub const REMEMBERED_DAYS: u64 = 30;
/// Maximum number of remembered services per workload. The same limit applies separately to remembered IP addresses that belong to no
/// service. The least recently called entries are forgotten first.
pub const MAX_REMEMBERED: usize = 500;

/// A date, as the number of days since the Unix epoch. Repeated calls to one service are stored at most once a day.
pub type UnixDay = u64;

/// Returns the day of a time.
pub fn day(time: Timestamp) -> UnixDay {
    time.0 / 86_400_000
}

/// A workload of this zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WorkloadId {
    pub mesh: String,
    pub namespace: String,
    pub name: String,
}

impl WorkloadId {
    pub fn of(dataplane: &Resource) -> Self {
        Self {
            mesh: dataplane.mesh().to_owned(),
            namespace: dataplane.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
            name: dataplane.workload().to_owned(),
        }
    }

    /// The name of the workload's Config.
    pub fn config_name(&self) -> String {
        CalledDestinations::KIND.hashed(&self.mesh, &["/", &self.namespace, "/", &self.name])
    }
}

/// The services and addresses that one workload has called, each with the day of the last call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Stored")]
pub struct CalledDestinations {
    pub workload: WorkloadId,
    /// The called services. Each key is a Kuma resource identifier (KRI) without the section (port) name.
    pub services: BTreeMap<Kri, UnixDay>,
    /// Called cluster IPs that belong to no mesh service. They are remembered so that later calls
    /// need not wait for the control plane.
    pub addresses: BTreeMap<IpAddr, UnixDay>,
}

/// The serialized form of a [`CalledDestinations`], as it is stored in a Config resource.
#[derive(Serialize, Deserialize)]
struct Stored {
    workload: WorkloadId,
    services: BTreeMap<String, UnixDay>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    addresses: BTreeMap<IpAddr, UnixDay>,
}

impl From<Stored> for CalledDestinations {
    fn from(stored: Stored) -> Self {
        let services = stored.services.into_iter().filter_map(|(kri, day)| Some((kri.parse().ok()?, day)));
        Self {
            workload: stored.workload,
            services: services.collect(),
            addresses: stored.addresses,
        }
    }
}

impl StoredRecord for CalledDestinations {
    const KIND: InternalRecordKind = InternalRecordKind::Called;
}

impl CalledDestinations {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.addresses.is_empty()
    }

    /// Adds newer calls.
    pub fn add(&mut self, mut newer: Self) {
        self.services.append(&mut newer.services);
        self.addresses.append(&mut newer.addresses);
    }

    /// Forgets calls that are older than [`REMEMBERED_DAYS`], and those beyond [`MAX_REMEMBERED`].
    pub fn forget(&mut self, today: UnixDay) {
        forget(&mut self.services, today);
        forget(&mut self.addresses, today);
    }

    /// Whether [`Self::forget`] would find a call that is too old.
    pub fn has_expired_calls(&self, today: UnixDay) -> bool {
        self.services
            .values()
            .chain(self.addresses.values())
            .any(|day| is_expired(*day, today))
    }

    /// Returns the text of the Config that stores these calls.
    pub fn text(&self) -> String {
        let stored = Stored {
            workload: self.workload.clone(),
            services: self.services.iter().map(|(kri, day)| (kri.to_string(), *day)).collect(),
            addresses: self.addresses.clone(),
        };
        json!(stored).to_string()
    }

    fn has_same_targets(&self, other: &Self) -> bool {
        self.services.keys().eq(other.services.keys()) && self.addresses.keys().eq(other.addresses.keys())
    }
}

/// Whether a call of this day is too old to be remembered.
pub fn is_expired(day: UnixDay, today: UnixDay) -> bool {
    today.saturating_sub(day) > REMEMBERED_DAYS
}

fn forget<K: Ord>(calls: &mut BTreeMap<K, UnixDay>, today: UnixDay) {
    calls.retain(|_, day| !is_expired(*day, today));
    if calls.len() > MAX_REMEMBERED {
        let mut all = Vec::from_iter(std::mem::take(calls));
        all.sort_by_key(|(_, day)| std::cmp::Reverse(*day));
        calls.extend(all.into_iter().take(MAX_REMEMBERED));
    }
}

/// The remembered calls of all workloads, keyed by the name of the Config resource that stores them. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct CalledDestinationsIndex {
    calls: HashTrieMapSync<Arc<str>, Arc<CalledDestinations>>,
    /// The Configs that cannot be read, each with the day of its last change.
    pub unreadable: HashTrieMapSync<Arc<str>, UnixDay>,
}

impl CalledDestinationsIndex {
    /// Returns the calls in the Config of this name.
    pub fn get(&self, config_name: &str) -> Option<&CalledDestinations> {
        self.calls.get(config_name).map(Arc::as_ref)
    }

    pub fn iter(&self) -> impl Iterator<Item = &CalledDestinations> {
        self.calls.values().map(Arc::as_ref)
    }

    /// Reloads the Configs named in `touched`, or all Configs if `touched` is `None`, and records the differences in `changes`. A new date
    /// for an already known call is not recorded, because it does not affect any proxy.
    pub(crate) fn follow(&mut self, view: &StoreView, touched: Option<Vec<Arc<str>>>, changes: &mut BTreeMap<Arc<str>, MeshChanges>) {
        let all = || {
            let stored = CalledDestinations::KIND.list(view).map(|config| config.name().into());
            stored.chain(self.calls.keys().chain(self.unreadable.keys()).cloned()).collect()
        };
        for name in touched
            .unwrap_or_else(all)
            .into_iter()
            .filter(|name| CalledDestinations::KIND.has_name(name))
        {
            let stored = records::get(view, &name);
            let after = stored.and_then(|stored| CalledDestinations::parse(stored).ok()).map(Arc::new);
            match stored.filter(|_| after.is_none()) {
                Some(stored) => self.unreadable.insert_mut(name.clone(), day(stored.modified)),
                None => drop(self.unreadable.remove_mut(&name)),
            }
            let before = self.calls.get(&name);
            let is_same = before
                .zip(after.as_ref())
                .is_some_and(|(before, after)| before.has_same_targets(after));
            if let Some(called) = before.or(after.as_ref()).filter(|_| !is_same) {
                let of_mesh = changes.entry(called.workload.mesh.as_str().into()).or_default();
                of_mesh.topics.insert(ConfigDependencyKey::Called(name.clone()));
            }
            match after {
                Some(after) => self.calls.insert_mut(name, after),
                None => drop(self.calls.remove_mut(&name)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_calls_are_forgotten_and_the_newest_fit_the_limit() {
        let kri = |number: u64| format!("kri_msvc_default_east__s{number}_").parse::<Kri>().unwrap();
        let mut called = CalledDestinations::default();
        called.services.extend([(kri(0), 69), (kri(1), 70)]);
        assert!(!called.has_expired_calls(99) && called.has_expired_calls(100));
        called.forget(100);
        assert_eq!(Vec::from_iter(called.services.keys()), [&kri(1)]);
        called.services.extend((2..502).map(|number| (kri(number), 100)));
        called.forget(100);
        assert_eq!((called.services.len(), called.services.get(&kri(1))), (MAX_REMEMBERED, None));
    }
}
