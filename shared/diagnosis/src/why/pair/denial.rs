//! Writes and lifts the denial of one caller, at one service or in the whole mesh.
//!
//! The policies of a denial share a value of the label [`DENIAL`], which depends only on the names in the command. So a denial can be
//! lifted after its caller or its service has changed or gone.

use std::{collections::BTreeSet, sync::Arc};

use serde_json::json;
use ursa_model::{
    Kind, Resource, Timestamp,
    kind::{
        caller::spiffe_path,
        common::TargetKind,
        mesh_traffic_permission::{DENIAL, DENY_IN_ALL_ZONES, PermissionMatch},
    },
    labels::ORIGIN,
};
use ursa_policy::{
    ParsedPolicy, ParsedResource,
    access::{AccessCall, PermissionLists},
};
use ursa_state::{ControlPlaneRole, ResourceCatalog};

use super::{
    CallerServicePair, CallerServicePermissions, MeshDiagnosisState, NamedCaller, Proxy, Selection, ServiceName, listed, readable_name,
    split_zone,
};
use crate::{evidence, why::callers::CallerIdentity};

/// The names of a denial, which follow from the full names of its caller and its service.
pub(super) struct DenialName {
    title: String,
    /// The value of the label [`DENIAL`].
    label: String,
    /// The caller and the service, as arguments of `ursactl deny`.
    pub(super) arguments: String,
}

impl DenialName {
    /// Creates the names. An empty `service` means all.
    pub(super) fn new(caller: &str, service: &str) -> Self {
        let short = spiffe_path(caller).map_or(caller, |path| path.trim_start_matches('/'));
        let (title, arguments) = match service {
            "" => (format!("deny-{short}"), caller.to_owned()),
            _ => (format!("deny-{short}-to-{service}"), format!("{caller} {service}")),
        };
        let label = readable_name(&title, &json!([caller, service]));
        Self { title, label, arguments }
    }

    fn policy(&self, selection: &Selection) -> String {
        readable_name(
            &self.title,
            &json!([self.label, selection.labels, selection.section, selection.sni]),
        )
    }

    /// Returns the names of the denial's policies that this control plane can delete.
    pub(super) fn stored(&self, state: &MeshDiagnosisState<'_>) -> BTreeSet<String> {
        let is_own = |policy: &Resource| (policy.label(ORIGIN) == Some("zone")) == (state.catalog.role == ControlPlaneRole::Zone);
        let all = state.catalog.list_in(Kind::MeshTrafficPermission, state.mesh);
        let own = all
            .iter()
            .filter(|policy| policy.label(DENIAL) == Some(&self.label) && is_own(policy));
        own.map(|policy| policy.name().to_owned()).collect()
    }
}

impl CallerServicePair {
    pub(super) fn deny(&self, state: &MeshDiagnosisState<'_>, found: &mut CallerServicePermissions) -> Result<(), String> {
        let NamedCaller { name: caller, entries, .. } = self.find_caller(state, found)?;
        let (service, selections) = match self.service.is_empty() {
            true => (String::new(), [Selection::default()].into()),
            false => self
                .selections(state, &mut found.warnings)
                .map(|(name, all)| (name.to_string(), all))?,
        };
        let name = DenialName::new(&caller, &service);
        let mut proxies = state.proxies.iter().chain(state.lost.iter().map(|(proxy, _)| proxy));
        if caller.starts_with("spiffe://") && !proxies.any(|proxy| state.spiffe_ids(proxy, state.zone(&proxy.resource)).contains(&caller)) {
            let warning = format!("no proxy that this control plane knows has exactly the ID {caller}, and the denial matches no other");
            found.warnings.insert(warning);
        }
        let is_for_all_zones = !caller.starts_with("spiffe://") && split_zone(&caller).0.is_none();
        for selection in &selections {
            let mut policy = self.policy(state, &name.policy(selection), selection, &entries);
            policy["labels"][DENIAL] = json!(name.label);
            if is_for_all_zones {
                policy["labels"][DENY_IN_ALL_ZONES] = json!("true");
            }
            found.items.push(policy);
        }
        let covered = match service.is_empty() {
            // One proxy stands for its workload.
            true => {
                let mut workloads = BTreeSet::new();
                let all = state.proxies.iter().map(Arc::as_ref);
                let first = all.filter(|proxy| workloads.insert(evidence::caller(&proxy.resource)));
                let sections = |proxy: &Proxy| Vec::from_iter(proxy.spec.networking.inbound.iter().map(|inbound| inbound.section()));
                Vec::from_iter(first.flat_map(|proxy| sections(proxy).into_iter().map(move |section| (proxy, section))))
            }
            false => selections.iter().flat_map(|one| one.ports(state)).collect(),
        };
        found.warnings.extend(of_open_ports(state, covered));
        found.full_names = name.arguments;
        Ok(())
    }

    /// Finds the policies of the denial. A caller or a service that no longer exists must be written with its namespace.
    pub(super) fn lift(&self, state: &MeshDiagnosisState<'_>, found: &mut CallerServicePermissions) -> Result<(), String> {
        let known = self.find_caller(state, &mut CallerServicePermissions::default());
        let (caller, ids) = known.map_or_else(|_| (self.caller.clone(), BTreeSet::new()), |known| (known.name, known.identities));
        let service = ServiceName::read(state, &self.service).ok();
        let name = DenialName::new(&caller, &service.as_ref().map_or(self.service.clone(), ToString::to_string));
        found.denial = name.stored(state);
        found.denied_by = match self.selections(state, &mut BTreeSet::new()) {
            Ok((_, selections)) => selections.iter().flat_map(|one| one.denying(state, &ids)).collect(),
            Err(_) => denying_anywhere(state, &ids),
        };
        found.denied_by.retain(|policy| !found.denial.contains(policy));
        if found.denial.is_empty() {
            let others = match found.denied_by.is_empty() {
                true => "`ursactl get meshtrafficpermissions` lists the denials".to_owned(),
                false => format!("the caller is denied by the MeshTrafficPermission {}", listed(&found.denied_by)),
            };
            return Err(format!(
                "there is no denial that `ursactl deny {}` has written here; {others}",
                name.arguments
            ));
        }
        found.full_names = name.arguments;
        Ok(())
    }
}

/// Returns the warning about those of a denial's `ports` that accept plain text. Each is a proxy with the name of an inbound.
pub(super) fn of_open_ports<'a>(state: &MeshDiagnosisState<'_>, ports: impl IntoIterator<Item = (&'a Proxy, String)>) -> Option<String> {
    let title = |(proxy, section): (&Proxy, String)| {
        let inbound = proxy.spec.networking.inbound.iter().find(|inbound| inbound.section() == section)?;
        let is_open = state.accepts(proxy, &section).include_plain_text();
        is_open.then(|| format!("port {} of {}", inbound.port, evidence::caller(&proxy.resource)))
    };
    let open = BTreeSet::from_iter(ports.into_iter().filter_map(title));
    (!open.is_empty()).then(|| {
        format!(
            "every caller without a sidecar still gets into {}, because plain text is accepted there. So does the denied caller, if it bypasses \
             its sidecar or calls an instance's address",
            listed(&open)
        )
    })
}

/// Returns the `deny` entries of a permission, as the proxies apply them.
fn denied(policy: &Arc<Resource>) -> Vec<PermissionMatch> {
    let lists = ParsedPolicy::parse(policy.clone()).map(|policy| PermissionLists::denials_of_policy(&policy));
    lists.unwrap_or_default().denials().map(|(_, entry)| entry.clone()).collect()
}

/// Returns the names of the policies that deny one of the `ids` at any service.
fn denying_anywhere(state: &MeshDiagnosisState<'_>, ids: &BTreeSet<CallerIdentity>) -> BTreeSet<String> {
    let names_it = |entry: &PermissionMatch| {
        let sni = entry.sni.as_ref().map_or("", |sni| &sni.value);
        entry.spiffe_id.is_some() && ids.iter().any(|id| id.call(sni).is_caller_of(entry))
    };
    let all = state.catalog.list_in(Kind::MeshTrafficPermission, state.mesh);
    let denying = all.iter().filter(|policy| denied(policy).iter().any(names_it));
    denying.map(|policy| policy.name().to_owned()).collect()
}

/// Whether the `allow` lists let a caller make some of the selected calls, but not all.
pub(super) fn is_partly_allowed(state: &MeshDiagnosisState<'_>, selections: &BTreeSet<Selection>, ids: &BTreeSet<CallerIdentity>) -> bool {
    let (mut allows_some, mut allows_all) = (false, true);
    for selection in selections {
        for lists in selection.permissions(state) {
            let entries = lists.allowances().map(|(_, entry)| entry);
            let own = Vec::from_iter(entries.filter(|entry| selection.is_about(entry, ids)));
            allows_some |= own.iter().any(|entry| entry.names_callers());
            allows_all &= own.iter().any(|entry| !entry.names_requests());
        }
    }
    allows_some && !allows_all
}

/// The callers that a change shuts out of the whole mesh.
pub(crate) struct ShutOutCallers<'a> {
    state: MeshDiagnosisState<'a>,
    denied: Vec<PermissionMatch>,
}

impl<'a> ShutOutCallers<'a> {
    /// Returns `None` unless all `changed` resources are denials of `ursactl deny` for one whole mesh.
    pub(crate) fn of(catalog: &'a ResourceCatalog, changed: &[&'a Arc<Resource>]) -> Option<Self> {
        let mesh = changed.first()?.mesh();
        let is_for_mesh = |one: &Arc<Resource>| {
            ParsedPolicy::parse(one.clone()).is_ok_and(|policy| policy.target.is_some_and(|target| target.kind == TargetKind::Mesh))
        };
        let is_denial = |one: &&Arc<Resource>| one.mesh() == mesh && one.label(DENIAL).is_some() && is_for_mesh(one);
        changed.iter().all(is_denial).then(|| Self {
            state: MeshDiagnosisState::new(catalog, mesh, None, Timestamp::now()),
            denied: changed.iter().flat_map(|policy| denied(policy)).collect(),
        })
    }

    /// Whether a proxy is one of these callers.
    pub(crate) fn include(&self, proxy: &Arc<Resource>) -> bool {
        let parsed = ParsedResource::parse(proxy.clone())
            .ok()
            .filter(|_| proxy.mesh() == self.state.mesh);
        let names = parsed.as_ref().and_then(|parsed| self.state.certified_workload(parsed));
        let ids = parsed.map(|parsed| self.state.spiffe_ids(&parsed, self.state.zone(proxy)));
        ids.iter().flatten().any(|id| {
            self.denied
                .iter()
                .any(|entry| AccessCall::new(id, names.as_ref(), "").is_caller_of(entry))
        })
    }
}
