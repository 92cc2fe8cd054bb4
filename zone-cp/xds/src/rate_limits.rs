//! Request and response messages of Envoy's rate limit service. Envoy calls it for each request on
//! a rate-limited route. Source: Envoy, `service/ratelimit/v3/rls.proto`.

use crate::message;
use envoy_types::pb::envoy::{
    config::core::v3::HeaderValue,
    service::ratelimit::v3::rate_limit_response::{Code, DescriptorStatus},
};

pub use envoy_types::pb::envoy::service::ratelimit::v3::{
    RateLimitRequest, RateLimitResponse,
    rate_limit_service_server::{RateLimitService, RateLimitServiceServer},
};

/// Returns the value of this key in each descriptor of a request, or `None` if a descriptor lacks it.
pub fn told<'a>(question: &'a RateLimitRequest, key: &str) -> Option<Vec<&'a str>> {
    let of_limits = question.descriptors.iter().map(|limit| {
        let entry = limit.entries.iter().find(|entry| entry.key == key)?;
        Some(entry.value.as_str())
    });
    of_limits.collect()
}

/// Builds the response that allows or refuses a request. Envoy expects one status for each limit.
pub fn answer(limits: usize, is_refused: bool, headers: impl IntoIterator<Item = (String, String)>) -> RateLimitResponse {
    let code = if is_refused { Code::OverLimit } else { Code::Ok };
    let status = message!(DescriptorStatus { code: code.into() });
    let header = |(key, value)| message!(HeaderValue { key, value });
    message!(RateLimitResponse {
        overall_code: code.into(),
        statuses: vec![status; limits],
        response_headers_to_add: headers.into_iter().map(header).collect(),
    })
}
