//! Property tests of matching: the order of the policies does not matter, and a policy that does not select a proxy does not affect it.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{
    merge::merge_confs,
    testing::{MESH, dataplane, destinations, frontend, matched, policies, policy as one, west},
};

/// Builds the spec of a MeshTimeout for requests to all destinations.
fn to_all(conf: Value) -> Value {
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
}

/// Returns the `connectionTimeout` that the merged MeshTimeouts set for the service `backend` in zone `west`.
fn connect(matched: &ProxyPolicies) -> Option<String> {
    let rule = matched.outbound[&Kind::MeshTimeout].get(&west())?;
    Some(rule.conf.get("connectionTimeout")?.as_str()?.to_owned())
}

#[test]
fn every_inbound_and_listener_has_an_entry() {
    let sections = |dp: &ParsedResource<Dataplane>| -> Vec<String> {
        match_proxy(&PolicyIndex::default(), &destinations(), dp, MESH)
            .inbound
            .into_keys()
            .collect()
    };
    assert_eq!(sections(&frontend()), ["9090", "http"]);
    assert_eq!(
        sections(&dataplane(
            &[],
            json!({"listeners": [{"type": "ZoneEgress", "port": 1, "name": "e"}]})
        )),
        ["e"]
    );
    assert!(sections(&dataplane(&[], json!({}))).is_empty());
}

#[test]
fn shadow_policies_count_only_when_asked_for() {
    let shadow = one(
        Kind::MeshTimeout,
        "t",
        &[("kuma.io/effect", "shadow")],
        to_all(json!({"connectionTimeout": "1s"})),
    );
    let policies = PolicyIndex::from_iter([shadow]);
    assert_eq!(matched(&policies), matched(&PolicyIndex::default()));
    let shown = match_proxy_with(&policies, &destinations(), &frontend(), MESH, ShadowPolicyMode::Included);
    assert_eq!(connect(&shown).as_deref(), Some("1s"));
}

#[test]
fn proxies_without_inbounds_get_outbound_policies() {
    let policies = policies(Kind::MeshTimeout, [("t", to_all(json!({"connectionTimeout": "1s"})))]);
    let connect = |networking: Value| connect(&match_proxy(&policies, &destinations(), &dataplane(&[], networking), MESH));
    assert!(connect(json!({"gateway": {}})).is_some());
    assert!(connect(json!({"inbound": [{"port": 1}]})).is_some());
    assert!(connect(json!({})).is_some(), "a job");
}

/// A mesh created by Kuma 2.14.3 has a MeshTimeout with a stream idle timeout of 5 s, which must apply only to gateways.
#[test]
fn kuma_2_gateway_policies_do_not_apply_to_sidecars() {
    let is_about = |types: Value, networking: Value| {
        let mut spec = to_all(json!({"connectionTimeout": "1s"}));
        spec["targetRef"] = json!({"kind": "Mesh", "proxyTypes": types});
        let policies = policies(Kind::MeshTimeout, [("t", spec)]);
        connect(&match_proxy(&policies, &destinations(), &dataplane(&[], networking), MESH)).is_some()
    };
    let (sidecar, gateway) = (json!({"inbound": [{"port": 1}]}), json!({"gateway": {}}));
    assert!(!is_about(json!(["Gateway"]), sidecar.clone()));
    assert!(is_about(json!(["Gateway"]), gateway.clone()));
    assert!(is_about(json!(["Sidecar"]), sidecar.clone()));
    assert!(!is_about(json!(["Sidecar"]), gateway));
    assert!(is_about(json!([]), sidecar));
}

#[test]
fn proxy_wide_policies_are_merged_and_lists_appended() {
    let conf = |mode: &str, ip: &str| json!({"passthroughMode": mode, "appendMatch": [{"type": "IP", "value": ip, "protocol": "tcp"}]});
    let of_mesh = json!({"default": conf("All", "192.0.2.1")});
    let of_frontend =
        json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "frontend"}}, "default": conf("Matched", "192.0.2.2")});
    let of_others =
        json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}}, "default": conf("None", "192.0.2.3")});
    let all = [("c", of_mesh), ("b", of_frontend), ("a", of_others)];
    let got = matched(&policies(Kind::MeshPassthrough, all));
    let rule = &got.proxy[&Kind::MeshPassthrough];
    assert_eq!(rule.conf["passthroughMode"], "Matched", "the more specific one wins");
    let values: Vec<&Value> = rule.conf["appendMatch"].as_array().unwrap().iter().map(|m| &m["value"]).collect();
    assert_eq!(values, ["192.0.2.1", "192.0.2.2"]);
    let names: Vec<&str> = rule.origins.iter().map(|o| o.policy.name.as_str()).collect();
    assert_eq!(names, ["c", "b"]);
    assert!(matched(&PolicyIndex::default()).proxy.is_empty());
}

#[test]
fn unsupported_target_ref_kind_gives_a_warning() {
    let spec = json!({"targetRef": {"kind": "MeshHTTPRoute", "labels": {"a": "b"}}, "to": []});
    let got = matched(&policies(Kind::MeshRetry, [("odd", spec)]));
    assert_eq!(got.warnings, ["MeshRetry/default/odd: unsupported targetRef kind 'MeshHTTPRoute'"]);
    assert_eq!(ProxyPolicies { warnings: vec![], ..got }, matched(&PolicyIndex::default()));
}

#[test]
fn default_policies_apply_to_every_proxy() {
    let made = crate::defaults::initial_policies(MESH, &[]);
    let got = matched(&made.into_iter().map(|(kind, name, spec)| one(kind, &name, &[], spec)).collect());
    for kind in [Kind::MeshTimeout, Kind::MeshRetry, Kind::MeshCircuitBreaker] {
        assert!(got.outbound[&kind].get(&west()).is_some(), "{kind}");
    }
    assert!(!got.inbound["http"][&Kind::MeshTimeout].is_empty());
    assert!(got.inbound["http"][&Kind::MeshTrafficPermission].is_empty());
}

/// A policy's name, labels and top-level target. Only some of these select [`frontend`].
fn head() -> impl Strategy<Value = (String, Vec<(&'static str, &'static str)>, Value)> {
    let labels = prop_oneof![
        Just(vec![]),
        Just(vec![("kuma.io/origin", "global")]),
        Just(vec![("kuma.io/origin", "zone"), ("kuma.io/zone", "east")]),
        Just(vec![("kuma.io/origin", "zone"), ("kuma.io/zone", "west")]),
        Just(vec![("kuma.io/policy-role", "producer")]),
        Just(vec![("kuma.io/effect", "shadow")]),
        Just(vec![("kuma.io/display-name", "same")]),
    ];
    let target = prop_oneof![
        Just(Value::Null),
        Just(json!({"kind": "Mesh"})),
        Just(json!({"kind": "Dataplane"})),
        Just(json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "frontend"}})),
        Just(json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}})),
        Just(json!({"kind": "Dataplane", "sectionName": "http"})),
    ];
    ("[a-e]", labels, target)
}

fn to_target() -> impl Strategy<Value = Value> {
    let labels = json!({"kuma.io/display-name": "backend"});
    prop_oneof![
        Just(json!({"kind": "Mesh"})),
        Just(json!({"kind": "MeshService", "labels": labels})),
        Just(json!({"kind": "MeshService", "labels": labels, "sectionName": "http"})),
        Just(json!({"kind": "MeshService", "labels": {"kuma.io/zone": "west"}})),
        Just(json!({"kind": "MeshHTTPRoute", "labels": {"kuma.io/display-name": "same"}})),
    ]
}

/// Generates a policy of a random kind.
fn policy() -> impl Strategy<Value = Arc<ParsedPolicy>> {
    let seconds = || (1_u32..4).prop_map(|n| format!("{n}s"));
    let body = prop_oneof![
        (to_target(), seconds()).prop_map(|(to, d)| ("to", json!([{"targetRef": to, "default": {"connectionTimeout": d}}]))),
        (to_target(), seconds()).prop_map(|(to, d)| ("to", json!([{"targetRef": to, "default": {"http": {"requestTimeout": d}}}]))),
        seconds().prop_map(|d| ("rules", json!([{"default": {"idleTimeout": d}}]))),
        (to_target(), 1_u32..4).prop_map(|(to, n)| ("retry", json!([{"targetRef": to, "default": {"http": {"numRetries": n}}}]))),
        (to_target(), 1_u32..4).prop_map(|(to, n)| (
            "limits",
            json!([{"targetRef": to, "default": {"connectionLimits": {"maxRetries": n}}}])
        )),
        "[a-c]".prop_map(|id| (
            "permission",
            json!([{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": format!("spiffe://{id}/w")}}]}}])
        )),
        ("/[ab]", 1_u32..4).prop_map(|(path, weight)| {
            let backend = json!({"kind": "MeshService", "labels": {"kuma.io/zone": "east"}, "port": 8080, "weight": weight});
            let rule = json!({"matches": [{"path": {"type": "Exact", "value": path}}], "default": {"backendRefs": [backend]}});
            (
                "route",
                json!([{"targetRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}}, "rules": [rule]}]),
            )
        }),
    ];
    (head(), body).prop_map(|((name, labels, target), (kind, items))| {
        let field = if matches!(kind, "rules" | "permission") { "rules" } else { "to" };
        let mut spec = json!({field: items});
        if !target.is_null() {
            spec["targetRef"] = target;
        }
        let kind = match kind {
            "retry" => Kind::MeshRetry,
            "limits" => Kind::MeshCircuitBreaker,
            "permission" => Kind::MeshTrafficPermission,
            "route" => Kind::MeshHTTPRoute,
            _ => Kind::MeshTimeout,
        };
        one(kind, &name, &labels, spec)
    })
}

/// A mesh's policies: names are unique per kind, as they are in a store.
fn mesh() -> impl Strategy<Value = Vec<Arc<ParsedPolicy>>> {
    proptest::collection::vec(policy(), 0..10).prop_map(|mut all| {
        let mut seen = std::collections::BTreeSet::new();
        all.retain(|p| seen.insert(p.resource.key.clone()));
        all
    })
}

fn together(all: &[Arc<ParsedPolicy>]) -> PolicyIndex {
    all.iter().cloned().collect()
}

/// Whether a policy can affect the test proxy [`frontend`]. A policy can if it selects the proxy and is not a shadow policy. Every
/// MeshHTTPRoute can too, even if it does not select the proxy, because other policies may target that route.
fn is_about(policy: &Arc<ParsedPolicy>) -> bool {
    let selects = || !selects(&policy.resource, policy.target.as_ref(), &frontend()).unwrap().is_empty();
    policy.kind() == Kind::MeshHTTPRoute || (!is_shadow(&policy.resource) && selects())
}

proptest! {
    #[test]
    fn order_of_listing_does_not_matter((listed, shuffled) in mesh().prop_flat_map(|m| (Just(m.clone()), Just(m).prop_shuffle()))) {
        prop_assert_eq!(matched(&together(&listed)), matched(&together(&shuffled)));
    }

    #[test]
    fn policy_that_selects_nothing_changes_nothing(all in mesh()) {
        let about = all.iter().filter(|p| is_about(p)).cloned().collect();
        prop_assert_eq!(matched(&together(&all)), matched(&about));
    }

    #[test]
    fn equal_input_gives_equal_bytes(all in mesh()) {
        let bytes = || serde_json::to_vec(&matched(&together(&all))).unwrap();
        prop_assert_eq!(bytes(), bytes());
    }

    #[test]
    fn rule_conf_is_the_merge_of_its_origins(all in mesh()) {
        let all: Vec<_> = all.into_iter().filter(|p| p.kind() == Kind::MeshTimeout).collect();
        for (_, rule) in matched(&together(&all)).outbound[&Kind::MeshTimeout].iter() {
            // Two policies may have the same display name, and so the same KRI. The origin then does not identify the policy.
            let unique = rule.origins.iter().all(|o| all.iter().filter(|p| p.kri() == o.policy).count() == 1);
            if unique {
                let of = |o: &crate::RuleOrigin| &all.iter().find(|p| p.kri() == o.policy).unwrap().to[o.rule_index].conf;
                prop_assert_eq!(merge_confs(rule.origins.iter().map(of)).unwrap(), rule.conf.clone());
            }
        }
    }
}
