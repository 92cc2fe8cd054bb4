//! Encodes listeners.

use std::time::Duration;

use envoy_types::pb::envoy::r#type::v3::{HashPolicy, hash_policy};
use envoy_types::{
    pb::{
        envoy::{
            config::{
                accesslog::v3::{AccessLog as LogMessage, access_log},
                core::v3::{BackoffStrategy, TrafficDirection, TransportSocket, transport_socket},
                listener::v3::{
                    Filter, FilterChain as ChainMessage, FilterChainMatch, Listener as Message, ListenerFilter, filter, listener_filter,
                },
                trace::v3::tracing,
            },
            extensions::{
                filters::{
                    http::{grpc_stats::v3::FilterConfig as GrpcStats, router::v3::Router},
                    listener::{http_inspector::v3::HttpInspector, tls_inspector::v3::TlsInspector},
                    network::{
                        http_connection_manager::v3::{
                            HttpConnectionManager, HttpFilter, Rds,
                            http_connection_manager::{
                                CodecType, ForwardClientCertDetails, InternalAddressConfig, PathWithEscapedSlashesAction, RouteSpecifier,
                                ServerHeaderTransformation, SetCurrentClientCertDetails, Tracing as TracingMessage, UpgradeConfig,
                            },
                            http_filter,
                        },
                        tcp_proxy::v3::{
                            TcpProxy as TcpMessage, UpstreamConnectMode,
                            tcp_proxy::{ClusterSpecifier, WeightedCluster, weighted_cluster::ClusterWeight},
                        },
                    },
                },
                transport_sockets::tls::v3::DownstreamTlsContext,
            },
            r#type::{
                tracing::v3::{CustomTag, custom_tag},
                v3::Percent,
            },
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use ursa_model::kind::mesh_trace::SpanTag;
use ursa_zone_xds::message;

use super::{
    call_log, caller, choice,
    cluster::ALPN,
    common::{address, ads, boolean, cel_filter, duration, mesh_tls, metadata, range, uint},
    connection_filters, defaults, gateway, guard_slot, handshake, module, on_demand, outcomes, rbac,
};
use crate::plan::{
    ListenerPlan, TextMatch, WeightedTarget,
    listener::{
        AccessLog, ConnectionHandler, ConnectionSource, DownstreamTls, FilterChain, HttpConnectionManagerPlan, ListenerDirection, TcpProxy,
        TracingPlan,
    },
};

/// The address ranges that Envoy treats as internal. They are Kuma's defaults without the IPv6
/// ranges, which Envoy rejects on a machine without IPv6. Source: Kuma, `KnownInternalCIDRs` in
/// `pkg/config/app/kuma-cp/config.go`.
const INTERNAL: [(&str, u32); 4] = [("10.0.0.0", 8), ("192.168.0.0", 16), ("172.16.0.0", 12), ("127.0.0.1", 32)];

/// How long Envoy waits for a connection's first bytes to detect the protocol. After this time, the connection counts as neither TLS nor
/// HTTP. On a port with protocol detection, this also delays calls to a mesh service whose server speaks first.
const FIRST_BYTES: Duration = Duration::from_secs(1);

pub(super) fn encode(name: &str, listener: &ListenerPlan) -> Message {
    // In protocols where the server speaks first, the client sends nothing at the start. Protocol detection then times out, which must not
    // close the connection.
    let may_stay_silent = listener.first_bytes.is_some() || listener.chains.iter().any(|chain| chain.of_mesh);
    let mut message = message!(Message {
        name: name.into(),
        address: Some(address(&listener.socket)),
        traffic_direction: match listener.direction {
            ListenerDirection::Inbound => TrafficDirection::Inbound,
            ListenerDirection::Outbound => TrafficDirection::Outbound,
            ListenerDirection::Unspecified => TrafficDirection::Unspecified,
        }
        .into(),
        per_connection_buffer_limit_bytes: listener.has_short_queue.then(|| uint(super::crossing::QUEUE)),
        per_connection_buffer_high_watermark_timeout: listener.closes_stalled_readers.then(|| duration(defaults::STALLED_READER)),
        enable_reuse_port: Some(boolean(false)),
        bind_to_port: (listener.source == ConnectionSource::HandedOver).then(|| boolean(false)),
        use_original_dst: (listener.source == ConnectionSource::Redirected).then(|| boolean(true)),
        listener_filters: listener
            .tls_inspector
            .then(|| message!(ListenerFilter {
                name: "envoy.filters.listener.tls_inspector".into(),
                config_type: Some(listener_filter::ConfigType::TypedConfig(pack_any(TlsInspector::default()))),
            }))
            .into_iter()
            .chain(
                listener
                    .chains
                    .iter()
                    .any(|chain| chain.only_http1)
                    .then(|| message!(ListenerFilter {
                        name: "envoy.filters.listener.http_inspector".into(),
                        config_type: Some(listener_filter::ConfigType::TypedConfig(pack_any(HttpInspector::default()))),
                    }))
            )
            .chain(listener.first_bytes.iter().flat_map(choice::inspectors))
            .collect(),
        listener_filters_timeout: may_stay_silent.then(|| duration(FIRST_BYTES)),
        continue_on_listener_filters_timeout: may_stay_silent,
        access_log: Vec::from_iter(call_log::of_outside(listener)),
        filter_chain_matcher: choice::matcher(&listener.chains).or_else(|| super::tables::matcher(&listener.chains)),
        filter_chains: listener.chains.iter().map(chain).collect(),
        metadata: (!listener.tags.is_empty()).then(|| metadata(&["io.kuma.tags"], &listener.tags)),
    });
    if let Some(path) = &listener.pipe {
        on_demand::listen_at_pipe(&mut message, path);
    }
    if listener.crosses_zones {
        super::crossing::listener(
            &mut message,
            listener.source != ConnectionSource::HandedOver && listener.pipe.is_none(),
        );
    }
    match listener.public {
        Some(transport) => gateway::listener(message, transport),
        None => message,
    }
}

fn chain(chain: &FilterChain) -> ChainMessage {
    message!(ChainMessage {
        name: chain.name.clone().unwrap_or_default(),
        filter_chain_match: matching(chain),
        transport_socket: chain.tls.as_ref().map(tls).or_else(|| chain.public_tls.as_ref().map(gateway::tls)),
        filters: module::network_filter(&chain.handler)
            .into_iter()
            .chain(chain.filters.iter().map(|of_policy| filter(of_policy.name, of_policy.message())))
            .chain(handler(&chain.handler))
            .collect(),
    })
}

/// Builds the match that selects a chain's connections. Returns `None` if the chain takes all connections.
fn matching(chain: &FilterChain) -> Option<FilterChainMatch> {
    let by_tls = chain.of_mesh || chain.only_tls || !chain.server_names.is_empty();
    let protocols: &[&str] = match chain.only_http1 {
        true => &["http/1.0", "http/1.1"],
        false if chain.of_mesh => &[ALPN],
        false => &[],
    };
    (by_tls || chain.only_http1 || !chain.addresses.is_empty() || chain.port.is_some()).then(|| {
        message!(FilterChainMatch {
            destination_port: chain.port.map(|port| uint(port.into())),
            transport_protocol: if by_tls { "tls".into() } else { String::new() },
            application_protocols: protocols.iter().copied().map(str::to_owned).collect(),
            server_names: chain.server_names.clone(),
            prefix_ranges: chain
                .addresses
                .iter()
                .map(|prefix| range(&prefix.ip.to_string(), prefix.bits))
                .collect(),
        })
    })
}

fn handler(handler: &ConnectionHandler) -> Vec<Filter> {
    match handler {
        ConnectionHandler::Http(http) => {
            let remember = http
                .remember_caller
                .then(|| filter("envoy.filters.network.set_filter_state", caller::remember()));
            let manager = filter("envoy.filters.network.http_connection_manager", pack_any(manager(http)));
            remember.into_iter().chain([manager]).collect()
        }
        ConnectionHandler::Tcp(tcp) => {
            let guard = tcp
                .permissions
                .as_ref()
                .map(|p| filter("envoy.filters.network.rbac", rbac::network(p, &tcp.stat_prefix)));
            let gate = handshake::choice(tcp).map(|choice| filter("envoy.filters.network.set_filter_state", handshake::choose_by(&choice)));
            gate.into_iter()
                .chain(guard)
                .chain([filter("envoy.filters.network.tcp_proxy", pack_any(tcp_proxy(tcp)))])
                .collect()
        }
    }
}

pub(super) fn filter(name: &str, config: Any) -> Filter {
    message!(Filter {
        name: name.into(),
        config_type: Some(filter::ConfigType::TypedConfig(config)),
    })
}

pub(super) fn tls(plan: &DownstreamTls) -> TransportSocket {
    let accept = plan.prefixes.iter().cloned().map(TextMatch::Prefix);
    let context = message!(DownstreamTlsContext {
        require_client_certificate: Some(boolean(true)),
        common_tls_context: Some(mesh_tls(&plan.identity, &plan.trust, &plan.terms, accept, &[])),
    });
    message!(TransportSocket {
        name: "envoy.transport_sockets.tls".into(),
        config_type: Some(transport_socket::ConfigType::TypedConfig(pack_any(context))),
    })
}

pub(super) fn manager(http: &HttpConnectionManagerPlan) -> HttpConnectionManager {
    // This filter comes first, so that it also sees the requests that a guard refuses.
    let mut filters = Vec::from_iter(http.peer.map(|_| connection_filters::filter(http)));
    if http.deny_by_default {
        filters.push(http_filter("envoy.filters.http.rbac", rbac::deny_all()));
    }
    // These filters come after RBAC, so that a denied request uses no quota.
    let mut slot = http.has_guard_slot.then(|| {
        message!(HttpFilter {
            disabled: true,
            ..http_filter(guard_slot::GUARDS, guard_slot::empty(guard_slot::GUARDS).message())
        })
    });
    // A gateway answers CORS preflights and limits rates before its guards run.
    filters.extend(slot.take_if(|_| http.public.is_none()));
    filters.extend(http.guards.iter().map(|of_policy| http_filter(of_policy.name, of_policy.message())));
    filters.extend(http.filters.iter().map(|of_policy| {
        message!(HttpFilter {
            disabled: true,
            ..http_filter(of_policy.name, of_policy.message())
        })
    }));
    filters.extend(slot);
    filters.extend(http.public.iter().flat_map(|public| &public.guards).map(|(name, guard)| {
        message!(HttpFilter {
            disabled: true,
            ..http_filter(name, guard.message())
        })
    }));
    if http.grpc_stats {
        let stats = message!(GrpcStats { emit_filter_state: true });
        filters.push(http_filter("envoy.filters.http.grpc_stats", pack_any(stats)));
    }
    filters.extend(http.has_module.then(module::http_filter));
    filters.push(http_filter("envoy.filters.http.router", pack_any(Router::default())));
    let manager = message!(HttpConnectionManager {
        codec_type: CodecType::Auto.into(),
        stat_prefix: http.stat_prefix.clone(),
        route_specifier: Some(RouteSpecifier::Rds(message!(Rds {
            config_source: Some(ads()),
            route_config_name: http.routes.clone(),
        }))),
        http_filters: filters,
        normalize_path: http.normalize_path.then(|| boolean(true)),
        merge_slashes: http.clear_paths_only,
        server_header_transformation: ServerHeaderTransformation::PassThrough.into(),
        path_with_escaped_slashes_action: if http.clear_paths_only {
            PathWithEscapedSlashesAction::RejectRequest
        } else {
            PathWithEscapedSlashesAction::ImplementationSpecificDefault
        }
        .into(),
        upgrade_configs: vec![message!(UpgradeConfig {
            upgrade_type: "websocket".into(),
        })],
        internal_address_config: http.forward_client_cert.then(|| message!(InternalAddressConfig {
            cidr_ranges: INTERNAL.iter().map(|(prefix, length)| range(prefix, *length)).collect(),
        })),
        forward_client_cert_details: if http.forward_client_cert {
            ForwardClientCertDetails::SanitizeSet
        } else {
            ForwardClientCertDetails::Sanitize
        }
        .into(),
        set_current_client_cert_details: http
            .forward_client_cert
            .then(|| message!(SetCurrentClientCertDetails { uri: true })),
        access_log: http
            .logs
            .iter()
            .map(log)
            .chain(http.counted_as.iter().flat_map(outcomes::of_requests))
            .chain(http.plain_text_paths.as_ref().map(outcomes::of_other_paths))
            .chain(http.counted_as.as_ref().and_then(|counting| call_log::of_calls(counting, true)))
            .collect(),
        tracing: http.tracing.as_ref().map(tracing),
        early_header_mutation_extensions: http
            .tracing
            .iter()
            .filter(|plan| plan.begins_traces)
            .map(|_| gateway::remove_trace_headers())
            .collect(),
        local_reply_config: http.marks_undelivered.then(|| super::retry_marks::local_replies(http.marks_broken)),
        ..defaults::manager(http)
    });
    match &http.public {
        Some(public) => gateway::manager(manager, public),
        None => manager,
    }
}

fn tracing(plan: &TracingPlan) -> TracingMessage {
    let percent = |millionths: i64| {
        message!(Percent {
            value: millionths as f64 / 1_000_000.0,
        })
    };
    message!(TracingMessage {
        overall_sampling: plan.overall.map(percent),
        client_sampling: plan.client.map(percent),
        random_sampling: plan.random.map(percent),
        custom_tags: plan.tags.iter().map(tag).collect(),
        spawn_upstream_span: Some(boolean(false)),
        provider: Some(message!(tracing::Http {
            name: plan.provider.name.into(),
            config_type: Some(tracing::http::ConfigType::TypedConfig(plan.provider.message())),
        })),
    })
}

fn tag(plan: &SpanTag) -> CustomTag {
    let value = match &plan.header {
        Some(header) => custom_tag::Type::RequestHeader(message!(custom_tag::Header {
            name: header.name.clone(),
            default_value: header.default.clone().unwrap_or_default(),
        })),
        None => custom_tag::Type::Literal(message!(custom_tag::Literal {
            value: plan.literal.clone().unwrap_or_default(),
        })),
    };
    message!(CustomTag {
        tag: plan.name.clone(),
        r#type: Some(value),
    })
}

fn log(plan: &AccessLog) -> LogMessage {
    message!(LogMessage {
        name: plan.sink.name.into(),
        filter: plan.only.as_deref().map(cel_filter),
        config_type: Some(access_log::ConfigType::TypedConfig(plan.sink.message())),
    })
}

pub(super) fn http_filter(name: &str, config: Any) -> HttpFilter {
    message!(HttpFilter {
        name: name.into(),
        config_type: Some(http_filter::ConfigType::TypedConfig(config)),
    })
}

pub(super) fn tcp_proxy(tcp: &TcpProxy) -> TcpMessage {
    let specifier = match tcp.targets.as_slice() {
        [WeightedTarget { cluster, .. }] => ClusterSpecifier::Cluster(cluster.clone()),
        many => ClusterSpecifier::WeightedClusters(message!(WeightedCluster {
            clusters: many
                .iter()
                .map(|t| message!(ClusterWeight {
                    name: t.cluster.clone(),
                    weight: t.weight,
                }))
                .collect(),
        })),
    };
    let hashed = match tcp.hashed_state {
        Some(key) => Some(hash_policy::PolicySpecifier::FilterState(message!(hash_policy::FilterState {
            key: key.into(),
        }))),
        None => tcp
            .hashes_source
            .then_some(hash_policy::PolicySpecifier::SourceIp(hash_policy::SourceIp::default())),
    };
    let message = message!(TcpMessage {
        stat_prefix: tcp.stat_prefix.clone(),
        cluster_specifier: Some(specifier),
        // Zero switches off Envoy's default of one hour.
        idle_timeout: Some(duration(tcp.idle_timeout.unwrap_or_default())),
        max_connect_attempts: tcp.max_connect_attempts.map(uint),
        backoff_options: tcp.back_off.as_ref().map(|b| message!(BackoffStrategy {
            base_interval: Some(duration(b.base)),
            max_interval: b.max.map(duration),
        })),
        hash_policy: Vec::from_iter(hashed.map(|part| message!(HashPolicy {
            policy_specifier: Some(part),
        }))),
        access_log: tcp
            .logs
            .iter()
            .map(log)
            .chain(tcp.counted_as.iter().flat_map(outcomes::of_connections))
            .chain(tcp.counted_as.as_ref().and_then(|counting| call_log::of_calls(counting, false)))
            .chain(handshake::denials(tcp))
            .collect(),
        upstream_connect_mode: if tcp.decides_at_handshake {
            UpstreamConnectMode::OnDownstreamTlsHandshake
        } else {
            UpstreamConnectMode::Immediate
        }
        .into(),
        proxy_protocol_tlvs: Vec::from_iter(tcp.purpose.as_deref().map(super::crossing::purpose)),
        on_demand: tcp.waits_for_cluster.map(on_demand::wait_for_cluster),
        max_early_data_bytes: tcp.decides_at_handshake.then(|| uint(0)),
    });
    outcomes::with_starts(tcp.counted_as.as_ref().map(|counting| counting.listener.as_str()), message)
}
