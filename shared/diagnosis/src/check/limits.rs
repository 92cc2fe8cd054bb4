//! Finds meshes whose initial policies still have the limits of earlier versions or of Kuma, and offers those of a new mesh.
use serde_json::{Map, Value};
use ursa_policy::defaults::CONNECTION_LIMIT;

use super::retries::{offer_update, written};
use crate::CheckFinding;

type Conf = Map<String, Value>;

/// Returns a warning for each initial policy with old limits, with the command that updates it. Values that a user has changed stay.
pub fn old_defaults(breakers: &[Value], timeouts: &[Value]) -> Vec<CheckFinding> {
    let offers = |policies: &[Value], prefix, problem, update: &dyn Fn(&mut Conf)| {
        let offer = |policy: &Value| offer_update(policy, prefix, problem, &updated(policy, update)?);
        Vec::from_iter(policies.iter().filter_map(offer))
    };
    let limited = "has old limits: 1,024 connections or requests, or three retries at a time";
    let closes = "closes idle TCP connections, such as those of pools and subscribers";
    [
        offers(breakers, "mesh-circuit-breaker-all", limited, &lift_limits),
        offers(timeouts, "mesh-timeout-to-all", closes, &|conf| {
            keep_idle_connections(conf, "1h0m0s")
        }),
        offers(timeouts, "mesh-timeout-all", closes, &|conf| keep_idle_connections(conf, "2h0m0s")),
    ]
    .concat()
}

/// Returns a copy of the policy in which `update` has changed the items for the whole mesh, or `None` if that changes nothing.
fn updated(policy: &Value, update: &dyn Fn(&mut Conf)) -> Option<Value> {
    let before = written(policy);
    let mut after = before.clone();
    let lists = after.get_mut("spec")?.as_object_mut()?.values_mut();
    for item in lists.filter_map(Value::as_array_mut).flatten() {
        let is_for_all = item.get("matches").is_none() && item.get("targetRef").is_none_or(|target| target["kind"] == "Mesh");
        if let Some(conf) = item.get_mut("default").and_then(Value::as_object_mut).filter(|_| is_for_all) {
            update(conf);
        }
    }
    (after != before).then_some(after)
}

fn lift_limits(conf: &mut Conf) {
    let Some(limits) = conf.get_mut("connectionLimits").and_then(Value::as_object_mut) else {
        return;
    };
    for field in ["maxConnections", "maxPendingRequests", "maxRequests"] {
        if let Some(limit) = limits.get_mut(field).filter(|limit| **limit == 1024) {
            *limit = CONNECTION_LIMIT.into();
        }
    }
    remove_old(limits, "maxRetries", &3.into());
}

fn keep_idle_connections(conf: &mut Conf, old: &str) {
    remove_old(conf, "idleTimeout", &old.into());
}

/// Removes a field that has its old default value. It stays if it is the only field, because a configuration must not be empty.
fn remove_old(conf: &mut Conf, field: &str, old: &Value) {
    if conf.len() > 1 && conf.get(field) == Some(old) {
        conf.remove(field);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::CheckStatus;

    fn policy(kind: &str, name: &str, list: &str, conf: &Value) -> Value {
        json!({"type": kind, "mesh": "shop", "name": name, "spec": {list: [{"default": conf}]}})
    }

    /// Returns the policy that the offered command applies.
    fn offered(policy: &Value) -> Option<Value> {
        let all = std::slice::from_ref(policy);
        let found = old_defaults(all, all).pop()?;
        assert_eq!(found.verdict, CheckStatus::Warning);
        Some(serde_json::from_str(found.advice.split('\'').nth(1).unwrap()).unwrap())
    }

    #[test]
    fn advice_raises_old_default_limits_and_keeps_user_values() {
        let breaker = |name, limits: Value| policy("MeshCircuitBreaker", name, "to", &json!({"connectionLimits": limits}));
        let old = json!({"maxConnections": 1024, "maxRequests": 50, "maxRetries": 3});
        let new = breaker(
            "mesh-circuit-breaker-all-shop",
            json!({"maxConnections": 1_000_000, "maxRequests": 50}),
        );
        assert_eq!(offered(&breaker("mesh-circuit-breaker-all-shop", old.clone())), Some(new.clone()));
        assert_eq!(offered(&new), None);
        assert_eq!(offered(&breaker("own", old)), None);
    }

    #[test]
    fn old_idle_timeouts_are_removed() {
        for (name, list, old) in [
            ("mesh-timeout-to-all-shop", "to", "1h0m0s"),
            ("mesh-timeout-all-shop", "rules", "2h0m0s"),
        ] {
            let with = |idle: &str| policy("MeshTimeout", name, list, &json!({"idleTimeout": idle, "connectionTimeout": "1s"}));
            let new = policy("MeshTimeout", name, list, &json!({"connectionTimeout": "1s"}));
            assert_eq!(offered(&with(old)), Some(new));
            assert_eq!(offered(&with("5m0s")), None);
        }
    }
}
