//! A real global control plane with the zones `east` and `west`, with Secrets that a sweep recognises. It has no Envoy.
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use serde_json::{Value, json};
use time::OffsetDateTime;
use ursa_harness::builder::{MeshBuilder, TestMeshPaths, TokenIssuer as _, port};
use ursa_harness::client::{HttpTarget, TestHttpClient, TlsTrustRoots};
use ursa_harness::processes::ProcessFleet;
use ursa_pki::CertificateAuthority;
use ursa_test_kit::{patience, wait};

pub const PLANES: [&str; 3] = ["global", "east", "west"];
pub const ZONES: [&str; 2] = ["east", "west"];
/// A stored Dataplane of each zone, whose workload no test has a token for.
pub const OTHER_PROXY: &str = "bank-1";

pub struct LeakTestMesh {
    pub builder: MeshBuilder,
    pub fleet: ProcessFleet,
    /// The control planes that run.
    pub running: BTreeSet<String>,
    /// A text from each planted secret, by its name.
    pub planted: Mutex<BTreeMap<String, String>>,
    /// The credentials that the sweeps of each leak have obtained.
    pub obtained: Mutex<BTreeMap<Vec<u8>, BTreeSet<String>>>,
    /// The paths of each control plane's OpenAPI document.
    pub paths: BTreeMap<&'static str, Value>,
    first: Ipv4Addr,
    _data: tempfile::TempDir,
}

fn secret(name: &str, content: &str) -> Value {
    json!({"type": "Secret", "mesh": "default", "name": name, "data": STANDARD.encode(content)})
}

impl LeakTestMesh {
    /// Starts the three control planes. Returns `None` if the programs are not built.
    pub async fn start() -> Option<Self> {
        let bin = crate::programs(&["global-cp", "zone-cp", "ursactl"])?.to_owned();
        let (first, data) = (crate::address(), tempfile::tempdir().unwrap());
        let mut site = Self {
            builder: MeshBuilder::new(TestMeshPaths {
                bin,
                envoy: Default::default(),
                data: data.path().to_owned(),
            }),
            fleet: ProcessFleet::new(data.path()).unwrap(),
            running: PLANES.map(str::to_owned).into(),
            planted: Mutex::default(),
            obtained: Mutex::default(),
            paths: BTreeMap::new(),
            first,
            _data: data,
        };
        for name in PLANES {
            let zone = ZONES.contains(&name).then_some(name);
            let mut plane = site.builder.control_plane(zone, name, site.ip(name));
            if zone.is_some() {
                let token = site.builder.zone_token(&site.api("global"), name, name).await.unwrap();
                plane = plane.global([site.address("global", port::KDS)], &site.builder.ca_file("global"), &token);
            }
            site.fleet.start(plane.spec().unwrap()).unwrap();
            site.ready(name).await;
            let mut document = site.api(name).get_json("/openapi.json").await.unwrap();
            site.paths.insert(name, document["paths"].take());
        }
        Box::pin(site.seed()).await;
        Some(site)
    }

    async fn ready(&self, plane: &str) {
        self.fleet.wait_ready(plane, patience::deadline()).await.unwrap();
        let has_mesh = async || {
            let api = self.builder.api(plane, self.ip(plane), &self.builder.ca_file(plane))?;
            anyhow::Ok(api.get_json("/meshes/default").await?)
        };
        wait::until(&format!("{plane} has the mesh"), has_mesh).await;
    }

    async fn seed(&self) {
        let client = CertificateAuthority::generate(&"client.test".parse().unwrap(), OffsetDateTime::now_utc()).unwrap();
        let marks = [
            ("client-key", client.key_pem.lines().nth(2).unwrap()),
            ("planted", "a planted GlobalSecret"),
        ];
        self.planted
            .lock()
            .extend(marks.map(|(name, mark)| (name.to_owned(), mark.to_owned())));
        let source = |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
        let verification = json!({"mode": "SkipAll", "clientCert": source("client-cert"), "clientKey": source("client-key")});
        self.plant("global", "unused", json!({})).await;
        for resource in [
            secret("client-key", &client.key_pem),
            secret("client-cert", &client.cert_pem),
            json!({"type": "GlobalSecret", "name": "planted", "data": STANDARD.encode(marks[1].1)}),
            json!({"type": "MeshExternalService", "mesh": "default", "name": "payments", "spec": {
                "match": {"type": "HostnameGenerator", "port": 443, "protocol": "http"},
                "endpoints": [{"address": "127.0.0.9", "port": 443}], "tls": {"enabled": true, "verification": verification}}}),
            json!({"type": "MeshIdentity", "mesh": "default", "name": "identity", "spec": {"selector": {"dataplane": {"matchLabels": {}}},
                "provider": {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}}}),
        ] {
            self.put("global", resource).await;
        }
        for zone in ZONES {
            self.put_other_proxy(zone).await;
        }
        let trusts = async || self.api("global").get_json("/meshtrusts").await.unwrap();
        wait::for_state("both zones have a CA", trusts, |list| list["total"] == 2).await;
    }

    /// Stores [`OTHER_PROXY`], which a sweep needs in each zone.
    pub async fn put_other_proxy(&self, zone: &str) {
        let other = json!({"type": "Dataplane", "mesh": "default", "name": OTHER_PROXY, "labels": {"kuma.io/workload": "bank"},
            "networking": {"address": "127.0.0.8", "inbound": [{"port": 80}]}});
        self.put(zone, other).await;
    }

    pub fn ip(&self, plane: &str) -> Ipv4Addr {
        let (offset, _) = (0u32..).zip(PLANES).find(|(_, name)| *name == plane).unwrap();
        Ipv4Addr::from_bits(self.first.to_bits() + offset)
    }

    pub fn address(&self, plane: &str, port: u16) -> SocketAddr {
        (self.ip(plane), port).into()
    }

    pub fn trust(&self, plane: &str) -> TlsTrustRoots {
        TlsTrustRoots::from_ca_file(&self.builder.ca_file(plane)).unwrap()
    }

    /// Returns a client without a token for one port of a control plane.
    pub fn client(&self, plane: &str, port: u16) -> TestHttpClient {
        TestHttpClient::new(HttpTarget::Tls(self.address(plane, port), self.trust(plane)))
    }

    /// Returns an administrator's client.
    pub fn api(&self, plane: &str) -> TestHttpClient {
        self.builder.api(plane, self.ip(plane), &self.builder.ca_file(plane)).unwrap()
    }

    /// Runs `ursactl` as an administrator, and returns all that it printed. Panics if it fails.
    pub async fn ursactl(&self, plane: &str, words: &str) -> String {
        let mut command = self.builder.command("ursactl");
        command.args(["--address", &self.address(plane, port::API).to_string()]);
        command.arg("--ca-file").arg(self.builder.ca_file(plane));
        command.arg("--token-file").arg(self.builder.admin_token_file(plane));
        let output = command.args(words.split(' ')).output().await.unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "ursactl {words}: {text}");
        text
    }

    /// Stores a resource. At the global control plane, it waits until the connected zones have it.
    pub async fn put(&self, plane: &str, resource: Value) {
        let path = if plane == "global" { "/changesets?wait=20s" } else { "/changesets" };
        self.api(plane)
            .post(path, &json!({"put": [resource]}))
            .await
            .unwrap()
            .success()
            .unwrap();
    }

    /// Stores a Secret whose content a sweep reports as `secret NAME`.
    pub async fn plant(&self, plane: &str, name: &str, labels: Value) {
        let content = format!("the planted Secret {name}.");
        let mut resource = secret(name, &content);
        resource["labels"] = labels;
        self.planted.lock().insert(name.to_owned(), content);
        self.put(plane, resource).await;
    }

    /// Issues a token of the kind `dataplane`, `zone` or `user`.
    pub async fn token(&self, plane: &str, kind: &str, mut claims: Value) -> String {
        claims.as_object_mut().unwrap().entry("validFor").or_insert(json!("1h"));
        self.api(plane).issue(kind, &claims).await.unwrap()
    }

    pub async fn stop(&mut self, plane: &str) {
        self.running.remove(plane);
        self.fleet.terminate(plane, patience::deadline()).await.unwrap();
    }

    /// Starts a control plane that was stopped.
    pub async fn restart(&mut self, plane: &str) {
        self.fleet.restart(plane).unwrap();
        self.ready(plane).await;
        self.running.insert(plane.to_owned());
    }
}
