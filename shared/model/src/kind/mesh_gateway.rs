//! MeshGateway: the ports on which proxies accept requests from outside the mesh. MeshHTTPRoutes and MeshTCPRoutes define where the
//! requests go.
//!
//! The kind is specific to Ursa: Kuma 3 has no MeshGateway, and Kuma 2's selects proxies by tags. Listeners follow the Gateway API
//! (`apis/v1/gateway_types.go`).

use std::{collections::BTreeSet, net::IpAddr};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    Kind, ResourceSpec,
    common::{SecureDataSource, TargetKind, TargetRef, validate_len, validate_port, validate_target_ref},
};
use crate::{
    hostname, labels,
    name::{check_stored_name, is_address, is_dns1123_subdomain},
    validate::FieldViolations,
};

/// Maximum number of listeners: twice the Gateway API's limit.
pub const MAX_LISTENERS: usize = 128;
/// Maximum number of certificates of a listener; the Gateway API's limit.
const MAX_CERTIFICATES: usize = 64;
/// Maximum number of backends, and of endpoints of one backend.
const MAX_BACKENDS: usize = 4096;
const MAX_TRUSTED_HOPS: u32 = 16;
const MAX_UPGRADES: usize = 32;

/// Route label that breaks ties: among routes that match a request equally well, the smallest value wins. For a Gateway API route, the zone derives
/// it from the route's age.
pub const ROUTE_ORDER: &str = "ursa.io/route-order";

/// Makes the proxies of a workload accept requests from outside the mesh. MeshHTTPRoutes and MeshTCPRoutes say where they go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshGateway {
    /// Selects the gateway's proxies, which must belong to one workload. Their Dataplanes have the field `networking.gateway`.
    pub target_ref: TargetRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_address: Option<ClientAddress>,
    /// Listen at every address of the machine, instead of the Dataplane's address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_addresses: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<GatewayHttpOptions>,
    /// The ports and host names at which the gateway accepts clients.
    #[serde(default)]
    pub listeners: Vec<GatewayListener>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backends: Vec<GatewayBackend>,
}

/// How the gateway handles unusual HTTP requests: encoded or double slashes, headers with underscores, and protocol upgrades.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewayHttpOptions {
    /// Whether the listener normalizes `%2F` and `//` in request paths. Default: `Normalized` if a route matches or rewrites paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paths: Option<PathHandling>,
    /// Passes on headers with `_` in their name. Default: they are dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_underscore_headers: bool,
    /// Further protocols to which a client may upgrade its connection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upgrades: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathHandling {
    /// The gateway replaces `//` in a path with `/`. If a path contains `%2F`, the gateway redirects the client to the same path with `/`
    /// instead.
    Normalized,
    /// The backend gets `//` and `%2F` as the client sent them. Exception: if a MeshJWT, a permission or external authorization restricts
    /// access by path, the gateway rejects paths with `%2F`.
    Unchanged,
}

impl GatewayHttpOptions {
    pub fn validate(&self, at: &str, out: &mut FieldViolations) {
        validate_len(&format!("{at}.upgrades"), &self.upgrades, MAX_UPGRADES, out);
        for (i, name) in self.upgrades.iter().enumerate() {
            let is_protocol = (1..=64).contains(&name.len()) && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_./+".contains(&c));
            // Reject upgrades that can carry HTTP, because the tunneled requests would bypass routes and policies.
            if !is_protocol
                || ["connect", "connect-udp", "h2", "h2c"]
                    .iter()
                    .any(|tunnel| name.eq_ignore_ascii_case(tunnel))
            {
                out.add(
                    format!("{at}.upgrades[{i}]"),
                    "must be a value of the header Upgrade, such as SPDY/3.1, and not CONNECT or h2c",
                );
            }
        }
    }
}

/// How the gateway learns the address of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientAddress {
    /// The source of the client's address. Default: `Connection`.
    pub from: AddressSource,
    /// With `XForwardedFor`: the number of proxies in front of the gateway that append to that header. Default 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_hops: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressSource {
    #[default]
    Connection,
    ProxyProtocol,
    XForwardedFor,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayListener {
    /// Routes and policies select the listener by this name, as `sectionName`.
    pub name: String,
    /// The port to listen on.
    pub port: u32,
    /// The protocol that clients use.
    pub protocol: GatewayProtocol,
    /// The listener's host name, or a wildcard such as `*.example.com`. If absent, the listener serves all hosts that no other listener on the port serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The settings with which the gateway terminates TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<GatewayTls>,
    /// Also accept HTTP/3, at the UDP port of the same number.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub http3: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum GatewayProtocol {
    Http,
    Https,
    /// Routes connections by SNI. With certificates the gateway terminates TLS; without them it passes TLS through.
    Tls,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayTls {
    /// The listener's certificates. Each Secret contains a certificate, its chain and its private key, in PEM.
    #[serde(default)]
    pub certificates: Vec<SecureDataSource>,
}

/// A group of servers that the gateway calls directly, not through a mesh service. A route refers to the group by `kind: GatewayBackend`
/// and `sectionName`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayBackend {
    /// Routes select the group by this name, as `sectionName`.
    pub name: String,
    /// Whether the servers use HTTP/2, as gRPC servers do. Default: HTTP/1.1.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub http2: bool,
    /// The servers of the group.
    #[serde(default)]
    pub endpoints: Vec<GatewayEndpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GatewayEndpoint {
    /// IP address or DNS name.
    pub address: String,
    /// The server's port.
    pub port: u32,
    /// If the server has a sidecar, the name of the sidecar's Dataplane. The gateway uses mutual TLS if that sidecar has an identity and an
    /// inbound on this port.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub dataplane: String,
}

impl MeshGateway {
    /// Returns the name of the workload whose proxies serve this gateway.
    pub fn workload(&self) -> Option<&str> {
        self.target_ref.labels.as_ref()?.get(labels::WORKLOAD).map(String::as_str)
    }
}

impl ClientAddress {
    /// How many entries at the end of `x-forwarded-for` come from trusted proxies.
    pub fn hops(self) -> u32 {
        match self.from {
            AddressSource::XForwardedFor => self.trusted_hops.unwrap_or(1),
            AddressSource::Connection | AddressSource::ProxyProtocol => 0,
        }
    }

    pub fn validate(self, at: &str, out: &mut FieldViolations) {
        match self.trusted_hops {
            Some(_) if self.from != AddressSource::XForwardedFor => {
                out.add(format!("{at}.trustedHops"), "is only for from: XForwardedFor");
            }
            Some(hops) if !(1..=MAX_TRUSTED_HOPS).contains(&hops) => {
                out.add(format!("{at}.trustedHops"), format!("must be in the range [1, {MAX_TRUSTED_HOPS}]"));
            }
            _ => {}
        }
    }
}

impl GatewayListener {
    /// Returns the listener's host name as a [`hostname`] pattern. Without a host name, the pattern matches every host.
    pub fn host(&self) -> &str {
        self.hostname.as_deref().unwrap_or(hostname::ANY)
    }

    /// Names of the Secrets with the listener's certificates.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let sources = self.tls.iter().flat_map(|tls| &tls.certificates);
        sources.filter_map(SecureDataSource::secret_name)
    }

    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if !is_dns1123_subdomain(&self.name) {
            out.add(
                format!("{at}.name"),
                "must be lower case letters, digits, '-' and '.', such as https",
            );
        }
        validate_port(&format!("{at}.port"), self.port, out);
        if let Some(name) = &self.hostname {
            hostname::validate(&format!("{at}.hostname"), name, out);
        }
        let certificates = self.tls.as_ref().map_or(&[][..], |tls| &tls.certificates);
        let list = format!("{at}.tls.certificates");
        match self.protocol {
            GatewayProtocol::Http if self.tls.is_some() => out.add(format!("{at}.tls"), "is not for protocol HTTP: write protocol HTTPS"),
            GatewayProtocol::Https if certificates.is_empty() => out.add(&list, "must name a Secret with the certificate and its key"),
            _ => {}
        }
        validate_len(&list, certificates, MAX_CERTIFICATES, out);
        for (i, certificate) in certificates.iter().enumerate() {
            certificate.validate_secret(&format!("{list}[{i}]"), out);
        }
        if self.http3 && self.protocol != GatewayProtocol::Https {
            out.add(format!("{at}.http3"), "is only for protocol HTTPS");
        }
    }

    /// Returns the reason why this listener cannot share its port with `other`, or `None` if it can.
    pub fn conflict(&self, other: &Self) -> Option<ListenerConflict> {
        if self.port != other.port {
            None
        } else if (self.protocol == GatewayProtocol::Http) != (other.protocol == GatewayProtocol::Http) {
            Some(ListenerConflict::Protocol)
        } else {
            (self.hostname == other.hostname).then_some(ListenerConflict::Hostname)
        }
    }
}

/// Why two listeners cannot share a port. In each case the gateway could not tell which listener a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerConflict {
    /// One listener expects TLS, and the other does not.
    Protocol,
    Hostname,
}

impl GatewayBackend {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        // Dots are not allowed, because they separate the parts of a name in the proxy's statistics.
        if !is_dns1123_subdomain(&self.name) || self.name.contains('.') {
            out.add(format!("{at}.name"), "must be lower case letters, digits and '-'");
        }
        validate_len(&format!("{at}.endpoints"), &self.endpoints, MAX_BACKENDS, out);
        for (i, endpoint) in self.endpoints.iter().enumerate() {
            validate_port(&format!("{at}.endpoints[{i}].port"), endpoint.port, out);
            if !endpoint.dataplane.is_empty() && check_stored_name(&endpoint.dataplane).is_err() {
                out.add(format!("{at}.endpoints[{i}].dataplane"), "must be the name of a Dataplane");
            }
            if !is_address(&endpoint.address) || endpoint.address.parse::<IpAddr>().is_ok_and(|ip| ip.is_multicast()) {
                out.add(
                    format!("{at}.endpoints[{i}].address"),
                    "must be the IP address or DNS name of a server",
                );
            }
        }
    }
}

impl ResourceSpec for MeshGateway {
    fn validate(&self, out: &mut FieldViolations) {
        validate_target_ref("targetRef", &self.target_ref, &[TargetKind::Dataplane], false, out);
        if self.target_ref.kind == TargetKind::Dataplane && self.workload().is_none_or(str::is_empty) {
            let why = "must have kuma.io/workload: only proxies with a token for that workload get the private keys";
            out.add("targetRef.labels", why);
        }
        if let Some(address) = self.client_address {
            address.validate("clientAddress", out);
        }
        if let Some(http) = &self.http {
            http.validate("http", out);
        }
        validate_len("listeners", &self.listeners, MAX_LISTENERS, out);
        for (i, listener) in self.listeners.iter().enumerate().take(MAX_LISTENERS) {
            let at = format!("listeners[{i}]");
            listener.validate(&at, out);
            let earlier = || self.listeners.iter().take(i);
            if earlier().any(|other| other.name == listener.name) {
                out.add(format!("{at}.name"), "is the name of another listener");
            }
            match earlier().find_map(|other| Some((listener.conflict(other)?, &other.name))) {
                Some((ListenerConflict::Protocol, other)) => {
                    out.add(
                        format!("{at}.port"),
                        format!("is the port of listener {other}: HTTP and TLS need different ports"),
                    );
                }
                Some((ListenerConflict::Hostname, other)) => {
                    out.add(
                        format!("{at}.hostname"),
                        format!("must differ from that of listener {other}, which has the same port"),
                    );
                }
                None => {}
            }
        }
        validate_len("backends", &self.backends, MAX_BACKENDS, out);
        let mut names = BTreeSet::new();
        for (i, backend) in self.backends.iter().enumerate() {
            backend.validate(&format!("backends[{i}]"), out);
            if !names.insert(&backend.name) {
                out.add(format!("backends[{i}].name"), "is the name of another backend");
            }
        }
    }
}

/// Whether a resource is a route for a gateway. Peers that do not support MeshGateway, such as Kuma, cannot read such a route.
pub fn is_gateway_route(kind: Kind, spec: &Value) -> bool {
    let items = spec.get("to").and_then(Value::as_array).into_iter().flatten();
    let mut targets = items.filter_map(|item| item.pointer("/targetRef/kind"));
    matches!(kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute) && targets.any(|target| target == TargetKind::MeshGateway.as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn gateway() -> Value {
        let tls = json!({"certificates": [{"type": "Secret", "secretRef": {"kind": "Secret", "name": "shop"}}]});
        json!({
            "targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "edge"}},
            "clientAddress": {"from": "XForwardedFor", "trustedHops": 2},
            "allAddresses": true,
            "listeners": [
                {"name": "http", "port": 80, "protocol": "HTTP"},
                {"name": "shop", "port": 443, "protocol": "HTTPS", "hostname": "*.shop.test", "tls": tls, "http3": true},
                {"name": "db", "port": 443, "protocol": "TLS", "hostname": "db.test"},
            ],
            "backends": [{"name": "old", "http2": true, "endpoints": [{"address": "old.test", "port": 80}]}],
        })
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        assert_eq!(Kind::MeshGateway.written(&gateway()).unwrap().spec, gateway());
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let inline = json!({"type": "InsecureInline", "insecureInline": {"value": "key"}});
        for (pointer, value, field) in [
            ("/targetRef/labels", json!({"app": "edge"}), "targetRef.labels"),
            ("/clientAddress/from", json!("ProxyProtocol"), "clientAddress.trustedHops"),
            ("/clientAddress/trustedHops", json!(0), "clientAddress.trustedHops"),
            ("/listeners/1/name", json!("http"), "listeners[1].name"),
            ("/listeners/1/port", json!(80), "listeners[1].port"),
            ("/listeners/1/hostname", json!("shop.*"), "listeners[1].hostname"),
            ("/listeners/1/protocol", json!("TLS"), "listeners[1].http3"),
            ("/listeners/1/tls", json!({}), "listeners[1].tls.certificates"),
            ("/listeners/1/tls/certificates/0", inline, "listeners[1].tls.certificates[0].type"),
            ("/listeners/2/hostname", json!("*.shop.test"), "listeners[2].hostname"),
            ("/backends/0/name", json!("a.b"), "backends[0].name"),
            (
                "/backends/0/endpoints/0/address",
                json!("0.0.0.0"),
                "backends[0].endpoints[0].address",
            ),
        ] {
            let mut spec = gateway();
            *spec.pointer_mut(pointer).unwrap() = value;
            let found = Kind::MeshGateway.written(&spec).unwrap_err();
            assert_eq!(found.0.iter().map(|v| v.field.as_str()).collect::<Vec<_>>(), [field], "{pointer}");
        }
    }

    #[test]
    fn gateway_only_fields_are_rejected_in_service_routes() {
        let route = |kind: &str| {
            let cors = json!({"type": "CORS", "cors": {"allowOrigins": ["https://*.shop.test"]}});
            let backend = json!({"kind": "GatewayBackend", "sectionName": "old"});
            let conf = json!({"filters": [cors], "backendRefs": [backend], "maxRequestBytes": 10, "requestTimeout": "1s"});
            json!({"to": [{"targetRef": {"kind": kind, "labels": {"a": "b"}}, "hostnames": ["*.test"], "rules": [{"matches": [{}], "default": conf}]}]})
        };
        assert!(Kind::MeshHTTPRoute.written(&route("MeshGateway")).is_ok());
        assert!(is_gateway_route(Kind::MeshHTTPRoute, &route("MeshGateway")));
        assert!(!is_gateway_route(Kind::MeshHTTPRoute, &route("MeshService")));
        let found = Kind::MeshHTTPRoute.written(&route("MeshService")).unwrap_err();
        let fields: Vec<&str> = found.0.iter().filter_map(|v| v.field.rsplit('.').next()).collect();
        assert_eq!(fields, ["hostnames", "maxRequestBytes", "type", "kind"]);
    }
}
