//! The policies that a new Mesh gets. Source: Kuma, `pkg/defaults/mesh`. There is no default MeshTrafficPermission, so a proxy with an identity denies all
//! calls until a user allows them.

use serde_json::{Value, json};
use ursa_model::{Kind, Resource};

/// The value of `http.retryOn` in a new mesh's MeshRetry. It has Kuma's retry conditions, limited to the idempotent methods (RFC 9110,
/// 9.2.2). Kuma and earlier Ursa versions accept these values too. `ursactl check` prints the same list.
pub const HTTP_RETRY_ON: [&str; 9] = [
    "GatewayError",
    "ConnectFailure",
    "RefusedStream",
    "HttpMethodGet",
    "HttpMethodHead",
    "HttpMethodOptions",
    "HttpMethodTrace",
    "HttpMethodPut",
    "HttpMethodDelete",
];

/// The name prefix of a mesh's default MeshRetry. The full name is this prefix followed by `-<mesh>`.
const RETRY_NAME: &str = "mesh-retry-all";

/// Whether `policy` is the default MeshRetry of a mesh and `retry_on` equals [`HTTP_RETRY_ON`].
pub(crate) fn is_default_retry_on(policy: &Resource, retry_on: &Value) -> bool {
    policy.display_name() == format!("{RETRY_NAME}-{}", policy.mesh()) && *retry_on == json!(HTTP_RETRY_ON)
}

/// Kind, name and spec of the policies to create with the mesh, in a fixed order. `skip` is the Mesh's
/// `skipCreatingInitialPolicies`: names of kinds, or `*` for all.
pub fn initial_policies(mesh: &str, skip: &[String]) -> Vec<(Kind, String, Value)> {
    let target = json!({"kind": "Mesh"});
    // Inbound timeouts are twice the outbound ones, or off, so that the caller's timeout fires first.
    let inbound_timeout = json!({
        "connectionTimeout": "10s",
        "idleTimeout": "2h0m0s",
        "http": {"requestTimeout": "0s", "streamIdleTimeout": "1h0m0s", "maxStreamDuration": "0s"}
    });
    // The connection timeout and the limit on concurrent retries are omitted, because Kuma's values would override the defaults of multi-zone services.
    //
    // There is no request timeout, because Kuma's 15 s cuts off downloads, server-sent events and gRPC streams. A per-try timeout would do the same, and would
    // also repeat requests that a slow server is still processing.
    let outbound_timeout = json!({
        "idleTimeout": "1h0m0s",
        "http": {"requestTimeout": "0s", "streamIdleTimeout": "30m0s"}
    });
    let limits = json!({"connectionLimits": {"maxConnections": 1024, "maxPendingRequests": 1024, "maxRequests": 1024}});
    // There is no `grpc` section, because every gRPC retry condition, including the default, repeats calls that the application has already received.
    let http = json!({"numRetries": 5, "backOff": {"baseInterval": "25ms", "maxInterval": "250ms"}, "retryOn": HTTP_RETRY_ON});
    let retry = json!({"tcp": {"maxConnectAttempt": 5}, "http": http});

    let to_mesh = |conf: Value| json!({"targetRef": target, "to": [{"targetRef": target, "default": conf}]});
    let all = [
        (
            Kind::MeshTimeout,
            "mesh-timeout-all",
            json!({"targetRef": target, "rules": [{"default": inbound_timeout}]}),
        ),
        (Kind::MeshTimeout, "mesh-timeout-to-all", to_mesh(outbound_timeout)),
        (Kind::MeshCircuitBreaker, "mesh-circuit-breaker-all", to_mesh(limits)),
        (Kind::MeshRetry, RETRY_NAME, to_mesh(retry)),
    ];
    all.into_iter()
        .filter(|(kind, ..)| !skip.iter().any(|s| s == "*" || s == kind.name()))
        .map(|(kind, prefix, spec)| (kind, format!("{prefix}-{mesh}"), spec))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{MESH, matched, policy as one, west};

    #[test]
    fn each_is_valid_and_canonical() {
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
    fn a_users_retry_conditions_win_over_the_default_whatever_the_name() {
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
    fn kinds_can_be_skipped() {
        assert!(initial_policies("m", &["*".into()]).is_empty());
        let made = initial_policies("m", &["MeshTimeout".into(), "Other".into()]);
        assert_eq!(
            made.iter().map(|(kind, ..)| *kind).collect::<Vec<_>>(),
            [Kind::MeshCircuitBreaker, Kind::MeshRetry]
        );
    }
}
