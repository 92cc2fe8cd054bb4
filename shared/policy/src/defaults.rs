//! The policies that a new Mesh gets. Source: Kuma, `pkg/defaults/mesh`. There is no default MeshTrafficPermission, so a proxy with an identity denies all
//! calls until a user allows them.

use serde_json::{Value, json};
use ursa_model::{Kind, Resource};

/// The value of `http.retryOn` in a new mesh's MeshRetry: failed and broken connections, for the idempotent methods (RFC 9110, 9.2.2). It
/// names no status, because retries of answers multiply along a chain of services. Kuma and earlier Ursa versions accept these values too.
/// `ursactl check` prints the same list. A mesh of 0.4 or 0.5 has `GatewayError` in place of `Reset`.
pub const HTTP_RETRY_ON: [&str; 9] = [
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

/// The value of `maxConnections`, `maxPendingRequests` and `maxRequests` in a new mesh, and wherever no policy sets them. A proxy reaches
/// its limits of memory and open files first. Envoy's own default is 1,024.
pub const CONNECTION_LIMIT: u32 = 1_000_000;

/// The kind and the name prefix of each initial policy. The full name is the prefix followed by `-<mesh>`.
const NAMES: [(Kind, &str); 4] = [
    (Kind::MeshTimeout, "mesh-timeout-all"),
    (Kind::MeshTimeout, "mesh-timeout-to-all"),
    (Kind::MeshCircuitBreaker, "mesh-circuit-breaker-all"),
    (Kind::MeshRetry, "mesh-retry-all"),
];

/// Whether `policy` has the kind and the name of one of its mesh's initial policies.
pub(crate) fn is_initial(policy: &Resource) -> bool {
    let prefix = policy.display_name().strip_suffix(policy.mesh());
    let prefix = prefix.and_then(|prefix| prefix.strip_suffix('-'));
    prefix.is_some_and(|prefix| NAMES.contains(&(policy.kind(), prefix)))
}

/// Kind, name and spec of the policies to create with the mesh, in a fixed order. `skip` is the Mesh's
/// `skipCreatingInitialPolicies`: names of kinds, or `*` for all.
pub fn initial_policies(mesh: &str, skip: &[String]) -> Vec<(Kind, String, Value)> {
    let target = json!({"kind": "Mesh"});
    // Inbound timeouts are twice the outbound ones, or off, so that the caller's timeout fires first.
    let inbound_timeout = json!({
        "connectionTimeout": "10s",
        "http": {"requestTimeout": "0s", "streamIdleTimeout": "1h0m0s", "maxStreamDuration": "0s"}
    });
    // The connection timeout and the limit on concurrent retries are omitted, because Kuma's values would override the defaults of multi-zone services.
    //
    // There is no request timeout, because Kuma's 15 s cuts off downloads, server-sent events and gRPC streams. A per-try timeout would do the same, and would
    // also repeat requests that a slow server is still processing.
    //
    // Neither policy has an `idleTimeout`, because that would also close the TCP connections of idle pools and subscribers.
    let outbound_timeout = json!({"http": {"requestTimeout": "0s", "streamIdleTimeout": "30m0s"}});
    // The policy states these limits for zones of earlier versions, which otherwise use Envoy's defaults.
    let limit = CONNECTION_LIMIT;
    let limits = json!({"connectionLimits": {"maxConnections": limit, "maxPendingRequests": limit, "maxRequests": limit}});
    // There is no `grpc` section, because every gRPC retry condition, including the default, repeats calls that the application has already received.
    let http = json!({"numRetries": 5, "backOff": {"baseInterval": "25ms", "maxInterval": "250ms"}, "retryOn": HTTP_RETRY_ON});
    let retry = json!({"tcp": {"maxConnectAttempt": 5}, "http": http});

    let to_mesh = |conf: Value| json!({"targetRef": target, "to": [{"targetRef": target, "default": conf}]});
    let inbound_timeout = json!({"targetRef": target, "rules": [{"default": inbound_timeout}]});
    let specs = [inbound_timeout, to_mesh(outbound_timeout), to_mesh(limits), to_mesh(retry)];
    let all = NAMES.into_iter().zip(specs).map(|((kind, prefix), spec)| (kind, prefix, spec));
    all.filter(|(kind, ..)| !skip.iter().any(|s| s == "*" || s == kind.name()))
        .map(|(kind, prefix, spec)| (kind, format!("{prefix}-{mesh}"), spec))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{MESH, matched, policy as one, west};

    #[test]
    fn initial_policies_are_valid_and_canonical() {
        let made = initial_policies("default", &[]);
        let names: Vec<&str> = made.iter().map(|(_, name, _)| name.as_str()).collect();
        assert_eq!(
            names,
            [
                "mesh-timeout-all-default",
                "mesh-timeout-to-all-default",
                "mesh-circuit-breaker-all-default",
                "mesh-retry-all-default"
            ]
        );
        for (kind, _, spec) in made {
            assert_eq!((kind.descriptor().canonical)(spec.clone()), Ok(spec));
        }
    }

    #[test]
    fn users_retry_conditions_win_over_the_default_whatever_the_name() {
        let own = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"retryOn": ["5xx"]}}}]});
        let merged = |name: Option<&str>| {
            let defaults = initial_policies(MESH, &[]).into_iter();
            let all = defaults.chain(name.map(|name| (Kind::MeshRetry, name.to_owned(), own.clone())));
            let got = matched(&all.map(|(kind, name, spec)| one(kind, &name, &[], spec)).collect());
            let http = &got.outbound[&Kind::MeshRetry].get(&west()).unwrap().conf["http"];
            (http["retryOn"].clone(), http["numRetries"].clone())
        };
        assert_eq!(merged(None), (json!(HTTP_RETRY_ON), json!(5)));
        for name in ["a", "z"] {
            assert_eq!(merged(Some(name)), (json!(["5xx"]), json!(5)), "{name}");
        }
    }

    #[test]
    fn users_policy_wins_over_the_initial_ones_whatever_its_name_and_origin() {
        let conf = json!({"http": {"streamIdleTimeout": "1s"}});
        let own = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
        let own_rules = json!({"rules": [{"default": conf}]});
        for (origin, own_origin) in [("global", "global"), ("zone", "global")] {
            let initial = initial_policies(MESH, &[]).into_iter();
            let initial = initial.map(|(kind, name, spec)| one(kind, &name, &[("kuma.io/origin", origin)], spec));
            let own = [("timeouts", &own), ("z", &own_rules)]
                .map(|(name, spec)| one(Kind::MeshTimeout, name, &[("kuma.io/origin", own_origin)], spec.clone()));
            let got = matched(&initial.chain(own).collect());
            let wanted = |http: &Value| http["streamIdleTimeout"] == "1s" && http["requestTimeout"] == "0s";
            assert!(wanted(&got.outbound[&Kind::MeshTimeout].get(&west()).unwrap().conf["http"]));
            let inbound: ursa_model::kind::mesh_timeout::MeshTimeoutConf = got.inbound["http"][&Kind::MeshTimeout].for_all().unwrap();
            assert!(wanted(&json!(inbound)["http"]));
        }
    }

    #[test]
    fn initial_policies_can_be_skipped_by_kind() {
        assert!(initial_policies("m", &["*".into()]).is_empty());
        let made = initial_policies("m", &["MeshTimeout".into(), "Other".into()]);
        assert_eq!(
            made.iter().map(|(kind, ..)| *kind).collect::<Vec<_>>(),
            [Kind::MeshCircuitBreaker, Kind::MeshRetry]
        );
    }
}
