//! Lists and revocations of tokens, and rotations of their keys.

use super::*;

async fn status_with(server: &Server, token: &str) -> StatusCode {
    let request = Request::get("/tokens").header(header::AUTHORIZATION, format!("Bearer {token}"));
    server.send(request.body(Body::empty()).unwrap()).await.status
}

async fn issue(server: &Server, kind: &str, mut body: Value) -> String {
    body["validFor"] = json!("1h");
    server.post(&format!("/tokens/{kind}"), body).await.is(200).text()
}

async fn listed(server: &Server, holder: &str) -> Value {
    let list = server.admin_get("/tokens").await.is(200).json();
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|token| token["holder"] == holder)
        .cloned()
        .unwrap_or_default()
}

async fn renewal(server: &Server, token: &str) -> StatusCode {
    server.post("/tokens/renew", json!({"token": token})).await.status
}

fn stored_admin(server: &Server) -> String {
    bootstrap::admin_token_in(&server.memory.now().durable).unwrap()
}

#[tokio::test]
async fn revoked_token_is_refused_and_the_others_stay_revoked() {
    let server = Server::global().await;
    let admin = |name: &str| json!({"name": name, "groups": ["mesh-system:admin"]});
    let (jane, joe) = (
        issue(&server, "user", admin("jane")).await,
        issue(&server, "user", admin("joe")).await,
    );
    let proxy = issue(&server, "dataplane", json!({"mesh": "default", "name": "web-1"})).await;
    assert!(!server.admin_get("/tokens").await.text().contains(jane.rsplit('.').next().unwrap()));
    assert_eq!(listed(&server, "jane").await["issuedBy"], "mesh-system:admin");
    assert_eq!(status_with(&server, &jane).await, 200);
    for holder in ["jane", "joe", "joe", "web-1"] {
        server
            .post("/tokens/revoke", json!({"id": listed(&server, holder).await["id"]}))
            .await
            .is(200);
        assert_eq!(listed(&server, holder).await["state"], "revoked");
    }
    assert_eq!(
        [
            status_with(&server, &jane).await,
            status_with(&server, &joe).await,
            renewal(&server, &proxy).await
        ],
        [401; 3]
    );
    server.post("/tokens/nodes", json!({"token": proxy})).await.is(401);
    server.get("/tokens").await.is(403);
    for wrong in [
        json!({"id": "unknown"}),
        json!({"id": "a,b", "kind": "user"}),
        json!({"id": "a", "kind": "dataplane", "mesh": "none", "force": true}),
        json!({"id": "/tmp/a.token", "kind": "user"}),
        json!({"id": "mesh-system:admin", "kind": "user"}),
        json!({"id": listed(&server, "mesh-system:admin").await["id"], "kind": "zone"}),
    ] {
        server.post("/tokens/revoke", wrong).await.is(400);
    }
}

#[tokio::test]
async fn revoking_the_administrators_token_needs_force_and_stores_another() {
    let server = Server::global().await;
    let id = listed(&server, "mesh-system:admin").await["id"].take();
    server.post("/tokens/revoke", json!({"id": id})).await.is(409);
    server.post("/tokens/revoke", json!({"id": id, "force": true})).await.is(200);
    assert_eq!(
        [
            status_with(&server, &server.admin).await,
            status_with(&server, &stored_admin(&server)).await
        ],
        [401, 200]
    );
}

#[tokio::test]
async fn start_replaces_an_administrators_token_that_was_revoked_by_hand() {
    let server = Server::global().await;
    let id = listed(&server, "mesh-system:admin").await["id"].take();
    let list = ursa_model::kind::secret::Secret::of(id.as_str().unwrap().as_bytes());
    server.store(Kind::GlobalSecret, "", "user-token-revocations", &[], json!(list));
    bootstrap::ensure_defaults(&server.memory, &ControlPlaneMode::Global, &bootstrap::BootstrapOptions::default())
        .await
        .unwrap();
    assert_eq!(status_with(&server, &stored_admin(&server)).await, 200);
}

#[tokio::test]
async fn rotation_keeps_old_tokens_until_it_is_finished() {
    let server = Server::global().await;
    let step = |step: &str| server.post("/tokens/rotate-key", json!({"kind": "zone", "step": step}));
    let old = issue(&server, "zone", json!({"zone": "east"})).await;
    step("finish").await.is(409);
    step("begin").await.is(200);
    let new = issue(&server, "zone", json!({"zone": "west"})).await;
    server.post("/tokens/nodes", json!({"token": old})).await.is(200);
    step("finish").await.is(200);
    assert_eq!([renewal(&server, &old).await, renewal(&server, &new).await], [401, 200]);
    assert_eq!(listed(&server, "east").await["state"], "keyRemoved");
}

#[tokio::test]
async fn revoking_all_user_tokens_issues_new_ones_to_caller_and_nodes() {
    let server = Server::global().await;
    let thief = server.user_token("thief", &["mesh-system:admin"]);
    let done = server
        .post("/tokens/rotate-key", json!({"kind": "user", "step": "revokeOld"}))
        .await
        .is(200)
        .json();
    for (token, status) in [
        (&*thief, 401),
        (&*server.admin, 401),
        (done["token"].as_str().unwrap(), 200),
        (&*stored_admin(&server), 200),
    ] {
        assert_eq!(status_with(&server, token).await, status);
    }
}

#[tokio::test]
async fn issuing_a_token_deletes_the_records_of_expired_ones() {
    let server = Server::global().await;
    let names = ["ursa-token-user-000000000001-a", "ursa-token-user-999999999999-a"];
    for name in names {
        server.store(Kind::Config, "", name, &[], json!({"config": "{}"}));
    }
    issue(&server, "user", json!({"name": "jane"})).await;
    let exists = |name| {
        server
            .memory
            .now()
            .get(&ResourceKey::new(Kind::Config, "", name).unwrap())
            .is_some()
    };
    assert_eq!(names.map(exists), [false, true]);
}

#[test]
fn stored_token_record_format_round_trips_unchanged() {
    let text = concat!(
        r#"{"id":"a","kind":"dataplane","holder":"web","mesh":"m","groups":["g"],"zones":["east"],"keyId":"1","issuedAt":1,"expiresAt":2,"#,
        r#""issuedBy":"jane","state":"valid","usedBy":{"count":0,"names":[]}}"#
    );
    let token: ursa_api::tokens::TokenInfo = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&token).unwrap(), text);
}

#[tokio::test]
async fn revocation_works_beside_an_unreadable_record_and_warns_of_it() {
    let (server, name) = (Server::global().await, "ursa-token-zone-999999999999-a");
    server.store(Kind::Config, "", name, &[], json!({"config": "{"}));
    let jane = issue(&server, "user", json!({"name": "jane"})).await;
    let request = json!({"id": listed(&server, "jane").await["id"], "withIssued": true});
    let warnings = server.post("/tokens/revoke", request).await.is(200).json()["warnings"].to_string();
    assert!(warnings.contains(name) && warnings.contains("rotate-key"), "{warnings}");
    assert_eq!(status_with(&server, &jane).await, 401);
}

#[tokio::test]
async fn issued_tokens_do_not_push_changes_out_of_the_history() {
    let server = Server::global().await;
    let newest = async || server.admin_get("/_history?size=1").await.is(200).json()["items"].take();
    let before = newest().await;
    assert!(before[0]["changes"][0].is_object(), "{before}");
    for _ in 0..70 {
        issue(&server, "dataplane", json!({"mesh": "default", "name": "web-1"})).await;
    }
    assert_eq!(newest().await, before);
}

async fn renewed(server: &Server, token: &str) -> String {
    server.post("/tokens/renew", json!({"token": token})).await.is(200).text()
}

fn id_of(token: &str) -> String {
    ursa_pki::token::TokenSummary::of(token).unwrap().id
}

#[tokio::test]
async fn revoking_a_token_revokes_only_its_renewal_chain() {
    let server = Server::global().await;
    for (kind, claims) in [
        ("zone", json!({"zone": "east"})),
        ("dataplane", json!({"mesh": "default", "name": "web-1"})),
    ] {
        let other = issue(&server, kind, claims.clone()).await;
        for revoked in 0..3 {
            let first = issue(&server, kind, claims.clone()).await;
            let second = renewed(&server, &first).await;
            let line = [renewed(&server, &second).await, second, first];
            server
                .post("/tokens/revoke", json!({"id": id_of(&line[revoked]).to_uppercase()}))
                .await
                .is(200);
            for token in &line {
                assert_eq!(renewal(&server, token).await, 401);
            }
        }
        renewed(&server, &other).await;
    }
}

#[tokio::test]
async fn renewal_outlives_an_ordinary_rotation_but_not_one_after_a_leak() {
    let server = Server::global().await;
    for (kind, mesh, claims) in [
        ("zone", "", json!({"zone": "east"})),
        ("dataplane", "default", json!({"mesh": "default"})),
    ] {
        let step = |step: &str, leaked: bool| {
            server.post(
                "/tokens/rotate-key",
                json!({"kind": kind, "mesh": mesh, "step": step, "leaked": leaked}),
            )
        };
        let first = issue(&server, kind, claims.clone()).await;
        step("begin", false).await.is(200);
        let second = renewed(&server, &first).await;
        step("finish", false).await.is(200);
        assert_eq!([renewal(&server, &first).await, renewal(&server, &second).await], [401, 200]);

        step("begin", true).await.is(200);
        assert_eq!(renewal(&server, &second).await, 409);
        server.post("/tokens/nodes", json!({"token": second})).await.is(200);
        let new = issue(&server, kind, claims).await;
        step("finish", true).await.is(400);
        step("finish", false).await.is(200);
        assert_eq!([renewal(&server, &second).await, renewal(&server, &new).await], [401, 200]);
    }
}

#[tokio::test]
async fn unlisted_token_is_revoked_case_insensitively_and_needs_an_unambiguous_mesh() {
    let server = Server::global().await;
    let unlisted = server.user_token("jane", &["mesh-system:admin"]);
    let id = id_of(&unlisted).to_uppercase();
    server.post("/tokens/revoke", json!({"id": id, "kind": "user"})).await.is(200);
    assert_eq!(status_with(&server, &unlisted).await, 401);

    let revoke = |mesh: &str| server.post("/tokens/revoke", json!({"id": id, "kind": "dataplane", "mesh": mesh}));
    assert!(revoke("").await.is(200).text().contains("of mesh default"));
    server.put("/meshes/shop", json!({"type": "Mesh", "name": "shop"})).await.is(201);
    assert!(revoke("").await.is(400).text().contains("--mesh"));
    assert!(revoke("shop").await.is(200).text().contains("of mesh shop"));
}
