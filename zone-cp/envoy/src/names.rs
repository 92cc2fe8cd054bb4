//! Names of Envoy's resources. They are a contract: metrics, dashboards, MeshProxyPatch and the inspect API use them. The listener, cluster,
//! endpoints and routes for a port of a destination are named by that port's KRI.

use std::collections::BTreeMap;

use ursa_model::url::HttpsUrl;
pub use ursa_zone_xds::names::{INBOUND, TRUST_BUNDLE, ZONE_EGRESS, inbound, pods};

pub use super::plan::secret::{SPIRE_AGENT, SPIRE_BUNDLES};
use super::plan::{IpAndPort, listener::ListenerDirection};

/// Name of the cluster without hosts, for connections that have no destination.
pub const NO_DESTINATION: &str = "self_transparentproxy_no_destination";

/// Name of the route that refuses the requests in plain text beside an inbound's plain-text paths.
pub(crate) const NEEDS_TLS: &str = "needs_mutual_tls";

/// Name of the listener and statistics for connections that waited for an on-demand service.
pub const ON_DEMAND: &str = "self_on_demand";

/// Name prefix of the listener and routes for calls to one port of a Pod. The Pod's address and the port follow it.
pub const POD: &str = "self_pod_";

/// Name suffix of the copy of a listener at the second address of a Pod or Service. A MeshProxyPatch for the listener applies to the copy.
pub const SECOND_ADDRESS: &str = "@second-address";

/// Name of the listener and cluster for redirected connections that match no other listener.
pub fn passthrough(direction: ListenerDirection, ipv6: bool) -> String {
    let direction = if direction == ListenerDirection::Inbound {
        "inbound"
    } else {
        "outbound"
    };
    format!("self_transparentproxy_passthrough_{direction}_ipv{}", if ipv6 { 6 } else { 4 })
}

/// Name of the routes, the cluster and the statistics of the requests to an inbound's plain-text paths.
pub fn plain_text_paths(section: &str) -> String {
    format!("self_plain_text_{section}")
}

/// Listener of a zone ingress.
pub fn zone_ingress(section: &str) -> String {
    format!("self_zoneingress_dp_{section}")
}

/// Name of the cluster through which a zone ingress reaches the egresses for an external service. Only a proxy that is both ingress and
/// egress uses this name. In such a proxy, the plain name `service` already belongs to the cluster of the external servers.
pub fn to_egresses(service: &str) -> String {
    format!("self_zoneingress_to_{service}")
}

/// Name of a zone ingress listener that sends calls to another zone through an HTTP proxy. Only hidden zones, which open no port to other
/// zones, have such listeners.
pub fn forward(port: u16) -> String {
    format!("self_zoneingress_forward_{port}")
}

/// Listener of a zone egress.
pub fn zone_egress(section: &str) -> String {
    format!("{ZONE_EGRESS}{section}")
}

/// Name of a gateway's listener for one port. If the listener serves plain HTTP, its route configuration has the same name.
pub fn gateway(port: u16) -> String {
    format!("self_gateway_dp_{port}")
}

/// Name of the SDS secret with the gateway certificate from this Secret.
pub fn gateway_certificate(secret: &str) -> String {
    format!("system_gateway_certificate_{secret}")
}

/// Name of the cluster for an OAuth2 token endpoint.
pub fn token_server(url: &HttpsUrl) -> String {
    format!("system_tokens_{}_{}", url.host.replace(['.', ':'], "_"), url.port)
}

/// Name of the secret with the CAs that verify the servers of a cluster.
pub fn authorities(cluster: &str) -> String {
    format!("system_authorities_{cluster}")
}

/// Name of the secret with the client certificate for the servers of a cluster.
pub fn client_certificate(cluster: &str) -> String {
    format!("system_client_certificate_{cluster}")
}

/// Returns the name of an outbound listener, which is the destination's name. For an additional listener to the same destination, pass its
/// socket as `second`. The socket is then appended to the name.
pub fn outbound(destination: &str, second: Option<&IpAndPort>) -> String {
    second.map_or_else(|| destination.to_owned(), |socket| format!("{destination}@{socket}"))
}

/// Returns listener metadata that has only the tag `kuma.io/unified-name`.
pub fn unified(name: &str) -> BTreeMap<String, String> {
    BTreeMap::from([("kuma.io/unified-name".into(), name.into())])
}

/// Maximum length of a Unix socket's path without its suffix. The kernel limits it. Source: Kuma, `pkg/core/xds/sockets.go`.
const MAX_PATH: usize = 98;

/// Returns the path of a unix socket in a sidecar's work directory. The sidecar computes the same path.
pub fn socket(workdir: &str, name: &str) -> String {
    let mut path = format!("{}/{name}", workdir.trim_end_matches('/'));
    let end = (0..=MAX_PATH.min(path.len())).rev().find(|end| path.is_char_boundary(*end));
    path.truncate(end.unwrap_or_default());
    path + ".sock"
}

/// Returns the name of a variant of a route configuration. Listeners that must not share routes use different variants.
pub fn variant(routes: &str, variant: &str) -> String {
    format!("{routes}@{variant}")
}

/// Returns the name of a route configuration without its [`variant`]. MeshProxyPatch uses this name.
pub fn without_variant(routes: &str) -> &str {
    routes.split_once('@').map_or(routes, |(name, _)| name)
}

/// The cluster without hosts that refuses calls in place of a guard that cannot be built.
pub(crate) const GUARD_REFUSAL: &str = "system_guard_refusal";

/// The cluster through which a proxy asks an authorization service.
pub(crate) fn authorization(service: &ursa_model::Kri, is_http1: bool) -> String {
    format!("system_authorization_{}{service}", if is_http1 { "http1_" } else { "" })
}
