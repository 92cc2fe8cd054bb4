//! Warnings for a PUT whose content is valid, but is probably a mistake or has no effect.
//!
//! Examples are secret names that resemble signing keys, unused Dataplane fields, inbounds and outbounds without a listener, and routes without a reachable
//! backend. Kuma's `Deprecations` warnings are included too; among Ursa's kinds, only MeshService has any. The warnings that `ursactl check` shows too
//! come from [`hazards`].

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use serde::Deserialize;
use serde_json::{Value, json};
use ursa_backend::validation::token_family;
use ursa_diagnosis::{
    CheckFinding,
    hazards::{self, MeshCheckCache},
};
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        common::{TargetRef, selected},
        dataplane::Dataplane,
        mesh::{OUTBOUND, is_closed},
        mesh_service::MeshService,
        zone_insight::ZoneInsight,
    },
    labels::{
        K8S_NAMESPACE,
        table::{self, LabelOrAnnotation},
    },
    read::ParsedSpec,
    request_rules::{self, OldZonePolicyFallback},
    sni::sni,
    validate::FieldViolation,
};
use ursa_pki::token::{TokenSecretFamily, stored::TokenSecretPurpose};
use ursa_policy::select::PolicyRole;
use ursa_state::{ResourceCatalog, WriteOp};

use crate::base::MAX_VIOLATIONS;

mod backends;
pub(crate) mod gateway_certificates;
mod roles;

/// Warnings about a resource as it will be stored in the catalog.
pub(crate) fn about(resource: &Resource, catalog: &ResourceCatalog) -> Vec<String> {
    let mesh = if resource.kind() == Kind::Mesh {
        resource.name()
    } else {
        resource.mesh()
    };
    let mut found = surveyed(resource, catalog, &MeshCheckCache::new(catalog, mesh));
    found.extend(ursa_diagnosis::misspelt::names(resource, catalog));
    found
}

/// Warnings about the combined effect of the operations of one write.
pub(crate) fn of_changes(ops: &[WriteOp], catalog: &ResourceCatalog) -> Vec<String> {
    hazards::of_changes(ops, catalog).iter().map(text).collect()
}

fn text(finding: &CheckFinding) -> String {
    format!("{}. {}", finding.message, finding.advice)
}

fn surveyed(resource: &Resource, catalog: &ResourceCatalog, survey: &MeshCheckCache) -> Vec<String> {
    let mut found = match resource.kind() {
        Kind::MeshService => about_service(resource),
        Kind::Secret | Kind::GlobalSecret => about_secret(resource)
            .into_iter()
            .chain(about_secrets_zones(resource, catalog))
            .collect(),
        Kind::Dataplane => about_dataplane(resource),
        Kind::AccessRole => roles::about(resource),
        Kind::MeshHTTPRoute => backends::about(resource, catalog),
        Kind::Mesh => about_mesh(resource, catalog).into_iter().collect(),
        Kind::MeshLoadBalancingStrategy => [about_excluded_zones(resource, catalog), about_balancers(resource)].concat(),
        Kind::MeshGateway => gateway_certificates::warnings(resource, catalog),
        _ => Vec::new(),
    };
    found.extend(hazards::of(resource, survey).iter().map(text));
    found.extend(about_destinations(resource, catalog));
    found.extend(about_kuma_zones(resource, catalog));
    let mistakes = table::mistakes(resource.kind(), LabelOrAnnotation::Label, &resource.labels);
    found.extend(mistakes.iter().filter(|one| one.is_warning()).map(ToString::to_string));
    found
}

/// Warns if a load balancer of another type than round robin is told to adapt.
fn about_balancers(resource: &Resource) -> Vec<String> {
    let spec = resource.spec.value();
    let mut balancers = spec["to"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|item| &item["default"]["loadBalancer"]);
    let ignored = balancers.find(|balancer| balancer["roundRobin"]["adaptive"] == true && balancer["type"] != "RoundRobin");
    Vec::from_iter(ignored.map(|_| "`roundRobin.adaptive` has no effect unless the balancer's `type` is RoundRobin".to_owned()))
}

/// Warns about each zone that a failover rule excludes, and that does not exist. Only the global control plane knows all zones.
fn about_excluded_zones(resource: &Resource, catalog: &ResourceCatalog) -> Vec<String> {
    if catalog.role != ursa_state::ControlPlaneRole::Global {
        return Vec::new();
    }
    fn items<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
        value.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
    }
    let spec = resource.spec.value();
    let rules = items(&spec, "/to").flat_map(|item| items(item, "/default/localityAwareness/crossZone/failover"));
    let excluding = rules.filter(|rule| rule["to"]["type"] == "AnyExcept");
    let excluded: BTreeSet<&str> = excluding
        .flat_map(|rule| items(rule, "/to/zones"))
        .filter_map(Value::as_str)
        .collect();
    let exists = |zone: &str| ResourceKey::new(Kind::Zone, "", zone).is_ok_and(|key| catalog.get(&key).is_some());
    let warning = |zone| format!("AnyExcept excludes the zone {zone:?}, which does not exist: `ursactl zone list` lists the zones");
    excluded
        .into_iter()
        .filter(|zone| !exists(zone))
        .take(MAX_VIOLATIONS)
        .map(warning)
        .collect()
}

/// Warns if a policy authorizes individual HTTP requests while some zones run Kuma. Those zones lack this feature, so they
/// get a stricter form of the policy.
fn about_kuma_zones(resource: &Resource, catalog: &ResourceCatalog) -> Option<String> {
    let effect = match resource.kind() {
        _ if resource.zone().is_some() => return None,
        Kind::MeshTrafficPermission => {
            "an entry that allows some requests allows none, one that denies some denies all, and externalAuth denies everybody. \
             Gateways and proxies without an identity stay unprotected"
        }
        Kind::MeshHTTPRoute => "a rule with ExternalAuth answers 500",
        _ => return None,
    };
    if request_rules::fallback(resource.kind(), &resource.spec.value()) == OldZonePolicyFallback::Unchanged {
        return None;
    }
    let zones = kuma_zones(catalog)?;
    Some(format!(
        "these zones cannot decide about single requests until they are upgraded: {zones}. There, {effect}"
    ))
}

/// Warns if the label `ursa.io/outbound` restricts the outbound calls of a Mesh, while some zones run Kuma. Those zones
/// ignore the label.
fn about_mesh(mesh: &Resource, catalog: &ResourceCatalog) -> Option<String> {
    let zones = is_closed(&mesh.labels).then(|| kuma_zones(catalog))??;
    Some(format!(
        "these zones ignore the label {OUTBOUND}, and keep their own defaults: {zones}"
    ))
}

/// Lists the zones that run Kuma. Such zones support neither the authorization of individual requests nor the Mesh label
/// `ursa.io/outbound`. `None` if there are no such zones.
fn kuma_zones(catalog: &ResourceCatalog) -> Option<String> {
    let is_kuma = |insight: &ZoneInsight| !insight.subscriptions.is_empty() && !insight.ursa_request_rules;
    let insights = catalog.list_in(Kind::ZoneInsight, "");
    let kuma = insights
        .iter()
        .filter(|zone| zone.spec::<ZoneInsight>().is_ok_and(|insight| is_kuma(&insight)));
    let zones: Vec<&str> = kuma.map(|zone| zone.name()).collect();
    (!zones.is_empty()).then(|| zones.join(", "))
}

/// Warns about each entry in a policy's `to` list whose destination does not exist. Such an entry has no effect.
fn about_destinations(resource: &Resource, catalog: &ResourceCatalog) -> Vec<String> {
    if !resource.kind().descriptor().policy.is_some_and(|policy| policy.to) {
        return Vec::new();
    }
    let spec = resource.spec.value();
    let items = spec.get("to").and_then(Value::as_array).into_iter().flatten();
    // A producer policy targets only resources of its own namespace.
    let home = resource
        .label(K8S_NAMESPACE)
        .filter(|_| PolicyRole::of(resource) == PolicyRole::Producer);
    let about = |(i, item): (usize, &Value)| {
        let target = TargetRef::deserialize(item.get("targetRef")?).ok()?;
        let (kind, mut wanted) = (target.kind.kind()?, target.labels.filter(|labels| !labels.is_empty())?);
        wanted.extend(home.map(|home| (K8S_NAMESPACE.to_owned(), home.to_owned())));
        let exists = catalog
            .list_in(kind, resource.mesh())
            .iter()
            .any(|there| there.matches_labels(&wanted));
        let service = selected(kind.name(), &wanted);
        (!exists).then(|| format!("spec.to[{i}].targetRef leads nowhere: there is no {service}; this has no effect until there is one"))
    };
    items.enumerate().take(MAX_VIOLATIONS).filter_map(about).collect()
}

/// Computes the warnings of stored resources. Use one value for all resources of one catalog, so that each Dataplane is read only once.
#[derive(Default)]
pub struct ResourceWarningChecker {
    by_mesh: BTreeMap<String, MeshCheckCache>,
}

impl ResourceWarningChecker {
    /// Returns the warnings that a stored policy, HostnameGenerator or MeshIdentity would get if it were written again now, and one if it
    /// selects no proxy. Other kinds get none. Pass the same `catalog` in every call.
    pub fn of(&mut self, stored: &Resource, catalog: &ResourceCatalog) -> Vec<String> {
        of_stored(stored, catalog, self.survey(stored, catalog))
    }

    /// Returns the Dataplanes that a stored policy selects. Returns `None` for a shadow policy, and for other kinds.
    pub fn proxies(&mut self, stored: &Resource, catalog: &ResourceCatalog) -> Option<Vec<&Resource>> {
        self.survey(stored, catalog).selected_by(stored)
    }

    fn survey(&mut self, stored: &Resource, catalog: &ResourceCatalog) -> &MeshCheckCache {
        let survey = self.by_mesh.entry(stored.mesh().to_owned());
        survey.or_insert_with(|| MeshCheckCache::new(catalog, stored.mesh()))
    }
}

/// Whether a stored resource of this kind shows its warnings in its status.
pub(crate) fn are_shown_for(kind: Kind) -> bool {
    kind.descriptor().policy.is_some() || matches!(kind, Kind::HostnameGenerator | Kind::MeshIdentity)
}

fn of_stored(stored: &Resource, catalog: &ResourceCatalog, survey: &MeshCheckCache) -> Vec<String> {
    let kind = stored.kind();
    if !are_shown_for(kind) {
        return Vec::new();
    }
    // Ignore a validation error. A resource that was synced from another control plane may violate the rules for user writes and still
    // work.
    let written = kind.written(&stored.spec.value()).ok();
    let of_spec = written.into_iter().flat_map(|ParsedSpec { warnings, harmful, .. }| {
        let harmful = harmful
            .0
            .into_iter()
            .map(|FieldViolation { field, reason }| format!("{field}: {reason}"));
        harmful.chain(warnings)
    });
    of_spec
        .map(|warning| format!("spec.{warning}"))
        .chain(surveyed(stored, catalog, survey))
        .chain(survey.selects_nothing(stored).as_ref().map(text))
        .collect()
}

/// Adds the warnings of [`ResourceWarningChecker`] to the resource as a status condition. So every read shows the warnings, until their cause is fixed.
pub(crate) fn with_condition<'a>(shown: Cow<'a, Resource>, catalog: &ResourceCatalog) -> Cow<'a, Resource> {
    let found = ResourceWarningChecker::default().of(&shown, catalog);
    if found.is_empty() {
        return shown;
    }
    let condition = json!({"type": "Effective", "status": "False", "reason": "Warnings", "message": found.join("\n")});
    let mut shown = shown.into_owned();
    let mut status = shown.status_value().unwrap_or_else(|| json!({}));
    let fields = status.as_object_mut();
    if let Some(Value::Array(conditions)) = fields.map(|fields| fields.entry("conditions").or_insert_with(|| json!([]))) {
        conditions.push(condition);
    }
    shown.status = Some(status.into());
    Cow::Owned(shown)
}

/// Warns if a secret's name resembles that of a signing key, but the secret is not used as one.
fn about_secret(resource: &Resource) -> Option<String> {
    let (kind, mesh, name) = (resource.kind(), resource.mesh(), resource.name());
    let key = match kind {
        Kind::Secret => TokenSecretFamily::dataplane(mesh).key_name(1),
        _ => TokenSecretFamily::of_global(name).map_or_else(String::new, |f| f.key_name(1)),
    };
    let looks = match kind {
        Kind::Secret => name.starts_with("dataplane-token-signing-key-"),
        _ => !key.is_empty(),
    };
    let used = token_family(kind, mesh, name).and_then(|f| f.purpose(name).map(|p| p != TokenSecretPurpose::Misnamed));
    (looks && used != Some(true)).then(|| format!("{kind} {name:?} signs no tokens: a signing key needs a name such as {key:?}"))
}

/// Warns if a secret is limited to a zone that does not exist, or is withdrawn from zones that know its content.
fn about_secrets_zones(resource: &Resource, catalog: &ResourceCatalog) -> Vec<String> {
    use ursa_model::kind::secret::{ZONES, is_withheld, zones};
    let (limit, mut found) = (zones(&resource.labels), Vec::new());
    if catalog.role != ursa_state::ControlPlaneRole::Global {
        return Vec::from_iter(limit.map(|_| format!("the label {ZONES} has no effect here: a zone sends its secrets to nobody")));
    }
    for zone in limit.iter().flatten() {
        if !ResourceKey::new(Kind::Zone, "", zone).is_ok_and(|key| catalog.get(&key).is_some()) {
            found.push(format!("the label {ZONES} names the zone {zone}, which does not exist"));
        }
    }
    if let Some(stored) = catalog.get(&resource.key).filter(|stored| stored.spec == resource.spec) {
        let has_fewer = limit.is_some_and(|limit| zones(&stored.labels).is_none_or(|before| !before.is_subset(&limit)));
        if has_fewer || (is_withheld(&resource.labels) && !is_withheld(&stored.labels)) {
            found.push("zones that had this secret keep it in their history and backups: replace its content too".to_owned());
        }
    }
    found
}

fn about_dataplane(resource: &Resource) -> Vec<String> {
    let Ok(dataplane) = resource.spec::<Dataplane>() else {
        return Vec::new();
    };
    let networking = &dataplane.networking;
    let probed = networking.inbound.iter().any(|inbound| inbound.service_probe.is_some());
    let unused = [
        (
            networking
                .transparent_proxying
                .as_ref()
                .is_some_and(|proxying| !proxying.direct_access_services.is_empty()),
            "networking.transparentProxying.directAccessServices is stored and has no effect: services are called by name",
        ),
        (
            probed,
            "networking.inbound[].serviceProbe is stored and has no effect: the sidecar watches the application without it",
        ),
    ];
    let unused = unused.into_iter().filter(|(is_set, _)| *is_set).map(|(_, text)| text.to_owned());
    unused.chain(dataplane.without_listener()).collect()
}

fn about_service(resource: &Resource) -> Vec<String> {
    let Ok(service) = resource.spec::<MeshService>() else {
        return Vec::new();
    };
    let name = resource.display_name();
    let mut found = Vec::new();
    if service.selector.dataplane_ref.is_none() && service.selector.dataplane_labels.is_none() {
        found.push(format!(
            "MeshService '{name}' selects no data plane proxies: set spec.selector.dataplaneLabels or spec.selector.dataplaneRef"
        ));
    }
    for port in &service.ports {
        if sni(resource, &port.section()).is_none() {
            found.push(format!(
                "port {} of MeshService '{name}' cannot be reached from other zones: its SNI would be invalid",
                port.section()
            ));
        }
    }
    found
}
