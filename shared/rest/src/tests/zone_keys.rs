//! A zone's own keys of proxy tokens, and the labels that decide which secrets a zone gets.

use ursa_backend::{proxy_key::ProxyTokenKey, proxy_signing};
use ursa_model::kind::secret::{PRIVATE_KEY, Secret, ZONES};
use ursa_pki::token::DataplaneClaims;

use super::*;

const KEY: &str = "dataplane-token-signing-key-default";

fn accepts(server: &Server, token: &str) -> bool {
    let known = keys::known(&server.memory.now(), &TokenSecretFamily::dataplane("default"), "default");
    token::validate::<DataplaneClaims>(token, &known.keys, &known.revoked, OffsetDateTime::now_utc()).is_ok()
}

async fn issue(server: &Server) -> String {
    server.post("/tokens/dataplane", json!({"mesh": "default"})).await.is(200).text()
}

/// Stores the public half of a new key of the global control plane, as zone sync does.
fn receive(zone: &Server, serial: u64) {
    let public = json!(Secret::of(SigningKey::generate().unwrap().public_pem().as_bytes()));
    let labels = [("kuma.io/origin", "global"), (PRIVATE_KEY, "global-only")];
    zone.store(Kind::Secret, "default", &format!("{KEY}-{serial}"), &labels, public);
}

/// Runs one pass of the zone's task, and returns the number of its own keys.
fn follow(zone: &Server) -> usize {
    if let Some(set) = proxy_signing::follow_global(&zone.memory.now().durable) {
        assert!(zone.memory.apply(&StoreCommand::Change(set)).rejected.is_none());
    }
    let view = zone.memory.now().durable;
    assert!(proxy_signing::follow_global(&view).is_none());
    ProxyTokenKey::all(&view, "default").iter().filter(|key| !key.is_global()).count()
}

#[tokio::test]
async fn key_rotation_revokes_keys_from_before_the_zone_joined() {
    let zone = Server::zone().await;
    let claims = DataplaneClaims {
        mesh: "default".into(),
        ..DataplaneClaims::default()
    };
    let mut old = vec![issue(&zone).await];
    assert_eq!(follow(&zone), 0, "a mesh of an earlier release signs with the shared key");
    for (prefix, id) in [(keys::KEPT_PREFIX, "2"), ("", "7")] {
        let key = SigningKey::generate().unwrap();
        let spec = json!(Secret::of(key.private_pem().as_bytes()));
        zone.store(
            Kind::Secret,
            "default",
            &format!("{prefix}{KEY}-{id}"),
            &[("kuma.io/origin", "zone")],
            spec,
        );
        old.push(
            token::issue(&key, id, &claims, Duration::from_secs(600), OffsetDateTime::now_utc())
                .unwrap()
                .token,
        );
    }
    assert_eq!(follow(&zone), 2);

    receive(&zone, 2);
    let new = futures::future::join_all([issue(&zone), issue(&zone), issue(&zone)]).await;
    assert_eq!(follow(&zone), 3, "concurrent requests make one key");
    assert!(old.iter().chain(&new).all(|token| accepts(&zone, token)));

    let removal = WriteOp::delete(ResourceKey::new(Kind::Secret, "default", &format!("{KEY}-1")).unwrap());
    let set = Changeset::atomic(RequestId(Uuid::new_v4().as_u128()), Timestamp::now(), vec![removal]);
    assert!(zone.memory.apply(&StoreCommand::Change(set)).rejected.is_none());
    assert!(!old.iter().any(|token| accepts(&zone, token)));
    assert_eq!(follow(&zone), 1);
    assert!(accepts(&zone, &new[0]));

    // A restored global control plane can use a number again.
    receive(&zone, 2);
    let last = issue(&zone).await;
    assert!(accepts(&zone, &last) && !accepts(&zone, &new[0]));
    let rotate = |step: &str| zone.post("/tokens/rotate-key", json!({"kind": "dataplane", "mesh": "default", "step": step}));
    rotate("begin").await.is(409);
    rotate("revokeOld").await.is(200);
    assert!(accepts(&zone, &issue(&zone).await) && !accepts(&zone, &last));
}

#[tokio::test]
async fn omitting_a_label_does_not_send_a_secret_to_more_zones() {
    let global = Server::global().await;
    let put = async |name: &str, labels: Value, data: &str| {
        let secret = json!({"type": "Secret", "mesh": "default", "name": name, "labels": labels, "data": Secret::of(data.as_bytes()).data});
        global.put(&format!("/meshes/default/secrets/{name}"), secret).await
    };
    let labels = async |name: &str| global.admin_get(&format!("/meshes/default/secrets/{name}")).await.json()["labels"].take();
    let (first, second) = (format!("{KEY}-1"), format!("{KEY}-2"));
    let pem = global.key(&TokenSecretFamily::dataplane("default")).1.private_pem();
    put(&first, json!({}), &pem).await.is(200);
    assert_eq!(labels(&first).await[PRIVATE_KEY], "global-only");
    put(&second, json!({}), &pem).await.is(201);
    assert_eq!(labels(&second).await[PRIVATE_KEY], "imported");
    put(&first, json!({ZONES: "east"}), &pem).await.is(400);

    assert!(
        put("a", json!({ZONES: "east,west"}), "1")
            .await
            .is(201)
            .text()
            .contains("does not exist")
    );
    put("a", json!({}), "2").await.is(200);
    assert_eq!(labels("a").await[ZONES], "east,west");
    assert!(
        put("a", json!({ZONES: "east"}), "2")
            .await
            .is(200)
            .text()
            .contains("replace its content")
    );
    for wrong in ["", "east,", "east west", "east,*", "East"] {
        put("a", json!({ZONES: wrong}), "2").await.is(400);
    }
    put("a", json!({ZONES: "*"}), "2").await.is(200);
    global
        .post("/tokens/rotate-key", json!({"kind": "zone", "sharing": "perZone"}))
        .await
        .is(400);
}
