//! Tests rollouts, plans and CA rotations at the API: who may start them, and which other writes they block.

use super::{
    roles::{timeout, with_rules},
    *,
};

const ROLLOUTS: &str = "/meshes/default/rollouts";
const SLOW: &str = "/meshes/default/meshtimeouts/slow";

fn slow(app: &str) -> Value {
    timeout("default", "slow", app)
}

/// Adds two zones and the policy `slow` to a global control plane.
async fn prepared(server: Server) -> Server {
    for zone in ["east", "west"] {
        server
            .put(&format!("/zones/{zone}"), json!({"type": "Zone", "name": zone}))
            .await
            .is(201);
    }
    server.put(SLOW, slow("old")).await.is(201);
    server
}

fn request() -> Value {
    json!({"waves": "east", "put": [slow("new")]})
}

impl Server {
    async fn steer(&self, action: &str) -> Got {
        self.post(&format!("{ROLLOUTS}/slow/{action}"), Value::Null).await
    }

    async fn stored_app(&self) -> Value {
        self.admin_get(SLOW).await.json()["spec"]["targetRef"]["labels"]["app"].clone()
    }

    /// Sends a POST with a request id, as `ursactl` does.
    async fn post_once(&self, path: &str, body: &Value, id: &str) -> Got {
        let request = Request::post(path).header(header::AUTHORIZATION, format!("Bearer {}", self.admin));
        let request = request
            .header(header::CONTENT_TYPE, "application/json")
            .header("idempotency-key", id);
        self.send(request.body(Body::from(body.to_string())).unwrap()).await
    }
}

#[tokio::test]
async fn rollout_can_be_driven_to_its_end_through_the_api() {
    let server = prepared(Server::global().await).await;
    assert_eq!(server.post(ROLLOUTS, request()).await.is(201).json()["name"], "slow");
    let progress = server.admin_get(&format!("{ROLLOUTS}/slow/_progress")).await.is(200).json();
    assert_eq!(
        (&progress["waves"], &progress["waitingFor"]),
        (&json!(["east", "rest"]), &json!(["east"]))
    );
    assert!(server.steer("_resume").await.is(409).text().contains("is not paused"));
    for (action, phase, wave, app) in [
        ("_pause", "Paused", 1, "old"),
        ("_resume", "Running", 1, "old"),
        ("_promote", "Running", 2, "old"),
        ("_promote", "Succeeded", 2, "new"),
    ] {
        let status = server.steer(action).await.is(200).json()["status"].clone();
        assert_eq!(
            (&status["phase"], &status["wave"], &server.stored_app().await),
            (&json!(phase), &json!(wave), &json!(app))
        );
    }
    assert!(server.steer("_abort").await.is(409).text().contains("has ended"));
    assert!(
        server
            .delete(&format!("{ROLLOUTS}/slow"))
            .await
            .is(405)
            .text()
            .contains("ursactl rollout abort")
    );
}

#[tokio::test]
async fn only_the_user_and_administrators_see_who_paused_a_rollout() {
    let server = prepared(Server::global().await).await;
    server.post(ROLLOUTS, request()).await.is(201);
    let (path, named) = (format!("{ROLLOUTS}/slow/_progress"), "mesh-system:admin paused it");
    for answer in [server.steer("_pause").await, server.admin_get(&path).await] {
        let text = answer.is(200).text();
        assert!(text.contains(named), "{text}");
    }
    let of_other = Request::get(&path).header(header::AUTHORIZATION, format!("Bearer {}", server.user_token("bob", &[])));
    let text = server.send(of_other.body(Body::empty()).unwrap()).await.is(200).text();
    assert!(text.contains("a user paused it") && !text.contains(named), "{text}");
}

#[tokio::test]
async fn request_that_is_sent_again_is_done_once() {
    let server = prepared(Server::global().await).await;
    for _ in 0..2 {
        assert_eq!(server.post_once(ROLLOUTS, &request(), "a").await.is(201).json()["name"], "slow");
    }
    assert!(
        server
            .post_once(ROLLOUTS, &request(), "b")
            .await
            .is(409)
            .text()
            .contains("rollout slow is changing")
    );
    for _ in 0..2 {
        let got = server
            .post_once(&format!("{ROLLOUTS}/slow/_promote"), &Value::Null, "c")
            .await
            .is(200);
        assert_eq!(
            (&got.json()["status"]["wave"], &server.stored_app().await),
            (&json!(2), &json!("old"))
        );
    }
}

#[tokio::test]
async fn write_to_a_resource_under_rollout_needs_force() {
    let server = prepared(Server::global().await).await;
    let revision = server.post(ROLLOUTS, request()).await.is(201).revision();
    let rollback = json!({"to": revision - 2});
    let writes = [
        server.put(SLOW, slow("other")).await,
        server.delete(SLOW).await,
        server.post("/changesets", json!([slow("other")])).await,
        server.post("/_rollback", rollback).await,
    ];
    for got in writes {
        assert!(got.is(409).text().contains("`ursactl rollout abort slow --mesh default`"));
    }
    let forced = server.put(&format!("{SLOW}?force=true"), slow("other")).await.is(200).revision();
    let progress = server.admin_get(&format!("{ROLLOUTS}/slow/_progress")).await.json();
    assert_eq!((&progress["phase"], &progress["revision"]), (&json!("Aborted"), &json!(forced)));
}

const FRESH: &str = "/meshes/default/meshtimeouts/fresh";

/// Returns a global control plane with a running rollout, and the revision before it. The rollout `slow` changes the policy `slow` and creates `fresh`.
async fn rolling_out() -> (Server, u64) {
    let server = prepared(Server::global().await).await;
    let request = json!({"name": "slow", "waves": "east", "put": [slow("new"), timeout("default", "fresh", "new")]});
    let revision = server.post(ROLLOUTS, request).await.is(201).revision();
    (server, revision - 1)
}

/// Returns requests that try to revert a resource of the rollout in [`rolling_out`] to its stored version. Each path ends in `?`, so that a
/// query parameter can be appended.
fn reverts(before: u64) -> Vec<(Method, String, Value)> {
    let post = |path: &str, body| (Method::POST, format!("{path}?"), body);
    vec![
        (Method::PUT, format!("{SLOW}?"), slow("old")),
        (Method::DELETE, format!("{FRESH}?"), Value::Null),
        post("/changesets", json!([slow("old"), timeout("default", "unrelated", "a")])),
        post("/changesets", json!({"delete": [{"type": "MeshTimeout", "name": "fresh"}]})),
        post("/_rollback", json!({"to": before})),
        post(
            "/_rollback",
            json!({"to": before, "type": "MeshTimeout", "mesh": "default", "name": "slow"}),
        ),
        post(
            "/_rollback",
            json!({"to": before, "type": "MeshTimeout", "mesh": "default", "name": "fresh"}),
        ),
    ]
}

async fn phase(server: &Server) -> Value {
    server.admin_get(&format!("{ROLLOUTS}/slow")).await.is(200).json()["status"]["phase"].take()
}

#[tokio::test]
async fn revert_of_a_resource_under_rollout_is_rejected_or_aborts_it() {
    for number in 0..reverts(0).len() {
        let (server, before) = rolling_out().await;
        let (method, path, body) = reverts(before).remove(number);
        let refusal = server.admin(method.clone(), &path, &body).await.is(409).text();
        assert!(refusal.contains("--force") && !refusal.contains("promote"), "{refusal}");
        assert_eq!(phase(&server).await, "Running", "{path} {body}");

        let answer = server.admin(method, &format!("{path}force=true"), &body).await.is(200).json();
        assert!(answer["warnings"].to_string().contains("rollout slow is aborted"), "{answer}");
        assert!(answer["skipped"].as_array().is_none_or(Vec::is_empty), "{answer}");
        assert_eq!(phase(&server).await, "Aborted", "{path} {body}");
        assert_eq!(server.stored_app().await, "old");
        server.admin_get(FRESH).await.is(404);
    }
}

#[tokio::test]
async fn dry_run_predicts_the_refusal_and_the_abort() {
    let (server, before) = rolling_out().await;
    for (path, body) in [
        ("/changesets?dryRun=true&", slow("old")),
        ("/changesets?plan=true&", slow("old")),
        (
            "/changesets?dryRun=true&",
            json!({"delete": [{"type": "MeshTimeout", "name": "fresh"}]}),
        ),
        ("/_rollback?", json!({"to": before, "dryRun": true})),
    ] {
        server.post(path, body.clone()).await.is(409);
        let answer = server.post(&format!("{path}force=true"), body).await.is(200).json();
        assert_eq!(
            (&answer["abortsRollouts"], &answer["changes"]),
            (&json!(["default/slow"]), &json!([]))
        );
        assert!(answer["warnings"].to_string().contains("rollout slow would be aborted"), "{answer}");
    }
    assert_eq!(phase(&server).await, "Running");
}

#[tokio::test]
async fn hash_of_a_plan_covers_the_abort() {
    let (server, _) = rolling_out().await;
    let plan = async || {
        let answer = server.post("/changesets?plan=true&force=true", slow("old")).await.is(200).json();
        format!("/changesets?force=true&plan={}", answer["plan"]["hash"].as_str().unwrap())
    };
    let with_abort = plan().await;
    server.post(&with_abort, slow("old")).await.is(200);
    assert_eq!(phase(&server).await, "Aborted");
    assert_ne!(plan().await, with_abort);
}

#[tokio::test]
async fn second_rollout_cannot_revert_a_resource_under_rollout() {
    let (server, _) = rolling_out().await;
    let other = timeout("default", "other", "a");
    for request in [
        json!({"waves": "east", "put": [slow("old")]}),
        json!({"waves": "east", "put": [other, slow("old")]}),
        json!({"waves": "east", "put": [other], "delete": [{"type": "MeshTimeout", "name": "fresh"}]}),
    ] {
        let refusal = server.post(ROLLOUTS, request).await.is(409).text();
        assert!(refusal.contains("rollout slow is changing"), "{refusal}");
    }
}

#[tokio::test]
async fn unrelated_writes_leave_a_rollout_running() {
    let (server, before) = rolling_out().await;
    let (path, other) = ("/meshes/default/meshtimeouts/other?force=true", timeout("default", "other", "a"));
    server.delete(path).await.is(404);
    server.put(path, other.clone()).await.is(201);
    server.put(path, other).await.is(200);
    for rollback in [json!({"to": before, "type": "MeshRetry"}), json!({"to": before + 1})] {
        server.post("/_rollback?force=true", rollback).await.is(200);
    }
    assert_eq!(phase(&server).await, "Running");
}

#[tokio::test]
async fn direct_write_of_the_new_version_needs_force() {
    let (server, _) = rolling_out().await;
    let refusal = server.put(SLOW, slow("new")).await.is(409).text();
    assert!(refusal.contains("`ursactl rollout promote slow --all --mesh default`"), "{refusal}");
    server.put(&format!("{SLOW}?force=true"), slow("new")).await.is(200);
    assert_eq!((phase(&server).await, server.stored_app().await), (json!("Aborted"), json!("new")));
}

#[tokio::test]
async fn forced_write_can_delete_the_mesh_of_a_rollout() {
    let (server, _) = rolling_out().await;
    let both = json!({"delete": [{"type": "MeshTimeout", "name": "fresh"}, {"type": "Mesh", "name": "default"}]});
    server.post("/changesets?force=true", both).await.is(200);
    assert_eq!(server.admin_get("/rollouts").await.is(200).json()["total"], 0);
}

#[tokio::test]
async fn rollout_needs_the_right_to_change_all_its_resources() {
    let rules = json!([{"types": ["MeshTimeout"], "names": ["slow"], "access": ["CREATE", "UPDATE"]}]);
    let (server, jane) = with_rules(rules).await;
    let server = prepared(server).await;
    let by_jane = async |path: &str, body: Value| jane.call(&server, Method::POST, path, &body).await;
    let both = json!({"waves": "east", "put": [slow("new"), timeout("default", "other", "new")]});
    by_jane(ROLLOUTS, both.clone()).await.is(403);
    server.post(ROLLOUTS, both).await.is(201);
    by_jane(&format!("{ROLLOUTS}/slow/_promote"), Value::Null).await.is(403);
    by_jane("/changesets?force=true", slow("other")).await.is(403);
    server.steer("_abort").await.is(200);
    by_jane("/changesets?plan=true", slow("new")).await.is(403);
    // Jane cannot start a rollout with the name `slow`. It would replace the finished rollout of that name, which records a change that
    // Jane has no permission for.
    by_jane(ROLLOUTS, request()).await.is(409);
    let mut renamed = request();
    renamed["name"] = json!("mine");
    by_jane(ROLLOUTS, renamed).await.is(201);
    by_jane(&format!("{ROLLOUTS}/mine/_promote?all=true"), Value::Null).await.is(200);
    assert_eq!(server.stored_app().await, "new");
}

#[tokio::test]
async fn bad_requests_name_the_field() {
    let server = prepared(Server::global().await).await;
    for (field, value, wanted) in [
        ("waves", json!("eats"), "there is no zone"),
        ("bake", json!("5"), "bake"),
        ("bakeTime", json!("5m"), "unknown field"),
        ("ignore", json!(["errors"]), "ignore[0]"),
        ("put", json!([{"type": "MeshTimeout", "name": "x", "spec": {"too": []}}]), "too"),
    ] {
        let mut body = request();
        body[field] = value;
        let text = server.post(ROLLOUTS, body).await.is(400).text();
        assert!(text.contains(wanted), "{text}");
    }
    assert!(
        Server::zone()
            .await
            .post(ROLLOUTS, request())
            .await
            .is(400)
            .text()
            .contains("at the global control plane")
    );
}

#[tokio::test]
async fn outdated_plan_is_rejected() {
    let server = prepared(Server::global().await).await;
    let plan = async |app| {
        server.post("/changesets?plan=true", slow(app)).await.is(200).json()["plan"]["hash"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let hash = plan("new").await;
    assert_eq!(server.stored_app().await, "old");
    server.post(&format!("/changesets?plan={hash}"), slow("another")).await.is(412);
    server.put(SLOW, slow("meanwhile")).await.is(200);
    let outdated = server.post_once(&format!("/changesets?plan={hash}"), &slow("new"), "a").await;
    assert!(outdated.is(412).text().contains("ursactl apply --plan"));
    server
        .post(ROLLOUTS, json!({"waves": "east", "put": [slow("new")], "plan": hash}))
        .await
        .is(412);
    let path = format!("/changesets?plan={}", plan("new").await);
    for _ in 0..2 {
        server.post_once(&path, &slow("new"), "b").await.is(200);
    }
    assert_eq!(server.stored_app().await, "new");
}

#[tokio::test]
async fn only_a_generated_ca_is_rotated() {
    let (server, jane) = with_rules(json!([{"types": ["MeshTimeout"], "access": ["UPDATE"]}])).await;
    let server = prepared(server).await;
    let identity = |name: &str, bundled: Value| {
        let spec = json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": {"type": "Bundled", "bundled": bundled}});
        server.store(Kind::MeshIdentity, "default", name, &[], spec);
        format!("/meshes/default/meshidentities/{name}/_rotation")
    };
    let (own, generated) = (
        identity("own", json!({"ca": {}})),
        identity("id", json!({"autogenerate": {"enabled": true}})),
    );
    assert!(
        server
            .post(&own, Value::Null)
            .await
            .is(400)
            .text()
            .contains("docs/guides/manage-certificates.md")
    );
    jane.call(&server, Method::POST, &generated, &Value::Null).await.is(403);
    server.delete(&generated).await.is(409);
    assert!(
        server
            .post(&generated, json!({"without": ["north"]}))
            .await
            .is(400)
            .text()
            .contains("there is no zone")
    );
    let stored = async || server.admin_get("/meshes/default/carotations/id").await;
    server.post(&generated, json!({"dryRun": true})).await.is(200);
    stored().await.is(404);
    server.post(&generated, Value::Null).await.is(200);
    let first = stored().await.json()["spec"].clone();
    server.post(&generated, json!({"without": ["west"]})).await.is(200);
    assert_eq!(
        stored().await.json()["spec"],
        json!({"id": first["id"], "step": "Trust", "without": ["west"]})
    );
    assert_eq!(server.delete(&generated).await.is(200).json()["step"], "Aborted");
    server.post(&generated, Value::Null).await.is(200);
    assert_ne!(stored().await.json()["spec"]["id"], first["id"]);
}
