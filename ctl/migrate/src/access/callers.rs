//! The callers of a mesh: its proxies, the services that only permissions name, and one stranger who stands for all others.
//!
//! A certificate of Kuma 2 has an ID for each service of the proxy, and a URI for each tag of any inbound.
//! Source: Kuma 2.14, `pkg/core/ca/issuer/issuer.go`. Ursa allows a caller by its first ID, and denies it by any.
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ursa_model::kind::caller::{SpiffeIdMatch, SpiffeIdMatchType, check_spiffe_id};
use ursa_model::kind::mesh_traffic_permission::PermissionMatch;
use ursa_model::kuma_tags::SERVICE;
use ursa_model::{Labels, labels};

use super::index::{Index, Set, complement, set_of};
use super::permission::{Action, Entry, Permission};
use crate::fields::pairs;
use crate::mesh::{KubernetesTag, KumaMeshInput, SERVICE_NAME, SERVICE_PORT};

/// The number of the caller about whom nothing is known.
pub(super) const STRANGER: usize = 0;

/// Returns the tags that follow from a service's name.
pub(super) fn implied_tags(service: &str) -> Labels {
    let mut tags = pairs(&[(SERVICE, service)]);
    if let Some(KubernetesTag { name, namespace, port }) = KubernetesTag::parse(service) {
        tags.extend(pairs(&[(labels::K8S_NAMESPACE, namespace)]));
        tags.extend(
            port.into_iter()
                .flat_map(|port| pairs(&[(SERVICE_NAME, name), (SERVICE_PORT, &port.to_string())])),
        );
    }
    tags
}

/// Returns the services that permissions name, as callers or as targets.
pub(super) fn named_services<'a>(permissions: &'a [Permission<'_>]) -> BTreeSet<&'a str> {
    let tags = permissions.iter().flat_map(|permission| {
        permission
            .entries
            .iter()
            .map(|entry| &entry.tags)
            .chain((!permission.selects_no_port).then_some(&permission.tags))
    });
    let services = tags.filter_map(|tags| tags.get(SERVICE)).map(String::as_str);
    services
        .filter(|service| !service.contains('/') && check_spiffe_id(&format!("spiffe://mesh/{service}")).is_ok())
        .collect()
}

/// The proxies that no permission can tell apart.
pub(super) struct Caller {
    /// The first service, which gives the ID.
    pub service: String,
    /// The positions of the proxies in the mesh. If there are none, the caller may have further tags.
    pub proxies: Vec<usize>,
}

pub(super) struct Callers {
    /// The callers, sorted by ID.
    pub all: Vec<Caller>,
    pub tags: Index,
    /// The callers that have proxies.
    pub running: Set,
    /// The services that are not the first of their proxy, with its caller.
    later_services: Vec<(String, usize)>,
    prefix: String,
    is_complete: bool,
}

impl Callers {
    pub fn new(mesh: &KumaMeshInput, permissions: &[Permission<'_>]) -> Self {
        type Tags = BTreeSet<(String, String)>;
        let entries = permissions.iter().flat_map(|permission| &permission.entries);
        let keys = BTreeSet::from_iter(entries.flat_map(|entry| entry.tags.keys().map(String::as_str)).chain([SERVICE]));
        let mut by_id = BTreeMap::<&str, BTreeMap<Tags, Vec<usize>>>::new();
        for (place, proxy) in mesh.proxies.iter().enumerate() {
            if let Some(first) = proxy
                .tags()
                .filter_map(|tags| tags.get(SERVICE))
                .filter(|service| !service.is_empty())
                .min()
            {
                let read = proxy.tags().flatten().filter(|(key, _)| keys.contains(key.as_str()));
                let read = read.map(|(key, value)| (key.clone(), value.clone())).collect();
                by_id.entry(first).or_default().entry(read).or_default().push(place);
            }
        }
        for service in named_services(permissions) {
            by_id
                .entry(service)
                .or_insert_with(|| [(Tags::from_iter(implied_tags(service)), Vec::new())].into());
        }
        by_id.insert("", [(Tags::new(), Vec::new())].into());
        let len = by_id.values().map(BTreeMap::len).sum();
        let (mut all, mut index, mut later_services) = (Vec::new(), Index::new(len), Vec::new());
        for (service, callers) in by_id {
            for (tags, proxies) in callers {
                for (key, value) in tags {
                    index.add(all.len(), &key, &value);
                    if key == SERVICE && value != service {
                        later_services.push((value, all.len()));
                    }
                }
                all.push(Caller {
                    service: service.to_owned(),
                    proxies,
                });
            }
        }
        later_services.sort();
        Self {
            running: set_of(len, (0..len).filter(|caller| !all[*caller].proxies.is_empty())),
            all,
            tags: index,
            later_services,
            prefix: format!("spiffe://{}/", mesh.name),
            is_complete: mesh.is_complete,
        }
    }

    /// Returns the callers that an entry applies to. A tag that is unknown counts for a denial, and not for an allowance.
    pub fn of_entry(&self, entry: &Entry) -> Set {
        let mut found = self.tags.all();
        for (key, value) in &entry.tags {
            let mut have = self.tags.with(key, value);
            if entry.action == Action::Deny && key != SERVICE {
                let mut unknown = complement(self.tags.with_key(key));
                if !self.is_added_later(key) {
                    unknown.difference_with(&self.running);
                }
                have |= unknown;
            }
            found &= have;
        }
        found
    }

    /// Whether a running proxy may have this tag, although its file lacks it.
    fn is_added_later(&self, key: &str) -> bool {
        let of_cluster = key.starts_with("topology.") || key.ends_with("/hostname") || key.ends_with("/instance") || key.ends_with("-hash");
        key == labels::ZONE || (of_cluster && !self.is_complete)
    }

    /// Returns the callers that a list of `rules` matches by their first ID. `sni` is the server name of the call, if it is known.
    pub fn by_first_id<'a>(&self, list: impl IntoIterator<Item = &'a PermissionMatch>, sni: Option<&str>) -> Set {
        self.by_id(list, sni, false)
    }

    /// Returns the callers that a list of `rules` matches by any of their IDs.
    pub fn by_any_id<'a>(&self, list: impl IntoIterator<Item = &'a PermissionMatch>, sni: Option<&str>) -> Set {
        self.by_id(list, sni, true)
    }

    fn by_id<'a>(&self, list: impl IntoIterator<Item = &'a PermissionMatch>, sni: Option<&str>, later_too: bool) -> Set {
        let mut found = self.tags.none();
        for entry in list
            .into_iter()
            .filter(|entry| entry.sni.as_ref().is_none_or(|asked| Some(asked.value.as_str()) == sni))
        {
            let is_everybody = |id: &SpiffeIdMatch| id.kind == SpiffeIdMatchType::Prefix && self.prefix.starts_with(&id.value);
            let Some(id) = entry.spiffe_id.as_ref().filter(|id| !is_everybody(id)) else {
                return self.tags.all();
            };
            let Some(path) = id.value.strip_prefix(&self.prefix) else {
                continue;
            };
            found.insert_range(matching(&self.all, |caller| &caller.service, path, id.kind));
            if later_too {
                let range = matching(&self.later_services, |(service, _)| service, path, id.kind);
                found.extend(self.later_services[range].iter().map(|(_, caller)| *caller));
            }
        }
        found
    }

    /// Returns the callers that have the same ID as `caller`.
    pub fn sharing_id(&self, caller: usize) -> Range<usize> {
        matching(
            &self.all,
            |caller| &caller.service,
            &self.all[caller].service,
            SpiffeIdMatchType::Exact,
        )
    }

    /// Returns the callers that get in by a list of the IDs of `wanted`. The list lacks each ID that a caller outside of `allowed` has too.
    pub fn listed(&self, wanted: &Set, allowed: &Set) -> Set {
        let ranges = wanted
            .ones()
            .filter(|caller| *caller != STRANGER)
            .map(|caller| self.sharing_id(caller));
        set_of(
            self.all.len(),
            ranges
                .filter(|range| range.clone().all(|caller| allowed.contains(caller)))
                .flatten(),
        )
    }

    /// Returns the entries of a list for these callers. With the stranger, that is one entry for the whole mesh.
    pub fn entries(&self, callers: &Set) -> Vec<PermissionMatch> {
        if callers.contains(STRANGER) {
            return vec![self.entry("")];
        }
        let services = BTreeSet::from_iter(callers.ones().map(|caller| self.all[caller].service.as_str()));
        services.into_iter().map(|service| self.entry(service)).collect()
    }

    /// Returns the entry for a service. An empty name means everybody.
    pub fn entry(&self, service: &str) -> PermissionMatch {
        let kind = if service.is_empty() {
            SpiffeIdMatchType::Prefix
        } else {
            SpiffeIdMatchType::Exact
        };
        PermissionMatch {
            spiffe_id: Some(SpiffeIdMatch {
                kind,
                value: format!("{}{service}", self.prefix),
            }),
            ..PermissionMatch::default()
        }
    }
}

/// Finds the items of a sorted list whose name equals `text`, or starts with it.
fn matching<T>(sorted: &[T], name: impl Fn(&T) -> &String, text: &str, kind: SpiffeIdMatchType) -> Range<usize> {
    let start = sorted.partition_point(|item| name(item).as_str() < text);
    let count = sorted[start..].partition_point(|item| match kind {
        SpiffeIdMatchType::Exact => name(item) == text,
        SpiffeIdMatchType::Prefix => name(item).starts_with(text),
    });
    start..start + count
}
