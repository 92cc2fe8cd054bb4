//! The proxies and services of the mesh, the calls between them, and what can happen to a call.
//!
//! | zone | callers | services |
//! |---|---|---|
//! | `east` | `front-1`, with outbounds; `edge-1`, a gateway | `web` (two instances) |
//! | `west` | `roam-1`, with the transparent proxy and destinations on demand | `web`, `api` |
//! | `shop`, hidden behind `west` | `till-1`, with outbounds | `web`, `till` |
//!
//! Each service has an HTTP, a gRPC and a TCP port. `web` is a joined service. `api` is also the authorization service.
use std::fmt;
use std::net::Ipv4Addr;

use serde_json::{Value, json};

pub const GLOBAL: &str = "global";
pub const EAST: &str = "east";
pub const WEST: &str = "west";
pub const SHOP: &str = "shop";
pub const ZONES: [&str; 3] = [EAST, WEST, SHOP];

pub const NAME: &str = "kuma.io/display-name";
pub const WORKLOAD: &str = "kuma.io/workload";
pub const ZONE: &str = "kuma.io/zone";

/// Applications answer requests for this path after three seconds.
pub const SLOW_PATH: &str = "/slow";
/// The prefix that proxies add to a path when they ask the authorization service.
pub const CHECK_PREFIX: &str = "/check";
/// The paths for which the authorization service answers 403.
pub const FORBIDDEN_PATHS: [&str; 2] = ["/check/admin", "/check/shop.Cart/Drop"];

/// Returns the address of a zone's control plane, or of the global one.
pub fn control_plane_address(name: &str) -> Ipv4Addr {
    address(name, 1)
}

fn address(zone: &str, host: u8) -> Ipv4Addr {
    let network = (1..).zip(ZONES).find(|(_, name)| *name == zone).map_or(100, |(number, _)| number);
    Ipv4Addr::new(127, 0, network, host)
}

/// A sidecar, a gateway or a zone ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelProxy {
    pub name: &'static str,
    pub workload: &'static str,
    pub zone: &'static str,
    host: u8,
}

const fn proxy(name: &'static str, workload: &'static str, zone: &'static str, host: u8) -> ModelProxy {
    ModelProxy {
        name,
        workload,
        zone,
        host,
    }
}

pub const FRONT: ModelProxy = proxy("front-1", "front", EAST, 10);
pub const EDGE: ModelProxy = proxy("edge-1", "edge", EAST, 40);
pub const ROAM: ModelProxy = proxy("roam-1", "roam", WEST, 10);
pub const TILL: ModelProxy = proxy("till-1", "till", SHOP, 10);
pub const API: ModelProxy = proxy("api-1", "api", WEST, 30);
pub const CALLERS: [ModelProxy; 4] = [FRONT, ROAM, TILL, EDGE];
pub const SERVERS: [ModelProxy; 6] = [
    proxy("web-e1", "web", EAST, 21),
    proxy("web-e2", "web", EAST, 22),
    proxy("web-w1", "web", WEST, 21),
    proxy("web-s1", "web", SHOP, 21),
    API,
    TILL,
];
pub const INGRESSES: [ModelProxy; 3] = [
    proxy("ingress-east", "zone-ingress", EAST, 2),
    proxy("ingress-west", "zone-ingress", WEST, 2),
    proxy("ingress-shop", "zone-ingress", SHOP, 2),
];

/// Returns all proxies of the mesh.
pub fn proxies() -> impl Iterator<Item = ModelProxy> {
    INGRESSES.into_iter().chain(SERVERS).chain([FRONT, ROAM, EDGE])
}

impl ModelProxy {
    pub fn address(self) -> Ipv4Addr {
        address(self.zone, self.host)
    }

    pub fn spiffe_id(self) -> String {
        format!("spiffe://default.{}.mesh.local/workload/{}", self.zone, self.workload)
    }

    /// Returns the labels by which the random policies select proxies.
    pub fn labels(self) -> Value {
        json!({NAME: self.name, WORKLOAD: self.workload, ZONE: self.zone})
    }
}

/// A port that every service has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ModelPort {
    Http,
    Grpc,
    Tcp,
}

impl ModelPort {
    pub const ALL: [Self; 3] = [Self::Http, Self::Grpc, Self::Tcp];

    /// Returns the port's name, which is also its protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Grpc => "grpc",
            Self::Tcp => "tcp",
        }
    }

    pub fn number(self) -> u16 {
        match self {
            Self::Http => 8080,
            Self::Grpc => 9090,
            Self::Tcp => 7070,
        }
    }

    /// Returns the port at which the application listens, behind its sidecar.
    pub fn of_application(self) -> u16 {
        self.number() + 10_000
    }
}

/// The MeshService of one zone, or without a zone the generated MeshMultiZoneService.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelService {
    pub name: &'static str,
    pub zone: Option<&'static str>,
    first_outbound: u16,
}

const fn service(name: &'static str, zone: Option<&'static str>, first_outbound: u16) -> ModelService {
    ModelService {
        name,
        zone,
        first_outbound,
    }
}

pub const JOINED: ModelService = service("web", None, 20_000);
pub const AUTHORIZER: ModelService = service("api", Some(WEST), 20_040);
pub const SERVICES: [ModelService; 6] = [
    JOINED,
    service("web", Some(EAST), 20_010),
    service("web", Some(WEST), 20_020),
    service("web", Some(SHOP), 20_030),
    AUTHORIZER,
    service("till", Some(SHOP), 20_050),
];

impl ModelService {
    /// Returns the `targetRef` or `backendRef` that selects the service.
    pub fn reference(self) -> Value {
        match self.zone {
            Some(zone) => json!({"kind": "MeshService", "labels": {NAME: self.name, ZONE: zone}}),
            None => json!({"kind": "MeshMultiZoneService", "labels": {"ursa.io/multi-zone-service": self.name}}),
        }
    }

    /// Returns the `backendRef` of one of the service's ports.
    pub fn backend(self, port: ModelPort) -> Value {
        let mut backend = self.reference();
        backend["port"] = json!(port.number());
        backend
    }

    pub fn hostname(self) -> String {
        match self.zone {
            Some(zone) => format!("{}.svc.{zone}.mesh.local", self.name),
            None => format!("{}.default.mzsvc.mesh.local", self.name),
        }
    }

    /// Returns the port of the sidecar's outbound, or of the gateway's listener, that leads to `port` of the service.
    pub fn outbound(self, port: ModelPort) -> u16 {
        self.first_outbound + port as u16
    }

    /// Returns the name of the gateway's listener that leads to `port` of the service.
    pub fn listener(self, port: ModelPort) -> String {
        format!("port-{}", self.outbound(port))
    }
}

/// A request. A TCP exchange has an empty method and path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelRequest {
    pub port: ModelPort,
    pub method: &'static str,
    pub path: &'static str,
}

const fn request(port: ModelPort, method: &'static str, path: &'static str) -> ModelRequest {
    ModelRequest { port, method, path }
}

pub const REQUESTS: [ModelRequest; 9] = [
    request(ModelPort::Http, "GET", "/"),
    request(ModelPort::Http, "GET", "/api/x"),
    request(ModelPort::Http, "POST", "/api/x"),
    request(ModelPort::Http, "GET", "/admin"),
    request(ModelPort::Http, "DELETE", "/admin/u"),
    request(ModelPort::Grpc, "POST", "/shop.Cart/List"),
    request(ModelPort::Grpc, "POST", "/shop.Cart/Drop"),
    request(ModelPort::Tcp, "", ""),
    request(ModelPort::Http, "POST", SLOW_PATH),
];

/// A request of one caller to one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelCall {
    pub caller: ModelProxy,
    pub service: ModelService,
    pub request: ModelRequest,
}

impl ModelCall {
    /// Returns every call that the mesh offers. The gateway has no TCP listeners.
    pub fn all() -> impl Iterator<Item = Self> {
        let pairs = CALLERS.into_iter().flat_map(|caller| SERVICES.map(|service| (caller, service)));
        let calls = pairs.flat_map(|(caller, service)| REQUESTS.map(|request| Self { caller, service, request }));
        calls.filter(|call| call.caller != EDGE || call.request.port != ModelPort::Tcp)
    }

    /// Returns the calls that an application answers without a delay.
    pub fn quick() -> impl Iterator<Item = Self> {
        Self::all().filter(|call| !call.is_slow())
    }

    pub fn is_slow(self) -> bool {
        self.request.path == SLOW_PATH
    }

    /// Returns the host and the port that the caller's application dials.
    pub fn authority(self) -> (String, u16) {
        if self.caller == ROAM {
            return (self.service.hostname(), self.request.port.number());
        }
        (self.caller.address().to_string(), self.service.outbound(self.request.port))
    }
}

impl fmt::Display for ModelCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ModelRequest { port, method, path }, (host, number)) = (self.request, self.authority());
        let (caller, service, zone) = (self.caller.name, self.service.name, self.service.zone.unwrap_or("all"));
        write!(f, "{caller} -> {service}@{zone} ({} {method} {host}:{number}{path})", port.name())
    }
}

/// The result of a call, as the model predicts it or a caller sees it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ModelCallOutcome {
    /// The application of this instance answered, and it saw this path.
    Answer(String, String),
    /// A guard refused the request: status 403.
    Denied,
    /// A MeshFaultInjection aborted the request: status 418.
    Fault,
    /// A MeshRateLimit refused the request: status 429.
    Limited,
    /// The request timeout of a MeshTimeout passed: status 504.
    Timeout,
    /// Any other failure. A refused TCP connection looks like this too.
    Down,
}

impl ModelCallOutcome {
    pub fn is_answer(&self) -> bool {
        matches!(self, Self::Answer(..))
    }
}
