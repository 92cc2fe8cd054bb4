//! MeshFaultInjection: an inbound answers some requests with an error, late or slowly.
//! Source: Kuma, `pkg/plugins/policies/meshfaultinjection/plugin/xds`; Envoy, `extensions/filters/http/fault/v3`.

use std::time::Duration;

use envoy_types::{
    pb::{
        envoy::extensions::filters::{
            common::fault::v3::{
                FaultDelay, FaultRateLimit,
                fault_delay::FaultDelaySecifier,
                fault_rate_limit::{FixedLimit, LimitType},
            },
            http::fault::v3::{FaultAbort, HttpFault, fault_abort::ErrorType},
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use serde::Serialize;
use ursa_model::{
    Kind,
    kind::mesh_fault_injection::{FaultInjectionConf, HttpFaultConf, MAX_FAULTS},
};
use ursa_policy::InboundRules;
use ursa_zone_xds::message;

use super::{Effect, Inbound};
use crate::{
    encode::{duration, fraction},
    plan::FilterExtension,
    policy::matches::percentage,
};

/// The names of the fault filters. Each filter injects one fault, so there is one name for each
/// fault that a policy may list.
const FILTERS: [&str; MAX_FAULTS] = [
    "envoy.filters.http.fault",
    "envoy.filters.http.fault.2",
    "envoy.filters.http.fault.3",
    "envoy.filters.http.fault.4",
];

pub(super) struct FaultInjections;

impl Effect for FaultInjections {
    fn kind(&self) -> Kind {
        Kind::MeshFaultInjection
    }

    fn inbound_filters(&self) -> Vec<FilterExtension> {
        let none = |(): &()| pack_any(HttpFault::default());
        FILTERS.map(|name| FilterExtension::new(name, (), none)).into()
    }

    /// Adds the faults to an inbound's routes. If several rules match a caller, only the faults of the most specific rule apply. So a rule
    /// can exempt one caller from faults that apply to all other callers.
    fn inbound(&self, rules: &InboundRules, inbound: &mut Inbound) {
        let common: Option<FaultInjectionConf> = rules.for_all();
        let callers = rules.of_callers();
        for (caller, route) in inbound.routes() {
            let conf = match caller {
                Some(caller) => callers.get::<FaultInjectionConf>(&caller),
                None => common.clone(),
            };
            let faults = conf.and_then(|conf| conf.http).unwrap_or_default();
            let faults = faults.iter().filter_map(Injected::of).zip(FILTERS);
            route
                .filters
                .extend(faults.map(|(fault, filter)| FilterExtension::new(filter, fault, Injected::encode)));
        }
    }
}

/// The faults to inject. Shares are in millionths.
#[derive(Debug, Serialize)]
struct Injected {
    /// The status of the injected error, and the share of requests that get it.
    abort: Option<(u32, u32)>,
    delay: Option<(Duration, u32)>,
    /// The bandwidth limit in KiB per second, and the share of requests that get it.
    bandwidth: Option<(u64, u32)>,
}

impl Injected {
    /// Converts a policy's fault. Values that Envoy would reject are skipped; another control plane may have accepted them. Returns `None`
    /// if the fault then has no effect.
    fn of(fault: &HttpFaultConf) -> Option<Self> {
        let (abort, delay) = (fault.abort.as_ref(), fault.delay.as_ref());
        let out = Self {
            abort: abort
                .filter(|abort| (200..600).contains(&abort.http_status))
                .map(|abort| (abort.http_status, percentage(Some(&abort.percentage)))),
            delay: delay
                .filter(|delay| !delay.value.0.is_zero())
                .map(|delay| (delay.value.0, percentage(Some(&delay.percentage)))),
            bandwidth: fault
                .response_bandwidth
                .as_ref()
                .and_then(|limit| Some((limit.kibibytes()?, percentage(Some(&limit.percentage))))),
        };
        (out.abort.is_some() || out.delay.is_some() || out.bandwidth.is_some()).then_some(out)
    }

    fn encode(&self) -> Any {
        let share = |millionths: u32| fraction(millionths).default_value;
        pack_any(message!(HttpFault {
            abort: self.abort.map(|(status, of)| message!(FaultAbort {
                percentage: share(of),
                error_type: Some(ErrorType::HttpStatus(status)),
            })),
            delay: self.delay.map(|(value, of)| message!(FaultDelay {
                percentage: share(of),
                fault_delay_secifier: Some(FaultDelaySecifier::FixedDelay(duration(value))),
            })),
            response_rate_limit: self.bandwidth.map(|(limit_kbps, of)| message!(FaultRateLimit {
                percentage: share(of),
                limit_type: Some(LimitType::FixedLimit(message!(FixedLimit { limit_kbps }))),
            })),
            // Disable these statistics. Otherwise any caller could create statistics with arbitrary
            // names through a header.
            disable_downstream_cluster_stats: true,
        }))
    }
}

#[cfg(test)]
mod tests;
