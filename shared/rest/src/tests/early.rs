//! Tests writes that a node plans on a provisional view. That is the node's local state, used without first confirming with a
//! quorum that it is the newest.

use super::*;
use crate::ServerInfo;
use parking_lot::Mutex;
use ursa_backend::{ApiBackend, BoxFuture, ProposeError, ProvisionalProposeError, ReadFreshness, StoreUnavailable};
use ursa_state::{ApplyOutcome, CommitCondition, ResourceCatalog};

const PATH: &str = "/meshes/default/meshtrafficpermissions/p";
/// The basis of the fake node's provisional view.
const FIRST: CommitCondition = CommitCondition::Follower { revision: 1 };

/// The outcome that the fake leader gives to a write that was planned on its local, unconfirmed view.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Committed,
    Deposed,
    /// The leader refuses the node's first view as outdated, and commits the second proposal.
    Behind,
    /// The caller does not learn the outcome. The value says whether the proposal was committed.
    Unknown(bool),
}

/// A fake backend: a Raft node that believes it is the leader.
struct Leader {
    memory: MemoryBackend,
    /// The node's outdated view, if it has one.
    old: Option<ResourceCatalog>,
    outcome: Outcome,
    /// If set, a proposal that follows a read barrier (a linearizable read) fails with this error.
    later: Option<ProposeError>,
    /// A record of the backend calls, in order: `early` for a proposal that was planned on an unconfirmed view, `barrier` for a
    /// linearizable read, and `propose` for a normal proposal.
    seen: Mutex<Vec<&'static str>>,
}

impl ApiBackend for Leader {
    fn catalog(&self, freshness: ReadFreshness) -> BoxFuture<'_, Result<ResourceCatalog, StoreUnavailable>> {
        if freshness == ReadFreshness::Linearizable {
            self.seen.lock().push("barrier");
        }
        self.memory.catalog(freshness)
    }

    fn propose(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ProposeError>> {
        self.seen.lock().push("propose");
        match self.later.clone() {
            Some(error) => Box::pin(std::future::ready(Err(error))),
            None => self.memory.propose(set),
        }
    }

    fn provisional(&self) -> BoxFuture<'_, Option<(ResourceCatalog, CommitCondition)>> {
        Box::pin(async { Some((self.old.clone().unwrap_or_else(|| self.memory.now()), FIRST)) })
    }

    fn propose_on(&self, basis: CommitCondition, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ProvisionalProposeError>> {
        self.seen.lock().push("early");
        Box::pin(async move {
            match self.outcome {
                Outcome::Behind if basis == FIRST => Err(ProvisionalProposeError::Behind(CommitCondition::CaughtUp { term: 5 })),
                Outcome::Committed | Outcome::Behind => Ok(self.memory.propose(set).await?),
                Outcome::Deposed => Err(ProvisionalProposeError::Deposed),
                Outcome::Unknown(committed) => {
                    if committed {
                        self.memory.propose(set).await?;
                    }
                    Err(ProvisionalProposeError::OutcomeUnknown)
                }
            }
        })
    }
}

/// A server with the state of `server`, on a node that is the leader or believes it is.
fn led(server: &Server, old: Option<ResourceCatalog>, outcome: Outcome) -> (Server, Arc<Leader>) {
    led_until(server, old, outcome, None)
}

/// As [`led`], but proposals after a read barrier fail with this error.
fn led_until(server: &Server, old: Option<ResourceCatalog>, outcome: Outcome, later: Option<ProposeError>) -> (Server, Arc<Leader>) {
    let leader = Arc::new(Leader {
        memory: server.memory.clone(),
        old,
        outcome,
        later,
        seen: Mutex::default(),
    });
    let info = ServerInfo {
        hostname: String::new(),
        version: String::new(),
        instance_id: String::new(),
        based_on_kuma: None,
    };
    let server = Server {
        router: router(ApiContext::new(
            ControlPlaneMode::Global,
            leader.clone(),
            info,
            Value::Null,
            PropagationLog::default(),
        )),
        memory: server.memory.clone(),
        stages: PropagationLog::default(),
        admin: server.admin.clone(),
    };
    (server, leader)
}

fn seen(leader: &Leader) -> Vec<&'static str> {
    std::mem::take(&mut leader.seen.lock())
}

#[tokio::test]
async fn single_write_at_the_leader_skips_the_read_barrier() {
    let server = Server::global().await;
    let (server, leader) = led(&server, None, Outcome::Committed);
    server.put(PATH, a_permission("default", "p")).await.is(201);
    server.put(PATH, a_permission("default", "p")).await.is(200);
    server.delete(PATH).await.is(200);
    assert_eq!(seen(&leader), ["early", "early", "early"]);
    // Only a write of a single resource may skip the read barrier (the leader's check with a quorum). A GET must not skip it.
    server.get(PATH).await.is(404);
    assert_eq!(seen(&leader), ["barrier"]);
}

#[tokio::test]
async fn added_routes_always_use_the_read_barrier() {
    let server = Server::global().await;
    let (late, leader) = led(&server, None, Outcome::Committed);
    let info = ServerInfo {
        hostname: String::new(),
        version: String::new(),
        instance_id: String::new(),
        based_on_kuma: None,
    };
    let more = crate::routes! { [] PUT "/more" => |_| async { crate::ok(&()) }, Reader; };
    let api = ApiContext::new(
        ControlPlaneMode::Global,
        leader.clone(),
        info,
        Value::Null,
        PropagationLog::default(),
    );
    let with_more = Server {
        router: crate::router_with(api, more),
        ..late
    };
    with_more.put("/more", json!({})).await.is(200);
    assert_eq!(seen(&leader), ["barrier"]);
    with_more.delete("/more").await.is(405);
    assert_eq!(seen(&leader), ["barrier"]);
    with_more.put(PATH, a_permission("default", "p")).await.is(201);
    assert_eq!(seen(&leader), ["early"]);
}

#[tokio::test]
async fn rejection_is_rechecked_on_the_newest_view() {
    let server = Server::global().await;
    let old = server.memory.now();
    server.put("/meshes/new", json!({"type": "Mesh", "name": "new"})).await.is(201);
    server.put(PATH, a_permission("default", "p")).await.is(201);
    let now = server.memory.now();
    let (server, leader) = led(&server, Some(old), Outcome::Committed);
    // The leader's outdated view has neither the mesh `new` nor the resource at `PATH`. Both requests must still succeed.
    let path = "/meshes/new/meshtrafficpermissions/q";
    server.put(path, a_permission("new", "q")).await.is(201);
    assert_eq!(seen(&leader), ["barrier", "propose"]);
    server.delete(PATH).await.is(200);
    assert_eq!(seen(&leader), ["barrier", "propose"]);
    // The 404 is confirmed on the newest view, so the response must carry the revision of that view, not of the outdated one.
    let got = server.delete(PATH).await.is(404);
    assert_eq!(got.revision(), server.memory.now().durable.revision());
    assert!(got.revision() > now.durable.revision());
    assert_eq!(seen(&leader), ["barrier"]);
}

#[tokio::test]
async fn deposed_leader_replans_the_write_after_a_barrier() {
    let server = Server::global().await;
    server.put(PATH, a_permission("default", "p")).await.is(201);
    let old = server.memory.now();
    server.delete(PATH).await.is(200);
    server.put("/meshes/gone", json!({"type": "Mesh", "name": "gone"})).await.is(201);
    let with_mesh = server.memory.now();
    server.delete("/meshes/gone").await.is(200);
    let (late, leader) = led(&server, Some(old), Outcome::Deposed);
    late.delete(PATH).await.is(404);
    assert_eq!(seen(&leader), ["early", "barrier"]);
    let created = late.put(PATH, a_permission("default", "p")).await.is(201);
    assert_eq!(created.revision(), server.memory.now().durable.revision());
    assert_eq!(seen(&leader), ["early", "barrier", "propose"]);
    let (late, _) = led(&server, Some(with_mesh), Outcome::Deposed);
    let path = "/meshes/gone/meshtrafficpermissions/q";
    late.put(path, a_permission("gone", "q")).await.is(404);
}

#[tokio::test]
async fn write_with_unknown_outcome_is_neither_duplicated_nor_failed() {
    for committed in [false, true] {
        let server = Server::global().await;
        let (late, leader) = led(&server, None, Outcome::Unknown(committed));
        let before = late.memory.now().durable.revision();
        late.put(PATH, a_permission("default", "p")).await.is(201);
        assert_eq!(seen(&leader), ["early", "barrier", "propose"]);
        let created = late.memory.now();
        assert_eq!(created.durable.get(&key()).unwrap().version, 1, "{committed}");
        assert!(created.durable.revision() > before);
        // The first delete was committed, so the second attempt finds nothing. The response must still be a success.
        late.delete(PATH).await.is(200);
        assert_eq!(seen(&leader), ["early", "barrier", "propose"]);
        assert!(late.memory.now().get(&key()).is_none());
    }
    // The first proposal was committed, so the write succeeds even if the second proposal fails or the nodes are unreachable.
    let away = StoreUnavailable {
        reason: "away",
        leader: None,
    };
    let failures = [
        (ProposeError::NoSpace("full".to_owned()), 507),
        (ProposeError::Unavailable(away), 503),
        (ProposeError::Unknown, 504),
    ];
    for (later, status) in failures {
        let server = Server::global().await;
        let (late, _) = led_until(&server, None, Outcome::Unknown(true), Some(later.clone()));
        late.put(PATH, a_permission("default", "p")).await.is(504);
        assert!(late.memory.now().get(&key()).is_some(), "{later}");
        let (never, _) = led_until(&server, None, Outcome::Deposed, Some(later));
        never.put(PATH, a_permission("default", "p")).await.is(status);
    }
    // The write may have been committed before its mesh was deleted. So the only correct response is 504, outcome unknown.
    let server = Server::global().await;
    server.put("/meshes/m", json!({"type": "Mesh", "name": "m"})).await.is(201);
    let old = server.memory.now();
    server.delete("/meshes/m").await.is(200);
    let (late, _) = led(&server, Some(old), Outcome::Unknown(false));
    let path = "/meshes/m/meshtrafficpermissions/q";
    late.put(path, a_permission("m", "q")).await.is(504);
}

#[tokio::test]
async fn write_with_a_concurrently_revoked_token_changes_nothing() {
    let server = Server::global().await;
    let old = server.memory.now();
    let id = token_id(&server.admin);
    let list = json!({"type": "GlobalSecret", "name": "user-token-revocations", "data": base64(&id)});
    server.put("/global-secrets/user-token-revocations", list).await.is(201);
    let before = server.memory.fingerprint();
    for outcome in [Outcome::Deposed, Outcome::Behind] {
        let (late, _) = led(&server, Some(old.clone()), outcome);
        late.put(PATH, a_permission("default", "p")).await.is(401);
        late.delete(PATH).await.is(401);
        assert_eq!(server.memory.fingerprint(), before);
    }
}

#[tokio::test]
async fn follower_that_was_behind_plans_again_without_a_barrier() {
    let server = Server::global().await;
    let old = server.memory.now();
    server.put(PATH, a_permission("default", "p")).await.is(201);
    let (late, follower) = led(&server, Some(old), Outcome::Behind);
    // The first plan would have created the resource.
    late.put(PATH, a_permission("default", "p")).await.is(200);
    assert_eq!(seen(&follower), ["early", "early"]);
}

#[tokio::test]
async fn conditional_write_that_loses_a_race_changes_nothing_and_gets_the_new_tag() {
    let server = Server::global().await;
    let (absent, mut body) = (server.memory.now(), a_permission("default", "p"));
    server.put(PATH, body.clone()).await.is(201);
    let (read, tag) = (server.memory.now(), server.get(PATH).await.header("etag").to_owned());
    body["labels"] = json!({"by": "another"});
    server.put(PATH, body.clone()).await.is(200);
    let (newest, before) = (
        server.get(PATH).await.header("etag").to_owned(),
        server.memory.now().durable.revision(),
    );
    body["labels"] = json!({"by": "me"});
    // Each write is planned on a view from before the other write, and committed after it. The last one has the newest view.
    for (old, method, condition) in [
        (Some(read.clone()), Method::PUT, ("if-match", tag.as_str())),
        (Some(read), Method::DELETE, ("if-match", &tag)),
        (Some(absent), Method::PUT, ("if-none-match", "*")),
        (None, Method::PUT, ("if-match", &tag)),
    ] {
        let (late, _) = led(&server, old, Outcome::Committed);
        let request = Request::builder().method(method).uri(PATH).header(condition.0, condition.1);
        let request = request.header(header::AUTHORIZATION, format!("Bearer {}", server.admin));
        let request = request
            .header(header::CONTENT_TYPE, "application/json")
            .body(Body::from(body.to_string()));
        assert_eq!(late.send(request.unwrap()).await.is(412).header("etag"), newest);
        assert_eq!(server.memory.now().durable.revision(), before);
    }
}

#[tokio::test]
async fn roles_are_checked_against_the_newest_view() {
    let (server, jane) = super::roles::with_rules(json!([{"types": ["MeshTrafficPermission"], "access": ["CREATE", "UPDATE"]}])).await;
    let (with_role, body) = (server.memory.now(), a_permission("default", "p"));
    let binding = server.admin_get("/access-role-bindings/shop").await.is(200).json();
    server.delete("/access-role-bindings/shop").await.is(200);
    let without_role = server.memory.now();
    let (late, _) = led(&server, Some(with_role), Outcome::Behind);
    jane.call(&late, Method::PUT, PATH, &body).await.is(403);
    assert!(server.memory.now().get(&key()).is_none());

    server.put("/access-role-bindings/shop", binding).await.is(201);
    let (late, _) = led(&server, Some(without_role), Outcome::Behind);
    jane.call(&late, Method::PUT, PATH, &body).await.is(201);
}

fn key() -> ResourceKey {
    ResourceKey::new(Kind::MeshTrafficPermission, "default", "p").unwrap()
}

fn base64(text: &str) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(text)
}

/// The `jti` of a token.
fn token_id(token: &str) -> String {
    use base64::Engine as _;
    let claims = token.split('.').nth(1).unwrap();
    let claims = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(claims).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    claims["jti"].as_str().unwrap().to_owned()
}
