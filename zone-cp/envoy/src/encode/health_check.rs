//! Encodes the health checks of clusters.

use envoy_types::{
    pb::envoy::{
        config::core::v3::{
            HealthCheck as Message, TypedExtensionConfig,
            health_check::{GrpcHealthCheck, HealthChecker, HttpHealthCheck, Payload, TcpHealthCheck, payload},
        },
        extensions::health_check::event_sinks::file::v3::HealthCheckEventFileSink,
        r#type::v3::{CodecClientType, Int64Range},
    },
    util::pack_any,
};

use super::{
    common::{boolean, duration, uint},
    route::header_options,
};
use crate::plan::{
    cluster::HttpVersion,
    health_check::{HealthCheck, Probe},
};

/// Encodes a health check for hosts that speak this HTTP `version`.
pub(super) fn encode(check: &HealthCheck, version: HttpVersion) -> Message {
    let log = check.event_log.as_ref().map(|path| TypedExtensionConfig {
        name: "envoy.health_check.event_sinks.file".into(),
        typed_config: Some(pack_any(HealthCheckEventFileSink {
            event_log_path: path.clone(),
        })),
    });
    Message {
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
        ..Message::default()
    }
}

fn checker(question: &Probe, version: HttpVersion) -> HealthChecker {
    let bytes = |hexadecimal: &String| Payload {
        payload: Some(payload::Payload::Text(hexadecimal.clone())),
    };
    match question {
        Probe::Tcp { send, receive } => HealthChecker::TcpHealthCheck(TcpHealthCheck {
            send: send.as_ref().map(bytes),
            receive: receive.iter().map(bytes).collect(),
            ..TcpHealthCheck::default()
        }),
        Probe::Http { path, headers, statuses } => HealthChecker::HttpHealthCheck(HttpHealthCheck {
            path: path.clone(),
            request_headers_to_add: header_options(headers),
            expected_statuses: statuses.iter().map(|status| range(i64::from(*status))).collect(),
            codec_client_type: match version {
                HttpVersion::Http1 => CodecClientType::Http1,
                HttpVersion::Http2 => CodecClientType::Http2,
            }
            .into(),
            ..HttpHealthCheck::default()
        }),
        Probe::Grpc { service, authority } => HealthChecker::GrpcHealthCheck(GrpcHealthCheck {
            service_name: service.clone(),
            authority: authority.clone(),
            ..GrpcHealthCheck::default()
        }),
    }
}

fn range(status: i64) -> Int64Range {
    Int64Range {
        start: status,
        end: status + 1,
    }
}
