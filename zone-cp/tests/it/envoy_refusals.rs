//! Tests what a sidecar and a gateway do when their Envoy rejects a resource that has guards. Needs `ENVOY_BIN`.

use serde_json::{Value, json};
use ursa_model::Kind;
use ursa_state::WriteOp;
use ursa_test_kit::patience;

use crate::{
    common::{MESH, put},
    envoy::{binary, get, wait_answer},
    envoy_tokens::Issuer,
    gateway::proxies,
    life_support::{INBOUND, RestartableZone},
};

/// A regular expression that Envoy rejects. Validation refuses it too, so the test stores it unchecked.
const INVALID: &str = "a**";
const OUTBOUND: u16 = 20001;

/// Returns the write of a policy in which the word `PATTERN` is replaced after validation.
fn policy(kind: Kind, spec: Value, pattern: &str) -> WriteOp {
    let mut op = put(kind, MESH, "edge", &[("kuma.io/display-name", "edge")], spec);
    if let WriteOp::Put(put) = &mut op {
        put.spec = serde_json::from_str(&serde_json::to_string(&put.spec).unwrap().replace("PATTERN", pattern)).unwrap();
    }
    op
}

/// Stores a change, waits until the proxies have answered all of it, and then until each address gives this status.
async fn expect(life: &RestartableZone, what: &str, change: WriteOp, addresses: &[String], status: u16) {
    let revision = life.store.put(vec![change]).revision;
    let applied = life.connections().applied(revision, patience::deadline()).await;
    assert!(applied.behind.is_empty(), "{what}: {applied:?}");
    for address in addresses {
        wait_answer(&format!("{what} at {address}"), address, "/", &[], |answer| answer.status == status).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_guard_closes_its_port_and_no_other_rejection_does() {
    let Some(binary) = binary() else { return };
    let (life, issuer) = (RestartableZone::start(binary, "24h").await, Issuer::new());
    let matches = json!([{"headers": [{"type": "RegularExpression", "name": "x-a", "value": "PATTERN"}]}]);
    let tokens = |pattern| {
        let conf =
            json!({"providers": [{"name": "a", "issuer": "a", "jwks": {"inline": issuer.set}}], "requirements": [{"matches": matches}]});
        policy(Kind::MeshJWT, json!({"rules": [{"default": conf}]}), pattern)
    };
    let route = |pattern| {
        let to = crate::gateway::to("", &[], json!([{"matches": matches, "default": {}}]));
        policy(Kind::MeshHTTPRoute, json!({"to": [to]}), pattern)
    };
    let patch = |one: Value| policy(Kind::MeshProxyPatch, json!({"default": {"appendModifications": [one]}}), "");
    let of_manager = |field: &str, value: &str| {
        patch(
            json!({"networkFilter": {"operation": "Patch", "match": {"name": "envoy.filters.network.http_connection_manager"},
            "jsonPatches": [{"op": "add", "path": field, "value": value}]}}),
        )
    };
    let log = |path: &str| {
        policy(
            Kind::MeshAccessLog,
            json!({"rules": [{"default": {"backends": [{"type": "File", "file": {"path": path}}]}}]}),
            "",
        )
    };
    let listeners = json!([{"name": "http", "port": INBOUND, "protocol": "HTTP"}]);
    life.store.put(vec![
        policy(Kind::MeshTLS, json!({"rules": [{"default": {"mode": "Permissive"}}]}), ""),
        policy(Kind::MeshGateway, json!({"targetRef": proxies(), "listeners": listeners}), ""),
    ]);
    let _backend = life.workload("backend-1", "backend", 20, Some((OUTBOUND, "backend"))).await;
    let _edge = life
        .run("edge", json!({"address": life.ip(30), "gateway": {"type": "DELEGATED"}}), &[])
        .await;
    let all = [(20, INBOUND), (30, INBOUND), (20, OUTBOUND)].map(|(host, port)| format!("{}:{port}", life.ip(host)));
    wait_answer("the backend answers", &all[2], "/", &[], |answer| answer.status == 200).await;

    expect(&life, "a rejected guard in routes", tokens(INVALID), &all, 503).await;
    expect(&life, "a corrected guard", tokens("a"), &all, 401).await;
    expect(&life, "a rejected route", route(INVALID), &all, 401).await;
    expect(&life, "a corrected route", route("a"), &all, 401).await;

    // With any patch, the guards are in the listeners. With a patch of the listeners, no filter travels apart.
    let direct = &all[..2];
    let of_nothing = patch(json!({"cluster": {"operation": "Remove", "match": {"name": "none"}}}));
    for (index, patch) in [of_nothing, of_manager("/serverName", "hidden")].into_iter().enumerate() {
        expect(&life, "a patch", patch, direct, 401).await;
        expect(&life, "a rejected guard in a listener", tokens(INVALID), direct, 503).await;
        expect(
            &life,
            "a rejected guard and log",
            log(&format!("/no/such/folder/{index}")),
            direct,
            503,
        )
        .await;
        expect(&life, "a rejected log", tokens("a"), direct, 401).await;
        expect(&life, "a corrected log", log("/dev/null"), direct, 401).await;
    }
    let token = format!("Bearer {}", issuer.sign(json!({"iss": "a"}), 600));
    let with_token = [("authorization", token.as_str())];
    let is_named = |answer: &crate::envoy::EnvoyResponse| (answer.status, answer.header("server")) == (200, "hidden");
    wait_answer("the patched server name is sent", &all[0], "/", &with_token, is_named).await;
    expect(&life, "a rejected patch", of_manager("/statPrefix", ""), direct, 401).await;
    assert_eq!(get(&all[0], "/", &with_token).await.unwrap().status, 200);
    expect(&life, "a corrected patch", of_manager("/via", "a"), direct, 401).await;
}
