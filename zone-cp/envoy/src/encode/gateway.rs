//! Encodes the settings that a gateway's listeners have in addition to a sidecar's.
//! Source: Envoy, "Configuring Envoy as an edge proxy", <https://www.envoyproxy.io/docs/envoy/latest/configuration/best_practices/edge>.

use envoy_types::{
    pb::envoy::{
        config::{
            common::mutation_rules::v3::{HeaderMutation, header_mutation::Action},
            core::v3::{
                Http3ProtocolOptions, HttpProtocolOptions, TransportSocket, TypedExtensionConfig, address::Address,
                http_protocol_options::HeadersWithUnderscoresAction, socket_address::Protocol, transport_socket,
            },
            listener::v3::{Listener, ListenerFilter, QuicProtocolOptions, UdpListenerConfig, listener_filter},
        },
        extensions::{
            filters::{
                listener::proxy_protocol::v3::ProxyProtocol,
                network::http_connection_manager::v3::{
                    HttpConnectionManager,
                    http_connection_manager::{CodecType, PathWithEscapedSlashesAction, ServerHeaderTransformation, UpgradeConfig},
                },
            },
            http::early_header_mutation::header_mutation::v3::HeaderMutation as EarlyMutation,
            transport_sockets::{
                quic::v3::QuicDownstreamTransport,
                tls::v3::{CommonTlsContext, DownstreamTlsContext},
            },
        },
    },
    util::pack_any,
};
use ursa_zone_xds::message;

use super::{
    common::{boolean, duration, sds, uint},
    defaults::{GATEWAY_BUFFER, SLOW_CLIENT},
};
use crate::plan::gateway::{GatewayHttpPlan, GatewayTlsPlan, ListenerTransport, TlsInnerProtocol};

pub(super) fn listener(mut message: Listener, transport: ListenerTransport) -> Listener {
    message.per_connection_buffer_limit_bytes = Some(uint(GATEWAY_BUFFER));
    if transport == ListenerTransport::Quic {
        if let Some(Address::SocketAddress(socket)) = message.address.as_mut().and_then(|address| address.address.as_mut()) {
            socket.protocol = Protocol::Udp.into();
        }
        // The listener's socket options are options of TCP.
        message.socket_options.clear();
        // Each of Envoy's workers needs a socket of its own for UDP.
        message.enable_reuse_port = Some(boolean(true));
        message.udp_listener_config = Some(message!(UdpListenerConfig {
            quic_options: Some(QuicProtocolOptions::default()),
        }));
        for matching in message
            .filter_chains
            .iter_mut()
            .filter_map(|chain| chain.filter_chain_match.as_mut())
        {
            matching.transport_protocol.clear();
        }
        return message;
    }
    for chain in message.filter_chains.iter_mut().filter(|chain| chain.transport_socket.is_some()) {
        chain.transport_socket_connect_timeout = Some(duration(SLOW_CLIENT));
    }
    if transport == ListenerTransport::ProxyProtocol {
        let filter = message!(ListenerFilter {
            name: "envoy.filters.listener.proxy_protocol".into(),
            config_type: Some(listener_filter::ConfigType::TypedConfig(pack_any(ProxyProtocol::default()))),
        });
        message.listener_filters.insert(0, filter);
    }
    message
}

pub(super) fn tls(plan: &GatewayTlsPlan) -> TransportSocket {
    let offered: &[&str] = if plan.carries == TlsInnerProtocol::Http {
        &["h2", "http/1.1"]
    } else {
        &[]
    };
    let context = message!(DownstreamTlsContext {
        common_tls_context: Some(message!(CommonTlsContext {
            tls_certificate_sds_secret_configs: plan.certificates.iter().map(|name| sds(name)).collect(),
            alpn_protocols: offered.iter().map(|protocol| (*protocol).to_owned()).collect(),
        })),
    });
    let (name, config) = match plan.carries {
        TlsInnerProtocol::Bytes | TlsInnerProtocol::Http => ("envoy.transport_sockets.tls", pack_any(context)),
        TlsInnerProtocol::Http3 => {
            let quic = message!(QuicDownstreamTransport {
                downstream_tls_context: Some(context),
                // Disable TLS early data (0-RTT), because an attacker can replay it.
                enable_early_data: Some(boolean(false)),
            });
            ("envoy.transport_sockets.quic", pack_any(quic))
        }
    };
    message!(TransportSocket {
        name: name.into(),
        config_type: Some(transport_socket::ConfigType::TypedConfig(config)),
    })
}

pub(super) fn manager(message: HttpConnectionManager, plan: &GatewayHttpPlan) -> HttpConnectionManager {
    let escaped_slashes = match message.path_with_escaped_slashes_action() {
        PathWithEscapedSlashesAction::RejectRequest => PathWithEscapedSlashesAction::RejectRequest,
        _ if plan.normalizes_slashes => PathWithEscapedSlashesAction::UnescapeAndRedirect,
        _ => PathWithEscapedSlashesAction::KeepUnchanged,
    };
    let underscores = match plan.keeps_underscores {
        true => HeadersWithUnderscoresAction::Allow,
        // Drop headers with underscores, because CGI, WSGI and PHP read `x_user` as `x-user`.
        false => HeadersWithUnderscoresAction::DropHeader,
    };
    let upgrade = |protocol: &String| {
        message!(UpgradeConfig {
            upgrade_type: protocol.clone(),
        })
    };
    let common = message.common_http_protocol_options.unwrap_or_default();
    message!(HttpConnectionManager {
        codec_type: if plan.http3 { CodecType::Http3 } else { CodecType::Auto }.into(),
        http3_protocol_options: plan.http3.then(Http3ProtocolOptions::default),
        use_remote_address: Some(boolean(true)),
        xff_num_trusted_hops: plan.trusted_hops,
        normalize_path: Some(boolean(true)),
        merge_slashes: plan.normalizes_slashes,
        upgrade_configs: plan.upgrades.iter().map(upgrade).collect(),
        path_with_escaped_slashes_action: escaped_slashes.into(),
        strip_trailing_host_dot: true,
        server_header_transformation: ServerHeaderTransformation::PassThrough.into(),
        common_http_protocol_options: Some(message!(HttpProtocolOptions {
            headers_with_underscores_action: underscores.into(),
            ..common
        })),
        ..message
    })
}

/// The request headers by which a client joins a trace or forces one: those of W3C, B3, Datadog and Envoy.
const TRACE_HEADERS: [&str; 13] = [
    "traceparent",
    "tracestate",
    "b3",
    "x-b3-traceid",
    "x-b3-spanid",
    "x-b3-parentspanid",
    "x-b3-sampled",
    "x-b3-flags",
    "x-datadog-trace-id",
    "x-datadog-parent-id",
    "x-datadog-sampling-priority",
    "x-datadog-tags",
    "x-client-trace-id",
];

/// Builds the extension that removes [`TRACE_HEADERS`]. An HTTP filter would run after Envoy has started the span.
pub(super) fn remove_trace_headers() -> TypedExtensionConfig {
    let remove = |name: &str| {
        message!(HeaderMutation {
            action: Some(Action::Remove(name.into())),
        })
    };
    message!(TypedExtensionConfig {
        name: "envoy.http.early_header_mutation.header_mutation".into(),
        typed_config: Some(pack_any(message!(EarlyMutation {
            mutations: TRACE_HEADERS.map(remove).into(),
        }))),
    })
}
