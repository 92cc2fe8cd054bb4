//! Tests which access logs apply to which traffic.

use serde_json::{Value as Json, json};
use ursa_policy::PolicyIndex;

use super::{
    super::{
        made, outbound,
        testing::{matched, policies, west},
    },
    *,
};
use crate::plan::{listener::HttpConnectionManagerPlan, protocol::HttpProtocol};

fn file(plain: &str) -> Json {
    json!({"backends": [{"type": "File", "file": {"path": "/tmp/log", "format": {"type": "Plain", "plain": plain}}}]})
}

/// Returns a handler's access logs, each as its filter and its text.
fn logs(handler: &ConnectionHandler) -> Vec<(String, String)> {
    let shown = handler.logs().iter().map(|log| {
        let sink = serde_json::to_value(&log.sink).unwrap();
        let text = sink[1]["line"]["Text"].as_str().unwrap().to_owned();
        (log.only.clone().unwrap_or_default(), text)
    });
    shown.collect()
}

fn to_backend(policies: &PolicyIndex) -> Vec<(String, String)> {
    let mut handler = ConnectionHandler::Http(HttpConnectionManagerPlan::new("a"));
    outbound(&matched(policies), &west(), &mut handler);
    logs(&handler)
}

#[test]
fn each_matching_inbound_rule_gets_its_own_log() {
    let caller = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}, "sni": {"type": "Exact", "value": "c"}}]);
    let rules =
        json!([{"default": file("%KUMA_DESTINATION_SERVICE% 100%")}, {"matches": caller, "default": file("%KUMA_TRAFFIC_DIRECTION%")}]);
    let policies = policies(Kind::MeshAccessLog, [("l", json!({"rules": rules}))]);
    let of_caller = r#"connection.uri_san_peer_certificate == "spiffe://a/b" && connection.requested_server_name == "c""#;
    let to = "%CEL(xds.node.metadata['ursa.io/proxy'].dataplane)%http 100%%";
    let want = [(of_caller.to_owned(), "INBOUND".to_owned()), (String::new(), to.to_owned())];
    let inbound = made::inbound(&policies, Some(HttpProtocol::Http1));
    assert_eq!(logs(&inbound.chain.handler), want);
    assert!(asks_for_sni(&inbound.chain.handler));
    assert_eq!(logs(&made::inbound(&policies, None).chain.handler), want);
}

#[test]
fn ingress_chain_gets_the_logs_that_match_its_sni() {
    let about = |sni: &str| json!([{"sni": {"type": "Exact", "value": sni}}]);
    let caller = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}}]);
    let rules = json!([{"matches": about("a"), "default": file("a")}, {"matches": about("b"), "default": file("b")},
        {"matches": caller, "default": file("caller")}, {"default": file("all")}]);
    let policies = policies(Kind::MeshAccessLog, [("l", json!({"rules": rules}))]);
    let (chain, _) = made::ingress(&policies, "a");
    assert_eq!(logs(&chain.handler), [("".into(), "a".into()), ("".into(), "all".into())]);
}

#[test]
fn route_log_overrides_the_destination_log() {
    let backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}});
    let route = |path: &str| json!({"to": [{"targetRef": backend, "rules": [{"matches": [{"path": {"type": "Exact", "value": path}}], "default": {}}]}]});
    let mut all = policies(Kind::MeshHTTPRoute, [("r", route("/r")), ("s", route("/s"))]);
    let mesh = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": file("%KUMA_SOURCE_SERVICE%>%KUMA_DESTINATION_SERVICE%")}]});
    let labels = json!({"kind": "MeshHTTPRoute", "labels": {"kuma.io/display-name": "r"}});
    let of_route = json!({"to": [{"targetRef": labels, "default": file("route")}]});
    for policy in policies(Kind::MeshAccessLog, [("m", mesh)]).iter() {
        all.push(policy.clone());
    }
    assert_eq!(to_backend(&all), [("".into(), "%CEL(xds.node.cluster)%>backend".into())]);
    for policy in policies(Kind::MeshAccessLog, [("o", of_route)]).iter() {
        all.push(policy.clone());
    }
    let over = r#"xds.route_name.startsWith("kri_mhttpr_default___r_rule_")"#;
    let others = format!("!(has(xds.route_name) && ({over}))");
    assert_eq!(
        to_backend(&all),
        [(others, "%CEL(xds.node.cluster)%>backend".into()), (over.into(), "route".into())]
    );
}
