//! Test fixtures: an in-memory store with the resources that a zone would have, and the demo's two zones.

#![allow(dead_code, clippy::unwrap_used)]

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use serde_json::{Value, json};
use time::OffsetDateTime;
use ursa_model::{Kind, Labels, ResourceKey, Timestamp, hash::hashed, kind::secret::Secret, labels};
use ursa_pki::{CaMaterial, CertificateAuthority};
use ursa_state::{Changeset, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition};
use ursa_zone_envoy::{ProxyConfigEncoder, plan::ProxyConfigPlan, snapshot::ProxySnapshot};
use ursa_zone_world::{
    addresses::{ResolvedNames, UnreachableIngresses},
    external_sources::{IdTokens, JwksByUrl},
    proxy::{IssuedSvid, NewProxyStream, ProxyId, ProxyStream, ProxyStreams, SidecarFiles, SvidsByProxy},
    world::{SnapshotInputs, ZoneSnapshot},
};

pub const MESH: &str = "default";

/// The CA of a zone's trust domain, made once per process.
pub fn ca(zone: &str) -> Arc<CertificateAuthority> {
    made(zone).1
}

/// Returns a zone's CA in two forms: as it is stored, and ready to issue.
fn made(zone: &str) -> (CaMaterial, Arc<CertificateAuthority>) {
    type Authorities = BTreeMap<String, (CaMaterial, Arc<CertificateAuthority>)>;
    static ALL: OnceLock<parking_lot::Mutex<Authorities>> = OnceLock::new();
    let all = ALL.get_or_init(parking_lot::Mutex::default);
    all.lock()
        .entry(zone.to_owned())
        .or_insert_with(|| {
            let made = CertificateAuthority::generate(&trust_domain(zone).parse().unwrap(), OffsetDateTime::now_utc()).unwrap();
            let ca = CertificateAuthority::load(&made.cert_pem, &made.key_pem).unwrap();
            (made, Arc::new(ca))
        })
        .clone()
}

/// The certificate chain and key of an intermediate CA that an operator provides. The chain has two more CAs above the intermediate CA.
pub const COMPANY: (&str, &str) = (
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../shared/pki/tests/data/company.crt")),
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../shared/pki/tests/data/company.key")),
);

pub fn trust_domain(zone: &str) -> String {
    format!("{MESH}.{zone}.mesh.local")
}

pub fn spiffe_id(zone: &str, workload: &str) -> String {
    format!("spiffe://{}/workload/{workload}", trust_domain(zone))
}

/// A test zone: its store, and the certificates of its proxies.
#[derive(Clone)]
pub struct ZoneFixture {
    pub name: String,
    state: StoreState,
    index: u64,
    pub svids: SvidsByProxy,
    /// The problems that were found when the last `ZoneSnapshot` was built.
    pub problems: Vec<String>,
    /// The addresses that DNS names resolve to.
    pub names: ResolvedNames,
    /// Ingresses of other zones that do not answer.
    pub silent: UnreachableIngresses,
    /// The public keys of JWT issuers.
    pub key_sets: JwksByUrl,
    pub id_tokens: IdTokens,
    /// Proxies that are connected.
    pub seen: ProxyStreams,
    /// Whether proxies connect with an Envoy that cannot run the filters of a route configuration.
    pub has_old_envoys: bool,
}

impl std::fmt::Debug for ZoneFixture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all: Vec<_> = self.state.view().iter().map(|r| (&r.key, &r.labels, &r.spec)).collect();
        f.debug_struct("ZoneFixture")
            .field("name", &self.name)
            .field("resources", &all)
            .field("certified", &self.svids.keys().collect::<Vec<_>>())
            .finish()
    }
}

pub fn labels<const N: usize>(pairs: [(&str, &str); N]) -> Labels {
    pairs.into_iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

impl ZoneFixture {
    pub fn new(name: &str) -> Self {
        let mut zone = Self {
            name: name.into(),
            state: StoreState::default(),
            index: 0,
            svids: SvidsByProxy::default(),
            problems: Vec::new(),
            names: ResolvedNames::new(),
            silent: UnreachableIngresses::new(),
            key_sets: JwksByUrl::new(),
            id_tokens: IdTokens::new(),
            seen: ProxyStreams::default(),
            has_old_envoys: false,
        };
        zone.put_at(Kind::Mesh, "", MESH, Labels::new(), json!({}), None);
        zone
    }

    /// Stores a resource whose spec must be valid.
    pub fn put(&mut self, kind: Kind, name: &str, labels: Labels, spec: Value) {
        self.put_at(kind, MESH, name, labels, spec, None);
    }

    pub fn put_at(&mut self, kind: Kind, mesh: &str, name: &str, labels: Labels, spec: Value, status: Option<Value>) {
        let spec = (kind.descriptor().canonical)(spec).unwrap_or_else(|found| panic!("{kind} {name}: {found:?}"));
        self.put_raw(kind, mesh, name, labels, spec, status);
    }

    /// Stores a resource as it is, valid or not.
    pub fn put_raw(&mut self, kind: Kind, mesh: &str, name: &str, labels: Labels, spec: Value, status: Option<Value>) {
        let key = ResourceKey::new(kind, mesh, name).unwrap();
        self.apply(WriteOp::Put(PutOp {
            key,
            labels,
            spec,
            status,
            owner: None,
            expect: WritePrecondition::Any,
        }));
    }

    pub fn delete(&mut self, kind: Kind, name: &str) {
        self.apply(WriteOp::delete(ResourceKey::new(kind, MESH, name).unwrap()));
    }

    /// Deletes the mesh with everything in it.
    pub fn delete_mesh(&mut self) {
        self.apply(WriteOp::delete(ResourceKey::new(Kind::Mesh, "", MESH).unwrap()));
    }

    pub fn apply(&mut self, op: WriteOp) {
        self.index += 1;
        let set = Changeset::atomic(RequestId::default(), Timestamp(self.index), vec![op]);
        let applied = self.state.apply(self.index, &StoreCommand::Change(set));
        assert_eq!(applied.rejected, None);
    }

    pub fn view(&self) -> &ursa_state::StoreView {
        self.state.view()
    }

    pub fn world(&mut self) -> ZoneSnapshot {
        self.problems.clear();
        let inputs = SnapshotInputs {
            silent: Arc::new(self.silent.clone()),
            key_sets: Arc::new(self.key_sets.clone()),
            id_tokens: Arc::new(self.id_tokens.clone()),
            names: Arc::new(self.names.clone()),
            seen: self.seen.clone(),
            ..SnapshotInputs::default()
        };
        let before = ZoneSnapshot::empty(self.name.parse().unwrap());
        before.next(self.state.view(), inputs, Arc::new(self.svids.clone()), &mut self.problems)
    }

    /// Builds the `ZoneSnapshot` that follows `before`, and reuses the unchanged parts of `before`.
    pub fn next_world(&mut self, before: &ZoneSnapshot) -> ZoneSnapshot {
        let mut inputs = before.inputs.clone();
        if *inputs.silent != self.silent {
            inputs.silent = Arc::new(self.silent.clone());
        }
        before.next(self.state.view(), inputs, before.svids.clone(), &mut self.problems)
    }

    /// Copies the `nth` resource of another zone into this zone, and replaces any resource with the same key.
    pub fn take_from(&mut self, other: &Self, nth: usize) {
        let all: Vec<_> = other.state.view().iter().filter(|r| r.key.kind() != Kind::Mesh).cloned().collect();
        let Some(r) = all.get(nth % all.len().max(1)) else { return };
        self.put_raw(
            r.key.kind(),
            r.mesh(),
            r.name(),
            r.labels.clone(),
            r.spec.to_value(),
            r.status_value(),
        );
    }

    /// Deletes the `nth` resource of the store, not counting Meshes. The index wraps around.
    pub fn lose(&mut self, nth: usize) {
        let all: Vec<_> = self
            .state
            .view()
            .iter()
            .map(|r| r.key.clone())
            .filter(|k| k.kind() != Kind::Mesh)
            .collect();
        let Some(key) = all.get(nth % all.len().max(1)) else { return };
        self.apply(WriteOp::delete(key.clone()));
    }

    pub fn plan(&mut self, proxy: &str) -> ProxyConfigPlan {
        let world = self.world();
        let plan = ursa_zone_envoy::plan(&world, &ProxyId::new(MESH, proxy)).unwrap_or_else(|| panic!("no proxy {proxy}"));
        assert_eq!(ursa_zone_envoy::plan::check::check(&plan), Vec::<String>::new());
        plan
    }

    pub fn snapshot(&mut self, proxy: &str, encoder: &ProxyConfigEncoder) -> ProxySnapshot {
        let world = self.world();
        ursa_zone_envoy::build(&world, &ProxyId::new(MESH, proxy), encoder).unwrap_or_else(|| panic!("no proxy {proxy}"))
    }

    /// Connects a proxy whose sidecar process has these files.
    pub fn connect(&mut self, proxy: &str, files: SidecarFiles) {
        self.connect_as(
            proxy,
            NewProxyStream {
                files: Some(Arc::new(files)),
                ..NewProxyStream::default()
            },
        );
    }

    /// Connects a proxy with these stream properties.
    pub fn connect_as(&mut self, proxy: &str, new: NewProxyStream) {
        let stream = ProxyStream {
            number: 1,
            new: Arc::new(new),
        };
        self.seen = Arc::new([(ProxyId::new(MESH, proxy), stream)].into_iter().collect());
    }

    /// Gives a proxy a certificate from its zone's CA.
    pub fn issue(&mut self, proxy: &str, workload: &str) {
        self.issue_from(&ca(&self.name), proxy, workload);
    }

    /// Replaces the certificate and the key of a proxy.
    pub fn replace_certificate(&mut self, proxy: &str, (chain_pem, key_pem): (String, String)) {
        let id = ProxyId::new(MESH, proxy);
        let mut issued = IssuedSvid::clone(self.svids.get(&id).unwrap());
        (issued.chain_pem, issued.key_pem) = (chain_pem, key_pem);
        self.svids.insert_mut(id, Arc::new(issued));
    }

    /// Gives a proxy a certificate from the given CA.
    pub fn issue_from(&mut self, ca: &CertificateAuthority, proxy: &str, workload: &str) {
        let id = spiffe_id(&self.name, workload);
        let svid = ca
            .issue(&id.parse().unwrap(), Duration::from_secs(3600), OffsetDateTime::now_utc())
            .unwrap();
        let issued = IssuedSvid {
            secret_name: "kri_mid_default___identity_".into(),
            spiffe_id: id,
            omits_workload: false,
            chain_pem: svid.cert_chain_pem,
            key_pem: svid.key_pem,
            serial: svid.serial,
            ca: ca.fingerprint(),
            not_before: svid.not_before.unix_timestamp(),
            not_after: svid.not_after.unix_timestamp(),
        };
        self.svids.insert_mut(ProxyId::new(MESH, proxy), Arc::new(issued));
    }

    /// Stores a global MeshIdentity that selects all proxies, and the CA that this zone generated for it.
    pub fn put_identity(&mut self) {
        let stored = made(&self.name).0;
        for (name, pem) in [("identity-root-ca", stored.cert_pem), ("identity-private-key", stored.key_pem)] {
            self.put_secret(name, &pem);
        }
        let bundled = json!({"meshTrustCreation": "Enabled", "insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}});
        self.put_identity_with(json!({"type": "Bundled", "bundled": bundled}), false);
    }

    /// Stores the MeshIdentity named `identity` with this provider. If `was_ready` is set, it is stored with the condition `Ready` set to
    /// true.
    pub fn put_identity_with(&mut self, provider: Value, was_ready: bool) {
        let spec = json!({
            "selector": {"dataplane": {"matchLabels": {}}},
            "spiffeID": {"trustDomain": "{{ .Mesh }}.{{ .Zone }}.mesh.local", "path": "/workload/{{ .Workload }}"},
            "provider": provider
        });
        let labels = labels([(labels::DISPLAY_NAME, "identity"), (labels::ORIGIN, "global"), (labels::MESH, MESH)]);
        let status = was_ready.then(|| json!({"conditions": [{"type": "Ready", "status": "True", "reason": "Ready", "message": ""}]}));
        self.put_at(Kind::MeshIdentity, MESH, &hashed(MESH, "identity", &[]), labels, spec, status);
    }

    pub fn put_secret(&mut self, name: &str, content: &str) {
        let spec = serde_json::to_value(Secret::of(content.as_bytes())).unwrap();
        self.put(Kind::Secret, name, labels([(labels::MESH, MESH)]), spec);
    }

    pub fn put_trust(&mut self, of_zone: &str) {
        self.put_trust_in(of_zone, ca(of_zone).cert_pem());
    }

    /// Stores the MeshTrust of the zone `of_zone`, with the CA certificates in `pem`.
    pub fn put_trust_in(&mut self, of_zone: &str, pem: &str) {
        self.put_trust_as(&format!("trust-{of_zone}"), of_zone, pem);
    }

    /// Stores the MeshTrust that this zone creates for the MeshIdentity named `identity` before that identity issues certificates.
    pub fn put_trust_of_identity(&mut self) {
        let zone = self.name.clone();
        self.put_trust_as(&hashed(MESH, "identity", &[]), &zone, ca(&zone).cert_pem());
    }

    fn put_trust_as(&mut self, name: &str, of_zone: &str, pem: &str) {
        let bundle = json!([{"type": "Pem", "pem": {"value": pem}}]);
        self.put(
            Kind::MeshTrust,
            name,
            labels([(labels::ZONE, of_zone), (labels::MESH, MESH)]),
            json!({"trustDomain": trust_domain(of_zone), "caBundles": bundle}),
        );
    }

    pub fn put_dataplane(&mut self, name: &str, workload: &str, networking: Value) {
        let labels = labels([
            (labels::DISPLAY_NAME, name),
            (labels::MESH, MESH),
            (labels::ORIGIN, "zone"),
            (labels::ZONE, &self.name.clone()),
            (labels::ENV, "universal"),
            (labels::WORKLOAD, workload),
        ]);
        self.put(Kind::Dataplane, name, labels, json!({"networking": networking}));
    }

    /// Stores an egress proxy of this zone, and gives it a certificate.
    pub fn put_egress(&mut self, address: &str, port: u16) {
        let labels = labels([
            (labels::DISPLAY_NAME, "zone-egress"),
            (labels::MESH, MESH),
            (labels::ORIGIN, "zone"),
            (labels::ZONE, &self.name.clone()),
            (labels::WORKLOAD, "zone-egress"),
            (labels::LISTENER_ZONE_EGRESS, "enabled"),
        ]);
        let listener = json!({"type": "ZoneEgress", "address": address, "port": port, "name": "egress"});
        let spec = json!({"networking": {"address": address, "listeners": [listener]}});
        self.put(Kind::Dataplane, "zone-egress", labels, spec);
        self.issue("zone-egress", "zone-egress");
    }

    /// Stores the service of a workload. `of_zone` is the zone that owns it, which may be this one.
    pub fn put_service(&mut self, name: &str, of_zone: &str, ports: Value, identities: &[String], tls_ready: bool) {
        let local = of_zone == self.name;
        let stored = if local { name.to_owned() } else { hashed(MESH, name, &[of_zone]) };
        let identities: Vec<Value> = identities.iter().map(|id| json!({"type": "SpiffeID", "value": id})).collect();
        let spec = json!({
            "state": "Available",
            "selector": {"dataplaneLabels": {"matchLabels": {labels::WORKLOAD: name}}},
            "ports": ports,
            "identities": identities
        });
        let labels = labels([
            (labels::DISPLAY_NAME, name),
            (labels::MESH, MESH),
            (labels::ORIGIN, if local { "zone" } else { "global" }),
            (labels::ZONE, of_zone),
            (labels::ENV, "universal"),
        ]);
        let status = tls_ready.then(|| json!({"tls": {"status": "Ready"}}));
        self.put_at(Kind::MeshService, MESH, &stored, labels, spec, status);
    }

    pub fn put_zone_address(&mut self, of_zone: &str, address: &str, port: u16) {
        let local = of_zone == self.name;
        let stored = if local {
            "zone-ingress".to_owned()
        } else {
            hashed(MESH, "zone-ingress", &[of_zone])
        };
        let labels = labels([
            (labels::DISPLAY_NAME, "zone-ingress"),
            (labels::MESH, MESH),
            (labels::ORIGIN, if local { "zone" } else { "global" }),
            (labels::ZONE, of_zone),
        ]);
        self.put(Kind::MeshZoneAddress, &stored, labels, json!({"address": address, "port": port}));
    }

    /// Stores the ingress address of a zone that also publishes its egress workloads.
    pub fn put_zone_address_with_egress(&mut self, of_zone: &str, address: &str, port: u16) {
        self.put_zone_address(of_zone, address, port);
        let labels = labels([
            (labels::DISPLAY_NAME, "zone-ingress"),
            (labels::ORIGIN, "global"),
            (labels::ZONE, of_zone),
            ("ursa.io/egress-workloads", "zone-egress"),
        ]);
        let spec = json!({"address": address, "port": port});
        self.put(Kind::MeshZoneAddress, &hashed(MESH, "zone-ingress", &[of_zone]), labels, spec);
    }

    /// Stores an external service that is called only through the egress of one zone.
    pub fn put_pinned(&mut self, name: &str, zone: &str, spec: Value) {
        let labels = labels([
            (labels::DISPLAY_NAME, name),
            (labels::MESH, MESH),
            (labels::ORIGIN, "global"),
            ("ursa.io/egress-zone", zone),
        ]);
        self.put(Kind::MeshExternalService, &hashed(MESH, name, &[]), labels, spec);
    }

    /// Stores a policy as if it came from the global control plane.
    pub fn put_policy(&mut self, kind: Kind, name: &str, spec: Value) {
        let labels = labels([(labels::DISPLAY_NAME, name), (labels::MESH, MESH), (labels::ORIGIN, "global")]);
        self.put(kind, &hashed(MESH, name, &[]), labels, spec);
    }

    pub fn delete_policy(&mut self, kind: Kind, name: &str) {
        self.delete(kind, &hashed(MESH, name, &[]));
    }

    /// Stores the default policies of a new mesh.
    pub fn put_default_policies(&mut self) {
        self.put_policy(
            Kind::MeshTimeout,
            "mesh-timeout-all-default",
            json!({"rules": [{"default": {"connectionTimeout": "10s", "idleTimeout": "2h",
                "http": {"requestTimeout": "0s", "streamIdleTimeout": "1h", "maxStreamDuration": "0s"}}}]}),
        );
        self.put_policy(
            Kind::MeshTimeout,
            "mesh-timeout-to-all-default",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "5s", "idleTimeout": "1h",
                "http": {"requestTimeout": "15s", "streamIdleTimeout": "30m"}}}]}),
        );
        self.put_policy(
            Kind::MeshCircuitBreaker,
            "mesh-circuit-breaker-all-default",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionLimits":
                {"maxConnections": 1024, "maxPendingRequests": 1024, "maxRequests": 1024, "maxRetries": 3}}}]}),
        );
        let http = json!({"numRetries": 5, "perTryTimeout": "16s", "backOff": {"baseInterval": "25ms", "maxInterval": "250ms"}});
        self.put_policy(
            Kind::MeshRetry,
            "mesh-retry-all-default",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"tcp": {"maxConnectAttempt": 5}, "http": http, "grpc": http}}]}),
        );
    }

    pub fn allow_frontend(&mut self) {
        self.put_policy(
            Kind::MeshTrafficPermission,
            "allow-frontend",
            json!({
                "targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}},
                "rules": [{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "frontend")}}]}}]
            }),
        );
    }
}

/// The addresses and ports on which the demo's processes listen. Tests with a real Envoy use free ports.
#[derive(Clone, Debug)]
pub struct DemoAddresses {
    pub frontend: String,
    pub frontend_outbound: u16,
    pub frontend_inbound: u16,
    pub ingress: String,
    pub ingress_port: u16,
    pub backend_west: String,
    pub backend_east: String,
    pub backend_inbound: u16,
    pub app_port: u16,
}

impl Default for DemoAddresses {
    fn default() -> Self {
        Self {
            frontend: "127.0.1.10".into(),
            frontend_outbound: 20001,
            frontend_inbound: 8080,
            ingress: "127.0.2.2".into(),
            ingress_port: 10001,
            backend_west: "127.0.2.10".into(),
            backend_east: "127.0.1.20".into(),
            backend_inbound: 8080,
            app_port: 18080,
        }
    }
}

fn backend_ports(a: &DemoAddresses) -> Value {
    json!([{"name": "http", "port": a.backend_inbound, "targetPort": a.backend_inbound, "appProtocol": "http"}])
}

fn backend_networking(address: &str, a: &DemoAddresses) -> Value {
    json!({"address": address, "inbound": [{
        "port": a.backend_inbound, "servicePort": a.app_port, "serviceAddress": address, "name": "http", "protocol": "http"}]})
}

/// Zone east of the demo: the frontend, and its own backend.
pub fn east(a: &DemoAddresses) -> ZoneFixture {
    let mut zone = ZoneFixture::new("east");
    zone.put_identity();
    zone.put_trust("east");
    zone.put_trust("west");
    zone.put_default_policies();
    zone.put_dataplane(
        "frontend-1",
        "frontend",
        json!({
            "address": a.frontend,
            "inbound": [{"port": a.frontend_inbound, "servicePort": a.app_port, "serviceAddress": a.frontend, "name": "http", "protocol": "http"}],
            "outbound": [{"address": a.frontend, "port": a.frontend_outbound, "backendRef": {"kind": "MeshService",
                "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "west"}, "port": a.backend_inbound}}]
        }),
    );
    zone.put_dataplane("backend-1", "backend", backend_networking(&a.backend_east, a));
    zone.put_service("backend", "east", backend_ports(a), &[spiffe_id("east", "backend")], true);
    zone.put_service("backend", "west", backend_ports(a), &[spiffe_id("west", "backend")], true);
    zone.put_zone_address("west", &a.ingress, a.ingress_port);
    zone.issue("frontend-1", "frontend");
    zone.issue("backend-1", "backend");
    zone
}

/// Zone west of the demo: the ingress, and a backend.
pub fn west(a: &DemoAddresses) -> ZoneFixture {
    let mut zone = ZoneFixture::new("west");
    zone.put_identity();
    zone.put_trust("east");
    zone.put_trust("west");
    zone.put_default_policies();
    zone.put_dataplane("backend-1", "backend", backend_networking(&a.backend_west, a));
    zone.put_dataplane(
        "zone-ingress",
        "zone-ingress",
        json!({"address": a.ingress, "listeners": [{"type": "ZoneIngress", "address": a.ingress, "port": a.ingress_port, "name": "ingress"}]}),
    );
    zone.put_service("backend", "west", backend_ports(a), &[spiffe_id("west", "backend")], true);
    zone.put_service("backend", "east", backend_ports(a), &[spiffe_id("east", "backend")], true);
    zone.put_zone_address("west", &a.ingress, a.ingress_port);
    zone.issue("backend-1", "backend");
    zone.issue("zone-ingress", "zone-ingress");
    zone
}
