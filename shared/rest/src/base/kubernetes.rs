//! Converts resources into Kubernetes objects (`format=k8s`), for `kumactl export --format kubernetes`. The objects have no status, version or times, because
//! the receiving cluster sets those. Also builds the error for a Kubernetes object that is sent to this API. Source: Kuma, `formatResource` in
//! `pkg/api-server/resource_crud_endpoints.go`, and its CRDs.

use serde_json::{Map, Value, json};
use ursa_model::{FieldViolations, Kind, KindScope, Resource, kind::SpecEncoding, labels};
use ursa_runtime::document;

/// Namespace of Kuma's resources unless configured otherwise.
pub(crate) const SYSTEM_NAMESPACE: &str = "kuma-system";
const API_VERSION: &str = "kuma.io/v1alpha1";

/// The resource as an object for `kubectl apply`.
pub(crate) fn object(resource: &Resource, namespace: &str) -> Value {
    let descriptor = resource.kind().descriptor();
    let mut labels = resource.labels.clone();
    if descriptor.scope == KindScope::Mesh {
        labels.insert(labels::MESH.into(), resource.mesh().into());
    }
    let mut metadata = Map::new();
    metadata.insert("name".into(), resource.name().into());
    // These kinds are cluster-scoped, so they have no namespace.
    if !matches!(resource.kind(), Kind::Mesh | Kind::Zone | Kind::ZoneInsight) {
        metadata.insert("namespace".into(), namespace.into());
    }
    if !labels.is_empty() {
        metadata.insert("labels".into(), json!(labels));
    }
    let secret = match resource.kind() {
        Kind::Secret => Some("system.kuma.io/secret"),
        Kind::GlobalSecret => Some("system.kuma.io/global-secret"),
        _ => None,
    };
    if let Some(kind) = secret {
        let data = resource.spec.get("data").cloned().unwrap_or_else(|| "".into());
        return json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind, "data": {"value": data}});
    }
    let mut object = Map::new();
    object.insert("apiVersion".into(), API_VERSION.into());
    object.insert("kind".into(), descriptor.name.into());
    if descriptor.scope == KindScope::Mesh && matches!(descriptor.encoding, SpecEncoding::Proto(_)) {
        object.insert("mesh".into(), resource.mesh().into());
    }
    object.insert("metadata".into(), metadata.into());
    object.insert("spec".into(), resource.spec.to_value());
    object.into()
}

/// Returns an error that explains how to rewrite a Kubernetes object for this API, or `None` if the document is not such an object. The object is not
/// converted automatically, because a policy's meaning in Kubernetes depends on its namespace.
pub(crate) fn refusal(kind: Kind, document: &Map<String, Value>) -> Option<FieldViolations> {
    let field = ["apiVersion", "metadata"].into_iter().find(|field| document.contains_key(*field))?;
    let metadata = document.get("metadata");
    let name = metadata.and_then(|m| m.get("name")).and_then(Value::as_str).unwrap_or("...");
    let label = || metadata?.get("labels")?.get(labels::MESH);
    let mesh = document.get("mesh").or_else(label).and_then(Value::as_str).unwrap_or("default");
    let identity = match kind.descriptor().scope {
        KindScope::Mesh => format!("`type: {kind}`, `mesh: {mesh}`, `name: {name}`"),
        KindScope::Global => format!("`type: {kind}`, `name: {name}`"),
    };
    let spec = match (kind, kind.descriptor().encoding) {
        (Kind::Secret | Kind::GlobalSecret, _) => "`data` is the base64 text itself",
        (_, SpecEncoding::Proto(_)) => "put the fields of `spec` at the top level",
        (_, SpecEncoding::Json) => "`spec` stays as it is",
    };
    let mut found = FieldViolations::default();
    found.add(field, document::for_kubernetes(&identity, spec));
    Some(found)
}
