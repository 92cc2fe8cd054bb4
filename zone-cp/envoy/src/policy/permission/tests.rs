//! Tests the allow and deny lists of a proxy: their order, the policies that they come from, and shadow denials.

use serde_json::{Value, json};
use ursa_policy::PolicyIndex;

use super::{
    super::{made, testing::policies},
    *,
};
use crate::plan::protocol::HttpProtocol;

fn id(name: &str) -> Value {
    json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default.east.mesh.local/workload/{name}")}})
}

/// Returns the permissions of a TCP inbound. The routes of an HTTP inbound have the same ones.
fn of(policies: &PolicyIndex) -> RbacPlan {
    let ConnectionHandler::Tcp(tcp) = made::inbound(policies, None).chain.handler else {
        panic!("it speaks TCP")
    };
    let of_connection = tcp.permissions.unwrap();
    let mut http = made::inbound(policies, Some(HttpProtocol::Http1));
    assert!(http.routes().all(|(_, route)| route.permissions.as_ref() == Some(&of_connection)));
    of_connection
}

fn shown(list: &[RbacRule]) -> Vec<(String, usize)> {
    list.iter().map(|p| (p.policy.clone(), p.matches.len())).collect()
}

#[test]
fn missing_policy_gives_empty_lists_that_deny_all() {
    assert_eq!(of(&PolicyIndex::default()), RbacPlan::default());
}

#[test]
fn allow_and_deny_lists_keep_order_and_source_policy() {
    let section =
        json!({"targetRef": {"kind": "Dataplane", "sectionName": "http"}, "rules": [{"default": {"deny": [id("c")], "allow": []}}]});
    let b = json!({"rules": [{"default": {"allow": [id("a"), id("b")], "allowWithShadowDeny": [id("s")]}},
        {"default": {"deny": [id("d")], "allow": [{}]}}]});
    let a = json!({"rules": [{"default": {"allow": [id("e")]}}]});
    let not_me = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}}, "rules": [{"default": {"allow": [id("x")]}}]});
    let all = [("section", section), ("b", b), ("a", a), ("not-me", not_me)];
    let http = of(&policies(Kind::MeshTrafficPermission, all));
    let kri = |name: &str| format!("kri_mtp_default___{name}_");
    assert_eq!(shown(&http.deny), [(kri("b"), 1), (kri("section"), 1)]);
    assert_eq!(shown(&http.allow), [(kri("b"), 3), (kri("a"), 1)]);
    assert_eq!(shown(&http.shadow_deny), [(kri("b"), 1)]);
    assert_eq!(
        http.allow[0].matches[2].spiffe_id.as_ref().unwrap().value,
        "spiffe://default.east.mesh.local/workload/s"
    );
}

#[test]
fn sni_match_in_any_list_sets_needs_sni() {
    let with = |list: &str, caller: Value| {
        let rule = json!({"default": {list: [caller]}});
        of(&policies(Kind::MeshTrafficPermission, [("a", json!({"rules": [rule]}))])).needs_sni()
    };
    let sni = json!({"sni": {"type": "Exact", "value": "a"}});
    assert!(with("deny", sni.clone()) && with("allow", sni.clone()) && with("allowWithShadowDeny", sni));
    assert!(!with("allow", id("a")));
}
