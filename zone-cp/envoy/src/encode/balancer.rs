//! Encodes load balancing algorithms and hash policies.

use std::time::Duration;

use envoy_types::pb::{
    envoy::config::{
        cluster::v3::cluster::{
            LbConfig, LbPolicy, LeastRequestLbConfig, MaglevLbConfig, RingHashLbConfig, RoundRobinLbConfig, SlowStartConfig,
            ring_hash_lb_config::HashFunction,
        },
        core::v3::RuntimeDouble,
        route::v3::route_action::{
            HashPolicy as HashMessage,
            hash_policy::{ConnectionProperties, Cookie, FilterState, Header, PolicySpecifier, QueryParameter},
        },
    },
    google::protobuf::UInt64Value,
};
use ursa_zone_xds::message;

use super::common::{duration, uint};
use crate::plan::balancer::{BalancerPlan, HashPolicyPlan, HashSource};

/// Encodes the load balancing algorithm and its settings. With slow start, a new host begins with a tenth of its weight. Source:
/// <https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/load_balancing/slow_start>.
pub(super) fn algorithm(plan: &BalancerPlan, slow_start: Option<Duration>) -> (LbPolicy, Option<LbConfig>) {
    let slow_start_config = slow_start.map(|window| {
        message!(SlowStartConfig {
            slow_start_window: Some(duration(window)),
        })
    });
    let size = |n: &Option<u32>| n.map(|n| message!(UInt64Value { value: n.into() }));
    match plan {
        BalancerPlan::RoundRobin => {
            let conf = slow_start.map(|_| message!(RoundRobinLbConfig { slow_start_config }));
            (LbPolicy::RoundRobin, conf.map(LbConfig::RoundRobinLbConfig))
        }
        // The cluster's `load_balancing_policy` replaces both fields.
        BalancerPlan::Adaptive => (LbPolicy::RoundRobin, None),
        BalancerPlan::Random => (LbPolicy::Random, None),
        BalancerPlan::LeastRequest { choices, bias } => {
            let conf = message!(LeastRequestLbConfig {
                choice_count: choices.map(uint),
                active_request_bias: bias.map(|millionths| message!(RuntimeDouble {
                    default_value: millionths as f64 / 1_000_000.0,
                })),
                slow_start_config,
            });
            (LbPolicy::LeastRequest, Some(LbConfig::LeastRequestLbConfig(conf)))
        }
        BalancerPlan::RingHash {
            is_murmur,
            smallest,
            largest,
        } => {
            let conf = message!(RingHashLbConfig {
                minimum_ring_size: size(smallest),
                maximum_ring_size: size(largest),
                hash_function: if *is_murmur {
                    HashFunction::MurmurHash2
                } else {
                    HashFunction::XxHash
                }
                .into(),
            });
            (LbPolicy::RingHash, Some(LbConfig::RingHashLbConfig(conf)))
        }
        BalancerPlan::Maglev { table } => {
            let conf = message!(MaglevLbConfig { table_size: size(table) });
            (LbPolicy::Maglev, Some(LbConfig::MaglevLbConfig(conf)))
        }
    }
}

pub(super) fn hash(plan: &HashPolicyPlan) -> HashMessage {
    let specifier = match &plan.of {
        HashSource::Header(name) => PolicySpecifier::Header(message!(Header { header_name: name.clone() })),
        HashSource::Cookie { name, ttl, path } => PolicySpecifier::Cookie(message!(Cookie {
            name: name.clone(),
            ttl: ttl.map(duration),
            path: path.clone(),
        })),
        HashSource::SourceIp => PolicySpecifier::ConnectionProperties(message!(ConnectionProperties { source_ip: true })),
        HashSource::QueryParameter(name) => PolicySpecifier::QueryParameter(message!(QueryParameter { name: name.clone() })),
        HashSource::FilterState(key) => PolicySpecifier::FilterState(message!(FilterState { key: key.clone() })),
    };
    message!(HashMessage {
        terminal: plan.terminal,
        policy_specifier: Some(specifier),
    })
}
