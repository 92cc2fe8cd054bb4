//! ContainerPatches: changes that operators make to the injected containers, such as a sidecar's memory limit. The patches are in the
//! control plane's namespace. A Pod lists its patches in an annotation, and the zone's configuration may list patches for all Pods. Source:
//! Kuma, `pkg/plugins/runtime/k8s/webhooks/injector/injector.go`, `pkg/plugins/resources/k8s/native/api/v1alpha1/container_patch.go`.

use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject},
    core::GroupVersionKind,
};
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::json_patches;
use ursa_model::{
    kind::mesh_proxy_patch::{JsonOperation, JsonPatch},
    name::is_dns1123_subdomain,
};
use ursa_runtime::error::Chain;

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
    pub(super) fn new(client: &Client, namespace: &str, always: &[String]) -> Self {
        let kind = GroupVersionKind::gvk("kuma.io", "v1alpha1", "ContainerPatch");
        Self {
            api: Api::namespaced_with(client.clone(), namespace, &ApiResource::from_gvk_with_plural(&kind, PLURAL)),
            namespace: namespace.to_owned(),
            always: always.to_vec(),
        }
    }

    /// Loads the patches for a Pod. The patches that apply to all Pods come first.
    ///
    /// # Errors
    /// The HTTP status and a message for the user who creates the Pod.
    pub(super) async fn of_pod(&self, pod: &Value) -> Result<Patches, (u16, String)> {
        let named = pod
            .pointer("/metadata/annotations")
            .and_then(|annotations| annotations[NAMED].as_str());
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
            let found = found.map_err(|error| (503, format!("cannot read ContainerPatch {name}; try again: {}", Chain(&error))))?;
            let found = found.ok_or_else(|| (422, format!("there is no ContainerPatch {name} in namespace {}", self.namespace)))?;
            patches
                .take(name, &found.data["spec"])
                .map_err(|why| (422, format!("ContainerPatch {name}: {why}")))?;
        }
        Ok(patches)
    }
}

impl Patches {
    fn take(&mut self, name: &str, spec: &Value) -> Result<(), String> {
        for (field, to) in [("sidecarPatch", &mut self.sidecar), ("initPatch", &mut self.redirect)] {
            for (at, given) in spec[field].as_array().into_iter().flatten().enumerate() {
                let wrong = |why: String| format!("{field}[{at}]: {why}");
                let given = Operation::deserialize(given).map_err(|error| wrong(error.to_string()))?;
                let value = given.value.map(read).transpose().map_err(wrong)?;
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
fn read(given: Value) -> Result<Value, String> {
    let Some(text) = given.as_str() else { return Ok(given) };
    match serde_json::from_str(text) {
        Ok(value) => Ok(value),
        Err(error) if text.trim_start().starts_with(['{', '[', '"']) => Err(format!("value is not JSON: {error}")),
        Err(_) => Ok(given),
    }
}

/// Applies the patches to a container.
///
/// # Errors
/// A patch does not fit the container.
pub(super) fn apply(container: &mut Value, patches: &[(String, JsonPatch)]) -> Result<(), String> {
    for (name, patch) in patches {
        json_patches::apply(container, patch)
            .map_err(|why| format!("ContainerPatch {name} does not fit container {}: {why}", container["name"]))?;
    }
    Ok(())
}

/// Returns the CRD of ContainerPatch. See [`super::crds`].
pub(super) fn definition() -> Value {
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
        "metadata": {"name": format!("{PLURAL}.kuma.io"), "annotations": {"helm.sh/resource-policy": "keep"}},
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

    #[test]
    fn a_container_is_changed_as_the_patches_say() {
        let mut patches = Patches::default();
        let spec = json!({"sidecarPatch": [
            {"op": "replace", "path": "/resources/limits/memory", "value": "\"1Gi\""},
            {"op": "add", "path": "/securityContext/capabilities/add/-", "value": "\"NET_BIND_SERVICE\""},
        ], "initPatch": [{"op": "remove", "path": "/resources"}]});
        patches.take("more", &spec).unwrap();
        let mut container = json!({"name": "kuma-sidecar", "resources": {"limits": {"memory": "512Mi"}}});
        apply(&mut container, &patches.sidecar).unwrap();
        assert_eq!(container["resources"]["limits"]["memory"], "1Gi");
        assert_eq!(container["securityContext"]["capabilities"]["add"], json!(["NET_BIND_SERVICE"]));
        apply(&mut container, &patches.redirect).unwrap();
        assert!(container.get("resources").is_none());
        let why = apply(&mut container, &patches.sidecar).unwrap_err();
        assert!(why.contains("more") && why.contains("/resources/limits/memory"), "{why}");
        let broken = json!({"sidecarPatch": [{"op": "add", "path": "/resources", "value": "{\"limits\": "}]});
        let why = patches.take("bad", &broken).unwrap_err();
        assert!(why.starts_with("sidecarPatch[0]: value is not JSON"), "{why}");
    }

    #[test]
    fn a_value_need_not_be_json_in_a_text() {
        let mut patches = Patches::default();
        let resources = json!({"requests": {"cpu": "100m"}, "limits": {"memory": "1Gi"}});
        let spec = json!({"sidecarPatch": [
            {"op": "add", "path": "/resources", "value": resources},
            {"op": "add", "path": "/image", "value": "busybox"},
            {"op": "add", "path": "/ports", "value": "[]"},
        ]});
        patches.take("more", &spec).unwrap();
        let mut container = json!({"name": "kuma-sidecar"});
        apply(&mut container, &patches.sidecar).unwrap();
        assert_eq!(
            container,
            json!({"name": "kuma-sidecar", "resources": resources, "image": "busybox", "ports": []})
        );
    }
}
