//! Makes the MeshTrafficPermissions with which `ursactl allow` and `deny` decide the calls of one caller to one service.
//!
//! Invariant: a denial and a permission never share a policy. So writing a permission again does not lift a denial, and lifting a denial
//! leaves the permissions as they were.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, application,
    hash::hashed,
    kind::{
        dataplane::Dataplane,
        mesh_service::is_behind,
        mesh_traffic_permission::{MeshTrafficPermission, PermissionMatch, SniMatch, SniMatchType},
    },
    labels::{ENV, K8S_CONTROLLER, K8S_NAMESPACE, K8S_SERVICE_ACCOUNT, KUBERNETES, MANAGED_BY, UNIVERSAL, WORKLOAD, WORKLOAD_NAME},
    read::nearest,
};
use ursa_policy::{
    ParsedResource, ServiceDestination,
    access::{AccessCall, PermissionLists},
    select::{has_labels, inbound_section},
};
use ursa_state::ControlPlaneRole;

use self::denial::DenialName;
pub(crate) use self::{denial::ShutOutCallers, service::ServiceName};
use super::{
    callers::{self, CallerIdentity, IdentityHolders},
    mesh::{MeshDiagnosisState, listed},
    permission::MAX_PROXIES,
    targets,
};
use crate::evidence;

mod denial;
mod service;

type Proxy = ParsedResource<Dataplane>;

/// Maximum length of a caller or a service, which is that of a SPIFFE ID.
const MAX_TEXT: usize = 2048;
const NO_IDENTITY: &str =
    "has no identity, so no permission can apply: `ursactl why CALLER SERVICE` says what is missing, such as a MeshIdentity";

/// A caller and a service as the user names them, and the decision about their calls.
#[derive(Clone, Debug, Default)]
pub struct CallerServicePair {
    /// `[ZONE/]NAME[.NAMESPACE]`, or a SPIFFE ID.
    pub caller: String,
    /// `[ZONE/]NAME[.NAMESPACE][:PORT]`. In a denial, an empty text means all services.
    pub service: String,
    pub denies: bool,
    /// With `denies`: whether the denial is lifted, and not written.
    pub lifts: bool,
    /// Whether a caller without a proxy is accepted.
    pub not_running: bool,
    /// The ServiceAccount of a caller that has no Pod now, such as a CronJob. If it is empty, such a caller is itself a ServiceAccount.
    pub account: String,
    /// For the caller `outside`: the only path that it gets. An empty text opens the whole port.
    pub path: String,
}

/// The permissions that allow or deny the calls of one caller to one service.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "PairPermissions")]
pub struct CallerServicePermissions {
    /// The policies to write: MeshTrafficPermissions, or MeshTLS for the caller `outside`.
    pub items: Vec<Value>,
    /// Other workloads that have the caller's identity. The permissions apply to them too.
    pub same_identity: BTreeSet<String>,
    /// Other MeshTrafficPermissions that deny the caller. They win over an `allow`.
    pub denied_by: BTreeSet<String>,
    /// The stored policies of the denial for this caller and service. Deleting them lifts it.
    pub denial: BTreeSet<String>,
    /// Whether the permissions allow only some of these calls once the denial is lifted, so that `items` would allow more than before.
    pub widens: bool,
    /// Whether `ursactl deny` has shut the caller out of the whole mesh.
    pub is_shut_out: bool,
    /// The caller and the service with their namespaces, as arguments of the command.
    pub full_names: String,
    pub warnings: BTreeSet<String>,
}

/// A caller that the user has named.
#[derive(Default)]
struct NamedCaller {
    /// The name with its namespace, and with its zone if the user gave one.
    name: String,
    /// What the certificates of its proxies say.
    identities: BTreeSet<CallerIdentity>,
    /// The entries by which a permission names it.
    entries: Vec<PermissionMatch>,
}

/// The proxies that one policy selects.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Selection {
    labels: Labels,
    /// The inbound, or `None` for all.
    section: Option<String>,
    /// At an egress, the SNI of the external service.
    sni: Option<String>,
}

fn split_zone(text: &str) -> (Option<&str>, &str) {
    text.split_once('/').map_or((None, text), |(zone, name)| (Some(zone), name))
}

/// Adds the namespace of `resource` to a name.
pub(super) fn qualified(name: &str, resource: &Resource) -> String {
    let namespace = resource.label(K8S_NAMESPACE).filter(|namespace| !namespace.is_empty());
    namespace.map_or_else(|| name.to_owned(), |namespace| format!("{name}.{namespace}"))
}

/// Returns the full name of a service. The services of the Pods behind a headless Service all have the name of that Service.
fn title(service: &Resource) -> String {
    qualified(service.label(targets::SERVICE_NAME).unwrap_or(service.display_name()), service)
}

fn without_namespace(name: &str) -> &str {
    name.rsplit_once('.').map_or(name, |(name, _)| name)
}

/// Returns the one of the `known` full names that `name` stands for, or `None`. Fails if several namespaces have the name.
fn complete(name: &str, known: &BTreeSet<String>) -> Result<Option<String>, String> {
    let fitting: Vec<&String> = known.iter().filter(|full| without_namespace(full) == name).collect();
    match fitting[..] {
        _ if known.contains(name) => Ok(Some(name.to_owned())),
        [] => Ok(None),
        [only] => Ok(Some(only.clone())),
        _ => Err(format!("{name} is in several namespaces: write one of {}", listed(&fitting))),
    }
}

/// Returns a sentence with the nearest known name, or else `advice`.
fn guess(name: &str, known: &BTreeSet<String>, advice: &str) -> String {
    let known: Vec<&str> = known.iter().flat_map(|full| [full.as_str(), without_namespace(full)]).collect();
    nearest(name, &known).map_or_else(|| advice.to_owned(), |near| format!("Did you mean {near}?"))
}

/// Returns the zone that the user has named, or else all zones.
fn zones(state: &MeshDiagnosisState<'_>, named: Option<&str>) -> Result<BTreeSet<String>, String> {
    let stored = state.catalog.list(Kind::Zone);
    let proxies = state.proxies.iter().chain(state.lost.iter().map(|(proxy, _)| proxy));
    let of_proxies = proxies.map(|proxy| state.zone(&proxy.resource));
    let all: BTreeSet<String> = stored.iter().map(|zone| zone.name()).chain(of_proxies).map(str::to_owned).collect();
    match named {
        None => Ok(all),
        Some(zone) if all.contains(zone) => Ok([zone.to_owned()].into()),
        Some(zone) => Err(format!(
            "there is no zone {zone:?} here. {}",
            guess(zone, &all, "`ursactl zone list` lists them")
        )),
    }
}

/// Returns the stored MeshTrafficPermission with this name.
fn stored(state: &MeshDiagnosisState<'_>, name: &str) -> Option<MeshTrafficPermission> {
    let key = ResourceKey::new(Kind::MeshTrafficPermission, state.mesh, name).ok()?;
    state.catalog.get(&key)?.spec().ok()
}

/// Returns a name of at most 63 characters that begins with `title`. It ends in a hash of `parts`, because the title can be ambiguous.
fn readable_name(title: &str, parts: &Value) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let readable: String = title.chars().map(plain).take(45).collect();
    hashed("", readable.trim_matches('-'), &[&parts.to_string()])
}

/// Returns the proxy that a workload of machines will have, or a Pod of `NAME.NAMESPACE`. Without an `account`, that is its ServiceAccount.
fn future_proxy(state: &MeshDiagnosisState<'_>, name: &str, account: &str) -> Result<Proxy, String> {
    let application = application::of_name(without_namespace(name));
    let labels = match name.rsplit_once('.') {
        None => vec![(WORKLOAD, name), (ENV, UNIVERSAL)],
        Some((own, namespace)) => {
            let account = if account.is_empty() { own } else { account };
            let mut labels = vec![
                (WORKLOAD, account),
                (ENV, KUBERNETES),
                (K8S_SERVICE_ACCOUNT, account),
                (K8S_NAMESPACE, namespace),
            ];
            if account != own {
                labels.extend([
                    (MANAGED_BY, K8S_CONTROLLER),
                    (WORKLOAD_NAME, own),
                    (application::LABEL, &application),
                ]);
            }
            labels
        }
    };
    let labels = labels.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let key = ResourceKey::new(Kind::Dataplane, state.mesh, name).map_err(|_| format!("{name:?} cannot be the name of a workload"))?;
    Ok(ParsedResource {
        resource: Arc::new(Resource::unstored(key, labels, Value::Null)),
        spec: Dataplane::default(),
    })
}

impl CallerServicePair {
    /// Returns the permissions, or a message that says what is wrong with the names.
    pub fn permissions(&self, state: &MeshDiagnosisState<'_>) -> Result<CallerServicePermissions, String> {
        if self.caller.len().max(self.service.len()) > MAX_TEXT {
            return Err(format!("a name has at most {MAX_TEXT} characters"));
        }
        if !self.path.is_empty() {
            return Err("only the caller `outside` takes a path: write a MeshTrafficPermission for the paths of other callers".to_owned());
        }
        let mut found = CallerServicePermissions::default();
        match self.denies {
            true if self.lifts => self.lift(state, &mut found)?,
            true => self.deny(state, &mut found)?,
            false => self.allow(state, &mut found)?,
        }
        if state.catalog.role == ControlPlaneRole::Zone {
            found
                .warnings
                .insert("this applies only within this zone; for several zones, log in to the global control plane".to_owned());
        }
        Ok(found)
    }

    /// Returns the service's name, and the proxies that take its calls.
    fn selections<'s>(
        &'s self,
        state: &MeshDiagnosisState<'_>,
        warnings: &mut BTreeSet<String>,
    ) -> Result<(ServiceName<'s>, BTreeSet<Selection>), String> {
        let name = ServiceName::read(state, &self.service)?;
        let selections = name.selections(state, warnings, self.denies);
        if selections.is_empty() {
            return Err(self.unserved());
        }
        let lacks_identity = |proxy: &Arc<Proxy>| state.spiffe_ids(proxy, state.zone(&proxy.resource)).is_empty();
        match selections.iter().any(|one| one.proxies(state).any(lacks_identity)) {
            true => Err(format!("{} {NO_IDENTITY}", name.full)),
            false => Ok((name, selections)),
        }
    }

    fn allow(&self, state: &MeshDiagnosisState<'_>, found: &mut CallerServicePermissions) -> Result<(), String> {
        let NamedCaller {
            name: caller,
            identities: ids,
            entries,
        } = self.find_caller(state, found)?;
        let (name, selections) = self.selections(state, &mut found.warnings)?;
        let service = &name.full;
        let named: BTreeMap<String, &Selection> = selections.iter().map(|one| (one.policy_name(&caller, service), one)).collect();
        for (name, selection) in &named {
            let denying = selection.denying(state, &ids).into_iter();
            found.denied_by.extend(denying.filter(|policy| !named.contains_key(policy)));
            found.items.push(self.policy(state, name, selection, &entries));
        }
        let denial = DenialName::new(&caller, &name.to_string());
        found.denial = denial.stored(state);
        found.widens = !found.denial.is_empty() && denial::is_partly_allowed(state, &selections, &ids);
        found.is_shut_out = !DenialName::new(&caller, "").stored(state).is_empty();
        found.full_names = denial.arguments;
        Ok(())
    }

    /// Whether a zone before 0.8 checks some of the calls, so that only the caller's ID counts.
    fn is_checked_by_older_zone(&self, state: &MeshDiagnosisState<'_>) -> bool {
        let is_older = |proxy: &Arc<Proxy>| state.is_older_zone(state.zone(&proxy.resource));
        let has_older = |selection: &Selection| selection.all_proxies(state).any(is_older);
        match self.selections(state, &mut BTreeSet::new()) {
            Ok((_, selections)) => selections.iter().any(has_older),
            Err(_) => !state.older_zones().is_empty(),
        }
    }

    /// Finds the caller. A denial also has the IDs of the zones in which the caller does not run now.
    fn find_caller(&self, state: &MeshDiagnosisState<'_>, found: &mut CallerServicePermissions) -> Result<NamedCaller, String> {
        if self.caller.starts_with("spiffe://") {
            return Ok(NamedCaller {
                name: self.caller.clone(),
                identities: [CallerIdentity {
                    id: self.caller.clone(),
                    workload: None,
                }]
                .into(),
                entries: callers::entries(&self.caller, None, false),
            });
        }
        let (zone, name) = split_zone(&self.caller);
        let zones = zones(state, zone)?;
        // A lost proxy may still call, so a denial must find it.
        let lost = state.lost.iter().map(|(proxy, _)| proxy).filter(|_| self.denies);
        let proxies = || {
            state
                .proxies
                .iter()
                .chain(lost.clone())
                .map(|proxy| &**proxy)
                .filter(|proxy| zones.contains(state.zone(&proxy.resource)))
        };
        let workload = |proxy: &Proxy| evidence::caller(&proxy.resource).to_string();
        let account = |proxy: &Proxy| qualified(proxy.resource.workload(), &proxy.resource);
        let services = || state.picture.destinations.iter().filter_map(ServiceDestination::service);
        let known = proxies().flat_map(|proxy| [workload(proxy), account(proxy)]);
        let mut known: BTreeSet<String> = known.chain(services().map(|service| title(&service.resource))).collect();
        let name = complete(name, &known)?.unwrap_or_else(|| name.to_owned());
        let services: Vec<_> = services().filter(|service| title(&service.resource) == name).collect();
        let serves = |proxy: &Proxy| {
            services
                .iter()
                .any(|one| is_behind(&one.resource, &one.spec.selector, &proxy.resource))
        };
        let meanings: [&dyn Fn(&Proxy) -> bool; 3] = [&|proxy| workload(proxy) == name, &serves, &|proxy| account(proxy) == name];
        let meaning = meanings.into_iter().enumerate().find(|(_, is_meant)| proxies().any(is_meant));
        let means_account = meaning.is_some_and(|(index, _)| index == 2);
        let meaning = meaning.map(|(_, is_meant)| is_meant);
        let (mut own, others): (Vec<&Proxy>, Vec<&Proxy>) = proxies().partition(|proxy| meaning.is_some_and(|is_meant| is_meant(proxy)));
        let (future, is_idle) = (future_proxy(state, &name, &self.account), own.is_empty());
        if is_idle {
            if !self.not_running {
                known.remove(&name);
                let advice = match state.catalog.role == ControlPlaneRole::Global {
                    true => "`ursactl get proxies` lists those that do.",
                    false => "Only the global control plane knows the callers of other zones.",
                };
                let advice = guess(&name, &known, advice);
                return Err(format!(
                    "no caller {:?} runs in mesh {}. {advice} If it starts later, add --not-running",
                    self.caller, state.mesh
                ));
            }
            own.push(future.as_ref()?);
        }
        let present = |proxy: &Proxy| state.spiffe_ids(proxy, state.zone(&proxy.resource));
        let is_older = self.is_checked_by_older_zone(state);
        let certified = |proxy: &Proxy| state.certified_workload(proxy).filter(|_| !is_older);
        let distinct = BTreeMap::from_iter(own.into_iter().map(|proxy| ((present(proxy), certified(proxy)), proxy)));
        let (holders, mut caller) = (IdentityHolders::new(state), NamedCaller::default());
        let is_shared = is_idle || distinct.keys().flat_map(|(ids, _)| ids).any(|id| holders.is_shared(id));
        for ((present, names), proxy) in distinct {
            let ids = match self.denies || self.not_running {
                true => zones.iter().flat_map(|zone| state.spiffe_ids(proxy, zone)).collect(),
                false => present,
            };
            if ids.is_empty() {
                return Err(format!("{name} {NO_IDENTITY}"));
            }
            for id in ids {
                let entries = callers::entries(&id, names.as_ref().filter(|_| is_shared && !means_account), is_idle);
                caller.entries.extend(entries);
                caller.identities.insert(CallerIdentity {
                    id,
                    workload: names.clone(),
                });
            }
        }
        let own_ids = BTreeSet::from_iter(caller.identities.iter().map(|identity| &identity.id));
        let is_matched = |proxy: &&Proxy| {
            let matches = |id: &String| {
                let names = certified(proxy);
                caller
                    .entries
                    .iter()
                    .any(|entry| AccessCall::new(id, names.as_ref(), "").is_caller_of(entry))
            };
            present(proxy).iter().filter(|id| own_ids.contains(id)).any(matches)
        };
        let (releases, strangers): (Vec<&Proxy>, Vec<&Proxy>) = others.into_iter().filter(is_matched).partition(|proxy| {
            let own = caller.identities.iter().filter_map(|identity| identity.workload.as_ref());
            certified(proxy).is_some_and(|names| own.into_iter().any(|own| own.application == names.application))
        });
        found.same_identity = strangers.into_iter().map(workload).collect();
        let mut releases = BTreeSet::from_iter(releases.into_iter().map(workload));
        // Whoever denies one release may not mean to cut off the one that serves.
        let names_release = |entry: &PermissionMatch| entry.workload.as_deref().is_some_and(|own| own != without_namespace(&name));
        if self.denies && caller.entries.iter().all(names_release) {
            found.same_identity.append(&mut releases);
        }
        let releases = listed(releases);
        found
            .warnings
            .extend((!releases.is_empty()).then(|| format!("this also applies to the other releases of {name}: {releases}")));
        caller.name = zone.map_or(name.clone(), |zone| format!("{zone}/{name}"));
        Ok(caller)
    }

    pub(crate) fn unserved(&self) -> String {
        format!(
            "no proxy that this control plane knows serves {}: `ursactl get services` lists zones and ports",
            self.service
        )
    }

    fn policy(&self, state: &MeshDiagnosisState<'_>, name: &str, selection: &Selection, new: &[PermissionMatch]) -> Value {
        // Keep the stored IDs of other trust domains: the caller may have no proxy in a zone just now.
        let domain = |entry: &PermissionMatch| entry.spiffe_id.as_ref()?.value.split('/').nth(2).map(str::to_owned);
        let rules = stored(state, name).into_iter().flat_map(|stored| stored.rules);
        let entries = rules.flat_map(|rule| if self.denies { rule.default.deny } else { rule.default.allow });
        let entries = entries.filter(|entry| !entry.names_requests() && entry.spiffe_id.is_some());
        // A denial keeps all its IDs: a certificate of the caller's earlier ServiceAccount is still valid.
        let kept = entries.filter(|old| self.denies || new.iter().all(|entry| domain(entry) != domain(old)));
        let all = BTreeSet::from_iter(kept.chain(new.iter().cloned()).map(|entry| (entry.spiffe_id, entry.workload)));
        let entry = |(spiffe_id, workload)| PermissionMatch {
            spiffe_id,
            workload,
            sni: selection.sni.clone().map(|value| SniMatch {
                kind: SniMatchType::Exact,
                value,
            }),
            ..PermissionMatch::default()
        };
        let mut target = match selection.labels.is_empty() && self.service.is_empty() {
            true => json!({"kind": "Mesh"}),
            false => json!({"kind": "Dataplane", "labels": selection.labels}),
        };
        if let Some(section) = &selection.section {
            target["sectionName"] = json!(section);
        }
        let (list, entries) = (
            if self.denies { "deny" } else { "allow" },
            Vec::from_iter(all.into_iter().map(entry)),
        );
        let mut policy = json!({"type": Kind::MeshTrafficPermission.name(), "mesh": state.mesh, "name": name,
            "spec": {"targetRef": target, "rules": [{"default": {list: entries}}]}});
        state.label_origin(&mut policy);
        // Keep the labels that say whose policy this is, so that its team and its `apply --prune` still manage it.
        let key = ResourceKey::new(Kind::MeshTrafficPermission, state.mesh, name).ok();
        let labels = key.and_then(|key| Some(state.catalog.get(&key)?.labels.clone()));
        let is_owner = |key: &str| key == "ursa.io/set" || !(key.contains("kuma.io/") || key.contains("ursa.io/"));
        for (key, value) in labels.iter().flatten().filter(|(key, _)| is_owner(key)) {
            policy["labels"][key] = json!(value);
        }
        policy
    }
}

impl Selection {
    /// Returns the name of the permission for this selection.
    fn policy_name(&self, caller: &str, service: &str) -> String {
        readable_name(
            &format!("{caller}-to-{service}"),
            &json!([caller, service, self.labels, self.section]),
        )
    }

    fn all_proxies<'s>(&'s self, state: &'s MeshDiagnosisState<'_>) -> impl Iterator<Item = &'s Arc<Proxy>> {
        state.proxies.iter().filter(|proxy| has_labels(&proxy.resource, &self.labels))
    }

    /// Yields the first of the selected proxies.
    fn proxies<'s>(&'s self, state: &'s MeshDiagnosisState<'_>) -> impl Iterator<Item = &'s Arc<Proxy>> {
        self.all_proxies(state).take(MAX_PROXIES)
    }

    /// Yields the selected inbounds and listeners, each with its proxy.
    fn ports<'s>(&'s self, state: &'s MeshDiagnosisState<'_>) -> impl Iterator<Item = (&'s Proxy, String)> {
        let all = self.proxies(state).flat_map(|proxy| {
            let sections = Vec::from_iter(state.matched(proxy).inbound.keys().cloned());
            sections.into_iter().map(move |section| (&**proxy, section))
        });
        all.filter(|(proxy, section)| self.section.as_ref().is_none_or(|own| inbound_section(proxy, own) == *section))
    }

    /// Yields the permissions of each selected port.
    fn permissions<'s>(&'s self, state: &'s MeshDiagnosisState<'_>) -> impl Iterator<Item = PermissionLists> {
        self.ports(state)
            .map(|(proxy, section)| PermissionLists::at(&state.matched(proxy), &section))
    }

    /// Returns the calls that a caller makes here.
    fn call<'s>(&'s self, caller: &'s CallerIdentity) -> AccessCall<'s> {
        caller.call(self.sni.as_deref().unwrap_or_default())
    }

    /// Whether an entry of a permission is about one of the `ids` here.
    fn is_about(&self, entry: &PermissionMatch, ids: &BTreeSet<CallerIdentity>) -> bool {
        ids.iter().any(|id| self.call(id).is_caller_of(entry))
    }

    /// Returns the names of the policies by which a selected proxy denies all calls of one of the `ids`.
    fn denying(&self, state: &MeshDiagnosisState<'_>, ids: &BTreeSet<CallerIdentity>) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for lists in self.permissions(state) {
            let denying = ids.iter().flat_map(|id| lists.denying(self.call(id)));
            names.extend(denying.map(|policy| policy.name.clone()));
        }
        names
    }
}
