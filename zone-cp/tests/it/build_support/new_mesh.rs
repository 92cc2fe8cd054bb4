//! Two zones with the policies and the balancer of a new mesh, and real Envoys. East has the caller `frontend-1`, and west has an ingress.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use ursa_model::{
    Kind,
    kind::mesh::{ADAPTIVE, LOAD_BALANCER},
    labels,
};
use ursa_policy::defaults::initial_policies;
use ursa_test_kit::{network, wait};
use ursa_zone_envoy::ProxyConfigEncoder;

use crate::{
    ads::TestAdsServer,
    envoy::{RunningEnvoy, free_addresses},
    support::{DemoAddresses, MESH, ZoneFixture, east, spiffe_id, west},
};

pub const EAST: usize = 0;
pub const WEST: usize = 1;

pub struct NewMeshFixture {
    binary: PathBuf,
    pub a: DemoAddresses,
    pub zones: [(ZoneFixture, TestAdsServer); 2],
    /// The protocol of each port of the service `backend`, its port, and the application's port.
    ports: Vec<(&'static str, u16, u16)>,
    outbounds: Vec<Value>,
    /// The running Envoys, with zone index and proxy name.
    envoys: Vec<(usize, String, RunningEnvoy)>,
}

impl NewMeshFixture {
    /// Starts the caller and the ingress. The service `backend` gets one port for each protocol, but no instance.
    pub async fn start(binary: &Path, protocols: &[&'static str]) -> Self {
        let a = free_addresses();
        let mut it = Self {
            binary: binary.to_owned(),
            zones: [(east(&a), TestAdsServer::start().await), (west(&a), TestAdsServer::start().await)],
            ports: Vec::from_iter(protocols.iter().map(|name| (*name, network::next_port(), network::next_port()))),
            outbounds: Vec::new(),
            envoys: Vec::new(),
            a,
        };
        let of_all = |(name, port, _): &(&str, u16, u16)| json!({"name": name, "port": port, "appProtocol": name});
        let of_one = |(name, port, _): &(&str, u16, u16)| json!({"name": name, "port": port, "targetPort": port, "appProtocol": name});
        let selector = json!({"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}});
        for (zone, _) in &mut it.zones {
            zone.delete(Kind::Dataplane, "backend-1");
            zone.put_at(
                Kind::Mesh,
                "",
                MESH,
                [(LOAD_BALANCER.into(), ADAPTIVE.into())].into(),
                json!({}),
                None,
            );
            for (kind, name, spec) in initial_policies(MESH, &[]) {
                zone.put_policy(kind, &name, spec);
            }
            for of_zone in ["east", "west"] {
                let ports = it.ports.iter().map(of_one).collect();
                zone.put_service("backend", of_zone, ports, &[spiffe_id(of_zone, "backend")], true);
            }
            let ports = Vec::from_iter(it.ports.iter().map(of_all));
            zone.put_policy(
                Kind::MeshMultiZoneService,
                "everywhere",
                json!({"selector": selector, "ports": ports}),
            );
            zone.allow_frontend();
        }
        it.run(EAST, "frontend-1");
        it.run(WEST, "zone-ingress");
        it
    }

    fn run(&mut self, zone: usize, proxy: &str) {
        let envoy = RunningEnvoy::start(&self.binary, &format!("default.{proxy}"), &self.zones[zone].1);
        self.envoys.push((zone, proxy.to_owned(), envoy));
    }

    /// Starts the sidecar of an instance. Returns the addresses at which its application must listen, one for each protocol.
    pub fn add_instance(&mut self, zone: usize, name: &str) -> Vec<String> {
        let host = network::next_subnet().host(1).to_string();
        let inbound = |(name, port, own): &(&str, u16, u16)| json!({"port": port, "servicePort": own, "serviceAddress": host, "name": name, "protocol": name});
        let networking = json!({"address": host, "inbound": Vec::from_iter(self.ports.iter().map(inbound))});
        self.zones[zone].0.put_dataplane(name, "backend", networking);
        self.zones[zone].0.issue(name, "backend");
        self.run(zone, name);
        self.ports.iter().map(|(.., own)| format!("{host}:{own}")).collect()
    }

    /// Gives the caller outbounds to the service in one zone, or in all zones. Returns their addresses, one for each protocol.
    pub fn add_outbounds(&mut self, zone: Option<&str>) -> Vec<String> {
        let (kind, labels) = match zone {
            Some(zone) => ("MeshService", json!({labels::DISPLAY_NAME: "backend", labels::ZONE: zone})),
            None => ("MeshMultiZoneService", json!({labels::DISPLAY_NAME: "everywhere"})),
        };
        let (host, mut addresses) = (&self.a.frontend, Vec::new());
        for (_, port, _) in &self.ports {
            let (own, backend) = (network::next_port(), json!({"kind": kind, "labels": labels, "port": port}));
            self.outbounds.push(json!({"address": host, "port": own, "backendRef": backend}));
            addresses.push(format!("{host}:{own}"));
        }
        let networking = json!({"address": host, "outbound": self.outbounds});
        self.zones[EAST].0.put_dataplane("frontend-1", "frontend", networking);
        addresses
    }

    /// Sends each Envoy its configuration, and waits until the Envoy uses it.
    pub async fn push(&mut self) {
        for (zone, proxy, envoy) in &self.envoys {
            let ((zone, ads), node) = (&mut self.zones[*zone], format!("default.{proxy}"));
            let snapshot = zone.snapshot(proxy, &ProxyConfigEncoder::default());
            assert_eq!(snapshot.warnings, Vec::<String>::new());
            ads.serve(&node, snapshot);
            assert_eq!(ads.settled(&node).await, Vec::<String>::new());
            let is_active = async || {
                let warming = envoy.stat("total_listeners_warming").await + envoy.stat("warming_clusters").await;
                warming == 0 && envoy.stat("workers_started").await == 1
            };
            wait::until("the configuration is active", is_active).await;
        }
    }
}
