//! Ursa's CRDs. `zone-cp crds` prints them, and the chart contains them. Names, scopes and short names are Kuma's (`deployments/charts/kuma/crds`),
//! so `kubectl get mtp` works as with Kuma.
//!
//! The schemas only describe the fields, for `kubectl explain`. [`super::admission`] validates a spec as the REST API does, and suggests the
//! nearest name for a misspelled field.

use serde_json::{Value, json};
use ursa_model::{Kind, kind::SpecEncoding, ownership::can_be_owned, schema::CHOICES};

use super::{
    objects::{has_mesh_field, is_cluster_wide, is_custom, kinds, plural},
    patches,
};

/// Returns all CRDs as one YAML stream.
pub fn yaml() -> String {
    let documents = kinds()
        .filter(|kind| is_custom(*kind))
        .map(definition)
        .chain([patches::definition(metadata)]);
    documents
        .map(|document| format!("---\n{}", serde_saphyr::to_string(&document).unwrap_or_default()))
        .collect()
}

/// Removes the keywords that Kubernetes does not know from a schema. With `is_proto`, it allows numbers as strings, as protobuf's JSON
/// form does.
fn adapt(schema: &mut Value, is_proto: bool) {
    let Some(keywords) = schema.as_object_mut() else { return };
    keywords.remove(CHOICES);
    keywords.remove("format");
    // The API server drops an empty `properties`, so Argo CD would find a difference for ever.
    keywords.retain(|keyword, part| keyword != "properties" || *part != json!({}));
    if is_proto && keywords.get("type").is_some_and(|kind| kind == "integer") {
        keywords.remove("type");
        keywords.insert("x-kubernetes-int-or-string".to_owned(), true.into());
    }
    for (keyword, part) in keywords {
        match part {
            Value::Object(fields) if keyword == "properties" => fields.values_mut().for_each(|field| adapt(field, is_proto)),
            part => adapt(part, is_proto),
        }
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
    adapt(&mut spec, matches!(about.encoding, SpecEncoding::Proto(_)));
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
    if about.policy.is_some() {
        columns.push(column("Effective", "string", ".status.conditions[?(@.type==\"Effective\")].status"));
        columns.push(column("Proxies", "integer", ".status.proxies"));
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
        "metadata": metadata(&plural),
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

/// Returns the metadata of the CRD with this plural.
fn metadata(plural: &str) -> Value {
    let annotations = json!({
        // Argo CD can show a new CRD as Degraded for minutes. Source: argoproj/argo-cd#25084.
        "argocd.argoproj.io/ignore-healthcheck": "true",
        // Uninstalling the zone must not delete the users' policies.
        "helm.sh/resource-policy": "keep",
    });
    json!({"name": format!("{plural}.kuma.io"), "annotations": annotations})
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the Helm chart's RBAC roles for namespaces list every policy kind. Otherwise the administrator of a namespace could not
    /// read policies of the missing kind.
    #[test]
    fn roles_for_namespaces_name_every_policy() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/charts/ursa-zone/templates/roles.yaml");
        let roles = std::fs::read_to_string(file).unwrap();
        let policies = kinds().filter(|kind| kind.descriptor().policy.is_some()).map(plural);
        assert_eq!(
            Vec::from_iter(policies.filter(|name| !roles.contains(&format!("\"{name}\"")))),
            [""; 0]
        );
    }

    /// `kubectl apply` copies an object into an annotation, and the annotations of an object are limited to 256 KiB.
    #[test]
    fn every_definition_fits_into_an_annotation() {
        for kind in kinds() {
            assert!(definition(kind).to_string().len() < 200 * 1024, "{kind}");
        }
    }

    #[test]
    fn no_definition_has_empty_properties_which_the_api_server_drops() {
        assert!(!yaml().contains("properties: {}"));
    }

    #[test]
    fn chart_has_the_kinds_of_this_version() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/charts/ursa-zone/files/crds.yaml");
        let chart = std::fs::read_to_string(file).unwrap();
        assert!(
            chart == yaml(),
            "write it anew: zone-cp crds > deploy/charts/ursa-zone/files/crds.yaml"
        );
    }
}
