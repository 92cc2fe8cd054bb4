//! ContainerPatches: changes that operators make to the injected containers, such as a sidecar's memory limit. The patches are in the
//! control plane's namespace. A Pod lists its patches in an annotation, and the zone's configuration may list patches for all Pods. Source:
//! Kuma, `pkg/plugins/runtime/k8s/webhooks/injector/injector.go`, `pkg/plugins/resources/k8s/native/api/v1alpha1/container_patch.go`.

use k8s_openapi::api::core::v1::{Container, Pod};
use kube::{Api, Client, ResourceExt, api::DynamicObject};
use serde::{Deserialize, de::Error as _};
use serde_json::{Value, json};
use ursa_model::json_patches;
use ursa_model::{
    kind::mesh_proxy_patch::{JsonOperation, JsonPatch},
    name::is_dns1123_subdomain,
};
use ursa_runtime::error::ErrorChain;

/// Pod annotation with a comma-separated list of patch names.
pub(super) const NAMED: &str = "kuma.io/container-patches";
const PLURAL: &str = "containerpatches";

/// The ContainerPatches of a cluster.
pub(super) struct ContainerPatches {
    api: Api<DynamicObject>,
    namespace: String,
    /// Names of the patches for all Pods.
    always: Vec<String>,
}

/// The operations for the containers of one Pod, each with the name of its patch.
#[derive(Debug, Default)]
pub(super) struct Patches {
    pub(super) sidecar: Vec<(String, JsonPatch)>,
    pub(super) redirect: Vec<(String, JsonPatch)>,
}

/// Why the ContainerPatches of a Pod cannot be applied. The text is for the user who creates the Pod.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot read ContainerPatch {name}; try again: {}", ErrorChain(&**.cause))]
    Unreadable { name: String, cause: Box<kube::Error> },
    #[error("there is no ContainerPatch {name} in namespace {namespace}")]
    Missing { name: String, namespace: String },
    #[error("ContainerPatch {name}: {field}[{index}]: {cause}")]
    Invalid {
        name: String,
        field: &'static str,
        index: usize,
        cause: serde_json::Error,
    },
    #[error("ContainerPatch {name} does not fit container {container:?}: {why}")]
    Unfit { name: String, container: String, why: String },
}

impl Error {
    pub(super) fn is_retryable(&self) -> bool {
        match self {
            Self::Unreadable { .. } => true,
            Self::Missing { .. } | Self::Invalid { .. } | Self::Unfit { .. } => false,
        }
    }
}

#[derive(Deserialize)]
struct Operation {
    op: JsonOperation,
    path: String,
    /// The operation's value, either as plain JSON or as a string that contains JSON. Kuma accepts only the string form.
    #[serde(default)]
    value: Option<Value>,
    #[serde(default)]
    from: Option<String>,
}

impl ContainerPatches {
    pub(super) fn new(client: &Client, group: crate::objects::Group, namespace: &str, always: &[String]) -> Self {
        Self {
            api: Api::namespaced_with(client.clone(), namespace, &group.custom("ContainerPatch", PLURAL)),
            namespace: namespace.to_owned(),
            always: always.to_vec(),
        }
    }

    /// Loads the patches for a Pod. The patches that apply to all Pods come first.
    pub(super) async fn of_pod(&self, pod: &Pod) -> Result<Patches, Error> {
        let named = pod.annotations().get(NAMED);
        let named = named
            .into_iter()
            .flat_map(|names| names.split(','))
            .map(str::trim)
            .filter(|name| !name.is_empty());
        let mut patches = Patches::default();
        for name in self.always.iter().map(String::as_str).chain(named) {
            // The name becomes part of a URL, so validate it first.
            let found = match is_dns1123_subdomain(name) {
                true => self.api.get_opt(name).await,
                false => Ok(None),
            };
            let found = found.map_err(|cause| Error::Unreadable {
                name: name.into(),
                cause: cause.into(),
            })?;
            let found = found.ok_or_else(|| Error::Missing {
                name: name.into(),
                namespace: self.namespace.clone(),
            })?;
            patches.take(name, &found.data["spec"])?;
        }
        Ok(patches)
    }
}

impl Patches {
    /// Adds the operations in the `spec` of the ContainerPatch `name`.
    pub(super) fn take(&mut self, name: &str, spec: &Value) -> Result<(), Error> {
        for (field, to) in [("sidecarPatch", &mut self.sidecar), ("initPatch", &mut self.redirect)] {
            for (index, given) in spec[field].as_array().into_iter().flatten().enumerate() {
                let invalid = |cause| Error::Invalid {
                    name: name.into(),
                    field,
                    index,
                    cause,
                };
                let given = Operation::deserialize(given).map_err(invalid)?;
                let value = given.value.map(read).transpose().map_err(invalid)?;
                let patch = JsonPatch {
                    op: given.op,
                    path: given.path,
                    value,
                    from: given.from,
                };
                to.push((name.to_owned(), patch));
            }
        }
        Ok(())
    }
}

/// Parses a patch value. A string may contain JSON, or be a plain string.
fn read(given: Value) -> serde_json::Result<Value> {
    let Some(text) = given.as_str() else { return Ok(given) };
    match serde_json::from_str(text) {
        Ok(value) => Ok(value),
        Err(error) if text.trim_start().starts_with(['{', '[', '"']) => {
            Err(serde_json::Error::custom(format!("value is not JSON: {error}")))
        }
        Err(_) => Ok(given),
    }
}

/// Returns the container with the patches applied.
pub(super) fn apply(container: &Container, patches: &[(String, JsonPatch)]) -> Result<Value, Error> {
    let mut patched = json!(container);
    for (name, patch) in patches {
        json_patches::apply(&mut patched, patch).map_err(|why| Error::Unfit {
            name: name.clone(),
            container: container.name.clone(),
            why,
        })?;
    }
    Ok(patched)
}

/// Returns the CRD of ContainerPatch. See [`super::crds`].
pub(super) fn definition(metadata: fn(&str) -> Value) -> Value {
    let text = |about: &str| json!({"type": "string", "description": about});
    let operations = |about: &str| {
        json!({"type": "array", "description": about, "items": {"type": "object", "required": ["op", "path"], "properties": {
            "op": {"type": "string", "enum": ["add", "remove", "replace", "move", "copy"]},
            "path": text("A place in the container, as in RFC 6901"),
            "value": {"description": "What to put there. As for Kuma, it may also be JSON in a text", "x-kubernetes-preserve-unknown-fields": true},
            "from": text("For move and copy"),
        }}})
    };
    let spec = json!({"type": "object", "properties": {
        "sidecarPatch": operations("Changes of the container kuma-sidecar"),
        "initPatch": operations("Changes of the container kuma-init"),
    }});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": metadata(PLURAL),
        "spec": {
            "group": "kuma.io",
            "scope": "Namespaced",
            "names": {"kind": "ContainerPatch", "listKind": "ContainerPatchList", "plural": PLURAL, "singular": "containerpatch", "categories": ["kuma"]},
            "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {
                "type": "object", "description": "Changes of the containers that Pods get",
                "properties": {"mesh": {"type": "string"}, "spec": spec},
            }}}],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(container: Value) -> Container {
        serde_json::from_value(container).unwrap()
    }

    #[test]
    fn container_patches_are_applied_and_errors_name_the_patch() {
        let mut patches = Patches::default();
        let spec = json!({"sidecarPatch": [
            {"op": "replace", "path": "/resources/limits/memory", "value": "\"1Gi\""},
            {"op": "add", "path": "/securityContext/capabilities/add/-", "value": "\"NET_BIND_SERVICE\""},
        ], "initPatch": [{"op": "remove", "path": "/resources"}]});
        patches.take("more", &spec).unwrap();
        let container = json!({"name": "kuma-sidecar", "resources": {"limits": {"memory": "512Mi"}}});
        let container = apply(&typed(container), &patches.sidecar).unwrap();
        assert_eq!(container["resources"]["limits"]["memory"], "1Gi");
        assert_eq!(container["securityContext"]["capabilities"]["add"], json!(["NET_BIND_SERVICE"]));
        let container = apply(&typed(container), &patches.redirect).unwrap();
        assert!(container.get("resources").is_none());
        let why = apply(&typed(container), &patches.sidecar).unwrap_err().to_string();
        assert!(why.contains("more") && why.contains("/resources/limits/memory"), "{why}");
        let broken = json!({"sidecarPatch": [{"op": "add", "path": "/resources", "value": "{\"limits\": "}]});
        let why = patches.take("bad", &broken).unwrap_err().to_string();
        assert!(why.starts_with("ContainerPatch bad: sidecarPatch[0]: value is not JSON"), "{why}");
    }

    #[test]
    fn patch_value_may_be_structured_instead_of_a_json_string() {
        let mut patches = Patches::default();
        let resources = json!({"requests": {"cpu": "100m"}, "limits": {"memory": "1Gi"}});
        let spec = json!({"sidecarPatch": [
            {"op": "add", "path": "/resources", "value": resources},
            {"op": "add", "path": "/image", "value": "busybox"},
            {"op": "add", "path": "/ports", "value": "[]"},
        ]});
        patches.take("more", &spec).unwrap();
        let container = apply(&typed(json!({"name": "kuma-sidecar"})), &patches.sidecar).unwrap();
        assert_eq!(
            container,
            json!({"name": "kuma-sidecar", "resources": resources, "image": "busybox", "ports": []})
        );
    }
}
