//! Ursa's CRDs. `zone-cp crds` prints them, and the chart contains them. Names, scopes and short names are Kuma's (`deployments/charts/kuma/crds`),
//! so `kubectl get mtp` works as with Kuma.
//!
//! The schemas only name fields and types, for `kubectl explain`. [`super::admission`] validates a spec as the REST API does, and suggests the
//! nearest name for a misspelled field.

use serde_json::{Value, json};
use ursa_model::{Kind, kind::Encoding};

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

/// In protobuf's JSON form a number may stand in quotes.
fn allow_quotes(schema: &mut Value) {
    if schema["type"] == "integer" {
        *schema = json!({"x-kubernetes-int-or-string": true});
    } else if let Some(parts) = schema.as_object_mut() {
        parts.values_mut().filter(|part| part.is_object()).for_each(allow_quotes);
    }
}

fn definition(kind: Kind) -> Value {
    let (about, plural) = (kind.descriptor(), plural(kind));
    let any = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let mut spec = kind.schema();
    if matches!(about.encoding, Encoding::Proto(_)) {
        allow_quotes(&mut spec);
    }
    let mut properties = json!({"spec": spec});
    if about.has_status {
        properties["status"] = any.clone();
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
