//! MeshHealthCheck: the callers of a service actively check the health of its endpoints.
//! Source: Kuma, `pkg/plugins/policies/meshhealthcheck/plugin/xds`; Envoy, `config/core/v3/health_check.proto`.

use std::{fmt::Write, time::Duration};

use ursa_model::{
    Kind,
    duration::GoDuration,
    kind::mesh_health_check::{GrpcHealthCheck, HealthCheckConf, HttpHealthCheck, TcpHealthCheck, payload},
};
use ursa_policy::{DestinationPort, OutboundResourceRules};

use super::{Effect, Inbound};
use crate::plan::{
    ClusterPlan,
    health_check::{HealthCheckPlan, HealthCheckProbe},
    protocol::HttpProtocol,
};

const INTERVAL: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(15);
const UNHEALTHY: u32 = 5;
const HEALTHY: u32 = 1;
/// Minimum duration in a check. Envoy counts in milliseconds, so with a shorter timeout no answer would be in time.
const SHORTEST: Duration = Duration::from_millis(1);
/// Maximum timeout of a health check. Envoy accepts no cluster update until each host of a new cluster has finished its first check, so a
/// long timeout would block updates. To keep that wait short, the first check also starts immediately, and `initialJitter` has no effect.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct HealthChecks;

impl Effect for HealthChecks {
    fn kind(&self) -> Kind {
        Kind::MeshHealthCheck
    }

    fn cluster(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
        let conf: Option<HealthCheckConf> = rules.get(&to.kri()).and_then(|rule| rule.conf());
        if let Some(conf) = conf {
            cluster.fails_on_panic = conf.fail_traffic_on_panic == Some(true);
            cluster.check = HealthCheckProbe::of(&conf, &to.port.app_protocol).map(|question| HealthCheckPlan::new(&conf, question));
        }
    }

    /// Makes the zone egress run health checks against each server of an external service. A sidecar cannot do that: its checks go through
    /// the egress, so they only show that at least one server is healthy.
    fn outside(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, way: &mut Inbound) {
        self.cluster(rules, to, &mut way.cluster);
    }
}

impl HealthCheckPlan {
    fn new(conf: &HealthCheckConf, question: HealthCheckProbe) -> Self {
        let or = |duration: Option<GoDuration>, default: Duration| duration.map_or(default, |d| d.0.max(SHORTEST));
        let count = |threshold: Option<i32>, default: u32| threshold.and_then(|n| u32::try_from(n).ok()).unwrap_or(default).max(1);
        Self {
            interval: or(conf.interval, INTERVAL),
            timeout: or(conf.timeout, TIMEOUT).min(LONGEST_TIMEOUT),
            unhealthy_threshold: count(conf.unhealthy_threshold, UNHEALTHY),
            healthy_threshold: count(conf.healthy_threshold, HEALTHY),
            interval_jitter: conf.interval_jitter.map(|d| d.0),
            interval_jitter_percent: conf.interval_jitter_percent.unwrap_or(0),
            no_traffic_interval: conf.no_traffic_interval.map(|d| d.0.max(SHORTEST)),
            event_log: conf.event_log_path.clone(),
            logs_all_failures: conf.always_log_health_check_failures == Some(true),
            reuse_connection: conf.reuse_connection,
            question,
        }
    }
}

impl HealthCheckProbe {
    /// Chooses the check for a port's protocol, or returns `None` if none applies. An HTTP or gRPC
    /// port gets a TCP check only if the policy disables its `http` or `grpc` section.
    fn of(conf: &HealthCheckConf, protocol: &str) -> Option<Self> {
        let tcp = || conf.tcp.as_ref().filter(|tcp| tcp.disabled != Some(true)).map(Self::tcp);
        match HttpProtocol::parse(protocol) {
            Some(HttpProtocol::Http1 | HttpProtocol::Http2) => match conf.http.as_ref()? {
                http if http.disabled == Some(true) => tcp(),
                http => Some(Self::http(http)),
            },
            Some(HttpProtocol::Grpc) => match conf.grpc.as_ref()? {
                grpc if grpc.disabled == Some(true) => tcp(),
                grpc => Some(Self::grpc(grpc)),
            },
            None => tcp(),
        }
    }

    fn tcp(tcp: &TcpHealthCheck) -> Self {
        let written = |text: &String| Some(hexadecimal(&payload(text))).filter(|bytes| !bytes.is_empty());
        Self::Tcp {
            send: tcp.send.as_ref().and_then(written),
            receive: tcp.receive.iter().flatten().filter_map(written).collect(),
        }
    }

    fn http(http: &HttpHealthCheck) -> Self {
        Self::Http {
            path: http.path.clone().unwrap_or_else(|| "/".into()),
            headers: http.request_headers_to_add.clone().unwrap_or_default().into(),
            statuses: http.expected_statuses.clone().unwrap_or_default(),
        }
    }

    fn grpc(grpc: &GrpcHealthCheck) -> Self {
        Self::Grpc {
            service: grpc.service_name.clone().unwrap_or_default(),
            authority: grpc.authority.clone().unwrap_or_default(),
        }
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut out, byte| {
        let _ = write!(out, "{byte:02x}");
        out
    })
}

#[cfg(test)]
mod tests;
