//! Encodes how a sidecar calls the host that a connection names, in its SNI or in a request's `Host`. The sidecar resolves the name itself,
//! so the application cannot lead it to another address. Only the port is the one that the application has called.
//!
//! Source: Envoy, `Cluster::LoadBalancer::chooseHost` in `source/extensions/clusters/dynamic_forward_proxy/cluster.cc`, and
//! `source/extensions/filters/network/sni_dynamic_forward_proxy/proxy_filter.cc`.

use std::time::Duration;

use envoy_types::{
    pb::envoy::{
        config::cluster::v3::cluster::{CustomClusterType, DnsLookupFamily, RefreshRate},
        extensions::{
            clusters::dynamic_forward_proxy::v3::{ClusterConfig, cluster_config::ClusterImplementationSpecifier},
            common::dynamic_forward_proxy::v3::{DnsCacheCircuitBreakers, DnsCacheConfig},
            filters::network::{
                set_filter_state::v3::Config as SetState,
                sni_dynamic_forward_proxy::v3::{FilterConfig, filter_config::PortSpecifier},
            },
        },
    },
    util::pack_any,
};
use ursa_policy::defaults::CONNECTION_LIMIT;
use ursa_zone_xds::message;

use super::{
    caller,
    common::{duration, uint},
};
use crate::plan::FilterExtension;

/// Maximum number of names that the sidecar has resolved in the last five minutes. A wildcard can exceed Envoy's default of 1,024.
const MAX_NAMES: u32 = 16_384;
/// Shortest and longest pause after a failed lookup. With Envoy's default, one lost answer would fail all calls to a name for a minute.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// Returns the settings of the DNS cache. Envoy refuses a cache whose settings differ from those of a running one with the same name.
fn cache() -> DnsCacheConfig {
    message!(DnsCacheConfig {
        name: "meshpassthrough".into(),
        // Envoy then tries all addresses of a name, of both IP families.
        dns_lookup_family: DnsLookupFamily::All.into(),
        max_hosts: Some(uint(MAX_NAMES)),
        dns_failure_refresh_rate: Some(message!(RefreshRate {
            base_interval: Some(duration(RETRY.0)),
            max_interval: Some(duration(RETRY.1)),
        })),
        dns_cache_circuit_breaker: Some(message!(DnsCacheCircuitBreakers {
            max_pending_requests: Some(uint(CONNECTION_LIMIT)),
        })),
    })
}

/// Builds the type of a cluster whose hosts are the named ones.
pub(super) fn cluster_type() -> CustomClusterType {
    let config = message!(ClusterConfig {
        // The cluster has no TLS settings that Envoy could demand a server name for.
        allow_insecure_cluster_options: true,
        cluster_implementation_specifier: Some(ClusterImplementationSpecifier::DnsCacheConfig(cache())),
    });
    message!(CustomClusterType {
        name: "envoy.clusters.dynamic_forward_proxy".into(),
        typed_config: Some(pack_any(config)),
    })
}

/// Builds the network filter by which such a cluster calls the connection's original port. A port in a request's `Host` ranks higher.
pub(crate) fn keep_port() -> FilterExtension {
    FilterExtension::new("envoy.filters.network.set_filter_state", "%DOWNSTREAM_LOCAL_PORT%", |port| {
        pack_any(message!(SetState {
            on_new_connection: vec![caller::value("envoy.upstream.dynamic_port", port)],
        }))
    })
}

/// Builds the network filter that holds a TLS connection until its SNI is resolved. It must follow [`keep_port`].
pub(crate) fn resolve_sni() -> FilterExtension {
    FilterExtension::new("envoy.filters.network.sni_dynamic_forward_proxy", (), |()| {
        pack_any(message!(FilterConfig {
            dns_cache_config: Some(cache()),
            // Envoy demands a default.
            port_specifier: Some(PortSpecifier::PortValue(443)),
        }))
    })
}
