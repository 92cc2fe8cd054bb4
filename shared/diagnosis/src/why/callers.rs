//! Knows which workloads hold each SPIFFE ID. It decides how a permission names a caller, and says who else that permission lets in.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{
    Kind, Resource,
    kind::{
        caller::{SpiffeIdMatch, SpiffeIdMatchType},
        mesh_traffic_permission::PermissionMatch,
    },
    labels::K8S_SERVICE_ACCOUNT,
    service_labels::behind,
};
use ursa_policy::{
    ParsedPolicy,
    access::{AccessCall, PermissionLists},
    identity::WorkloadNames,
    select::is_shadow,
};
use ursa_traffic::CallingWorkload;

use crate::{evidence, why::MeshDiagnosisState};

/// What the certificate of a caller says.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallerIdentity {
    pub(crate) id: String,
    /// `None` if the certificate names no workload, or if the called zone does not read it.
    pub(crate) workload: Option<WorkloadNames>,
}

impl CallerIdentity {
    /// Returns all requests of this caller with a server name.
    pub(crate) fn call<'a>(&'a self, sni: &'a str) -> AccessCall<'a> {
        AccessCall::new(&self.id, self.workload.as_ref(), sni)
    }

    /// Returns the caller as a zone sees it. One that `is_older` than 0.8 reads only the ID.
    pub(crate) fn seen_by(mut self, is_older: bool) -> Self {
        self.workload.take_if(|_| is_older);
        self
    }
}

/// A workload that has a proxy now.
struct Holder<'a> {
    proxy: &'a Resource,
    /// The names in its certificate.
    certified: Option<WorkloadNames>,
}

impl Holder<'_> {
    fn application(&self) -> String {
        let names = WorkloadNames::of(self.proxy).unwrap_or_else(|| WorkloadNames::of_idle(self.proxy.reported_workload()));
        format!("{}.{}", names.application, evidence::caller(self.proxy).namespace)
    }
}

/// The workloads of a mesh by their SPIFFE IDs.
pub(crate) struct IdentityHolders<'a> {
    state: &'a MeshDiagnosisState<'a>,
    by_id: BTreeMap<String, BTreeMap<CallingWorkload, Holder<'a>>>,
    /// The zones in which certificates name workloads.
    naming_zones: BTreeSet<&'a str>,
    /// The IDs that a stored permission narrows to a workload.
    narrowed: BTreeSet<String>,
}

impl<'a> IdentityHolders<'a> {
    pub(crate) fn new(state: &'a MeshDiagnosisState<'a>) -> Self {
        let (mut by_id, mut naming_zones, mut known) = (BTreeMap::<_, BTreeMap<_, _>>::new(), BTreeSet::new(), BTreeSet::new());
        for proxy in &state.proxies {
            let zone = state.zone(&proxy.resource);
            let workload = CallingWorkload {
                zone: zone.to_owned(),
                ..evidence::caller(&proxy.resource)
            };
            if !known.insert((workload.clone(), proxy.resource.workload())) {
                continue;
            }
            let certified = state.certified_workload(proxy);
            naming_zones.extend(certified.as_ref().map(|_| zone));
            for id in state.spiffe_ids(proxy, zone) {
                let (proxy, certified) = (&*proxy.resource, certified.clone());
                by_id.entry(id).or_default().insert(workload.clone(), Holder { proxy, certified });
            }
        }
        let mut narrowed = BTreeSet::new();
        for (_, lists) in stored_permissions(state).filter(|_| !naming_zones.is_empty()) {
            let entries = lists.allowances().filter(|(_, entry)| entry.workload.is_some());
            narrowed.extend(entries.filter_map(|(_, entry)| Some(entry.spiffe_id.as_ref()?.value.clone())));
        }
        Self {
            state,
            by_id,
            naming_zones,
            narrowed,
        }
    }

    fn holders(&self, id: &str) -> impl Iterator<Item = (&CallingWorkload, &Holder<'a>)> + Clone {
        self.by_id.get(id).into_iter().flatten()
    }

    fn holder(&self, id: &str, caller: &CallingWorkload) -> Option<&Holder<'a>> {
        self.by_id.get(id)?.get(caller)
    }

    /// Returns what the certificate of a workload with this ID says, also if it has no proxy now.
    pub(crate) fn identity(&self, id: &str, caller: &CallingWorkload) -> CallerIdentity {
        let of_idle = || {
            let is_named = !caller.namespace.is_empty() && self.naming_zones.contains(caller.zone.as_str());
            (is_named && self.holders(id).all(|(_, other)| other.certified.is_some())).then(|| WorkloadNames::of_idle(&caller.workload))
        };
        CallerIdentity {
            id: id.to_owned(),
            workload: self.holder(id, caller).map_or_else(of_idle, |holder| holder.certified.clone()),
        }
    }

    /// Whether several applications hold an ID, or are likely to. The workloads of one Service count as its releases.
    pub(crate) fn is_shared(&self, id: &str) -> bool {
        let holders = self.holders(id).map(|(_, holder)| holder);
        let is_shared_account = |(workload, holder): (&CallingWorkload, &Holder<'_>)| {
            holder.proxy.label(K8S_SERVICE_ACCOUNT).is_some_and(|account| {
                account == "default"
                    || self
                        .state
                        .shared_accounts
                        .contains(&format!("{}/{}/{account}", workload.zone, workload.namespace))
            })
        };
        let prefix = behind("");
        let mut services = holders.clone().take(1).flat_map(|first| first.proxy.labels.keys());
        let is_one_service =
            services.any(|key| key.starts_with(&prefix) && holders.clone().all(|holder| holder.proxy.label(key).is_some()));
        id.ends_with("/sa/default")
            || self.narrowed.contains(id)
            || self.holders(id).any(is_shared_account)
            || (BTreeSet::from_iter(holders.map(Holder::application)).len() > 1 && !is_one_service)
    }

    /// Returns the entries by which a permission names a caller, and as few others as is safe. `workload` is the caller's name in reports.
    ///
    /// An ID that belongs to one application is enough, and outlasts a release of any name.
    pub(crate) fn entries(&self, caller: &CallerIdentity, workload: &CallingWorkload) -> Vec<PermissionMatch> {
        let names = caller.workload.as_ref().filter(|_| self.is_shared(&caller.id));
        entries(&caller.id, names, self.holder(&caller.id, workload).is_none())
    }

    /// Yields the workloads with a proxy that match an entry for one exact ID, in a zone that `is_older` than 0.8 or not.
    pub(crate) fn matching(&self, entry: &PermissionMatch, is_older: bool) -> impl Iterator<Item = &CallingWorkload> {
        self.matching_holders(entry, is_older).map(|(workload, _)| workload)
    }

    fn matching_holders(&self, entry: &PermissionMatch, is_older: bool) -> impl Iterator<Item = (&CallingWorkload, &Holder<'a>)> {
        let id = entry.spiffe_id.as_ref().filter(|id| id.kind == SpiffeIdMatchType::Exact);
        let (id, sni) = (id.map_or("", |id| &id.value), entry.sni.as_ref().map_or("", |sni| &sni.value));
        self.holders(id).filter(move |(_, holder)| {
            let workload = holder.certified.as_ref().filter(|_| !is_older);
            AccessCall::new(id, workload, sni).is_caller_of(entry)
        })
    }

    /// Whether an entry for one exact ID matches several applications.
    pub(crate) fn matches_several(&self, entry: &PermissionMatch, is_older: bool) -> bool {
        let applications = self.matching_holders(entry, is_older).map(|(_, holder)| holder.application());
        BTreeSet::from_iter(applications).len() > 1 && entry.spiffe_id.as_ref().is_some_and(|id| self.is_shared(&id.value))
    }

    /// Whether the certificates of all workloads with an entry's ID name them.
    pub(crate) fn can_tell_apart(&self, entry: &PermissionMatch) -> bool {
        let mut holders = entry.spiffe_id.iter().flat_map(|id| self.holders(&id.value));
        holders.all(|(_, holder)| holder.certified.is_some())
    }
}

/// Returns the entries for an ID, narrowed to `names` if there are any. The application of a workload that `is_idle` is only a guess, so its
/// own name gets an entry too.
pub(crate) fn entries(id: &str, names: Option<&WorkloadNames>, is_idle: bool) -> Vec<PermissionMatch> {
    let entry = |workload: Option<&String>| PermissionMatch {
        spiffe_id: Some(SpiffeIdMatch {
            kind: SpiffeIdMatchType::Exact,
            value: id.to_owned(),
        }),
        workload: workload.cloned(),
        ..PermissionMatch::default()
    };
    let own = names.filter(|names| is_idle && names.workload != names.application);
    let first = entry(names.map(|names| &names.application));
    [first].into_iter().chain(own.map(|names| entry(Some(&names.workload)))).collect()
}

/// Whether an entry allows a whole ID that one of the `new` entries narrows to a workload.
pub fn is_narrowed(entry: &PermissionMatch, new: &[PermissionMatch]) -> bool {
    let widened = |narrow: &PermissionMatch| PermissionMatch {
        workload: None,
        ..narrow.clone()
    };
    new.iter().any(|narrow| narrow.workload.is_some() && widened(narrow) == *entry)
}

/// Yields the permissions of a mesh that are in force, each with its lists.
pub(crate) fn stored_permissions(state: &MeshDiagnosisState<'_>) -> impl Iterator<Item = (ParsedPolicy, PermissionLists)> {
    let stored = state.catalog.list_in(Kind::MeshTrafficPermission, state.mesh).into_iter();
    let parsed = stored
        .filter(|policy| !is_shadow(policy))
        .filter_map(|policy| ParsedPolicy::parse(policy).ok());
    parsed.map(|policy| {
        let lists = PermissionLists::of_policy(&policy);
        (policy, lists)
    })
}

/// Formats a workload with its zone.
pub(crate) fn placed(workload: &CallingWorkload) -> String {
    format!("{workload} in {}", workload.zone)
}
