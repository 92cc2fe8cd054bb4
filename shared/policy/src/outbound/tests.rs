//! Tests which items contribute to which rule, and which rule a lookup finds.

use serde_json::{Value, json};

use super::*;
use crate::{
    ProxyPolicies,
    testing::{kri, matched, policies, policy, west},
};

fn mesh() -> Value {
    json!({"kind": "Mesh"})
}

fn backend(more: &[(&str, &str)], section: Option<&str>) -> Value {
    let mut labels = json!({"kuma.io/display-name": "backend"});
    for (k, v) in more {
        labels[*k] = json!(v);
    }
    let mut target = json!({"kind": "MeshService", "labels": labels});
    if let Some(section) = section {
        target["sectionName"] = json!(section);
    }
    target
}

fn to(items: &[(Value, Value)]) -> Value {
    json!({"to": items.iter().map(|(target, conf)| json!({"targetRef": target, "default": conf})).collect::<Vec<_>>()})
}

fn of_timeouts(policies: &[(&str, Value)]) -> ProxyPolicies {
    let timeouts = policies
        .iter()
        .map(|(name, spec)| policy(Kind::MeshTimeout, name, &[], spec.clone()));
    matched(&timeouts.collect())
}

fn timeouts(matched: &ProxyPolicies) -> &OutboundResourceRules {
    &matched.outbound[&Kind::MeshTimeout]
}

fn keys(matched: &ProxyPolicies) -> Vec<String> {
    timeouts(matched).iter().map(|(kri, _)| kri.to_string()).collect()
}

/// The merged configuration for a destination, or for a route to it.
fn said(matched: &ProxyPolicies, destination: &str, route: Option<&str>) -> Value {
    let rules = timeouts(matched);
    let rule = match route {
        Some(route) => rules.get_for_route(&kri(route), &kri(destination)),
        None => rules.get(&kri(destination)),
    };
    rule.map_or(Value::Null, |rule| Value::clone(&rule.conf))
}

const WEST: &str = "kri_msvc_default_west__backend_http";

#[test]
fn to_items_become_rules_keyed_by_their_target() {
    let conf = json!({"idleTimeout": "1s"});
    for (target, want) in [
        (mesh(), vec!["kri_m____default_"]),
        (
            backend(&[], None),
            vec!["kri_msvc_default_east__backend_", "kri_msvc_default_west__backend_"],
        ),
        (backend(&[("kuma.io/zone", "west")], None), vec!["kri_msvc_default_west__backend_"]),
        (
            backend(&[("kuma.io/zone", "west")], Some("http")),
            vec!["kri_msvc_default_west__backend_http"],
        ),
        // A port can be selected by number only if it has no name.
        (backend(&[("kuma.io/zone", "west")], Some("8080")), vec![]),
        (
            backend(&[("kuma.io/zone", "west")], Some("9000")),
            vec!["kri_msvc_default_west__backend_9000"],
        ),
        (backend(&[("kuma.io/zone", "north")], None), vec![]),
        (json!({"kind": "MeshService"}), vec![]),
        (
            json!({"kind": "MeshMultiZoneService", "labels": {"kuma.io/display-name": "backend"}}),
            vec![],
        ),
        (
            json!({"kind": "MeshExternalService", "labels": {"kuma.io/display-name": "backend"}}),
            vec![],
        ),
        (
            json!({"kind": "MeshHTTPRoute", "labels": {"kuma.io/display-name": "backend"}}),
            vec![],
        ),
    ] {
        let got = of_timeouts(&[("t", to(&[(target.clone(), conf.clone())]))]);
        assert_eq!(keys(&got), want, "{target}");
        assert!(got.warnings.is_empty());
    }
}

#[test]
fn port_rule_inherits_mesh_and_service_rules() {
    let got = of_timeouts(&[
        (
            "section",
            to(&[(
                backend(&[("kuma.io/zone", "west")], Some("http")),
                json!({"http": {"requestTimeout": "3s"}}),
            )]),
        ),
        ("service", to(&[(backend(&[], None), json!({"idleTimeout": "2s"}))])),
        ("mesh", to(&[(mesh(), json!({"idleTimeout": "1s", "connectionTimeout": "1s"}))])),
    ]);
    let of_service = json!({"connectionTimeout": "1s", "idleTimeout": "2s"});
    assert_eq!(
        said(&got, WEST, None),
        json!({"connectionTimeout": "1s", "idleTimeout": "2s", "http": {"requestTimeout": "3s"}})
    );
    assert_eq!(said(&got, "kri_msvc_default_west__backend_9000", None), of_service);
    assert_eq!(said(&got, "kri_msvc_default_east__backend_http", None), of_service);
    assert_eq!(
        said(&got, "kri_msvc_default_west__redis_tcp", None),
        json!({"connectionTimeout": "1s", "idleTimeout": "1s"})
    );

    let rule = timeouts(&got).get(&west()).unwrap();
    let origins: Vec<&str> = rule.origins.iter().map(|o| o.policy.name.as_str()).collect();
    assert_eq!(origins, ["mesh", "service", "section"]);
}

#[test]
fn target_kind_takes_precedence_over_policy_name() {
    let one = json!({"connectionTimeout": "1s"});
    let two = json!({"connectionTimeout": "2s"});
    let west_only = backend(&[("kuma.io/zone", "west")], None);
    let got = of_timeouts(&[("a", to(&[(mesh(), one.clone())])), ("z", to(&[(west_only.clone(), two.clone())]))]);
    assert_eq!(said(&got, WEST, None), two);

    // If two items have the same target kind, the policy with the smaller display name wins. Within a policy, the later item wins.
    let got = of_timeouts(&[
        ("a", to(&[(west_only.clone(), one.clone())])),
        ("z", to(&[(west_only.clone(), two.clone())])),
    ]);
    assert_eq!(said(&got, WEST, None), one);
    let got = of_timeouts(&[("a", to(&[(west_only.clone(), one), (west_only, two.clone())]))]);
    assert_eq!(said(&got, WEST, None), two);
}

#[test]
fn policies_that_target_a_route_give_route_level_rules() {
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {}}]);
    let team = json!({"kind": "MeshHTTPRoute", "labels": {"team": "a"}});
    let (of_mesh, of_service, of_route) = (
        json!({"idleTimeout": "1s", "connectionTimeout": "1s"}),
        json!({"connectionTimeout": "7s"}),
        json!({"idleTimeout": "3s"}),
    );
    let got = matched(&PolicyIndex::from_iter([
        policy(
            Kind::MeshHTTPRoute,
            "r",
            &[("team", "a")],
            json!({"to": [{"targetRef": backend(&[], None), "rules": rules}]}),
        ),
        // This route does not select the proxy, but other policies may still target the route.
        policy(
            Kind::MeshHTTPRoute,
            "s",
            &[("team", "a")],
            json!({"targetRef": {"kind": "Dataplane", "labels": {"a": "b"}}, "to": []}),
        ),
        policy(Kind::MeshTimeout, "mesh", &[], to(&[(mesh(), of_mesh)])),
        policy(Kind::MeshTimeout, "service", &[], to(&[(backend(&[], None), of_service)])),
        policy(Kind::MeshTimeout, "route", &[], to(&[(team, of_route)])),
    ]));
    assert_eq!(
        keys(&got),
        [
            "kri_m____default_",
            "kri_mhttpr_default___r_",
            "kri_mhttpr_default___s_",
            "kri_msvc_default_east__backend_",
            "kri_msvc_default_west__backend_"
        ]
    );
    // The route's rule includes the mesh-wide configuration, but not the service's.
    let of_route = json!({"idleTimeout": "3s", "connectionTimeout": "1s"});
    assert_eq!(said(&got, WEST, Some("kri_mhttpr_default___r_")), of_route);
    let of_destination = json!({"idleTimeout": "1s", "connectionTimeout": "7s"});
    assert_eq!(said(&got, WEST, None), of_destination);
    // A route's KRI finds the same configuration if it has a section such as `rule-0`. For an unknown route, the lookup falls back to the
    // destination's configuration.
    assert_eq!(said(&got, WEST, Some("kri_mhttpr_default___r_rule-0")), of_route);
    assert_eq!(said(&got, WEST, Some("kri_mhttpr_default___t_")), of_destination);
}

#[test]
fn routes_are_merged_by_what_they_match() {
    let rule = |path: &str, default: Value| json!({"matches": [{"path": {"type": "Exact", "value": path}}], "default": default});
    let of = |rules: Value| json!({"to": [{"targetRef": backend(&[], None), "rules": rules}]});
    let to_east = json!({"backendRefs": [{"kind": "MeshService", "labels": {"kuma.io/zone": "east"}, "weight": 1}]});
    let mut strong = of(json!([rule("/a", json!({"filters": []}))]));
    strong["targetRef"] = json!({"kind": "Dataplane"});
    let got = matched(&policies(
        Kind::MeshHTTPRoute,
        [
            ("strong", strong),
            ("weak", of(json!([rule("/b", json!({})), rule("/a", to_east.clone())]))),
        ],
    ));
    let merged = got.outbound[&Kind::MeshHTTPRoute].exactly(&west()).unwrap();
    let mut both = to_east;
    both["filters"] = json!([]);
    assert_eq!(*merged.conf, json!({"rules": [rule("/a", both), rule("/b", json!({}))]}));
    let names = |origins: &[RuleOrigin]| origins.iter().map(|o| o.policy.name.clone()).collect::<Vec<_>>();
    assert_eq!(names(&merged.origins), ["weak", "strong"]);
    assert_eq!(names(&merged.of_rules), ["strong", "weak"]);
}
