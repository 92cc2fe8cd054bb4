//! Derives the role of a policy in a Kubernetes namespace from its spec. The role ensures that a user with write access to one namespace
//! affects only that namespace. Source: Kuma, `ComputePolicyRole` in `pkg/core/resources/labels/compute.go`. Unlike Kuma, Ursa rejects such
//! a policy if it has both `rules` and `to`, because the `rules` would apply to all proxies.

use serde_json::Value;

use crate::{
    Resource,
    labels::{DISPLAY_NAME, K8S_NAMESPACE},
};

/// The `kuma.io/policy-role` of a policy in the control plane's own namespace, or on VMs. It applies to the whole mesh.
pub const SYSTEM: &str = "system";
/// The role of a policy for calls to the services of its namespace, from any caller.
pub const PRODUCER: &str = "producer";
/// The role of a policy for calls from the proxies of its namespace.
const CONSUMER: &str = "consumer";
/// The role of a policy for calls to the proxies of its namespace.
const WORKLOAD_OWNER: &str = "workload-owner";

/// Returns the role of a policy that a user created in the Kubernetes namespace `namespace`.
///
/// # Errors
/// The policy mixes several roles. The error is a message for its author.
pub fn in_namespace(spec: &Value, namespace: &str) -> Result<&'static str, &'static str> {
    let items = |field: &str| spec.get(field).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let (to, is_about_callers) = (items("to"), !items("rules").is_empty() || !items("from").is_empty());
    match (to.is_empty(), is_about_callers) {
        (true, _) => return Ok(WORKLOAD_OWNER),
        (false, true) => return Err("a policy in a namespace has either `to` or `rules`: write two"),
        (false, false) => {}
    }
    let own = to
        .iter()
        .filter(|item| item.get("targetRef").is_some_and(|target| is_local_service(target, namespace)));
    match own.count() {
        0 => Ok(CONSUMER),
        own if own == to.len() => Ok(PRODUCER),
        _ => Err("a policy in a namespace is either about services of this namespace or about others: write two"),
    }
}

/// Whether a policy from another zone has the producer role according to its spec. Its role label is ignored.
pub fn is_producer(policy: &Resource) -> bool {
    let namespace = policy.label(K8S_NAMESPACE).filter(|namespace| !namespace.is_empty());
    namespace.is_some_and(|namespace| in_namespace(&policy.spec, namespace) == Ok(PRODUCER))
}

/// Whether a MeshAccessLog makes callers write to a file. Even as a producer, it then applies only to the callers of its own namespace.
pub fn creates_files(spec: &Value) -> bool {
    let to = spec["to"].as_array().into_iter().flatten();
    let mut backends = to.filter_map(|item| item["default"]["backends"].as_array()).flatten();
    let is_file = |path: &str| !["/dev/stdout", "/dev/stderr", "/dev/null"].contains(&path);
    backends.any(|backend| backend["type"] == "File" && backend["file"]["path"].as_str().is_some_and(is_file))
}

fn is_local_service(target: &Value, namespace: &str) -> bool {
    let text = |key: &str| target.get(key).and_then(Value::as_str).filter(|s| !s.is_empty());
    if !matches!(text("kind"), Some("MeshService" | "MeshHTTPRoute")) {
        return false;
    }
    // Kuma 2 refers to a service by name and namespace. Kuma 3 refers to it by labels.
    if text("name").is_some() {
        return text("namespace").is_none_or(|n| n == namespace);
    }
    let Some(labels) = target.get("labels").and_then(Value::as_object) else {
        return false;
    };
    labels.contains_key(DISPLAY_NAME)
        && labels
            .iter()
            .all(|(key, value)| key == DISPLAY_NAME || (key == K8S_NAMESPACE && value.as_str() == Some(namespace)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn policy_role_is_producer_consumer_or_workload_owner_by_target() {
        let service = |name: &str| json!({"targetRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": name}}});
        let other = json!({"targetRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": "a", "k8s.kuma.io/namespace": "bank"}}});
        let mesh = json!({"targetRef": {"kind": "Mesh"}});
        let role = |spec: Value| in_namespace(&spec, "shop");
        assert_eq!(role(json!({"to": [service("a"), service("b")]})), Ok(PRODUCER));
        assert_eq!(role(json!({"to": [mesh]})), Ok(CONSUMER));
        assert_eq!(role(json!({"to": [other]})), Ok(CONSUMER));
        assert_eq!(role(json!({"rules": [{}]})), Ok(WORKLOAD_OWNER));
        assert_eq!(role(json!({"default": {}})), Ok(WORKLOAD_OWNER));
        assert!(role(json!({"to": [service("a"), other]})).is_err());
        assert!(role(json!({"to": [service("a")], "rules": [{}]})).is_err());
    }
}
