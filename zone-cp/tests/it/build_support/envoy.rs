//! A real Envoy, and a plain HTTP client to go through it.

#![allow(dead_code, reason = "not every test needs all of it")]

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use serde_json::json;
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpStream, UnixStream},
    time::timeout,
};
use ursa_test_kit::{
    at_rest::{self, TeardownAssertions},
    network, patience, wait,
};

use crate::{ads::TestAdsServer, support::DemoAddresses};

/// Isolates the test in a network namespace, and returns the path of Envoy. If it returns `None`, skip the test.
pub fn binary() -> Option<PathBuf> {
    network::isolate();
    ursa_test_kit::envoy::find()
}

/// Log lines that Envoy writes for each HTTP listener, at every start with such a small bootstrap, and at every exit.
const EXPECTED: [&str; 3] = [
    "allow_custom_methods' is marked as work-in-progress",
    "envoy.resource_monitors.global_downstream_max_connections",
    "gRPC config stream to system_ads closed",
];

/// A running Envoy. Dropping it kills the process and deletes its files, unless the test failed. It first asserts that the Envoy
/// has accepted its snapshot, and that nothing in it is still warming.
pub struct RunningEnvoy {
    child: Child,
    dir: Option<TempDir>,
    name: String,
    ads: TestAdsServer,
    pub ending: TeardownAssertions,
}

impl RunningEnvoy {
    pub fn start(binary: &Path, node: &str, ads: &TestAdsServer) -> Self {
        let dir = tempfile::Builder::new().prefix("ursa-envoy-").tempdir().unwrap();
        let socket = dir.path().join("a.sock");
        let ads_source = json!({"ads": {}, "resource_api_version": "V3", "initial_fetch_timeout": "0s"});
        let bootstrap = json!({
            "node": {"id": node, "cluster": "test", "metadata": {"ursa.io/proxy": {"mesh": "default", "zone": "test-zone"}}},
            "admin": {"address": {"pipe": {"path": socket}}},
            "layered_runtime": {"layers": [{"name": "kuma", "static_layer": {"re2.max_program_size.error_level": 4_294_967_295_u32,
                "envoy.reloadable_features.tcp_proxy_delay_route_selection": true}}]},
            "dynamic_resources": {
                "lds_config": ads_source,
                "cds_config": ads_source,
                "ads_config": {
                    "api_type": "GRPC", "transport_api_version": "V3", "set_node_on_first_message_only": true,
                    "grpc_services": [{"envoy_grpc": {"cluster_name": "system_ads"}}]
                }
            },
            "static_resources": {"clusters": [{
                "name": "system_ads", "type": "STATIC", "connect_timeout": "1s",
                "typed_extension_protocol_options": {"envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
                    "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                    "explicit_http_config": {"http2_protocol_options": {}}}},
                "load_assignment": {"cluster_name": "system_ads", "endpoints": [{"lb_endpoints": [{"endpoint": {"address":
                    {"socket_address": {"address": ads.address.ip().to_string(), "port_value": ads.address.port()}}}}]}]}
            }]}
        });
        let config = dir.path().join("bootstrap.json");
        std::fs::write(&config, bootstrap.to_string()).unwrap();
        let child = Command::new(binary)
            .args([
                "--disable-hot-restart",
                "--concurrency",
                "1",
                "--drain-strategy",
                "immediate",
                "--drain-time-s",
                "30",
            ])
            .arg("--config-path")
            .arg(&config)
            .arg("--log-path")
            .arg(dir.path().join("envoy.log"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self {
            child,
            dir: Some(dir),
            name: node.into(),
            ads: ads.clone(),
            ending: TeardownAssertions::default(),
        }
    }

    fn path(&self) -> &Path {
        self.dir.as_ref().unwrap().path()
    }

    fn assert_at_rest(&self) {
        let (ads, node, socket) = (&self.ads, &self.name, [self.path().join("a.sock")]);
        self.ending.assert(async || match ads.settled(node).await {
            refusals if refusals.is_empty() => at_rest::check(&[], &socket).await,
            refusals => Err(format!("an Envoy has refused its configuration: {refusals:?}")),
        });
    }

    /// The body of an admin page.
    pub async fn admin(&self, page: &str) -> String {
        let stream = UnixStream::connect(self.path().join("a.sock")).await.unwrap();
        EnvoyHttpConnection::new(stream).get(page, &[]).await.unwrap().body
    }

    /// Returns the sum of all counters whose name has this suffix.
    pub async fn stat(&self, suffix: &str) -> u64 {
        let page = self.admin("/stats").await;
        page.lines()
            .filter_map(|l| l.split_once(": "))
            .filter(|(n, _)| n.ends_with(suffix))
            .filter_map(|(_, v)| v.parse::<u64>().ok())
            .sum()
    }

    /// Stops Envoy, so that its log is complete, and returns the warnings and errors in it.
    pub async fn complaints(mut self) -> Vec<String> {
        self.assert_at_rest();
        self.ending.not_at_rest("the Envoy has exited");
        let stream = UnixStream::connect(self.path().join("a.sock")).await.unwrap();
        EnvoyHttpConnection::new(stream)
            .request("POST", "/quitquitquit", &[])
            .await
            .unwrap();
        wait::until(&format!("Envoy {} exits", self.name), async || self.child.try_wait().unwrap()).await;
        let log = std::fs::read_to_string(self.path().join("envoy.log")).unwrap_or_default();
        log.lines()
            .filter(|l| ["[warning]", "[error]", "[critical]"].iter().any(|level| l.contains(level)))
            .filter(|l| !EXPECTED.iter().any(|known| l.contains(known)))
            .map(str::to_owned)
            .collect()
    }
}

impl Drop for RunningEnvoy {
    fn drop(&mut self) {
        let at_rest = catch_unwind(AssertUnwindSafe(|| self.assert_at_rest()));
        let _ = self.child.kill();
        let _ = self.child.wait();
        if (std::thread::panicking() || at_rest.is_err())
            && let Some(dir) = self.dir.take()
        {
            eprintln!("Envoy of {}: log and bootstrap are kept in {}", self.name, dir.keep().display());
        }
        at_rest.unwrap_or_else(|panic| resume_unwind(panic));
    }
}

/// An HTTP response.
#[derive(Clone, Debug, PartialEq)]
pub struct EnvoyResponse {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl EnvoyResponse {
    /// The first value of a header; empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(n, _)| n == name).map_or("", |(_, value)| value)
    }

    /// Returns the body as JSON, or null if it is not JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }
}

/// A kept-alive HTTP/1.1 connection.
pub struct EnvoyHttpConnection<S> {
    stream: S,
    buffer: Vec<u8>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> EnvoyHttpConnection<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            buffer: Vec::new(),
        }
    }

    pub async fn get(&mut self, path: &str, headers: &[(&str, &str)]) -> Result<EnvoyResponse, String> {
        self.request("GET", path, headers).await
    }

    pub async fn request(&mut self, method: &str, path: &str, headers: &[(&str, &str)]) -> Result<EnvoyResponse, String> {
        self.send(method, path, headers, b"").await
    }

    pub async fn send(&mut self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<EnvoyResponse, String> {
        let length = body.len().to_string();
        let host = headers.iter().all(|(name, _)| *name != "host").then_some(("host", "test"));
        let length = (!body.is_empty()).then_some(("content-length", length.as_str()));
        let lines: String = host
            .iter()
            .chain(headers)
            .chain(&length)
            .map(|(n, v)| {
                format!(
                    "{n}: {v}
"
                )
            })
            .collect();
        let request = [
            format!(
                "{method} {path} HTTP/1.1
{lines}
"
            )
            .as_bytes(),
            body,
        ]
        .concat();
        self.stream.write_all(&request).await.map_err(|e| e.to_string())?;
        self.stream.flush().await.map_err(|e| e.to_string())?;
        timeout(patience::deadline(), self.answer())
            .await
            .map_err(|_| "no answer within 5 s".to_owned())?
    }

    async fn answer(&mut self) -> Result<EnvoyResponse, String> {
        let end = self.until(b"\r\n\r\n").await?;
        let head = String::from_utf8_lossy(&self.buffer[..end]).into_owned();
        self.buffer.drain(..end + 4);
        let mut lines = head.lines();
        let status = lines
            .next()
            .and_then(|l| l.split(' ').nth(1))
            .and_then(|s| s.parse().ok())
            .ok_or("no status line")?;
        let headers: Vec<(String, String)> = lines
            .filter_map(|l| l.split_once(": "))
            .map(|(n, v)| (n.to_ascii_lowercase(), v.to_owned()))
            .collect();
        let get = |name: &str| headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str());
        let body = if get("transfer-encoding") == Some("chunked") {
            self.chunks().await?
        } else {
            let length = get("content-length").and_then(|l| l.parse().ok()).unwrap_or(0);
            self.take(length).await?
        };
        Ok(EnvoyResponse {
            status,
            headers,
            body: String::from_utf8_lossy(&body).into_owned(),
        })
    }

    async fn chunks(&mut self) -> Result<Vec<u8>, String> {
        let mut body = Vec::new();
        loop {
            let end = self.until(b"\r\n").await?;
            let size = usize::from_str_radix(String::from_utf8_lossy(&self.buffer[..end]).trim(), 16).map_err(|e| e.to_string())?;
            self.buffer.drain(..end + 2);
            body.extend(self.take(size).await?);
            self.take(2).await?;
            if size == 0 {
                return Ok(body);
            }
        }
    }

    async fn until(&mut self, mark: &[u8]) -> Result<usize, String> {
        loop {
            if let Some(at) = self.buffer.windows(mark.len()).position(|w| w == mark) {
                return Ok(at);
            }
            self.fill().await?;
        }
    }

    async fn take(&mut self, length: usize) -> Result<Vec<u8>, String> {
        while self.buffer.len() < length {
            self.fill().await?;
        }
        Ok(self.buffer.drain(..length).collect())
    }

    async fn fill(&mut self) -> Result<(), String> {
        match self.stream.read_buf(&mut self.buffer).await {
            Ok(0) => Err("closed".into()),
            Ok(_) => Ok(()),
            Err(e) => Err(e.to_string()),
        }
    }
}

/// Sends a GET request over a new connection.
pub async fn get(address: &str, path: &str, headers: &[(&str, &str)]) -> Result<EnvoyResponse, String> {
    let stream = TcpStream::connect(address).await.map_err(|e| e.to_string())?;
    EnvoyHttpConnection::new(stream).get(path, headers).await
}

/// Repeats a request until the answer is the wanted one. A timeout reports the last answer.
pub async fn wait_answer(
    what: &str,
    address: &str,
    path: &str,
    headers: &[(&str, &str)],
    wanted: impl Fn(&EnvoyResponse) -> bool,
) -> EnvoyResponse {
    let read = async || get(address, path, headers).await;
    wait::for_state(what, read, |answer| answer.as_ref().is_ok_and(&wanted))
        .await
        .unwrap()
}

/// Returns addresses and ports for two zones, which this test has not used yet.
pub fn free_addresses() -> DemoAddresses {
    let subnet = network::next_subnet();
    DemoAddresses {
        frontend: subnet.host(1).to_string(),
        ingress: subnet.host(2).to_string(),
        backend_west: subnet.host(3).to_string(),
        backend_east: subnet.host(4).to_string(),
        frontend_outbound: network::next_port(),
        frontend_inbound: network::next_port(),
        ingress_port: network::next_port(),
        backend_inbound: network::next_port(),
        app_port: network::next_port(),
    }
}
