//! Finds meshes that still have the default MeshRetry of earlier versions or of Kuma, which repeats requests that an application has answered.
use std::path::Path;

use serde_json::{Value, json};
use ursa_diagnosis::{Finding, Verdict};

use super::Facts;
use crate::access::Access;
use crate::resource::{DISPLAY_NAME, ZONE, label, meta, written};

pub(super) const NAME: &str = "retries";

/// The `http.retryOn` conditions in the default MeshRetry of a new mesh. A test compares them with `shared/policy/src/defaults.rs`.
const RETRY_ON: [&str; 9] = [
    "Reset",
    "ConnectFailure",
    "RefusedStream",
    "HttpMethodGet",
    "HttpMethodHead",
    "HttpMethodOptions",
    "HttpMethodTrace",
    "HttpMethodPut",
    "HttpMethodDelete",
];

/// Returns a warning for each mesh that has the old default policy, with the command that updates the policy.
pub(super) fn old_defaults(facts: &Facts) -> Vec<Finding> {
    let finding = |policy: &Value| {
        let mut items = policy["spec"]["to"].as_array()?.iter();
        let problem =
            match items.any(|item| repeats_every_method(&item["default"]["http"]) || repeats_every_method(&item["default"]["grpc"])) {
                true => "can deliver one POST, PATCH or gRPC call to an application several times",
                false => {
                    "retries 502, 503 and 504, which adds load to an overloaded service. Update it when all zones and proxies are upgraded"
                }
            };
        offer_update(facts, policy, "mesh-retry-all", problem, &updated(policy)?)
    };
    facts.items("/meshretries").iter().filter_map(finding).collect()
}

/// Returns a warning with the command that replaces `policy` by `updated`, if it is the initial policy whose name begins with `prefix`.
pub(super) fn offer_update(facts: &Facts, policy: &Value, prefix: &str, problem: &str, updated: &Value) -> Option<Finding> {
    let mesh = meta(policy).mesh;
    let (name, stored_name) = (format!("{prefix}-{mesh}"), meta(policy).name);
    if stored_name != name && label(policy, DISPLAY_NAME) != name {
        return None;
    }
    let message = format!("{} {name} of mesh {mesh} {problem}", meta(policy).kind);
    // The stored name differs from the display name if the policy was synced from another control plane. Only the control plane that
    // created a policy can change it.
    let advice = match (stored_name == name, label(policy, ZONE)) {
        (true, _) => command(updated, &facts.access),
        (false, "") => "Run `ursactl check` at the global control plane: it prints the command that updates the policy".to_owned(),
        (false, zone) => format!("Run `ursactl check` at zone {zone}: it prints the command that updates the policy"),
    };
    Some(Finding::new(Verdict::Warning, message, advice))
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
    let before = written(policy, Some(policy));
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

/// A shell command that applies `policy` at the control plane that `access` names.
fn command(policy: &Value, access: &Access) -> String {
    let path = |path: Option<&Path>| path.map(|path| path.display().to_string());
    let flags = [
        ("--config", path(access.config.as_deref())),
        ("--context", access.context.clone()),
        ("--address", access.address.clone()),
        ("--ca-file", path(access.ca_file.as_deref())),
        // The token cannot come from standard input, because the command reads the policy from there.
        ("--token-file", path(access.token_file.as_deref()).filter(|file| file != "-")),
    ];
    let flags: String = flags
        .iter()
        .filter_map(|(flag, value)| Some(format!(" {flag} {}", quoted(value.as_ref()?))))
        .collect();
    format!("printf %s {} | ursactl apply -f -{flags}", quoted(&policy.to_string()))
}

fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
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

    fn findings(policy: &Value) -> Vec<Finding> {
        old_defaults(&Facts {
            answers: [("/meshretries", json!({"items": [policy]}))].into(),
            access: Access {
                context: Some("my global".into()),
                ..Access::default()
            },
            ..Facts::default()
        })
    }

    #[test]
    fn the_printed_command_applies_the_new_conditions_and_keeps_other_values() {
        let [found] = findings(&policy("mesh-retry-all-shop", &old())).try_into().unwrap();
        assert_eq!(found.verdict, Verdict::Warning);
        let script = format!("ursactl() {{ printf '%s,' \"$@\"; echo; cat; }}; {}", found.advice);
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        let (arguments, input) = output.split_once('\n').unwrap();
        assert_eq!(arguments, "apply,-f,-,--context,my global,");
        let applied: Value = serde_json::from_str(input).unwrap();
        let conf = json!({"tcp": {"maxConnectAttempt": 5}, "http": {"numRetries": 3, "retryOn": RETRY_ON}});
        assert_eq!(applied, policy("mesh-retry-all-shop", &conf));
        assert_eq!(findings(&applied), []);
    }

    #[test]
    fn the_default_that_retries_503_gets_a_warning_with_the_new_conditions() {
        let earlier = policy("mesh-retry-all-shop", &json!({"http": {"retryOn": earlier_conditions()}}));
        let [found] = findings(&earlier).try_into().unwrap();
        assert!(
            found.message.contains("503") && found.advice.contains(&json!(RETRY_ON).to_string()),
            "{found:?}"
        );
    }

    #[test]
    fn a_users_choice_gets_no_warning() {
        assert_eq!(findings(&policy("own", &old())), []);
        let chosen = json!({"http": {"retryOn": ["5xx"]}, "grpc": {"numRetries": 0}});
        assert_eq!(findings(&policy("mesh-retry-all-shop", &chosen)), []);
    }

    #[test]
    fn a_zone_refers_to_the_global_control_plane() {
        let mut copy = policy("mesh-retry-all-shop-4266fddczv5d2fvv", &old());
        copy["labels"] = json!({"kuma.io/display-name": "mesh-retry-all-shop", "kuma.io/origin": "global"});
        let [found] = findings(&copy).try_into().unwrap();
        assert!(found.advice.contains("at the global control plane"), "{found:?}");
    }

    #[test]
    fn the_conditions_are_those_of_a_new_mesh() {
        let source: String = include_str!("../../../../shared/policy/src/defaults.rs")
            .split_whitespace()
            .collect();
        assert!(source.contains(&format!("=[\"{}\",];", RETRY_ON.join("\",\""))));
    }
}
