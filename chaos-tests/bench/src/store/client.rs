//! A client of one cluster member. It offers the same two calls for Ursa and for etcd: store a value, and read a value.
//!
//! Each client has its own connection and makes one call at a time. Nothing is retried.
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use tokio::time::Instant;
use ursa_harness::client::{HttpTarget, TestHttpConnection, TlsTrustRoots};
use ursa_store::Store;

use super::etcd_api::EtcdApi;
use super::member;

/// The mesh whose secrets the benchmark writes.
pub const MESH: &str = "default";

/// How to reach one member.
#[derive(Clone, Debug)]
pub enum BenchMemberEndpoint {
    /// Our REST API over TLS, as the administrator.
    Rest {
        /// The address of the member's API.
        address: SocketAddr,
        /// The CA of the member's certificate.
        trust: TlsTrustRoots,
        /// A token that may write.
        token: Arc<str>,
    },
    /// etcd's gRPC API over TLS.
    Etcd {
        /// The address of the member's API.
        address: SocketAddr,
        /// The CA of the member's certificate.
        ca_file: PathBuf,
    },
    /// Our store, in this process.
    Store(Store),
}

/// A connection to one member, which stores or reads one value at a time.
#[derive(Debug)]
pub enum KeyValueClient {
    /// A client of the REST API, over HTTP/1.1.
    Rest {
        /// The server.
        target: HttpTarget,
        /// The value of the `Authorization` header.
        bearer: String,
        /// The connection. `None` after a failed call: the next call opens a new one.
        conn: Option<TestHttpConnection>,
    },
    /// A client of etcd's gRPC API.
    Etcd(EtcdApi),
    /// Direct calls to a store in this process.
    Store(Store),
}

impl KeyValueClient {
    /// Connects to a member.
    ///
    /// # Errors
    /// If the member cannot be reached.
    pub async fn open(endpoint: &BenchMemberEndpoint) -> anyhow::Result<Self> {
        Ok(match endpoint {
            BenchMemberEndpoint::Rest { address, trust, token } => {
                let target = HttpTarget::Tls(*address, trust.clone());
                Self::Rest {
                    conn: Some(TestHttpConnection::open(&target).await?),
                    target,
                    bearer: format!("Bearer {token}"),
                }
            }
            BenchMemberEndpoint::Etcd { address, ca_file } => Self::Etcd(EtcdApi::connect(*address, ca_file).await?),
            BenchMemberEndpoint::Store(store) => Self::Store(store.clone()),
        })
    }

    /// Stores `value` under key number `key`.
    ///
    /// # Errors
    /// If the write was rejected, or its outcome is unknown.
    pub async fn put(&mut self, key: u64, value: Bytes) -> anyhow::Result<()> {
        match self {
            Self::Etcd(api) => Ok(api.put(etcd_key(key), value).await?),
            Self::Store(store) => member::put(store, &name(key), &value).await,
            Self::Rest { .. } => {
                let text = std::str::from_utf8(&value).context("a value of the benchmark is base64")?;
                let name = name(key);
                let body = format!(r#"{{"type":"Secret","mesh":"{MESH}","name":"{name}","data":"{text}"}}"#);
                self.rest(Method::PUT, key, body.into()).await.map(drop)
            }
        }
    }

    /// Reads the value of key number `key` with a linearizable read. The key must exist.
    ///
    /// # Errors
    /// If the read fails, or the key does not exist.
    pub async fn get(&mut self, key: u64) -> anyhow::Result<()> {
        match self {
            Self::Etcd(api) => {
                let found = api.get(etcd_key(key)).await?;
                found.map(drop).with_context(|| format!("etcd has no key {key}"))
            }
            Self::Store(store) => member::read(store, &name(key)).await,
            Self::Rest { .. } => self.rest(Method::GET, key, Bytes::new()).await.map(drop),
        }
    }

    async fn rest(&mut self, method: Method, key: u64, body: Bytes) -> anyhow::Result<Bytes> {
        let Self::Rest { target, bearer, conn } = self else {
            anyhow::bail!("this is no client of the REST API")
        };
        let request = Request::builder()
            .method(method)
            .uri(format!("/meshes/{MESH}/secrets/{}", name(key)))
            .header(header::HOST, target.authority())
            .header(header::AUTHORIZATION, bearer.as_str())
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;
        // Take the connection out while it is in use, so that a failed or cancelled call does not leave a half-read connection
        // for the next one.
        let mut open = match conn.take() {
            Some(open) => open,
            None => TestHttpConnection::open(target).await?,
        };
        let answer = open.send(Instant::now(), request).await?;
        *conn = Some(open);
        Ok(answer.success()?.body)
    }
}

fn name(key: u64) -> String {
    format!("bench-{key:08}")
}

fn etcd_key(key: u64) -> Bytes {
    format!("/bench/{key:08}").into()
}
