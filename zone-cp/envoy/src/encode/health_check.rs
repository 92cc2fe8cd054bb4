//! Encodes the health checks of clusters.

use envoy_types::{
    pb::{
        envoy::{
            config::{
                cluster::v3::{Cluster as ClusterMessage, cluster::TransportSocketMatch},
                core::v3::{
                    HealthCheck as Message, TransportSocket, TypedExtensionConfig,
                    health_check::{GrpcHealthCheck, HealthChecker, HttpHealthCheck, Payload, TcpHealthCheck, payload},
                    transport_socket::ConfigType,
                },
            },
            extensions::{
                health_check::event_sinks::file::v3::HealthCheckEventFileSink,
                transport_sockets::{
                    raw_buffer::v3::RawBuffer,
                    tls::v3::{CommonTlsContext, TlsParameters, UpstreamTlsContext},
                },
            },
            r#type::v3::{CodecClientType, Int64Range},
        },
        google::protobuf::{Struct, Value, value::Kind},
    },
    util::pack_any,
};
use ursa_model::kind::mesh_external_service::TlsVersion;
use ursa_zone_xds::message;

use super::{
    cluster::ALPN,
    common::{boolean, duration, mesh_tls, tls_version, uint},
    route::header_options,
};
use crate::plan::{
    ClusterPlan, TextMatch,
    cluster::{CrossZoneHop, HttpVersion, UpstreamTls},
    health_check::{HealthCheckPlan, HealthCheckProbe},
};

/// Name of the transport socket of checks that stop at the endpoint's proxy.
const PROXY_ONLY: &str = "ursa.io/proxy-only";

/// Keeps a TCP check without a payload away from the application. Some servers punish connections that never log in: MariaDB blocks the
/// sidecar's address, and so all callers, after 100 of them.
///
/// An inbound connects to its application only after a complete TLS handshake, so the check presents no certificate. In TLS 1.3 the client
/// finishes first (RFC 8446, section 2), so the check still verifies the proxy, also behind an ingress. If the mesh allows TLS 1.2, or a
/// host has no sidecar, the check only opens a TCP connection.
pub(super) fn stop_at_proxy(message: &mut ClusterMessage, cluster: &ClusterPlan) {
    let is_bare = |check: &HealthCheckPlan| matches!(&check.question, HealthCheckProbe::Tcp { send: None, receive } if receive.is_empty());
    let is_at_ingress = cluster.leg == Some(CrossZoneHop::FromIngress);
    if !cluster.check.as_ref().is_some_and(is_bare) || (cluster.tls.is_none() && !is_at_ingress) {
        return;
    }
    let is_tls_1_3 = |tls: &&UpstreamTls| tls.terms.oldest == TlsVersion::V13 && !cluster.has_plain_hosts;
    let (name, config) = if is_at_ingress {
        ("envoy.transport_sockets.tls", pack_any(anonymous_tls()))
    } else if let Some(tls) = cluster.tls.as_ref().filter(is_tls_1_3) {
        let accept = tls.sans.iter().cloned().map(TextMatch::Exact);
        let mut common = mesh_tls(&tls.identity, &tls.trust, &tls.terms, accept, &[ALPN]);
        common.tls_certificate_sds_secret_configs.clear();
        let context = message!(UpstreamTlsContext {
            sni: tls.sni.clone(),
            auto_host_sni: cluster.leg == Some(CrossZoneHop::ToIngress),
            common_tls_context: Some(common),
        });
        ("envoy.transport_sockets.tls", pack_any(context))
    } else {
        ("envoy.transport_sockets.raw_buffer", pack_any(RawBuffer::default()))
    };
    // The metadata of endpoints has only strings, so no call can match a boolean and get this socket.
    let kind = Some(Kind::BoolValue(true));
    let criteria = message!(Struct {
        fields: [(PROXY_ONLY.to_owned(), message!(Value { kind }))].into(),
    });
    for check in &mut message.health_checks {
        check.transport_socket_match_criteria = Some(criteria.clone());
        // The proxy closes the connection, so each check needs a new one.
        check.reuse_connection = Some(boolean(false));
    }
    message.transport_socket_matches.push(message!(TransportSocketMatch {
        name: PROXY_ONLY.into(),
        r#match: Some(criteria),
        transport_socket: Some(message!(TransportSocket {
            name: name.into(),
            config_type: Some(ConfigType::TypedConfig(config)),
        })),
    }));
}

/// Builds the TLS settings of an ingress' check. An ingress has no trust bundle, and needs none: the check sends no data, and the callers
/// verify the instance themselves.
fn anonymous_tls() -> UpstreamTlsContext {
    let tls_params = Some(message!(TlsParameters {
        tls_minimum_protocol_version: tls_version(TlsVersion::V13),
        tls_maximum_protocol_version: tls_version(TlsVersion::V13),
    }));
    message!(UpstreamTlsContext {
        common_tls_context: Some(message!(CommonTlsContext {
            tls_params,
            alpn_protocols: vec![ALPN.into()],
        })),
    })
}

/// Encodes a health check for hosts that speak this HTTP `version`.
pub(super) fn encode(check: &HealthCheckPlan, version: HttpVersion) -> Message {
    let log = check.event_log.as_ref().map(|path| {
        message!(TypedExtensionConfig {
            name: "envoy.health_check.event_sinks.file".into(),
            typed_config: Some(pack_any(message!(HealthCheckEventFileSink {
                event_log_path: path.clone(),
            }))),
        })
    });
    message!(Message {
        interval: Some(duration(check.interval)),
        timeout: Some(duration(check.timeout)),
        unhealthy_threshold: Some(uint(check.unhealthy_threshold)),
        healthy_threshold: Some(uint(check.healthy_threshold)),
        interval_jitter: check.interval_jitter.map(duration),
        interval_jitter_percent: check.interval_jitter_percent,
        no_traffic_interval: check.no_traffic_interval.map(duration),
        event_logger: log.into_iter().collect(),
        always_log_health_check_failures: check.logs_all_failures,
        reuse_connection: check.reuse_connection.map(boolean),
        health_checker: Some(checker(&check.question, version)),
    })
}

fn checker(question: &HealthCheckProbe, version: HttpVersion) -> HealthChecker {
    let bytes = |hexadecimal: &String| {
        message!(Payload {
            payload: Some(payload::Payload::Text(hexadecimal.clone())),
        })
    };
    match question {
        HealthCheckProbe::Tcp { send, receive } => HealthChecker::TcpHealthCheck(message!(TcpHealthCheck {
            send: send.as_ref().map(bytes),
            receive: receive.iter().map(bytes).collect(),
        })),
        HealthCheckProbe::Http { path, headers, statuses } => HealthChecker::HttpHealthCheck(message!(HttpHealthCheck {
            path: path.clone(),
            request_headers_to_add: header_options(headers),
            expected_statuses: statuses.iter().map(|status| range(i64::from(*status))).collect(),
            codec_client_type: match version {
                HttpVersion::Http1 | HttpVersion::OfCaller => CodecClientType::Http1,
                HttpVersion::Http2 => CodecClientType::Http2,
            }
            .into(),
        })),
        HealthCheckProbe::Grpc { service, authority } => HealthChecker::GrpcHealthCheck(message!(GrpcHealthCheck {
            service_name: service.clone(),
            authority: authority.clone(),
        })),
    }
}

fn range(status: i64) -> Int64Range {
    message!(Int64Range {
        start: status,
        end: status + 1,
    })
}
