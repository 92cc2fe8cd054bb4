//! A gateway `edge` in zone east: its resources, and real Envoys that run it.

use std::{path::Path, sync::Arc};

use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use ursa_model::{Kind, labels};
use ursa_test_kit::{network, wait};
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_world::proxy::{NewProxyStream, ProxyId, ProxyStream};

use crate::{
    ads::TestAdsServer,
    envoy::{EnvoyHttpConnection, EnvoyResponse, RunningEnvoy, free_addresses},
    envoy_config::echo,
    https::PublicCa,
    support::{DemoAddresses, MESH, ZoneFixture, east, spiffe_id},
};

pub fn proxies() -> Value {
    json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "edge"}})
}

pub fn secret(name: &str) -> Value {
    json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}})
}

/// Builds an HTTPS listener whose certificate Secret has the listener's name.
pub fn https(name: &str, port: u16, hostname: &str) -> Value {
    json!({"name": name, "port": port, "protocol": "HTTPS", "hostname": hostname, "tls": {"certificates": [secret(name)]}})
}

/// Builds an entry for the `to` list of a route, which targets the gateway `edge`. `section` is the listener's name, and may be empty.
pub fn to(section: &str, hostnames: &[&str], rules: Value) -> Value {
    let target = json!({"kind": "MeshGateway", "labels": {labels::DISPLAY_NAME: "edge"}, "sectionName": section});
    json!({"targetRef": target, "hostnames": hostnames, "rules": rules})
}

pub fn rule(prefix: &str, conf: Value) -> Value {
    json!({"matches": [{"path": {"type": "PathPrefix", "value": prefix}}], "default": conf})
}

/// Builds a rule that sends requests to the backend of east.
pub fn to_backend() -> Value {
    json!({"backendRefs": [{"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "sectionName": "http"}]})
}

impl ZoneFixture {
    pub fn put_gateway_proxy(&mut self, name: &str, address: &str) {
        self.put_dataplane(name, "edge", json!({"address": address, "gateway": {"type": "DELEGATED"}}));
        self.issue(name, "edge");
    }

    pub fn put_gateway(&mut self, mut spec: Value) {
        spec["targetRef"] = proxies();
        self.put_policy(Kind::MeshGateway, "edge", spec);
    }

    pub fn allow_gateway(&mut self) {
        let allow = json!([{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "edge")}}]);
        self.put_policy(
            Kind::MeshTrafficPermission,
            "edge",
            json!({"rules": [{"default": {"allow": allow}}]}),
        );
    }

    /// Connects a proxy with a token for this workload. `authorities` is the CA bundle of its machine.
    pub fn connect_bound(&mut self, proxy: &str, workload: Option<&str>, authorities: &Path) {
        self.connect_all(&[proxy], workload, authorities);
    }

    /// Like [`Self::connect_bound`], for several proxies at once.
    pub fn connect_all(&mut self, proxies: &[&str], workload: Option<&str>, authorities: &Path) {
        let new = Arc::new(NewProxyStream {
            workload: workload.map(Arc::from),
            system_ca: authorities.to_str().map(Arc::from),
            lacks_route_filters: self.has_old_envoys,
            ..NewProxyStream::default()
        });
        let stream = |proxy: &&str| {
            (
                ProxyId::new(MESH, proxy),
                ProxyStream {
                    number: 1,
                    new: new.clone(),
                },
            )
        };
        self.seen = Arc::new(proxies.iter().map(stream).collect());
    }
}

/// The gateway's proxy `edge-1` at the frontend's address, and the backend of east with its sidecar.
pub struct GatewayFixture {
    pub a: DemoAddresses,
    pub zone: ZoneFixture,
    pub ca: PublicCa,
    /// Two free ports at the gateway's address.
    pub ports: [u16; 2],
    ads: TestAdsServer,
    encoder: ProxyConfigEncoder,
    envoys: Vec<(&'static str, RunningEnvoy)>,
}

impl GatewayFixture {
    pub async fn start(binary: &Path) -> Self {
        let a = free_addresses();
        echo("east", format!("{}:{}", a.backend_east, a.app_port)).await;
        let mut zone = east(&a);
        zone.put_gateway_proxy("edge-1", &a.frontend);
        zone.allow_gateway();
        let mut edge = Self {
            ports: [network::next_port(), network::next_port()],
            a,
            zone,
            ca: PublicCa::new(),
            ads: TestAdsServer::start().await,
            encoder: ProxyConfigEncoder::default(),
            envoys: Vec::new(),
        };
        ["backend-1", "edge-1"].into_iter().for_each(|proxy| edge.run(binary, proxy));
        edge
    }

    pub fn run(&mut self, binary: &Path, proxy: &'static str) {
        self.envoys
            .push((proxy, RunningEnvoy::start(binary, &format!("default.{proxy}"), &self.ads)));
    }

    pub fn kill(&mut self, proxy: &str) {
        self.envoys.retain(|(name, _)| *name != proxy);
    }

    pub fn envoy(&self, proxy: &str) -> &RunningEnvoy {
        &self.envoys.iter().find(|(name, _)| *name == proxy).unwrap().1
    }

    /// Gives every Envoy its configuration, and waits until it has accepted all of it. Returns the warnings.
    pub async fn push(&mut self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (proxy, _) in &self.envoys {
            self.zone.connect_bound(proxy, Some("edge"), &self.ca.file());
            self.zone.plan(proxy);
            let snapshot = self.zone.snapshot(proxy, &self.encoder);
            warnings.extend(snapshot.warnings.clone());
            self.ads.serve(&format!("default.{proxy}"), snapshot);
        }
        for (proxy, envoy) in &self.envoys {
            assert_eq!(self.ads.settled(&format!("default.{proxy}")).await, Vec::<String>::new());
            let is_active = async || envoy.stat("total_listeners_warming").await == 0 && envoy.stat("workers_started").await == 1;
            wait::until("listeners are active", is_active).await;
        }
        warnings
    }

    /// Returns the address of `edge-1` with this port.
    pub fn at(&self, port: u16) -> String {
        format!("{}:{port}", self.a.frontend)
    }

    pub async fn connect(&self, address: &str, name: &str) -> Result<EnvoyHttpConnection<TlsStream<TcpStream>>, String> {
        let stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        self.ca.connect(stream, name).await.map(EnvoyHttpConnection::new)
    }

    /// Sends an HTTPS request over a new connection.
    pub async fn get(&self, address: &str, host: &str, path: &str, headers: &[(&str, &str)]) -> Result<EnvoyResponse, String> {
        self.connect(address, host)
            .await?
            .get(path, &[&[("host", host)], headers].concat())
            .await
    }

    /// Ends the Envoys, and returns the warnings and errors in their logs.
    pub async fn complaints(self) -> Vec<String> {
        let mut all = Vec::new();
        for (_, envoy) in self.envoys {
            all.extend(envoy.complaints().await);
        }
        all
    }
}
