//! Tests writes that the Raft leader plans on a provisional view. That is the leader's local state, used without first confirming with a
//! quorum that it is the newest.

use super::*;
use crate::Info;
use parking_lot::Mutex;
use ursa_backend::{Backend, BoxFuture, Freshness, ProposeError, ProvisionalProposeError, Unavailable};
use ursa_state::{Applied, Catalog};

const PATH: &str = "/meshes/default/meshtrafficpermissions/p";

/// The outcome that the fake leader gives to a write that was planned on its local, unconfirmed view.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Committed,
    Deposed,
    /// The caller does not learn the outcome. The value says whether the proposal was committed.
    Unknown(bool),
}

/// A fake backend: a Raft node that believes it is the leader.
struct Leader {
    memory: Memory,
    /// The node's outdated view, if it has one.
    old: Option<Catalog>,
    outcome: Outcome,
    /// If set, a proposal that follows a read barrier (a linearizable read) fails with this error.
    later: Option<ProposeError>,
    /// A record of the backend calls, in order: `early` for a proposal that was planned on an unconfirmed view, `barrier` for a
    /// linearizable read, and `propose` for a normal proposal.
    seen: Mutex<Vec<&'static str>>,
}

impl Backend for Leader {
    fn catalog(&self, freshness: Freshness) -> BoxFuture<'_, Result<Catalog, Unavailable>> {
        if freshness == Freshness::Linearizable {
            self.seen.lock().push("barrier");
        }
        self.memory.catalog(freshness)
    }

    fn propose(&self, set: Changeset) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        self.seen.lock().push("propose");
        match self.later.clone() {
            Some(error) => Box::pin(std::future::ready(Err(error))),
            None => self.memory.propose(set),
        }
    }

    fn provisional(&self) -> BoxFuture<'_, Option<(Catalog, u64)>> {
        Box::pin(async { Some((self.old.clone().unwrap_or_else(|| self.memory.now()), 5)) })
    }

    fn propose_in(&self, term: u64, set: Changeset) -> BoxFuture<'_, Result<Applied, ProvisionalProposeError>> {
        assert_eq!(term, 5);
        self.seen.lock().push("early");
        Box::pin(async move {
            match self.outcome {
                Outcome::Committed => Ok(self.memory.propose(set).await?),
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
fn led(server: &Server, old: Option<Catalog>, outcome: Outcome) -> (Server, Arc<Leader>) {
    led_until(server, old, outcome, None)
}

/// As [`led`], but proposals after a read barrier fail with this error.
fn led_until(server: &Server, old: Option<Catalog>, outcome: Outcome, later: Option<ProposeError>) -> (Server, Arc<Leader>) {
    let leader = Arc::new(Leader {
        memory: server.memory.clone(),
        old,
        outcome,
        later,
        seen: Mutex::default(),
    });
    let info = Info {
        hostname: String::new(),
        version: String::new(),
        instance_id: String::new(),
        based_on_kuma: None,
    };
    let server = Server {
        router: router(Api::new(Site::Global, leader.clone(), info, Value::Null, Stages::default())),
        memory: server.memory.clone(),
        stages: Stages::default(),
        admin: server.admin.clone(),
    };
    (server, leader)
}

fn seen(leader: &Leader) -> Vec<&'static str> {
    std::mem::take(&mut leader.seen.lock())
}

#[tokio::test]
async fn a_leader_that_commits_asks_nobody_first() {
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
async fn routes_of_others_are_always_answered_on_the_newest() {
    let server = Server::global().await;
    let (late, leader) = led(&server, None, Outcome::Committed);
    let info = Info {
        hostname: String::new(),
        version: String::new(),
        instance_id: String::new(),
        based_on_kuma: None,
    };
    let more = crate::routes! { [] PUT "/more" => |_| async { crate::ok(&()) }, Reader; };
    let api = Api::new(Site::Global, leader.clone(), info, Value::Null, Stages::default());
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
async fn a_refusal_is_decided_on_the_newest() {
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
async fn a_leader_that_was_deposed_decides_again() {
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
async fn what_may_be_committed_is_neither_done_twice_nor_denied() {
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
    let away = Unavailable {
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
async fn a_token_that_was_revoked_meanwhile_writes_nothing() {
    let server = Server::global().await;
    let old = server.memory.now();
    let id = token_id(&server.admin);
    let list = json!({"type": "GlobalSecret", "name": "user-token-revocations", "data": base64(&id)});
    server.put("/global-secrets/user-token-revocations", list).await.is(201);
    let before = server.memory.fingerprint();
    let (late, _) = led(&server, Some(old), Outcome::Deposed);
    late.put(PATH, a_permission("default", "p")).await.is(401);
    late.delete(PATH).await.is(401);
    assert_eq!(server.memory.fingerprint(), before);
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
