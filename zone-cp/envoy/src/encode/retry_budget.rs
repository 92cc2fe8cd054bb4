//! Encodes the filter that limits the retries of answers to a fifth of the calls.
//!
//! Envoy's own budget cannot do that. It counts only concurrent retries, so a service that fails quickly still gets each call six times.
//! It also counts the retries that a dead instance needs. So `retry_budget.lua` keeps a bucket of tokens for each cluster and worker. Each
//! answer adds a sixth of a token, and each error that a policy can retry takes one. Without a token, the error gets [`STOP_HEADER`].
//!
//! Source: Envoy, `wouldRetryFromHeaders` in `source/common/router/retry_state_impl.cc`.

use envoy_types::pb::{
    envoy::extensions::filters::network::http_connection_manager::v3::HttpFilter,
    google::protobuf::{Struct, Value, value::Kind},
};
use ursa_zone_xds::message;

use super::{listener::http_filter, renewal::shared_script};

const FILTER: &str = "ursa.retry_budget";
/// Envoy does not retry a response that has this header, unless the policy has the condition `envoy-ratelimited`.
pub(super) const STOP_HEADER: &str = "x-envoy-ratelimited";

/// Builds the HTTP filter for a cluster.
pub(super) fn filter(cluster: &str) -> HttpFilter {
    let kind = Some(Kind::StringValue(cluster.into()));
    let fields = [("cluster".to_owned(), message!(Value { kind }))].into();
    http_filter(
        FILTER,
        shared_script(FILTER, include_str!("retry_budget.lua"), Some(message!(Struct { fields }))),
    )
}
