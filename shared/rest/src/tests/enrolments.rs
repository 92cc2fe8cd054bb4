//! Tests tokens that enrol one machine, or a fleet of machines.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ursa_backend::fleet::MACHINE;
use ursa_state::observed::ObservedStateChange;

use super::*;

/// Creates an enrolment, and decodes its token as a machine would.
async fn token(server: &Server, asked: Value) -> Value {
    let made = server.post("/enrolments", asked).await.is(201).json();
    let text = made["token"].as_str().unwrap().strip_prefix("ursa1.").unwrap().to_owned();
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).unwrap()).unwrap()
}

/// Redeems an enrolment token, without any other credentials.
async fn redeem(server: &Server, token: &Value, installation: &str) -> Got {
    let body = json!({"secret": token["secret"], "installation": installation});
    let path = format!("/enrolments/{}/redeem", token["id"].as_str().unwrap());
    let request = Request::post(path).header(header::CONTENT_TYPE, "application/json");
    server.send(request.body(Body::from(body.to_string())).unwrap()).await
}

#[tokio::test]
async fn enrolment_token_turns_one_machine_into_a_zone() {
    let server = Server::global().await;
    let asked = json!({"name": "east", "addresses": ["https://a.example.com:5682", "https://[fd00::1]:5682"]});
    let token = token(&server, asked).await;
    assert_eq!(
        (&token["kind"], &token["name"], &token["ca"]),
        (&json!("zone"), &json!("east"), &json!("a CA"))
    );
    let got = redeem(&server, &token, "vm-1").await.is(200).json();
    assert_eq!(got["addresses"], json!(["grpcs://a.example.com:5685", "grpcs://[fd00::1]:5685"]));
    assert_eq!(got["token"].as_str().unwrap().split('.').count(), 3);
    // A machine may repeat its request, because the response may have been lost.
    redeem(&server, &token, "vm-1").await.is(200);
    let refused = redeem(&server, &token, "vm-2").await.is(403).json();
    assert!(refused["detail"].as_str().unwrap().contains("was used"), "{refused}");
    // The stored Enrolment does not reveal the token.
    let path = format!("/enrolments/{}", token["id"].as_str().unwrap());
    let stored = server.admin_get(&path).await.is(200).text();
    assert!(
        stored.contains("vm-1") && !stored.contains(token["secret"].as_str().unwrap()),
        "{stored}"
    );
    server.get(&path).await.is(403);
    server.delete(&path).await.is(200);
    let revoked = redeem(&server, &token, "vm-1").await.is(403).json();
    assert!(revoked["detail"].as_str().unwrap().contains("revoked"), "{revoked}");
}

#[tokio::test]
async fn zone_that_is_online_is_replaced_only_if_that_was_asked_for() {
    let server = Server::global().await;
    let insight = json!({"subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}]});
    server.memory.observe([ObservedStateChange::Put {
        key: ResourceKey::new(Kind::ZoneInsight, "", "east").unwrap(),
        labels: Default::default(),
        spec: insight.into(),
        status: None,
        owner: None,
    }]);
    let plain = token(&server, json!({"name": "east", "addresses": ["https://a:1"]})).await;
    let refused = redeem(&server, &plain, "vm-2").await.is(403).json();
    assert!(refused["detail"].as_str().unwrap().contains("online"), "{refused}");
    let replacing = token(&server, json!({"name": "east", "replace": true, "addresses": ["https://a:1"]})).await;
    redeem(&server, &replacing, "vm-2").await.is(200);
}

#[tokio::test]
async fn zone_enrols_workloads_with_a_token() {
    let server = Server::zone().await;
    let token = token(
        &server,
        json!({"kind": "workload", "name": "web", "addresses": ["https://10.0.0.1:5682"]}),
    )
    .await;
    assert_eq!(token["mesh"], "default");
    let got = redeem(&server, &token, "vm-1").await.is(200).json();
    assert_eq!(
        (&got["mesh"], &got["addresses"]),
        (&json!("default"), &json!(["https://10.0.0.1:5685"]))
    );
}

#[tokio::test]
async fn invalid_enrolment_request_names_the_field() {
    let server = Server::global().await;
    for (asked, field) in [
        (json!({}), "name"),
        (json!({"name": "No"}), "name"),
        (json!({"name": "east", "kind": "workload"}), "kind"),
        (json!({"name": "east", "kind": "pod"}), "kind"),
        (json!({"name": "east", "mesh": "default"}), "mesh"),
        (json!({"name": "east", "validFor": "9000h"}), "validFor"),
        (json!({"name": "east", "addresses": ["10.0.0.1:5682"]}), "addresses[0]"),
        (json!({"name": "east"}), "addresses"),
    ] {
        let refused = server.post("/enrolments", asked.clone()).await.is(400).json();
        let fields: Vec<_> = refused["invalid_parameters"]
            .as_array()
            .unwrap()
            .iter()
            .map(|p| p["field"].clone())
            .collect();
        assert!(fields.contains(&json!(field)), "{asked}: {refused}");
    }
    server.post("/enrolments", json!({"name": "east", "replaces": true})).await.is(400);
    let token = token(&server, json!({"name": "east", "validFor": "1s", "addresses": ["https://a:1"]})).await;
    redeem(&server, &token, "").await.is(400);
    let mut other = token.clone();
    other["secret"] = json!("guessed");
    redeem(&server, &other, "vm-1").await.is(403);
    other["id"] = json!("unknown");
    redeem(&server, &other, "vm-1").await.is(403);
}

#[tokio::test]
async fn fleet_token_admits_concurrent_machines_up_to_its_limit() {
    let server = Server::zone().await;
    let asked = |machines: u32| json!({"name": "web", "machines": machines, "validFor": "2000h", "addresses": ["https://10.0.0.1:5682"]});
    for machines in [0, 1, 10_001] {
        server.post("/enrolments", asked(machines)).await.is(400);
    }
    let token = token(&server, asked(20)).await;
    let machines: Vec<String> = (0..25).map(|n| format!("vm-{n}")).collect();
    let answers = futures::future::join_all(machines.iter().map(|machine| redeem(&server, &token, machine))).await;
    let (admitted, refused): (Vec<_>, Vec<_>) = machines.iter().zip(answers).partition(|(_, got)| got.json()["token"].is_string());
    assert_eq!((admitted.len(), refused.len()), (20, 5));
    redeem(&server, &token, admitted[0].0).await.is(200);
    assert!(
        redeem(&server, &token, refused[0].0)
            .await
            .is(403)
            .text()
            .contains("20 machines have joined")
    );

    let listed = async || server.admin_get("/enrolments").await.is(200).json()["total"].clone();
    assert_eq!(listed().await, 21);
    let id = token["id"].as_str().unwrap();
    let record = json!({"id": format!("{id}-1"), "secret": token["secret"]});
    redeem(&server, &record, admitted[0].0).await.is(403);
    server.delete(&format!("/enrolments/{id}")).await.is(200);
    redeem(&server, &token, admitted[0].0).await.is(403);
    assert_eq!(listed().await, 20, "machines that have joined stay");
    renew(&server, &admitted[1].1.json()).await.is(200);
}

/// Returns a zone control plane, and an enrolment token with which `machines` machines may join.
async fn fleet(machines: u32) -> (Server, Value) {
    let server = Server::zone().await;
    let token = token(
        &server,
        json!({"name": "web", "machines": machines, "addresses": ["https://10.0.0.1:5682"]}),
    )
    .await;
    (server, token)
}

async fn renew(server: &Server, credential: &Value) -> Got {
    server.post("/tokens/renew", json!({"token": credential["token"]})).await
}

/// Returns the name of the machine that a credential was issued for.
fn machine(credential: &Value) -> String {
    let payload = URL_SAFE_NO_PAD.decode(credential["token"].as_str().unwrap().split('.').nth(1).unwrap());
    let claims: Value = serde_json::from_slice(&payload.unwrap()).unwrap();
    claims["jti"].as_str().unwrap().strip_prefix("machine.").unwrap().to_owned()
}

fn place(credential: &Value) -> String {
    format!("/enrolments/{}", machine(credential).rsplit_once('.').unwrap().0)
}

/// Stores the Dataplane of a machine, as its zone does.
fn connect(server: &Server, name: &str, credential: &Value) {
    let spec = json!({"networking": {"address": "10.0.0.2"}});
    server.store(Kind::Dataplane, "default", name, &[(MACHINE, &machine(credential))], spec);
}

fn apply(server: &Server, ops: Vec<WriteOp>) {
    let set = Changeset::atomic(RequestId(Uuid::new_v4().as_u128()), Timestamp::now(), ops);
    assert!(server.memory.apply(&StoreCommand::Change(set)).rejected.is_none());
}

fn disconnect(server: &Server, name: &str) {
    apply(
        server,
        vec![WriteOp::delete(ResourceKey::new(Kind::Dataplane, "default", name).unwrap())],
    );
}

/// Runs the zone's periodic maintenance of the records of machines that joined with a shared token. The clock is set to `minutes_ago`
/// minutes in the past.
fn upkeep(server: &Server, minutes_ago: u64) {
    let then = Timestamp(Timestamp::now().0 - minutes_ago * 60_000);
    apply(server, ursa_backend::fleet::upkeep(&server.memory.now().durable, then));
}

#[tokio::test]
async fn deleted_enrolment_slot_revokes_its_credential_and_renewals() {
    let (server, token) = fleet(2).await;
    let (first, other) = (
        redeem(&server, &token, "vm-1").await.json(),
        redeem(&server, &token, "vm-2").await.json(),
    );
    let renewed = json!({"token": renew(&server, &first).await.is(200).text()});
    let before = server.memory.now().durable.revision();
    server.delete(&place(&first)).await.is(200);
    server.post("/_rollback", json!({"to": before})).await.is(200);
    let successor = redeem(&server, &token, "vm-3").await.is(200).json();
    assert_eq!(place(&successor), place(&first));
    for (credential, status) in [(first, 401), (renewed, 401), (other, 200), (successor, 200)] {
        renew(&server, &credential).await.is(status);
    }
}

#[tokio::test]
async fn retried_enrolment_never_gets_a_credential_without_a_slot() {
    let (server, token) = fleet(2).await;
    let lost = redeem(&server, &token, "vm-1").await.is(200).json();
    let repeated = redeem(&server, &token, "vm-1").await.is(200).json();
    assert_eq!(place(&repeated), place(&lost));
    renew(&server, &lost).await.is(401);
    assert!(!server.admin_get("/enrolments").await.is(200).text().contains("vm-1"));

    connect(&server, "web-1", &repeated);
    let second = redeem(&server, &token, "vm-1").await.is(200).json();
    assert_ne!(place(&second), place(&repeated));
    connect(&server, "web-2", &second);
    upkeep(&server, 0);
    disconnect(&server, "web-1");
    redeem(&server, &token, "vm-1").await.is(403);
    renew(&server, &repeated).await.is(200);
}

#[tokio::test]
async fn vanished_machine_frees_its_slot_for_a_new_one() {
    let (server, token) = fleet(4).await;
    let mut joined = BTreeMap::new();
    for name in ["runs", "returns", "reboots", "vanishes"] {
        let credential = redeem(&server, &token, name).await.is(200).json();
        connect(&server, name, &credential);
        joined.insert(name, credential);
    }
    disconnect(&server, "returns");
    disconnect(&server, "vanishes");
    upkeep(&server, 61);
    disconnect(&server, "reboots");
    upkeep(&server, 50);
    connect(&server, "returns", &joined["returns"]);
    let new = redeem(&server, &token, "new").await.is(200).json();
    assert_eq!(place(&new), place(&joined["vanishes"]));
    redeem(&server, &token, "too-many").await.is(403);
    for (name, credential) in &joined {
        renew(&server, credential).await.is(if *name == "vanishes" { 401 } else { 200 });
    }
}

#[tokio::test]
async fn many_machines_can_replace_vanished_ones_concurrently() {
    let (server, token) = fleet(100).await;
    let join = async |generation: &str, count: u32| {
        let machines = Vec::from_iter((0..count).map(|n| format!("{generation}-{n}")));
        for answer in futures::future::join_all(machines.iter().map(|machine| redeem(&server, &token, machine))).await {
            answer.is(200);
        }
    };
    join("first", 50).await;
    join("second", 50).await;
    upkeep(&server, 61);
    join("new", 70).await;
}

#[tokio::test]
async fn slot_of_a_long_offline_machine_is_deleted() {
    const DAY: u64 = 24 * 60;
    let (server, token) = fleet(2).await;
    let (gone, back) = (
        redeem(&server, &token, "vm-1").await.json(),
        redeem(&server, &token, "vm-2").await.json(),
    );
    upkeep(&server, 31 * DAY);
    connect(&server, "web-2", &back);
    upkeep(&server, 2 * DAY);
    renew(&server, &gone).await.is(200);
    disconnect(&server, "web-2");
    upkeep(&server, 0);
    server.admin_get(&place(&gone)).await.is(404);
    renew(&server, &back).await.is(200);
}
