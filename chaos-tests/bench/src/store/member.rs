//! A store member that has no REST API and generates its own load. It shows what a write costs a program that embeds the store.
//!
//! Configured by a JSON file ([`BenchMemberConfig`]). Serves `/ready`, `/status` and `POST /load`, in plaintext on loopback. It writes the same resources as the
//! API would, and as durably.
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
use ursa_runtime::{serve, tls};
use ursa_state::{Changeset, PutOp, RequestId, WriteOp, WritePrecondition};
use ursa_store::disk::RealDisk;
use ursa_store::{ClusterConfig, NodeTls, Store, StoreConfig};

use super::client::{BenchMemberEndpoint, MESH};
use super::load::{LoadMeasurement, LoadOperation, connect, run as run_load};

/// Time limit for the store to shut down.
const GRACE: Duration = Duration::from_secs(10);

/// How a member is started.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BenchMemberConfig {
    /// The member's ID, from 1.
    pub id: u64,
    /// The cluster address of every member, by ID.
    pub members: BTreeMap<u64, SocketAddr>,
    /// The address of the member's control API.
    pub control: SocketAddr,
    /// The member's data folder.
    pub data_dir: PathBuf,
    /// The folder with the member's certificate.
    pub pki: PathBuf,
}

/// A member's answer to `/status`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BenchMemberStatus {
    /// Whether the member is the leader and has a quorum.
    pub leads: bool,
}

/// The request body of `POST /load`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LoadRequest {
    /// Number of clients.
    pub clients: usize,
    /// The kind of call.
    pub work: LoadOperation,
    /// Duration of the measured period, in milliseconds. It does not include the warm-up.
    pub millis: u64,
}

/// Runs a store member with the configuration file `config`, until the process is told to stop.
///
/// # Errors
/// If a file cannot be read, an address is in use, or the store does not open.
pub async fn run(config: &Path) -> anyhow::Result<()> {
    let text = std::fs::read(config).with_context(|| format!("cannot read {}", config.display()))?;
    let config: BenchMemberConfig = serde_json::from_slice(&text).with_context(|| format!("{} is no member", config.display()))?;
    tls::install_provider();
    let pem = |name: &str| {
        let path = config.pki.join(name);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    let certificates = NodeTls {
        ca_pem: pem("ca.crt")?,
        cert_pem: pem("node.crt")?,
        key_pem: pem("node.key")?,
    };
    let own = config.members.get(&config.id).context("it is not among the members")?;
    let (peers, control) = (TcpListener::bind(own).await?, TcpListener::bind(config.control).await?);
    let members = config.members.iter().map(|(id, address)| (*id, address.to_string())).collect();
    let mut settings = StoreConfig::new(&config.data_dir, config.id);
    settings.cluster = Some(ClusterConfig::new(members, certificates));
    let tasks = TaskGroup::new();
    let store = Store::open(settings, Arc::new(RealDisk), &tasks).await?;
    store.serve_peers(peers, Router::new(), &tasks);
    let routes = Router::new()
        .route("/ready", get(ready))
        .route("/status", get(status))
        .route("/load", post(load))
        .with_state(store.clone());
    let owner = tasks.clone();
    tasks.spawn("control", TaskExitPolicy::Shutdown, |cancel| {
        serve::http(control, routes, serve::ListenerLimits::default(), owner, cancel)
    });
    let ended = tasks.run(GRACE).await;
    store.shutdown().await?;
    ended.exit()
}

async fn ready(State(store): State<Store>) -> Result<(), (StatusCode, String)> {
    match store.read().await {
        Ok(_) => Ok(()),
        Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
    }
}

async fn status(State(store): State<Store>) -> Json<BenchMemberStatus> {
    Json(BenchMemberStatus {
        leads: store.is_leader() && store.status().quorum,
    })
}

async fn load(State(store): State<Store>, Json(load): Json<LoadRequest>) -> Result<Json<LoadMeasurement>, (StatusCode, String)> {
    let made = async {
        put_mesh(&store).await?;
        let clients = connect(&[BenchMemberEndpoint::Store(store)], load.clients).await?;
        run_load(clients, load.work, Duration::from_millis(load.millis), || Ok(())).await
    };
    match made.await {
        Ok((outcome, ())) => Ok(Json(outcome)),
        Err(error) => Err((StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}"))),
    }
}

/// Creates the mesh into which the benchmark writes its secrets.
async fn put_mesh(store: &Store) -> anyhow::Result<()> {
    propose(store, ResourceKey::mesh_itself(MESH)?, serde_json::json!({}), None).await
}

/// Stores a secret of this name, as the API would.
///
/// # Errors
/// If the write was rejected, or its outcome is unknown.
pub(super) async fn put(store: &Store, name: &str, value: &Bytes) -> anyhow::Result<()> {
    let text = std::str::from_utf8(value).context("a value of the benchmark is base64")?;
    let owner = ResourceKey::mesh_itself(MESH)?;
    propose(store, secret(name)?, serde_json::json!({ "data": text }), Some(owner)).await
}

/// Reads a secret of this name, which must exist, linearizably.
///
/// # Errors
/// If the read fails, or the secret does not exist.
pub(super) async fn read(store: &Store, name: &str) -> anyhow::Result<()> {
    let view = store.read().await?;
    view.get(&secret(name)?).map(drop).with_context(|| format!("there is no {name}"))
}

fn secret(name: &str) -> anyhow::Result<ResourceKey> {
    Ok(ResourceKey::new(Kind::Secret, MESH, name)?)
}

async fn propose(store: &Store, key: ResourceKey, spec: serde_json::Value, owner: Option<ResourceKey>) -> anyhow::Result<()> {
    let put = WriteOp::Put(PutOp {
        key,
        labels: ursa_model::Labels::new(),
        spec,
        status: None,
        owner,
        expect: WritePrecondition::Any,
    });
    let id = RequestId(uuid::Uuid::new_v4().as_u128());
    store.propose(Changeset::atomic(id, Timestamp::now(), vec![put])).await?;
    Ok(())
}
