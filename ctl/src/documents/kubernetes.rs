//! Converts a Kubernetes object of the group `kuma.io` into the form of the REST API.
use serde_json::{Map, Value};
use ursa_ctl_client::error::{Error, Result};
use ursa_model::{Kind, kind::Encoding, labels};
use ursa_runtime::document;

/// The namespaces in which a control plane usually runs. A policy in such a namespace applies to the whole mesh, like a policy in the REST
/// API.
const SYSTEM: [&str; 2] = ["ursa-system", "kuma-system"];

/// Converts a Kubernetes object into the equivalent REST API resource.
///
/// # Errors
/// Fails if the object is not in the API group `kuma.io`. Also fails if the object has a namespace that is not in `SYSTEM`: Kubernetes
/// limits such an object to its namespace, but the converted resource would apply to the whole mesh.
pub(super) fn to_resource(mut object: Map<String, Value>) -> Result<Map<String, Value>> {
    if object.remove("apiVersion").is_none_or(|version| version != "kuma.io/v1alpha1") {
        let told = document::for_kubernetes("`type`, `mesh`, `name`", "`spec` stays as it is");
        return Err(Error::usage(format!("{told}; or use kubectl")));
    }
    let (kind, metadata) = (
        object.remove("kind").unwrap_or_default(),
        object.remove("metadata").unwrap_or_default(),
    );
    if let Some(namespace) = metadata["namespace"]
        .as_str()
        .filter(|name| !name.is_empty() && !SYSTEM.contains(name))
    {
        return Err(Error::usage(format!(
            "this object is for namespace {namespace:?}, but here it would apply to the whole mesh: apply it with kubectl, or remove its namespace"
        )));
    }
    let known = kind.as_str().and_then(|kind| kind.parse::<Kind>().ok());
    // In the REST API, the older, Protobuf-based resource kinds have their fields at the top level, not under `spec`.
    if known.is_some_and(|kind| kind.descriptor().encoding != Encoding::Json)
        && let Some(Value::Object(spec)) = object.remove("spec")
    {
        object.extend(spec);
    }
    let fields = [
        ("type", &kind),
        ("name", &metadata["name"]),
        ("labels", &metadata["labels"]),
        ("mesh", &metadata["labels"][labels::MESH]),
    ];
    for (field, value) in fields.into_iter().filter(|(_, value)| !value.is_null()) {
        object.entry(field).or_insert_with(|| value.clone());
    }
    Ok(object)
}
