//! Listeners that serve or forward metrics. Their routes are inline: they change only with the policy, and carry no application traffic.

use std::time::Duration;

use envoy_types::{
    pb::envoy::{
        config::{
            core::v3::{Address, TrafficDirection, TransportSocket, transport_socket},
            listener::v3::{Filter, FilterChain, Listener, filter::ConfigType},
            route::v3::{
                Route, RouteAction, RouteConfiguration, RouteMatch, VirtualHost,
                route::Action,
                route_action::{ClusterSpecifier, HostRewriteSpecifier},
                route_match::PathSpecifier,
            },
        },
        extensions::{
            filters::{
                http::router::v3::Router,
                network::http_connection_manager::v3::{
                    HttpConnectionManager, HttpFilter, http_connection_manager::RouteSpecifier, http_filter,
                },
            },
            transport_sockets::tls::v3::{CommonTlsContext, DownstreamTlsContext, SdsSecretConfig},
        },
    },
    util::pack_any,
};
use ursa_zone_xds::message;

use super::{
    common::{address, ads, boolean, duration, pipe},
    listener,
};
use crate::plan::metrics::{MetricsListener, MetricsListenerTls};

/// The path at which the sidecar process serves metrics. Source: Kuma, `PrometheusDataplaneStatsPath` in
/// `pkg/plugins/policies/meshmetric/plugin/v1alpha1/plugin.go`.
const PROGRAM: &str = "/meshmetric";
/// Timeout of a metrics request. It is longer than the minute that the sidecar process may need to collect the metrics.
const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) fn encode(name: &str, way: &MetricsListener) -> Listener {
    let mut to = message!(RouteAction {
        cluster_specifier: Some(ClusterSpecifier::Cluster(name.into())),
        timeout: Some(duration(TIMEOUT)),
    });
    let (at, path, socket) = match way {
        MetricsListener::Scraped { socket, path, tls } => {
            to.prefix_rewrite = PROGRAM.into();
            (address(socket), PathSpecifier::Path(path.clone()), tls.as_ref().map(secured))
        }
        MetricsListener::Sent { pipe: path, host } => {
            to.host_rewrite_specifier = Some(HostRewriteSpecifier::HostRewriteLiteral(host.clone()));
            (pipe(path), PathSpecifier::Prefix("/".into()), None)
        }
    };
    let route = message!(Route {
        name: name.into(),
        r#match: Some(message!(RouteMatch {
            path_specifier: Some(path),
        })),
        action: Some(Action::Route(to)),
    });
    let routes = message!(RouteConfiguration {
        name: name.into(),
        virtual_hosts: vec![message!(VirtualHost {
            name: name.into(),
            domains: vec!["*".into()],
            routes: vec![route],
        })],
    });
    let mut listener = http_listener(name, at, RouteSpecifier::RouteConfig(routes));
    for chain in &mut listener.filter_chains {
        chain.transport_socket.clone_from(&socket);
    }
    listener
}

/// Builds an HTTP listener that carries no application traffic.
pub(super) fn http_listener(name: &str, at: Address, routes: RouteSpecifier) -> Listener {
    let manager = message!(HttpConnectionManager {
        stat_prefix: name.into(),
        route_specifier: Some(routes),
        http_filters: vec![message!(HttpFilter {
            name: "envoy.filters.http.router".into(),
            config_type: Some(http_filter::ConfigType::TypedConfig(pack_any(Router::default()))),
        })],
    });
    message!(Listener {
        name: name.into(),
        // While the sidecar drains, it uses this prefix to tell this listener's connections from the application's connections.
        stat_prefix: name.into(),
        address: Some(at),
        traffic_direction: TrafficDirection::Unspecified.into(),
        enable_reuse_port: Some(boolean(false)),
        filter_chains: vec![message!(FilterChain {
            filters: vec![message!(Filter {
                name: "envoy.filters.network.http_connection_manager".into(),
                config_type: Some(ConfigType::TypedConfig(pack_any(manager))),
            })],
        })],
    })
}

fn secured(tls: &MetricsListenerTls) -> TransportSocket {
    let secret = match tls {
        MetricsListenerTls::Mesh(mesh) => return listener::tls(mesh),
        MetricsListenerTls::Own(secret) => secret,
    };
    let context = message!(DownstreamTlsContext {
        common_tls_context: Some(message!(CommonTlsContext {
            tls_certificate_sds_secret_configs: vec![message!(SdsSecretConfig {
                name: secret.clone(),
                sds_config: Some(ads()),
            })],
            alpn_protocols: ["h2", "http/1.1"].map(String::from).to_vec(),
        })),
    });
    message!(TransportSocket {
        name: "envoy.transport_sockets.tls".into(),
        config_type: Some(transport_socket::ConfigType::TypedConfig(pack_any(context))),
    })
}
