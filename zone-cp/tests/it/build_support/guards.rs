//! Random combinations of guards, some of which cannot be built, and the zone that they protect.
//!
//! The guards apply to the sidecar `backend-1`, the gateway `edge-1` and the egress. `opa-1` serves the authorization service at its port
//! `check`, and the gateway's unguarded backend at its port `open`. The sidecar and the gateway also call `check` as an ordinary service.

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};
use ursa_model::{Kind, hash::hashed, labels};

use crate::{
    envoy_permissions::path,
    gateway::{rule, to},
    support::{DemoAddresses, MESH, ZoneFixture, labels as label_map, spiffe_id},
};

const KEYS: &str = "https://id.test/keys";
pub const ISSUER: &str = "staff";

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum JwtSetup {
    #[default]
    Off,
    Required,
    /// The issuer's keys could not be fetched.
    WithoutKeys,
    /// The stored MeshJWT does not match its schema.
    Unreadable,
}

/// The result of resolving the `backendRef` of an `externalAuth`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AuthServiceSetup {
    Found,
    Missing,
    Ambiguous,
}

/// The gateway's route for all paths.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum GatewayRoute {
    #[default]
    Absent,
    Open,
    Checked(AuthServiceSetup),
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct GuardSetup {
    /// Whether the Mesh has the label `ursa.io/guards: open` of earlier releases, which must change nothing.
    pub has_open_label: bool,
    pub tokens: JwtSetup,
    /// The `externalAuth` of a MeshTrafficPermission.
    pub check: Option<AuthServiceSetup>,
    pub fails_open: bool,
    /// Whether a permission denies `/admin` to everybody.
    pub denies_admin: bool,
    /// Whether the sidecar's callers with a certificate may call it.
    pub allows: bool,
    pub route: GatewayRoute,
    /// Whether the gateway's HTTP listener has its second name.
    pub is_renamed: bool,
    /// Whether a MeshProxyPatch selects the proxies.
    pub is_patched: bool,
}

/// The ports of the zone, in addition to those in [`DemoAddresses`].
#[derive(Clone, Copy, Debug)]
pub struct GuardPorts {
    pub gateway: u16,
    pub gateway_tls: u16,
    pub sql: u16,
    pub sql_app: u16,
    pub check: u16,
    pub check_app: u16,
    pub open: u16,
    pub outbound: u16,
}

/// Adds the proxies and services that all setups have. The zone must have the gateway's proxy.
pub fn prepare(zone: &mut ZoneFixture, a: &DemoAddresses, ports: GuardPorts) {
    let inbound = |name, port, app, protocol| json!({"name": name, "port": port, "servicePort": app, "protocol": protocol});
    let inbounds = [
        inbound("http", a.backend_inbound, a.app_port, "http2"),
        inbound("sql", ports.sql, ports.sql_app, "tcp"),
    ];
    let outbound = json!([{"address": a.backend_east, "port": ports.outbound,
        "backendRef": {"kind": "MeshService", "labels": opa_labels(AuthServiceSetup::Found), "port": ports.check}}]);
    let networking = json!({"address": a.backend_east, "inbound": inbounds, "outbound": outbound});
    zone.put_dataplane("backend-1", "backend", networking);

    let inbounds = [
        inbound("check", ports.check, ports.check_app, "http"),
        inbound("open", ports.open, a.app_port, "http"),
    ];
    zone.put_dataplane("opa-1", "opa", json!({"address": a.backend_west, "inbound": inbounds}));
    zone.issue("opa-1", "opa");
    let served = [("check", ports.check), ("open", ports.open)];
    let served = served.map(|(name, port)| json!({"name": name, "port": port, "targetPort": port, "appProtocol": "http"}));
    zone.put_service("opa", "east", json!(served), &[spiffe_id("east", "opa")], true);
    let stranger = label_map([
        (labels::DISPLAY_NAME, "opa"),
        (labels::ORIGIN, "global"),
        (labels::ZONE, "west"),
        (labels::K8S_NAMESPACE, "apps"),
    ]);
    zone.put(Kind::MeshService, "opa.apps", stranger, json!({"selector": {}, "ports": served}));

    zone.put_egress(&a.ingress, a.ingress_port);
    for protocol in ["http", "tcp"] {
        let service = json!({"match": {"port": 80, "protocol": protocol}, "endpoints": [{"address": "127.0.0.1", "port": 1}]});
        zone.put_policy(Kind::MeshExternalService, protocol, service);
    }
    zone.delete_policy(Kind::MeshTrafficPermission, "edge");
    zone.put_policy(Kind::MeshTrafficPermission, "opa", at("opa", json!({"allow": [everybody()]})));
    zone.put_policy(Kind::MeshTLS, "plain", at("backend", json!({"mode": "Permissive"})));
}

fn at(workload: &str, conf: Value) -> Value {
    json!({"targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: workload}}, "rules": [{"default": conf}]})
}

fn everybody() -> Value {
    json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default.east.mesh.local/"}})
}

fn opa_labels(service: AuthServiceSetup) -> Value {
    match service {
        AuthServiceSetup::Found => json!({labels::DISPLAY_NAME: "opa", labels::ZONE: "east"}),
        AuthServiceSetup::Missing => json!({labels::DISPLAY_NAME: "nobody"}),
        AuthServiceSetup::Ambiguous => json!({labels::DISPLAY_NAME: "opa"}),
    }
}

fn opa(service: AuthServiceSetup, section: &str) -> Value {
    json!({"kind": "MeshService", "labels": opa_labels(service), "sectionName": section})
}

impl GuardSetup {
    pub fn draw(random: &mut StdRng) -> Self {
        use {AuthServiceSetup::*, GatewayRoute as Route, JwtSetup::*};
        let routes = [Route::Absent, Route::Open, Route::Open, Route::Checked(Found)];
        let routes = [&routes[..], &[Found, Missing, Ambiguous].map(Route::Checked)].concat();
        let checks = [None, None, None, Some(Found), Some(Found), Some(Missing), Some(Ambiguous)];
        Self {
            has_open_label: random.random_bool(0.6),
            tokens: *[Off, Off, Off, Required, Required, WithoutKeys, Unreadable].choose(random).unwrap(),
            check: *checks.choose(random).unwrap(),
            fails_open: random.random_bool(0.3),
            denies_admin: random.random_bool(0.4),
            allows: random.random_bool(0.7),
            route: *routes.choose(random).unwrap(),
            is_renamed: random.random_bool(0.3),
            is_patched: random.random_bool(0.2),
        }
    }

    /// Whether a TCP port that all of the setup's policies select must refuse every connection.
    pub fn closes_tcp(&self) -> bool {
        self.tokens != JwtSetup::Off || self.check.is_some() || self.denies_admin
    }

    /// Replaces the policies of the previous setup. `keys` is the issuer's key set.
    pub fn apply(&self, zone: &mut ZoneFixture, ports: GuardPorts, keys: &str) {
        let guards = match self.has_open_label {
            true => label_map([("ursa.io/guards", "open")]),
            false => label_map([]),
        };
        zone.put_at(Kind::Mesh, "", MESH, guards, json!({}), None);
        zone.key_sets.clear();
        if self.tokens != JwtSetup::WithoutKeys {
            zone.key_sets.insert(KEYS.to_owned(), keys.into());
        }
        let auth = |service| {
            json!({"backendRef": opa(service, "check"), "protocol": "HTTP", "timeout": "60s", "failOpen": self.fails_open,
                "responseHeaders": ["x-told"]})
        };
        for workload in ["backend", "edge", "zone-egress"] {
            // As in the manual, a CORS preflight needs no token.
            let provider = json!({"name": ISSUER, "issuer": ISSUER, "jwks": {"uri": KEYS}, "from": {"headers": [{"name": "x-token"}]}});
            let tokens = json!({"providers": [provider], "requirements": [{"matches": [{"method": "OPTIONS"}], "token": "Ignored"}]});
            match self.tokens {
                JwtSetup::Off => zone.delete_policy(Kind::MeshJWT, workload),
                JwtSetup::Required | JwtSetup::WithoutKeys => zone.put_policy(Kind::MeshJWT, workload, at(workload, tokens)),
                JwtSetup::Unreadable => {
                    let (name, spec) = (hashed(MESH, workload, &[]), at(workload, json!({"providers": 7})));
                    zone.put_raw(Kind::MeshJWT, MESH, &name, label_map([(labels::ORIGIN, "global")]), spec, None);
                }
            }
            let mut lists = json!({"allow": [{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "nobody")}}]});
            if self.allows {
                lists["allow"] = json!([everybody()]);
            }
            if self.denies_admin {
                lists["deny"] = json!([{"path": path("Prefix", "/admin")}]);
            }
            if let Some(service) = self.check {
                lists["externalAuth"] = auth(service);
            }
            zone.put_policy(Kind::MeshTrafficPermission, workload, at(workload, lists));
        }
        let patch = json!({"default": {"appendModifications": [{"cluster": {"operation": "Remove", "match": {"name": "none"}}}]}});
        match self.is_patched {
            true => zone.put_policy(Kind::MeshProxyPatch, "patch", patch),
            false => zone.delete_policy(Kind::MeshProxyPatch, "patch"),
        }

        let name = if self.is_renamed { "web" } else { "http" };
        zone.put_gateway(json!({"listeners": [
            {"name": name, "port": ports.gateway, "protocol": "HTTP"},
            {"name": "tls", "port": ports.gateway_tls, "protocol": "TLS"},
        ]}));
        let mut forward = json!({"backendRefs": [opa(AuthServiceSetup::Found, "open")]});
        let passed = json!({"to": [to("tls", &["db.test"], json!([{"default": forward}]))]});
        zone.put_policy(Kind::MeshTCPRoute, "tls", passed);
        if let GatewayRoute::Checked(service) = self.route {
            forward["filters"] = json!([{"type": "ExternalAuth", "externalAuth": auth(service)}]);
        }
        let mut rules = vec![rule("/login", json!({"backendRefs": [opa(AuthServiceSetup::Found, "check")]}))];
        rules.extend((self.route != GatewayRoute::Absent).then(|| rule("/", forward)));
        zone.put_policy(Kind::MeshHTTPRoute, "http", json!({"to": [to(name, &[], json!(rules))]}));
    }
}
