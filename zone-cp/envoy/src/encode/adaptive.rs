//! Encodes adaptive round robin, which sends fewer calls to an instance that is slower than the others, or fails more often.
//!
//! Each caller judges by the responses that it gets itself. No other proxy and no control plane takes part. A response passes four steps:
//!
//! 1. A header mutation writes the response's time, status and host into [`LOAD_REPORT_HEADER`]. Lua has no access to them.
//! 2. `adaptive.lua` compares the host with its peers, and replaces the header with the host's weight. While no host stands out, it removes
//!    the header, so all hosts take turns.
//! 3. Envoy's `client_side_weighted_round_robin` reads the header as a load report. It gives a host without a report the median weight.
//! 4. The route removes the header.
//!
//! That balancer ignores the weights of EDS. So it runs inside `wrr_locality`, and the weights of zones and drains are those of localities
//! (`endpoints/peers.rs`).
//!
//! A request that gets no response headers passes none of these steps, so a host that hangs keeps its share.
//!
//! Source: Envoy, `maybeProcessOrcaLoadReport` in `source/common/router/router.cc`, `source/common/orca/orca_parser.cc`, and
//! `source/extensions/load_balancing_policies/common/orca_weight_manager.cc`. `bench scale balancing` measures the result.

use std::{sync::LazyLock, time::Duration};

use envoy_types::{
    pb::{
        envoy::{
            config::{
                cluster::v3::{LoadBalancingPolicy, load_balancing_policy::Policy},
                common::mutation_rules::v3::{HeaderMutation, header_mutation::Action},
                core::v3::{HeaderValue, HeaderValueOption, TypedExtensionConfig, header_value_option::HeaderAppendAction},
            },
            extensions::{
                filters::{
                    http::header_mutation::v3::{HeaderMutation as HeaderFilter, Mutations},
                    network::http_connection_manager::v3::HttpFilter,
                },
                load_balancing_policies::{
                    client_side_weighted_round_robin::v3::ClientSideWeightedRoundRobin, common::v3::SlowStartConfig,
                    wrr_locality::v3::WrrLocality,
                },
            },
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use sha2::{Digest, Sha256};
use ursa_traffic::outcome::HOST;
use ursa_zone_xds::message;

use super::{common::duration, endpoint::BALANCER, listener::http_filter, renewal::shared_script};
use crate::plan::{balancer::LOAD_REPORT_HEADER, endpoint::PEER_GROUP};

const FILTER: &str = "ursa.adaptive";
/// The other header in which Envoy accepts a load report. It ranks above [`LOAD_REPORT_HEADER`].
const BINARY_LOAD_REPORT_HEADER: &str = "endpoint-load-metrics-bin";
/// The time after which a host without a response gets the median weight again. So even a rare caller notices a recovery.
const WEIGHT_EXPIRY: Duration = Duration::from_secs(30);

/// The script without comments and indentation, because each cluster carries a copy.
static SCRIPT: LazyLock<String> = LazyLock::new(|| {
    let lines = include_str!("adaptive.lua").lines().map(str::trim);
    Vec::from_iter(lines.map(|line| if line.starts_with("--") { "" } else { line })).join("\n")
});

/// Builds the load balancing policy of a cluster.
pub(super) fn policy(slow_start: Option<Duration>) -> LoadBalancingPolicy {
    let of_hosts = message!(ClientSideWeightedRoundRobin {
        blackout_period: Some(duration(Duration::ZERO)),
        weight_expiration_period: Some(duration(WEIGHT_EXPIRY)),
        slow_start_config: slow_start.map(|window| message!(SlowStartConfig {
            slow_start_window: Some(duration(window)),
        })),
    });
    let endpoint_picking_policy = Some(only("client_side_weighted_round_robin", pack_any(of_hosts)));
    only("wrr_locality", pack_any(message!(WrrLocality { endpoint_picking_policy })))
}

fn only(name: &str, config: Any) -> LoadBalancingPolicy {
    let typed_extension_config = Some(message!(TypedExtensionConfig {
        name: format!("envoy.load_balancing_policies.{name}"),
        typed_config: Some(config),
    }));
    message!(LoadBalancingPolicy {
        policies: vec![message!(Policy { typed_extension_config })],
    })
}

/// Builds the HTTP filters of a cluster. A response passes them from last to first. They drop each load report that an application sends.
pub(super) fn filters(cluster: &str) -> [HttpFilter; 2] {
    // All clusters share the script's state. A short id costs less in each response than the cluster's name.
    let id = Sha256::digest(cluster)
        .iter()
        .take(8)
        .fold(0_u64, |id, byte| (id << 8) | u64::from(*byte));
    let time = "%COMMON_DURATION(US_TX_BEG:US_RX_BEG:us)%";
    let describe = Action::Append(message!(HeaderValueOption {
        header: Some(message!(HeaderValue {
            key: LOAD_REPORT_HEADER.into(),
            value: format!("{time} %RESP(:status)% {id:x}%UPSTREAM_METADATA({BALANCER}:{PEER_GROUP})% {HOST}"),
        })),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd.into(),
    }));
    let remove = |name: &str| Action::Remove(name.into());
    let mutations = |actions: [Action; 2]| actions.map(|action| message!(HeaderMutation { action: Some(action) })).into();
    let mutation = message!(HeaderFilter {
        mutations: Some(message!(Mutations {
            response_mutations: mutations([remove(BINARY_LOAD_REPORT_HEADER), describe]),
            response_trailers_mutations: mutations([BINARY_LOAD_REPORT_HEADER, LOAD_REPORT_HEADER].map(remove)),
        })),
    });
    [
        http_filter(FILTER, shared_script(FILTER, &SCRIPT, None)),
        http_filter("envoy.filters.http.header_mutation", pack_any(mutation)),
    ]
}
