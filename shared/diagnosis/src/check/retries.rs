//! Finds meshes that still have the default MeshRetry of earlier versions or of Kuma, which repeats requests that an application has answered.
use serde_json::{Value, json};
use ursa_model::{
    Kind,
    labels::{self, DISPLAY_NAME, ZONE},
};
use ursa_policy::defaults::HTTP_RETRY_ON as RETRY_ON;

use crate::{APPLY_COMMAND, CheckFinding, CheckStatus, FindingSubject, IncidentEvidence, quoted};

/// Returns the policies of a kind that may be initial policies, in the form of the REST API.
pub(super) fn initial(evidence: &IncidentEvidence, kind: Kind) -> Vec<Value> {
    let all = evidence.list(kind).into_iter().filter(|one| one.name().starts_with("mesh-"));
    all.map(|one| json!({"type": kind.name(), "mesh": one.mesh(), "name": one.name(), "labels": one.labels, "spec": one.spec.value()}))
        .collect()
}

/// Returns a policy without the fields and labels that the control plane adds.
pub(super) fn written(policy: &Value) -> Value {
    let mut own = policy["labels"].as_object().cloned().unwrap_or_default();
    own.retain(|name, _| !labels::table::is_computed(name));
    let fields = ["type", "mesh", "name", "spec"].map(|field| (field, policy[field].clone()));
    fields
        .into_iter()
        .chain((!own.is_empty()).then_some(("labels", Value::Object(own))))
        .collect()
}

/// Returns a warning for each mesh that has the old default policy, with the command that updates the policy.
pub fn old_defaults(policies: &[Value]) -> Vec<CheckFinding> {
    let finding = |policy: &Value| {
        let mut items = policy["spec"]["to"].as_array()?.iter();
        let problem =
            match items.any(|item| repeats_every_method(&item["default"]["http"]) || repeats_every_method(&item["default"]["grpc"])) {
                true => "can deliver one POST, PATCH or gRPC call to an application several times",
                false => {
                    "retries 502, 503 and 504, which adds load to an overloaded service. Update it when all zones and proxies are upgraded"
                }
            };
        offer_update(policy, "mesh-retry-all", problem, &updated(policy)?)
    };
    policies.iter().filter_map(finding).collect()
}

/// Returns a warning with the command that replaces `policy` by `updated`, if it is the initial policy whose name begins with `prefix`.
pub(super) fn offer_update(policy: &Value, prefix: &str, problem: &str, updated: &Value) -> Option<CheckFinding> {
    let [kind, mesh, stored_name] = ["type", "mesh", "name"].map(|field| policy[field].as_str().unwrap_or_default());
    let (name, zone) = (format!("{prefix}-{mesh}"), policy["labels"][ZONE].as_str().unwrap_or_default());
    if stored_name != name && policy["labels"][DISPLAY_NAME] != name {
        return None;
    }
    let message = format!("{kind} {name} of mesh {mesh} {problem}");
    // The stored name differs from the display name if the policy was synced from another control plane. Only the control plane that
    // created a policy can change it.
    let advice = match (stored_name == name, zone) {
        (true, _) => format!("printf %s {} {APPLY_COMMAND}", quoted(&updated.to_string())),
        (false, "") => "Run `ursactl check` at the global control plane: it prints the command that updates the policy".to_owned(),
        (false, zone) => format!("Run `ursactl check` at zone {zone}: it prints the command that updates the policy"),
    };
    Some(CheckFinding::new(CheckStatus::Warning, message, advice).about(FindingSubject::named(kind, &name).in_mesh(mesh)))
}

/// Whether the `http` or `grpc` section of a MeshRetry retries on exactly these conditions.
fn has_conditions(section: &Value, retry_on: &Value) -> bool {
    section.is_object() && section["numRetries"] != 0 && section["retryOn"] == *retry_on && section["retriableRequestHeaders"].is_null()
}

fn repeats_every_method(section: &Value) -> bool {
    has_conditions(section, &Value::Null)
}

/// Returns the `http.retryOn` conditions of a mesh that 0.4 or 0.5 created.
fn earlier_conditions() -> Value {
    ["GatewayError"].into_iter().chain(RETRY_ON.into_iter().skip(1)).collect()
}

/// Returns a copy of the MeshRetry policy with the retry conditions that a new mesh gets by default, or `None` if the policy needs no
/// update. The `http` or `grpc` section stays unchanged if the user has set its conditions or disabled its retries.
fn updated(policy: &Value) -> Option<Value> {
    let before = written(policy);
    let mut after = before.clone();
    let items = after.pointer_mut("/spec/to")?.as_array_mut()?;
    for conf in items.iter_mut().filter_map(|item| item.get_mut("default")?.as_object_mut()) {
        if let Some(http) = conf
            .get_mut("http")
            .filter(|http| repeats_every_method(http) || has_conditions(http, &earlier_conditions()))
        {
            http["retryOn"] = json!(RETRY_ON);
        }
        if conf.get("grpc").is_some_and(repeats_every_method) {
            conf.remove("grpc");
            // A rule's configuration must not be empty, so add a setting that equals Envoy's default.
            if conf.is_empty() {
                conf.insert("tcp".into(), json!({"maxConnectAttempt": 1}));
            }
        }
    }
    (after != before).then_some(after)
}

/// Returns the spec of a MeshRetry with the conditions of a new mesh, or `None` unless it repeats requests of every method.
pub fn without_repeated_posts(spec: &Value) -> Option<Value> {
    let repeats = |item: &Value| repeats_every_method(&item["default"]["http"]) || repeats_every_method(&item["default"]["grpc"]);
    spec["to"].as_array()?.iter().find(|item| repeats(item))?;
    updated(&json!({"spec": spec}))?.get("spec").cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(name: &str, conf: &Value) -> Value {
        json!({"type": "MeshRetry", "mesh": "shop", "name": name, "labels": {"team": "it's \\ $HOME"},
            "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}})
    }

    fn old() -> Value {
        json!({"tcp": {"maxConnectAttempt": 5}, "http": {"numRetries": 3}, "grpc": {"numRetries": 5}})
    }

    fn findings(policy: &Value) -> Vec<CheckFinding> {
        old_defaults(std::slice::from_ref(policy))
    }

    #[test]
    fn advised_command_updates_retry_conditions_and_keeps_other_values() {
        let [found] = findings(&policy("mesh-retry-all-shop", &old())).try_into().unwrap();
        assert_eq!(found.verdict, CheckStatus::Warning);
        let script = format!("ursactl() {{ printf '%s,' \"$@\"; echo; cat; }}; {}", found.advice);
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        let (arguments, input) = output.split_once('\n').unwrap();
        assert_eq!(arguments, "apply,-f,-,");
        let applied: Value = serde_json::from_str(input).unwrap();
        let conf = json!({"tcp": {"maxConnectAttempt": 5}, "http": {"numRetries": 3, "retryOn": RETRY_ON}});
        assert_eq!(applied, policy("mesh-retry-all-shop", &conf));
        assert_eq!(findings(&applied), []);
    }

    #[test]
    fn default_that_retries_503_gets_a_warning_with_the_new_conditions() {
        let earlier = policy("mesh-retry-all-shop", &json!({"http": {"retryOn": earlier_conditions()}}));
        let [found] = findings(&earlier).try_into().unwrap();
        assert!(
            found.message.contains("503") && found.advice.contains(&json!(RETRY_ON).to_string()),
            "{found:?}"
        );
    }

    #[test]
    fn user_defined_retry_conditions_get_no_warning() {
        assert_eq!(findings(&policy("own", &old())), []);
        let chosen = json!({"http": {"retryOn": ["5xx"]}, "grpc": {"numRetries": 0}});
        assert_eq!(findings(&policy("mesh-retry-all-shop", &chosen)), []);
    }

    #[test]
    fn advice_for_a_synced_policy_points_to_the_global() {
        let mut copy = policy("mesh-retry-all-shop-4266fddczv5d2fvv", &old());
        copy["labels"] = json!({"kuma.io/display-name": "mesh-retry-all-shop", "kuma.io/origin": "global"});
        let [found] = findings(&copy).try_into().unwrap();
        assert!(found.advice.contains("at the global control plane"), "{found:?}");
    }
}
