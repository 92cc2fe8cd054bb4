//! Tests of the router over a backend in memory, one request at a time.

use std::{sync::Arc, time::Duration};

use axum::{Router, body::Body};
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::sync::OnceCell;
use tower::ServiceExt;
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_pki::token::{self, SigningKey, TokenClaims, TokenSecretFamily, UserClaims};
use ursa_runtime::PropagationLog;
use ursa_state::{Changeset, PutOp, RequestId, StoreCommand, WriteOp};
use uuid::Uuid;

use crate::{ApiContext, EnrolmentEndpoint, ServerInfo, oidc::OidcVerifier, router, testing::MemoryBackend};
use ursa_backend::{ControlPlaneMode, bootstrap, keys};

mod auth;
mod bad_calls;
mod bad_documents;
mod changesets;
mod connected;
mod drains;
mod early;
mod edge;
mod enrolments;
mod events;
mod gui;
mod hazards;
mod history;
mod inspect;
mod logins;
mod openapi;
mod ownership;
mod pages;
mod parameters;
mod production;
mod random;
mod resources;
mod revocations;
mod roles;
mod rollback;
mod rollouts;
mod system;
mod table;
mod traffic;
mod validation;
mod warnings;
mod watch;
mod widening;
mod writes;
mod written;
mod zone_keys;

/// A control plane in memory.
struct Server {
    router: Router,
    memory: MemoryBackend,
    stages: PropagationLog,
    admin: String,
}

/// The response to a test request.
#[derive(Debug)]
struct Got {
    status: StatusCode,
    headers: HeaderMap,
    bytes: Vec<u8>,
}

impl Got {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.bytes).unwrap_or_else(|e| panic!("{e}: {:?}", String::from_utf8_lossy(&self.bytes)))
    }

    fn text(&self) -> String {
        String::from_utf8(self.bytes.clone()).unwrap()
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |v| v.to_str().unwrap())
    }

    fn revision(&self) -> u64 {
        self.header("ursa-revision").parse().unwrap()
    }

    #[track_caller]
    fn is(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.bytes));
        self
    }
}

fn zone_site(federated: bool) -> ControlPlaneMode {
    ControlPlaneMode::Zone {
        name: "west".parse().unwrap(),
        federated,
    }
}

/// Cached backends with the default resources, each with its administrator's token. Tests copy them. `GLOBAL` is for a global control
/// plane, `FEDERATED` for a federated zone.
static GLOBAL: OnceCell<(MemoryBackend, String)> = OnceCell::const_new();
static FEDERATED: OnceCell<(MemoryBackend, String)> = OnceCell::const_new();

async fn bootstrapped(site: &ControlPlaneMode) -> (MemoryBackend, String) {
    let memory = MemoryBackend::new(site);
    let made = bootstrap::ensure_defaults(&memory, site, &bootstrap::BootstrapOptions::default())
        .await
        .unwrap();
    (memory, made.admin_token.unwrap())
}

/// Like [`bootstrapped`], but the processes of one nextest run share the result through a file, because making RSA keys is slow.
async fn bootstrapped_once(name: &str, site: &ControlPlaneMode) -> (MemoryBackend, String) {
    let Ok(run) = std::env::var("NEXTEST_RUN_ID") else {
        return bootstrapped(site).await;
    };
    let path = std::env::current_exe().unwrap().with_extension(format!("{name}-defaults"));
    if let Some(snapshot) = std::fs::read(&path).unwrap_or_default().strip_prefix(run.as_bytes()) {
        let memory = MemoryBackend::from_snapshot(site, snapshot);
        let token = bootstrap::admin_token_in(&memory.now().durable).unwrap();
        return (memory, token);
    }
    let (memory, token) = bootstrapped(site).await;
    let content = [run.into_bytes(), memory.snapshot()].concat();
    ursa_runtime::fs::write_atomic(&path, &content, ursa_runtime::fs::PRIVATE).unwrap();
    (memory, token)
}

impl Server {
    async fn global() -> Self {
        let (memory, admin) = GLOBAL.get_or_init(|| bootstrapped_once("global", &ControlPlaneMode::Global)).await;
        Self::over(ControlPlaneMode::Global, memory.fork(), admin.clone())
    }

    /// A federated zone that has received the mesh `default` and its signing key.
    async fn zone() -> Self {
        let site = zone_site(true);
        let (memory, admin) = FEDERATED.get_or_init(|| bootstrapped_once("zone", &site)).await;
        let server = Self::over(site, memory.fork(), admin.clone());
        server.store(Kind::Mesh, "", "default", &[("kuma.io/origin", "global")], json!({}));
        let global = GLOBAL
            .get_or_init(|| bootstrapped_once("global", &ControlPlaneMode::Global))
            .await
            .0
            .now();
        let key = global
            .get(&ResourceKey::new(Kind::Secret, "default", "dataplane-token-signing-key-default-1").unwrap())
            .unwrap()
            .clone();
        server.store(
            Kind::Secret,
            "default",
            key.name(),
            &[("kuma.io/origin", "global")],
            key.spec.to_value(),
        );
        server
    }

    fn over(site: ControlPlaneMode, memory: MemoryBackend, admin: String) -> Self {
        Self::with_logins(site, memory, admin, None)
    }

    fn with_logins(site: ControlPlaneMode, memory: MemoryBackend, admin: String, provider: Option<OidcVerifier>) -> Self {
        let info = ServerInfo {
            hostname: "h".into(),
            version: ServerInfo::DEFAULT_VERSION.into(),
            instance_id: "i-1".into(),
            based_on_kuma: None,
        };
        let stages = PropagationLog::default();
        let config = json!({"store": {"data_dir": "/x"}, "password": "*****"});
        let mut api = ApiContext::new(site, Arc::new(memory.clone()), info, config, stages.clone());
        api.entrance = Some(EnrolmentEndpoint {
            ca_pem: "a CA".into(),
            port: 5685,
        });
        api.provider = provider;
        api.gui = gui::FILES;
        Self {
            router: router(api),
            memory,
            stages,
            admin,
        }
    }

    /// Stores a resource directly, bypassing the API, as zone sync does.
    fn store(&self, kind: Kind, mesh: &str, name: &str, labels: &[(&str, &str)], spec: Value) {
        let put = PutOp {
            key: ResourceKey::new(kind, mesh, name).unwrap(),
            labels: labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            spec,
            status: None,
            owner: None,
            expect: Default::default(),
        };
        let set = Changeset::atomic(
            RequestId(Uuid::new_v4().as_u128()),
            Timestamp(1_700_000_000_000),
            vec![WriteOp::Put(put)],
        );
        assert!(self.memory.apply(&StoreCommand::Change(set)).rejected.is_none());
    }

    async fn send(&self, request: Request<Body>) -> Got {
        let response = self.router.clone().oneshot(request).await.unwrap();
        let (parts, body) = response.into_parts();
        Got {
            status: parts.status,
            headers: parts.headers,
            bytes: body.collect().await.unwrap().to_bytes().into(),
        }
    }

    /// The `Authorization` header of a user without roles, who may only read.
    fn reader(&self) -> String {
        // Signing is slow. Servers with the same administrator's token have the same key.
        static READERS: parking_lot::Mutex<std::collections::BTreeMap<String, String>> =
            parking_lot::Mutex::new(std::collections::BTreeMap::new());
        let sign = || format!("Bearer {}", self.user_token("reader", &[]));
        READERS.lock().entry(self.admin.clone()).or_insert_with(sign).clone()
    }

    /// Begins a GET of a user without roles.
    fn read(&self, path: &str) -> http::request::Builder {
        Request::get(path).header(header::AUTHORIZATION, self.reader())
    }

    /// A request of a user without roles.
    async fn get(&self, path: &str) -> Got {
        self.send(self.read(path).body(Body::empty()).unwrap()).await
    }

    /// Switches on `login.anonymous_reads`.
    fn with_anonymous_reads(self) -> Self {
        let info = ServerInfo {
            hostname: "h".into(),
            version: ServerInfo::DEFAULT_VERSION.into(),
            instance_id: "i-1".into(),
            based_on_kuma: None,
        };
        let backend = Arc::new(self.memory.clone());
        let mut api = ApiContext::new(ControlPlaneMode::Global, backend, info, json!({}), self.stages.clone());
        api.access.anonymous_reads = true;
        let router = router(api);
        Self { router, ..self }
    }

    /// A request of the administrator.
    async fn admin(&self, method: Method, path: &str, body: &Value) -> Got {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::AUTHORIZATION, format!("Bearer {}", self.admin))
            .header(header::CONTENT_TYPE, "application/json");
        let body = if body.is_null() {
            Body::empty()
        } else {
            Body::from(body.to_string())
        };
        self.send(request.body(body).unwrap()).await
    }

    async fn put(&self, path: &str, body: Value) -> Got {
        self.admin(Method::PUT, path, &body).await
    }

    async fn delete(&self, path: &str) -> Got {
        self.admin(Method::DELETE, path, &Value::Null).await
    }

    async fn post(&self, path: &str, body: Value) -> Got {
        self.admin(Method::POST, path, &body).await
    }

    async fn admin_get(&self, path: &str) -> Got {
        self.admin(Method::GET, path, &Value::Null).await
    }

    /// The key that signs tokens of a family.
    fn key(&self, family: &TokenSecretFamily) -> (String, SigningKey) {
        let secrets = keys::of_family(&self.memory.now(), family, "default");
        family.signing_key(keys::named(&secrets)).unwrap()
    }

    fn user_token(&self, name: &str, groups: &[&str]) -> String {
        let claims = UserClaims {
            name: name.into(),
            groups: groups.iter().map(|g| (*g).to_owned()).collect(),
        };
        self.sign(&TokenSecretFamily::user(), &claims, OffsetDateTime::now_utc())
    }

    /// Signs a token that is valid for one hour from `at`. Dataplane tokens use the key of the mesh `default`.
    fn sign<C: TokenClaims>(&self, family: &TokenSecretFamily, claims: &C, at: OffsetDateTime) -> String {
        let (id, key) = self.key(family);
        token::issue(&key, &id, claims, Duration::from_secs(3600), at).unwrap().token
    }
}

fn a_permission(mesh: &str, name: &str) -> Value {
    json!({
        "type": "MeshTrafficPermission", "mesh": mesh, "name": name,
        "spec": {"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default/"}}]}}]},
    })
}

fn a_dataplane(name: &str) -> Value {
    json!({
        "type": "Dataplane", "mesh": "default", "name": name,
        "networking": {"address": "127.0.2.10", "inbound": [{"port": 8080, "servicePort": 18080, "name": "http", "protocol": "http"}]},
    })
}
