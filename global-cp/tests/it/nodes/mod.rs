//! Starts real `global-cp` processes, each on its own address, and provides clients for their API and zone sync.
#![allow(dead_code, reason = "each test uses a part of it")]

pub mod zone;

use std::{
    fs::File,
    net::Ipv4Addr,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use ursa_pki::token::{SigningKey, UserClaims, issue};
use ursa_runtime::{lease::within, tls};
use ursa_test_kit::{network, patience, wait};

/// A cluster of nodes 1 to `size`, not started yet.
pub struct GlobalTestCluster {
    pub dir: tempfile::TempDir,
    pub size: u8,
    network: network::LoopbackSubnet,
    nodes: Vec<Option<Child>>,
}

/// Runs the program and waits for it to exit.
pub fn run(args: &[&str]) -> std::process::Output {
    Command::new(env!("CARGO_BIN_EXE_global-cp"))
        .args(args)
        .env_clear()
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

/// An administrator's token of another control plane, such as a zone's.
pub fn foreign_token() -> String {
    let admin = UserClaims {
        name: "mesh-system:admin".into(),
        groups: vec!["mesh-system:admin".into()],
    };
    let key = SigningKey::generate().unwrap();
    issue(&key, "1", &admin, Duration::from_secs(3600), time::OffsetDateTime::now_utc())
        .unwrap()
        .token
}

impl GlobalTestCluster {
    /// Creates the certificates and configuration files of a cluster, on its own network.
    pub fn prepare(size: u8) -> Self {
        let cluster = Self {
            network: network::next_subnet(),
            dir: tempfile::tempdir().unwrap(),
            size,
            nodes: (0..size).map(|_| None).collect(),
        };
        let ca = cluster.path("ca");
        assert!(run(&["pki", "init", "--out", &ca, "--cluster", "test"]).status.success());
        for n in 1..=size {
            let (id, address, out) = (n.to_string(), cluster.ip(n).to_string(), cluster.path(&format!("pki{n}")));
            let made = run(&["pki", "node", "--ca", &ca, "--id", &id, "--address", &address, "--out", &out]);
            assert!(made.status.success(), "{made:?}");
            std::fs::write(cluster.path(&format!("node{n}.yaml")), cluster.config(n)).unwrap();
        }
        cluster
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    pub fn ip(&self, n: u8) -> Ipv4Addr {
        self.network.host(n)
    }

    fn config(&self, n: u8) -> String {
        let (ip, dir) = (self.ip(n), self.dir.path().display());
        let member = |m: u8| format!("    - {{ id: {m}, address: \"{}:5683\" }}\n", self.ip(m));
        let members: String = (1..=self.size).map(member).collect();
        format!(
            "data_dir: {dir}/data{n}\nnode: {{ id: {n} }}\napi: {{ address: \"{ip}:5682\" }}\n\
             kds: {{ address: \"{ip}:5685\", require_zone_token: false }}\ndiagnostics: {{ address: \"{ip}:5680\" }}\n\
             cluster:\n  listen: \"{ip}:5683\"\n  members:\n{members}  cert_file: {dir}/pki{n}/node.crt\n  \
             key_file: {dir}/pki{n}/node.key\n  ca_file: {dir}/pki{n}/ca.crt\n"
        )
    }

    pub fn start(&mut self, n: u8) {
        let program = Command::new(env!("CARGO_BIN_EXE_global-cp"));
        self.spawn(n, program);
    }

    /// Starts all nodes, waits until they are ready, and returns the leader.
    pub async fn start_all(&mut self) -> u8 {
        (1..=self.size).for_each(|n| self.start(n));
        for n in 1..=self.size {
            self.ready(n).await;
        }
        let leader = wait::until("a node leads", async || self.status(1).await["leader"].as_u64()).await;
        u8::try_from(leader).unwrap()
    }

    /// Starts a node whose data folder is a private file system of the given size in MiB. Returns `false` if this user may not mount one.
    pub fn start_on_small_disk(&mut self, n: u8, mebibytes: u32) -> bool {
        let data = self.path(&format!("data{n}"));
        std::fs::create_dir_all(&data).unwrap();
        let mount = format!("mount -t tmpfs -o size={mebibytes}m,mode=700 tmpfs {data}");
        let unshare = |as_whom: &[&str], script: &str| {
            let mut command = Command::new("unshare");
            command.args(as_whom).args(["--mount", "sh", "-c", script, "sh"]);
            command
        };
        // Try as root, then as root of a new user namespace.
        let ways: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];
        let may = |way: &&&[&str]| unshare(way, &mount).output().is_ok_and(|done| done.status.success());
        let Some(way) = ways.iter().find(may) else { return false };
        let mut program = unshare(way, &format!("{mount} && exec \"$@\""));
        program.arg(env!("CARGO_BIN_EXE_global-cp"));
        self.spawn(n, program);
        true
    }

    /// Returns the path at which the test can access the file `name` of node `n`, through that node's mount namespace.
    pub fn inside(&self, n: u8, name: &str) -> PathBuf {
        let pid = self.nodes[usize::from(n) - 1].as_ref().unwrap().id();
        PathBuf::from(format!("/proc/{pid}/root{}", self.path(name)))
    }

    fn spawn(&mut self, n: u8, mut program: Command) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path(&format!("log{n}")))
            .unwrap();
        let child = program
            .args(["run", "--config", &self.path(&format!("node{n}.yaml"))])
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.nodes[usize::from(n) - 1] = Some(child);
    }

    /// Kills the node with SIGKILL, which is similar to a power loss.
    pub fn kill(&mut self, n: u8) {
        let mut child = self.nodes[usize::from(n) - 1].take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends a signal, by its name without `SIG`.
    pub fn signal(&self, n: u8, name: &str) {
        let pid = self.nodes[usize::from(n) - 1].as_ref().unwrap().id().to_string();
        assert!(Command::new("kill").args([&format!("-{name}"), &pid]).status().unwrap().success());
    }

    /// Sends SIGTERM and returns the exit code.
    pub async fn stop(&mut self, n: u8) -> i32 {
        self.signal(n, "TERM");
        self.ended(n).await
    }

    /// Waits until a node's process exits, and returns its exit code.
    pub async fn ended(&mut self, n: u8) -> i32 {
        let mut child = self.nodes[usize::from(n) - 1].take().unwrap();
        let mut code = None;
        wait::until(&format!("node {n} ends"), async || {
            code = child.try_wait().unwrap();
            code.is_some()
        })
        .await;
        code.unwrap().code().unwrap_or(-1)
    }

    pub async fn ready(&self, n: u8) {
        let what = format!("node {n} is ready");
        wait::until(&what, async || {
            self.get_plain(n, "/ready").await.is_some_and(|(status, _)| status == 200)
        })
        .await;
    }

    pub fn ca_pem(&self) -> String {
        std::fs::read_to_string(self.path("ca/ca.crt")).unwrap()
    }

    pub fn token(&self, n: u8) -> String {
        std::fs::read_to_string(self.inside(n, &format!("data{n}/admin-user-token"))).unwrap()
    }

    /// Sends a request to the REST API of node `n`, over TLS with the cluster's CA. Returns `None` if there is no response.
    pub async fn call(&self, n: u8, method: &str, path: &str, body: Option<&Value>) -> Option<(u16, Value)> {
        self.call_with(Some(&self.token(n)), n, method, path, body).await
    }

    /// As [`Self::call`], with another token or none.
    pub async fn call_with(&self, token: Option<&str>, n: u8, method: &str, path: &str, body: Option<&Value>) -> Option<(u16, Value)> {
        let stream = TcpStream::connect((self.ip(n), 5682)).await.ok()?;
        let config = tls::client_config(self.ca_pem().as_bytes(), &["http/1.1"]).unwrap();
        let name = ServerName::from(std::net::IpAddr::from(self.ip(n)));
        let stream = TlsConnector::from(config).connect(name, stream).await.ok()?;
        let body = body.map(Value::to_string).unwrap_or_default();
        let login = token.map(|token| format!("authorization: Bearer {token}\r\n"));
        let head = login.unwrap_or_default() + "content-type: application/json\r\n";
        let (status, text) = exchange(stream, method, path, &head, &body).await?;
        Some((status, serde_json::from_str(&text).unwrap_or(Value::String(text))))
    }

    pub async fn get(&self, n: u8, path: &str) -> Value {
        let (status, body) = self.call(n, "GET", path, None).await.unwrap_or((0, Value::Null));
        assert_eq!(status, 200, "GET {path} at node {n}: {body}");
        body
    }

    /// Sends a `GET` to the diagnostics port of node `n`.
    pub async fn get_plain(&self, n: u8, path: &str) -> Option<(u16, String)> {
        let stream = TcpStream::connect((self.ip(n), 5680)).await.ok()?;
        exchange(stream, "GET", path, "", "").await
    }

    /// The status that node `n` reports, with or without a quorum.
    pub async fn status(&self, n: u8) -> Value {
        let (_, text) = self.get_plain(n, "/cluster").await.unwrap_or_default();
        serde_json::from_str(&text).unwrap_or(Value::Null)
    }

    /// A channel to the zone-sync server of node `n`.
    pub async fn kds(&self, n: u8) -> Channel {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(self.ca_pem()));
        let endpoint = Endpoint::from_shared(format!("https://{}:5685", self.ip(n))).unwrap();
        endpoint.tls_config(tls).unwrap().connect().await.unwrap()
    }

    pub fn log(&self, n: u8) -> String {
        std::fs::read_to_string(self.path(&format!("log{n}"))).unwrap_or_default()
    }
}

impl Drop for GlobalTestCluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for n in 1..=self.size {
                let log = self.log(n);
                let tail: Vec<&str> = log.lines().rev().take(40).collect();
                eprintln!("--- node {n}");
                tail.iter().rev().for_each(|line| eprintln!("{line}"));
            }
        }
    }
}

async fn exchange<S>(mut stream: S, method: &str, path: &str, head: &str, body: &str) -> Option<(u16, String)>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    let length = body.len();
    let request = format!("{method} {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-length: {length}\r\n{head}\r\n{body}");
    let mut answer = Vec::new();
    let talk = async {
        stream.write_all(request.as_bytes()).await.ok()?;
        // Ignore a read error: if the process was killed, the connection ends without a TLS close_notify.
        let _ = stream.read_to_end(&mut answer).await;
        Some(())
    };
    within(patience::deadline(), talk).await.ok()??;
    let text = String::from_utf8(answer).ok()?;
    let status = text.split(' ').nth(1)?.parse().ok()?;
    let (head, body) = text.split_once("\r\n\r\n")?;
    if head.to_ascii_lowercase().contains("transfer-encoding: chunked") {
        let mut whole = String::new();
        let mut rest = body;
        while let Some((size, more)) = rest.split_once("\r\n") {
            let size = usize::from_str_radix(size.trim(), 16).ok()?;
            whole.push_str(more.get(..size)?);
            if size == 0 {
                break;
            }
            rest = more.get(size..)?.strip_prefix("\r\n")?;
        }
        return Some((status, whole));
    }
    Some((status, body.to_owned()))
}

/// Sets the crypto provider that all tests use.
pub fn init() {
    tls::install_provider();
}

/// Path of a file in the data folder of node `n`.
pub fn data(cluster: &GlobalTestCluster, n: u8, name: &str) -> PathBuf {
    cluster.dir.path().join(format!("data{n}")).join(name)
}
