//! Finds what is fine in a trial of a mesh, and a hazard in production.

use std::collections::BTreeSet;

use serde_json::Value;
use ursa_model::{
    Kind,
    duration::GoDuration,
    kind::mesh_traffic_permission::{PermissionMatch, SpiffeIdMatchType},
};
use ursa_policy::{ParsedPolicy, access::PermissionLists, select::is_shadow};
use ursa_state::ResourceCatalog;

use super::{
    access::AccessPolicies,
    identities::has_identity,
    ports::Port,
    survey::{MeshCheckCache, Proxy},
};
use crate::{CheckFinding, CheckStatus, listed};

/// Whether `value` has a field `name` for which `is_wanted` holds, at any depth.
fn has_field(value: &Value, name: &str, is_wanted: fn(&Value) -> bool) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|item| has_field(item, name, is_wanted)),
        Value::Object(fields) => fields
            .iter()
            .any(|(key, field)| key == name && is_wanted(field) || has_field(field, name, is_wanted)),
        _ => false,
    }
}

/// Whether a permission allows every caller of a trust domain, for all requests.
fn allows_everybody(policy: &ParsedPolicy) -> bool {
    let is_wide = |entry: &PermissionMatch| {
        let prefix = entry.spiffe_id.as_ref().filter(|id| id.kind == SpiffeIdMatchType::Prefix);
        let has_no_path = prefix.is_some_and(|id| !id.value.trim_start_matches("spiffe://").trim_end_matches('/').contains('/'));
        has_no_path && entry.sni.is_none() && !entry.names_requests()
    };
    PermissionLists::of_policy(policy).allowances().any(|(_, entry)| is_wide(entry))
}

fn is_limit(timeout: &Value) -> bool {
    timeout
        .as_str()
        .and_then(|text| text.parse::<GoDuration>().ok())
        .is_some_and(|limit| !limit.0.is_zero())
}

/// Checks that a mesh encrypts and authorizes all calls, and limits their time. A mesh without proxies has no findings.
pub(crate) fn for_production(catalog: &ResourceCatalog, mesh: &str) -> Vec<CheckFinding> {
    let survey = MeshCheckCache::new(catalog, mesh);
    if survey.proxies().is_empty() {
        return Vec::new();
    }
    let with_field = |kind: Kind, name: &str, is_wanted: fn(&Value) -> bool| -> BTreeSet<String> {
        let policies = survey.list(kind);
        let found = policies
            .iter()
            .filter(|policy| !is_shadow(policy) && has_field(&policy.spec.value(), name, is_wanted));
        found.map(|policy| survey.title(policy)).collect()
    };
    let unnamed = survey.proxies().iter().filter(|proxy| !has_identity(survey.identities(), proxy));
    let unnamed: BTreeSet<String> = unnamed
        .map(|proxy| survey.placed(proxy.resource.display_name(), &proxy.resource))
        .collect();
    let modes = AccessPolicies::new(&survey, &[Kind::MeshTLS], None);
    let ports = survey.proxies().iter().filter_map(Proxy::parsed).flat_map(Port::inbounds);
    let permissive: BTreeSet<String> = ports
        .filter(|(port, _)| modes.is_permissive(port))
        .map(|(port, _)| port.title(&survey))
        .collect();
    let permissions = survey.policies(Kind::MeshTrafficPermission);
    let wide = permissions.iter().filter(|policy| allows_everybody(policy));
    let wide: BTreeSet<String> = wide.map(|policy| survey.title(&policy.resource)).collect();
    let points = [
        (
            unnamed,
            CheckStatus::Failed,
            [
                "a MeshIdentity selects every proxy",
                "proxies without an identity neither encrypt nor authorize calls",
            ],
            "Apply a MeshIdentity that selects them",
        ),
        (
            permissive,
            CheckStatus::Failed,
            [
                "no port is Permissive",
                "Permissive ports accept callers from outside the mesh without a permission",
            ],
            "Set the mode of their MeshTLS to Strict",
        ),
        (
            wide,
            CheckStatus::Warning,
            [
                "no permission allows a whole trust domain",
                "permissions allow a whole trust domain",
            ],
            "`ursactl suggest permissions` writes narrower ones",
        ),
    ];
    let finding = |(names, verdict, [good, bad], advice): (BTreeSet<String>, CheckStatus, [&str; 2], &str)| match names.is_empty() {
        true => CheckFinding::ok(format!("In mesh {mesh}, {good}")),
        false => CheckFinding::new(verdict, format!("In mesh {mesh}, {bad}: {}", listed(&names)), advice),
    };
    let mut found = Vec::from(points.map(finding));
    if [Kind::MeshTimeout, Kind::MeshHTTPRoute]
        .into_iter()
        .all(|kind| with_field(kind, "requestTimeout", is_limit).is_empty())
    {
        let message = format!("In mesh {mesh}, no request has a timeout");
        found.push(CheckFinding::new(
            CheckStatus::Warning,
            message,
            "`ursactl suggest timeouts` writes a MeshTimeout",
        ));
    }
    found
}
