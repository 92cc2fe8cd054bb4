//! Encodes clusters.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use envoy_types::{
    pb::envoy::{
        config::{
            cluster::v3::{
                Cluster as Message, OutlierDetection as OutlierMessage,
                cluster::{
                    ClusterDiscoveryType, CommonLbConfig, DiscoveryType, DnsLookupFamily, EdsClusterConfig, LbPolicy, TransportSocketMatch,
                    common_lb_config::{LocalityConfigSpecifier, LocalityWeightedLbConfig, ZoneAwareLbConfig},
                },
            },
            core::v3::{
                BindConfig, Http2ProtocolOptions, HttpProtocolOptions as Common, KeepaliveSettings, TransportSocket,
                transport_socket::ConfigType,
            },
            endpoint::v3::{
                ClusterLoadAssignment, Endpoint as EndpointMessage, LbEndpoint, LocalityLbEndpoints, lb_endpoint::HostIdentifier,
            },
        },
        extensions::{
            filters::{http::upstream_codec::v3::UpstreamCodec, network::http_connection_manager::v3::HttpFilter},
            transport_sockets::{raw_buffer::v3::RawBuffer, tls::v3::UpstreamTlsContext},
            upstreams::http::v3::{
                HttpProtocolOptions,
                http_protocol_options::{
                    ExplicitHttpConfig, UpstreamProtocolOptions, UseDownstreamHttpConfig, explicit_http_config::ProtocolConfig,
                },
            },
        },
        r#type::v3::Percent,
    },
    pb::google::protobuf::{Struct, Value, value::Kind},
    util::pack_any,
};
use ursa_model::kind::mesh_circuit_breaker::FailurePercentageDetector;
use ursa_zone_world::addresses::IpAndPort;
use ursa_zone_xds::message;

use super::{
    adaptive, balancer,
    common::{address, ads, boolean, duration, ip_and_port, mesh_tls, pipe, uint},
    crossing, defaults, health_check,
    listener::http_filter,
    module, named_hosts, on_demand, outside, retry_budget, retry_marks,
};
use crate::plan::{
    ClusterPlan, TextMatch,
    balancer::BalancerPlan,
    circuit_breaker::OutlierDetectionPlan,
    cluster::{ClusterDiscovery, CrossZoneHop, HttpVersion, UpstreamHttp, UpstreamTls},
    endpoint::PLAIN_TEXT,
};

/// The ALPN protocol that a sidecar offers when it connects to another sidecar. The receiving sidecar does not offer it, because Envoy
/// would speak HTTP/1 if `kuma` were negotiated.
pub(super) const ALPN: &str = "kuma";

/// How long a sidecar keeps its connection to a Pod that it no longer calls. With Envoy's 5 s, each scrape would need a TLS handshake.
const UNUSED_POD: Duration = Duration::from_secs(120);

/// The smallest `max_ejection_percent` that can eject a host of every cluster with several.
const ONE_OF_TWO: u32 = 50;

pub(super) fn encode(name: &str, cluster: &ClusterPlan) -> Message {
    let (kind, eds, load) = match &cluster.members {
        ClusterDiscovery::Eds => (
            DiscoveryType::Eds,
            Some(message!(EdsClusterConfig {
                eds_config: Some(ads()),
                service_name: String::new(),
            })),
            None,
        ),
        ClusterDiscovery::Static(_) | ClusterDiscovery::Pipe(_) => {
            let at = match &cluster.members {
                ClusterDiscovery::Static(socket) => Some(address(socket)),
                ClusterDiscovery::Pipe(path) => Some(pipe(path)),
                _ => None,
            };
            let endpoint = message!(EndpointMessage { address: at });
            let host = message!(LbEndpoint {
                host_identifier: Some(HostIdentifier::Endpoint(endpoint)),
            });
            let group = message!(LocalityLbEndpoints { lb_endpoints: vec![host] });
            let load = message!(ClusterLoadAssignment {
                cluster_name: name.into(),
                endpoints: vec![group],
            });
            (DiscoveryType::Static, None, Some(load))
        }
        ClusterDiscovery::OriginalDestination => (DiscoveryType::OriginalDst, None, None),
        ClusterDiscovery::Nobody | ClusterDiscovery::NamedHost => (DiscoveryType::Static, None, None),
        ClusterDiscovery::Outside(servers) => {
            let has_names = servers.iter().any(|server| server.address.parse::<IpAddr>().is_err());
            let kind = if has_names {
                DiscoveryType::StrictDns
            } else {
                DiscoveryType::Static
            };
            (kind, None, Some(outside::load(name, servers, cluster.check.is_some())))
        }
    };
    let is_named = cluster.members == ClusterDiscovery::NamedHost;
    let (lb_policy, lb_config) = match &cluster.balancer {
        _ if is_named || kind == DiscoveryType::OriginalDst => (LbPolicy::ClusterProvided, None),
        Some(balancer) => balancer::algorithm(balancer, cluster.slow_start),
        None => balancer::algorithm(&BalancerPlan::RoundRobin, cluster.slow_start),
    };
    let mut message = message!(Message {
        name: name.into(),
        alt_stat_name: cluster.stat_name.clone().unwrap_or_default(),
        cluster_discovery_type: Some(match is_named {
            true => ClusterDiscoveryType::ClusterType(named_hosts::cluster_type()),
            false => ClusterDiscoveryType::Type(kind.into()),
        }),
        eds_cluster_config: eds,
        load_assignment: load,
        // Prefer IPv4: some networks have IPv6 addresses but no IPv6 connectivity.
        dns_lookup_family: if kind == DiscoveryType::StrictDns {
            DnsLookupFamily::V4Preferred
        } else {
            DnsLookupFamily::default()
        }
        .into(),
        lb_policy: lb_policy.into(),
        lb_config,
        load_balancing_policy: cluster.is_adaptive().then(|| adaptive::policy(cluster.slow_start)),
        cleanup_interval: (kind == DiscoveryType::OriginalDst && cluster.tls.is_some()).then(|| duration(UNUSED_POD)),
        upstream_bind_config: cluster.source.map(|ip| message!(BindConfig {
            source_address: Some(ip_and_port(&IpAndPort { ip, port: 0 })),
        })),
        connect_timeout: Some(duration(cluster.connect_timeout)),
        per_connection_buffer_limit_bytes: (cluster.members == ClusterDiscovery::Eds).then(|| uint(crossing::QUEUE)),
        circuit_breakers: Some(defaults::circuit_breakers(&cluster.breaker)),
        outlier_detection: cluster.breaker.outliers.as_ref().map(|plan| outliers(plan, cluster.fails_on_panic)),
        common_lb_config: load_balancing(cluster),
        health_checks: cluster
            .check
            .iter()
            .map(|check| health_check::encode(check, cluster.http.as_ref().map_or(HttpVersion::Http1, |http| http.version)))
            .collect(),
        // Without this, Envoy keeps sending to a removed host for as long as it passes health checks.
        ignore_health_on_host_removal: cluster.check.is_some(),
        typed_extension_protocol_options: cluster.http.as_ref().map(|plan| http(name, plan, cluster)).unwrap_or_default(),
        transport_socket: cluster
            .tls
            .as_ref()
            .map(|plan| tls(plan, cluster.leg == Some(CrossZoneHop::ToIngress)))
            .or_else(|| cluster.server_tls.as_ref().map(outside::tls))
            .or_else(|| {
                cluster
                    .sends_addresses
                    .then(|| on_demand::send_addresses(cluster.leg == Some(CrossZoneHop::ToTunnel)))
            })
            .or_else(|| cluster.has_module.then(module::socket)),
    });
    // The first match wins. The second serves a proxy that has lost the module.
    let with_module = || {
        message!(TransportSocketMatch {
            name: format!("plain-text/{}", ursa_module::EXTENSION),
            transport_socket: Some(module::socket()),
            ..plain_text()
        })
    };
    message
        .transport_socket_matches
        .extend((cluster.has_plain_hosts && cluster.has_module).then(with_module));
    message.transport_socket_matches.extend(cluster.has_plain_hosts.then(plain_text));
    crossing::keep_alive(&mut message, cluster);
    health_check::stop_at_proxy(&mut message, cluster);
    if let Some(leg) = cluster.leg {
        crossing::cluster(&mut message, leg, &cluster.members);
    }
    message
}

/// Builds the transport socket of the hosts without a sidecar. All other hosts keep the cluster's TLS. Source: Envoy,
/// `transport_socket_matches` in `config/cluster/v3/cluster.proto`.
fn plain_text() -> TransportSocketMatch {
    let (key, value) = PLAIN_TEXT;
    let kind = Some(Kind::StringValue(value.into()));
    message!(TransportSocketMatch {
        name: "plain-text".into(),
        r#match: Some(message!(Struct {
            fields: [(key.to_owned(), message!(Value { kind }))].into(),
        })),
        transport_socket: Some(message!(TransportSocket {
            name: "envoy.transport_sockets.raw_buffer".into(),
            config_type: Some(ConfigType::TypedConfig(pack_any(RawBuffer::default()))),
        })),
    })
}

/// Builds the settings for unhealthy hosts that differ from Envoy's defaults.
fn load_balancing(cluster: &ClusterPlan) -> Option<CommonLbConfig> {
    let outliers = cluster.breaker.outliers.as_ref();
    let panic = outliers.and_then(|outliers| outliers.healthy_panic_millionths);
    let at_once = outliers.is_some_and(|outliers| outliers.at_once);
    let locality = if cluster.is_adaptive() {
        // Its `load_balancing_policy` weighs the localities.
        None
    } else if cluster.weighs_localities {
        // Envoy's `fail_traffic_on_panic` cannot be combined with locality weights, so it is not set here.
        Some(LocalityConfigSpecifier::LocalityWeightedLbConfig(
            LocalityWeightedLbConfig::default(),
        ))
    } else {
        cluster.fails_on_panic.then(|| {
            LocalityConfigSpecifier::ZoneAwareLbConfig(message!(ZoneAwareLbConfig {
                fail_traffic_on_panic: true,
            }))
        })
    };
    let conf = message!(CommonLbConfig {
        healthy_panic_threshold: panic.map(|millionths| message!(Percent {
            value: millionths as f64 / 1_000_000.0,
        })),
        update_merge_window: at_once.then(|| duration(Duration::ZERO)),
        locality_config_specifier: locality,
    });
    (conf != CommonLbConfig::default()).then_some(conf)
}

/// Encodes outlier detection. Each configured detector gets an enforcement of 100 %. The others explicitly get 0 %, because Envoy enables
/// some detectors by default.
fn outliers(plan: &OutlierDetectionPlan, fails_on_panic: bool) -> OutlierMessage {
    // An ejected last host still gets calls in Envoy's panic mode. Without that mode, only a share keeps it from being ejected.
    // Source: Envoy, `DetectorImpl::ejectHost` in `source/common/upstream/outlier_detection_impl.cc`.
    let needs_share = plan.ejects_one_host && (fails_on_panic || plan.healthy_panic_millionths == Some(0));
    let on = |present: bool| Some(uint(if present { 100 } else { 0 }));
    let rate = plan.success_rate.as_ref();
    let all_failed = FailurePercentageDetector {
        minimum_hosts: Some(1),
        request_volume: Some(1),
        threshold: Some(100),
    };
    let share = plan.failure_percentage.as_ref().or(plan.ejects_unconnected.then_some(&all_failed));
    message!(OutlierMessage {
        interval: plan.interval.map(duration),
        base_ejection_time: plan.base_ejection_time.map(duration),
        max_ejection_time: plan.max_ejection_time.map(duration),
        max_ejection_percent: plan.max_ejection_percent.or(needs_share.then_some(ONE_OF_TWO)).map(uint),
        always_eject_one_host: (plan.ejects_one_host && !needs_share).then(|| boolean(true)),
        split_external_local_origin_errors: plan.split_errors,
        consecutive_5xx: plan.consecutive_5xx.map(uint),
        enforcing_consecutive_5xx: on(plan.consecutive_5xx.is_some()),
        consecutive_gateway_failure: plan.consecutive_gateway_failure.map(uint),
        enforcing_consecutive_gateway_failure: on(plan.consecutive_gateway_failure.is_some()),
        consecutive_local_origin_failure: plan.consecutive_local_origin_failure.map(uint),
        enforcing_consecutive_local_origin_failure: on(plan.consecutive_local_origin_failure.is_some()),
        success_rate_minimum_hosts: rate.and_then(|r| r.minimum_hosts).map(uint),
        success_rate_request_volume: rate.and_then(|r| r.request_volume).map(uint),
        success_rate_stdev_factor: rate.and_then(|r| r.stdev_factor).map(uint),
        enforcing_success_rate: on(rate.is_some()),
        enforcing_local_origin_success_rate: on(rate.is_some()),
        failure_percentage_minimum_hosts: share.and_then(|s| s.minimum_hosts).map(uint),
        failure_percentage_request_volume: share.and_then(|s| s.request_volume).map(uint),
        failure_percentage_threshold: share.and_then(|s| s.threshold).map(uint),
        enforcing_failure_percentage: on(plan.failure_percentage.is_some()),
        enforcing_failure_percentage_local_origin: on(share.is_some()),
    })
}

fn http(name: &str, plan: &UpstreamHttp, cluster: &ClusterPlan) -> HashMap<String, envoy_types::pb::google::protobuf::Any> {
    let breaker = &cluster.breaker;
    let http2 = || {
        message!(Http2ProtocolOptions {
            connection_keepalive: plan.pings.map(|pings| message!(KeepaliveSettings {
                interval: Some(duration(pings.interval)),
                timeout: Some(duration(pings.timeout)),
            })),
            ..defaults::http2_client(cluster, plan.window)
        })
    };
    let explicit = |protocol| {
        UpstreamProtocolOptions::ExplicitHttpConfig(message!(ExplicitHttpConfig {
            protocol_config: Some(protocol),
        }))
    };
    let protocol = match plan.version {
        HttpVersion::Http1 => explicit(ProtocolConfig::HttpProtocolOptions(defaults::http1())),
        HttpVersion::Http2 => explicit(ProtocolConfig::Http2ProtocolOptions(http2())),
        HttpVersion::OfCaller => UpstreamProtocolOptions::UseDownstreamProtocolConfig(message!(UseDownstreamHttpConfig {
            http_protocol_options: Some(defaults::http1()),
            http2_protocol_options: Some(http2()),
        })),
    };
    let ignores_application = breaker.outliers.as_ref().is_some_and(|outliers| outliers.ignores_application);
    let options = message!(HttpProtocolOptions {
        http_filters: http_filters(name, cluster),
        outlier_detection: ignores_application.then(retry_marks::only_unreachable),
        common_http_protocol_options: Some(message!(Common {
            idle_timeout: plan.idle_timeout.map(duration),
            max_stream_duration: plan.max_stream_duration.map(duration),
            max_connection_duration: plan.max_connection_duration.map(duration),
        })),
        upstream_protocol_options: Some(protocol),
    });
    HashMap::from([("envoy.extensions.upstreams.http.v3.HttpProtocolOptions".into(), pack_any(options))])
}

/// Builds the HTTP filters of a cluster. They see the response of each attempt before the router does.
fn http_filters(name: &str, cluster: &ClusterPlan) -> Vec<HttpFilter> {
    let has_budget = cluster.breaker.budget.limits_answers && cluster.breaker.limits.max_retries.is_none();
    let mut filters = Vec::from_iter(has_budget.then(|| retry_budget::filter(name)));
    if cluster.is_adaptive() {
        filters.extend(adaptive::filters(name));
    }
    if !filters.is_empty() {
        filters.push(http_filter("envoy.filters.http.upstream_codec", pack_any(UpstreamCodec::default())));
    }
    filters
}

/// Builds the TLS transport socket of a mesh cluster. Set `has_lanes` if each endpoint stands for one instance behind another zone's
/// ingress. Envoy then uses the endpoint's hostname as the SNI.
fn tls(plan: &UpstreamTls, has_lanes: bool) -> TransportSocket {
    let accept = plan.sans.iter().cloned().map(TextMatch::Exact);
    let context = message!(UpstreamTlsContext {
        sni: plan.sni.clone(),
        auto_host_sni: has_lanes,
        common_tls_context: Some(mesh_tls(&plan.identity, &plan.trust, &plan.terms, accept, &[ALPN])),
    });
    message!(TransportSocket {
        name: "envoy.transport_sockets.tls".into(),
        config_type: Some(ConfigType::TypedConfig(pack_any(context))),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::kind::mesh_circuit_breaker::OutlierDetection;

    use super::*;

    #[test]
    fn outlier_detection_without_a_limit_ejects_one_host_but_never_fails_the_last() {
        for (conf, fails_on_panic, expected) in [
            (json!({}), false, (None, true)),
            (json!({}), true, (Some(50), false)),
            (json!({"healthyPanicThreshold": 0}), false, (Some(50), false)),
            (json!({"maxEjectionPercent": 0}), false, (Some(0), false)),
            (json!({"maxEjectionPercent": 10}), true, (Some(10), false)),
        ] {
            let conf: OutlierDetection = serde_json::from_value(conf).unwrap();
            let encoded = outliers(&OutlierDetectionPlan::from(&conf), fails_on_panic);
            let percent = encoded.max_ejection_percent.map(|percent| percent.value);
            assert_eq!((percent, encoded.always_eject_one_host.is_some()), expected, "{conf:?}");
        }
    }
}
