//! Ursa's CRDs. `zone-cp crds` prints them, and the chart contains them. Names, scopes and short names are Kuma's (`deployments/charts/kuma/crds`),
//! so `kubectl get mtp` works as with Kuma.
//!
//! The schemas only name fields and types, for `kubectl explain`. [`super::admission`] validates a spec as the REST API does, and suggests the
//! nearest name for a misspelled field.

use serde_json::{Value, json};
use ursa_model::{Kind, kind::Encoding, ownership::can_be_owned};

use super::{
    objects::{has_mesh_field, is_cluster_wide, is_custom, kinds, plural},
    patches,
};

/// Returns all CRDs as one YAML stream.
pub fn yaml() -> String {
    let documents = kinds()
        .filter(|kind| is_custom(*kind))
        .map(definition)
        .chain([patches::definition()]);
    documents
        .map(|document| format!("---\n{}", serde_saphyr::to_string(&document).unwrap_or_default()))
        .collect()
}

/// Allows numbers as strings, as protobuf's JSON form does.
fn allow_quotes(schema: &mut Value) {
    if schema["type"] == "integer" {
        *schema = json!({"x-kubernetes-int-or-string": true});
    } else if let Some(parts) = schema.as_object_mut() {
        parts.values_mut().filter(|part| part.is_object()).for_each(allow_quotes);
    }
}

/// Descriptions of the fields that mean the same in all policies.
const FIELDS: [(&str, &str); 10] = [
    (
        "targetRef",
        "What this applies to: the whole mesh, proxies by their labels, or a destination",
    ),
    ("to", "Settings for the calls that the selected proxies make, by destination"),
    ("rules", "The rules, each with its settings in `default`"),
    ("default", "The settings. Those of a more specific policy override them"),
    ("matches", "The conditions of a rule. One of them must hold"),
    (
        "labels",
        "Selects the resources that have all these labels, such as kuma.io/display-name",
    ),
    ("sectionName", "The name of one port. Without it, all ports are meant"),
    ("backendRefs", "Where the calls go, by weight"),
    (
        "spiffeID",
        "The identity of the caller, such as spiffe://default.east.mesh.local/ns/shop/sa/web",
    ),
    ("allow", "The callers that may call"),
];

/// Adds the descriptions of [`FIELDS`] to a policy's schema.
fn describe(schema: &mut Value) {
    if let Some(items) = schema.get_mut("items") {
        describe(items);
    }
    for (name, field) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        if let Some((_, text)) = FIELDS.iter().find(|(known, _)| known == name) {
            field["description"] = (*text).into();
        }
        describe(field);
    }
}

/// The columns of `kubectl get` that only this kind has: heading, type and path.
fn own_columns(kind: Kind) -> &'static [(&'static str, &'static str, &'static str)] {
    match kind {
        Kind::Dataplane => &[
            ("Workload", "string", ".metadata.labels.kuma\\.io/workload"),
            ("Address", "string", ".spec.networking.address"),
        ],
        Kind::MeshService => &[
            ("Service", "string", ".metadata.labels.kuma\\.io/display-name"),
            ("Zone", "string", ".metadata.labels.kuma\\.io/zone"),
            ("State", "string", ".spec.state"),
            ("Ready", "integer", ".status.dataplaneProxies.healthy"),
            ("Address", "string", ".status.vips[0].ip"),
        ],
        Kind::MeshExternalService => &[("Address", "string", ".spec.endpoints[0].address")],
        Kind::MeshZoneAddress => &[("Address", "string", ".spec.address"), ("Port", "integer", ".spec.port")],
        Kind::HostnameGenerator => &[("Template", "string", ".spec.template")],
        _ => &[],
    }
}

fn definition(kind: Kind) -> Value {
    let (about, plural) = (kind.descriptor(), plural(kind));
    let any = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let mut spec = kind.schema();
    if matches!(about.encoding, Encoding::Proto(_)) {
        allow_quotes(&mut spec);
    }
    if about.policy.is_some() {
        describe(&mut spec);
    }
    let mut properties = json!({"spec": spec});
    if about.has_status || can_be_owned(kind) {
        properties["status"] = any.clone();
    }
    if can_be_owned(kind) {
        // Give the status a default, because kstatus treats an object without a status as ready.
        properties["status"]["default"] = json!({"observedGeneration": -1});
    }
    if has_mesh_field(kind) {
        properties["mesh"] = json!({"type": "string", "description": "The mesh that it belongs to"});
    }
    let column = |name: &str, kind: &str, path: &str| json!({"name": name, "type": kind, "jsonPath": path});
    let mut columns = Vec::new();
    if !is_cluster_wide(kind) {
        columns.push(column("Mesh", "string", ".metadata.labels.kuma\\.io/mesh"));
        columns.push(column("Origin", "string", ".metadata.labels.kuma\\.io/origin"));
    }
    if about.policy.is_some() {
        columns.push(column("Target", "string", ".spec.targetRef.kind"));
    }
    columns.extend(own_columns(kind).iter().map(|(name, kind, path)| column(name, kind, path)));
    if can_be_owned(kind) {
        columns.push(column("Ready", "string", ".status.conditions[?(@.type==\"Ready\")].status"));
    }
    columns.push(column("Age", "date", ".metadata.creationTimestamp"));
    let mut names = json!({
        "kind": about.name,
        "listKind": format!("{}List", about.name),
        "plural": plural,
        "singular": about.name.to_lowercase(),
        "categories": ["kuma"],
    });
    if !about.short.is_empty() {
        names["shortNames"] = json!([about.short]);
    }
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": format!("{plural}.kuma.io"),
            // Uninstalling the zone must not delete the users' policies.
            "annotations": {"helm.sh/resource-policy": "keep"},
        },
        "spec": {
            "group": "kuma.io",
            "scope": if is_cluster_wide(kind) { "Cluster" } else { "Namespaced" },
            "names": names,
            "versions": [{
                "name": "v1alpha1",
                "served": true,
                "storage": true,
                "additionalPrinterColumns": columns,
                "schema": {"openAPIV3Schema": {"type": "object", "description": about.singular_display, "properties": properties}},
            }],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the Helm chart's RBAC roles for namespaces list every policy kind. Otherwise the administrator of a namespace could not
    /// read policies of the missing kind.
    #[test]
    fn the_roles_for_namespaces_name_every_policy() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/charts/ursa-zone/templates/roles.yaml");
        let roles = std::fs::read_to_string(file).unwrap();
        let policies = kinds().filter(|kind| kind.descriptor().policy.is_some()).map(plural);
        assert_eq!(
            Vec::from_iter(policies.filter(|name| !roles.contains(&format!("\"{name}\"")))),
            [""; 0]
        );
    }

    #[test]
    fn the_chart_has_the_kinds_of_this_version() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/charts/ursa-zone/files/crds.yaml");
        let chart = std::fs::read_to_string(file).unwrap();
        assert!(
            chart == yaml(),
            "write it anew: zone-cp crds > deploy/charts/ursa-zone/files/crds.yaml"
        );
    }
}
