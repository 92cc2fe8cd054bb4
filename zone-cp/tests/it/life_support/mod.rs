//! Test support: a zone control plane that can be restarted on its store, real proxies, and open-loop traffic between them, without retries.
#![allow(dead_code, reason = "each test file uses a part")]

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use axum::Router;
use serde_json::{Value, json};
use tempfile::TempDir;
use time::OffsetDateTime;
use tokio::net::TcpListener;
use ursa_model::{Kind, kind::secret::Secret};
use ursa_pki::token::{self, DataplaneClaims, SigningKey};
use ursa_runtime::tls::{self, ServerTls};
use ursa_state::ObservedStateStore;
use ursa_sync::quotas::QuotaGrantor;
use ursa_test_kit::{network, wait};

use crate::common::{MESH, MemoryStore, put};

mod control_plane;
mod ending;
pub mod http;
mod proxies;
mod traffic;

use control_plane::RunningControlPlane;
use ending::ZoneAtRestAssertions;
use http::{PlainHttpConnection, PlainHttpResponse};
pub use proxies::RunningSidecar;
pub use traffic::{TrafficGenerator, TrafficOutcome};

const ZONE: &str = "west";

/// A test zone. It keeps its store, keys and addresses across restarts of its control plane.
pub struct RestartableZone {
    pub dir: TempDir,
    pub store: MemoryStore,
    pub observed: ObservedStateStore,
    key: SigningKey,
    tls: ServerTls,
    envoy: PathBuf,
    subnet: network::LoopbackSubnet,
    /// The host name or address that proxies use for the control plane.
    host: String,
    pub address: SocketAddr,
    /// The mock global control plane that counts the zone's rate limits.
    quotas: Option<Arc<dyn QuotaGrantor>>,
    pub plane: Option<RunningControlPlane>,
    pub end: Arc<ZoneAtRestAssertions>,
}

impl RestartableZone {
    /// Starts a zone in which every workload has an identity and may call every other workload.
    /// There are no retries. Certificates are valid for `expiry`.
    pub async fn start(envoy: PathBuf, expiry: &str) -> Self {
        Self::start_as(envoy, expiry, None, None).await
    }

    /// Starts a zone that shares its rate limits through `quotas`.
    pub async fn start_with_quotas(envoy: PathBuf, quotas: Arc<dyn QuotaGrantor>) -> Self {
        Self::start_as(envoy, "24h", None, Some(quotas)).await
    }

    /// Starts a zone. `named` optionally gives the host name of the control plane and the IP address on which the control plane listens.
    pub async fn start_as(envoy: PathBuf, expiry: &str, named: Option<(&str, IpAddr)>, quotas: Option<Arc<dyn QuotaGrantor>>) -> Self {
        tls::install_provider();
        let subnet = network::next_subnet();
        let dir = tempfile::Builder::new().prefix("ursa-life-").tempdir().unwrap();
        let own = subnet.host(1).to_string();
        let (host, ip) = named.unwrap_or_else(|| (own.as_str(), own.parse().unwrap()));
        let address = SocketAddr::new(ip, network::next_port());
        let tls = ServerTls::load_or_create(&dir.path().join("tls"), &[host.to_owned()]).unwrap();
        let key = SigningKey::generate().unwrap();
        let secret = serde_json::to_value(Secret::of(key.private_pem().as_bytes())).unwrap();
        let identity = json!({
            "selector": {"dataplane": {"matchLabels": {}}},
            "spiffeID": {"trustDomain": "{{ .Mesh }}.{{ .Zone }}.mesh.local", "path": "/workload/{{ .Workload }}"},
            "provider": {"type": "Bundled", "bundled": {"meshTrustCreation": "Enabled", "insecureAllowSelfSigned": true,
                "autogenerate": {"enabled": true}, "certificateParameters": {"expiry": expiry}}}});
        let permission = json!({"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default.west.mesh.local/workload"}}]}}]});
        let store = MemoryStore::new();
        store.put(vec![
            put(Kind::Mesh, "", MESH, &[], json!({})),
            put(Kind::Secret, MESH, "dataplane-token-signing-key-default-1", &[], secret),
            put(Kind::MeshIdentity, MESH, "identity", &[], identity),
            put(Kind::MeshTrafficPermission, MESH, "allow", &[], permission),
        ]);
        let mut life = Self {
            dir,
            store,
            observed: ObservedStateStore::default(),
            key,
            tls,
            envoy,
            host: host.to_owned(),
            subnet,
            address,
            quotas,
            plane: None,
            end: Arc::default(),
        };
        life.start_plane().await;
        life
    }

    /// Waits for a condition on the store.
    pub async fn wait(&self, what: &str, f: impl Fn(&ursa_state::StoreView) -> bool) {
        let mut views = self.store.subscribe();
        wait::within(what, views.wait_for(|v| f(v))).await.unwrap();
    }

    pub fn ip(&self, host: u8) -> String {
        self.subnet.host(host).to_string()
    }

    pub fn token(&self, name: &str, workload: &str) -> String {
        self.token_with(name, workload, &[])
    }

    /// Issues a dataplane token. Each tag named in the `enabled` parameter gets the value `"enabled"` in the token. Such tags allow the
    /// proxy to be a zone ingress or egress.
    fn token_with(&self, name: &str, workload: &str, enabled: &[&str]) -> String {
        let tags = enabled.iter().map(|label| ((*label).to_owned(), vec!["enabled".to_owned()]));
        let claims = DataplaneClaims {
            name: name.into(),
            mesh: MESH.into(),
            workload: workload.into(),
            tags: tags.collect(),
            ..DataplaneClaims::default()
        };
        token::issue(&self.key, "1", &claims, Duration::from_secs(3600), OffsetDateTime::now_utc())
            .unwrap()
            .token
    }
}

impl Drop for RestartableZone {
    fn drop(&mut self) {
        self.end.assert_before(None, |_| ());
    }
}

/// Port of every application.
pub const APPLICATION: u16 = 18080;
/// Port of every inbound.
pub const INBOUND: u16 = 8080;

/// An application that answers with its name, for as long as the test runs.
pub async fn application(name: &str, at: SocketAddr) {
    let listener = TcpListener::bind(at).await.unwrap();
    let name: Arc<str> = name.into();
    let answer = move || {
        let name = name.clone();
        async move { name.to_string() }
    };
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
}

/// Sends one request over a new connection. Returns the name of the instance that answered.
pub async fn ask(address: SocketAddr) -> Result<String, String> {
    named(PlainHttpConnection::open(address).await?.get().await)
}

fn named(answer: Result<PlainHttpResponse, String>) -> Result<String, String> {
    let answer = answer?;
    match answer.status {
        200 => Ok(answer.body),
        status => Err(format!("{status} {:?}", answer.body)),
    }
}

/// Repeats a request until this instance answers.
pub async fn until_answered_by(address: SocketAddr, name: &str) {
    let is_named = |answer: &Result<String, String>| answer.as_deref() == Ok(name);
    wait::for_state(&format!("an answer of {name}"), async || ask(address).await, is_named)
        .await
        .unwrap();
}

/// A resource's spec as stored.
pub fn stored(store: &MemoryStore, kind: Kind, name: &str) -> Option<Value> {
    store
        .view()
        .list(kind)
        .find(|r| r.name() == name)
        .map(|r| serde_json::to_value(r.as_ref()).unwrap())
}
