//! Chooses the budgets for retries that give an application more work. A retry of an undelivered request gives it none, so a dead instance
//! must not use these budgets up.

use ursa_model::Kind;
use ursa_policy::{DestinationPort, ProxyPolicies};

use super::{RetryPolicy, retry_policy, safe};
use crate::{plan::circuit_breaker::RetryBudget, policy::rules_of_cluster};

/// Returns the budgets of a port's cluster. `has_filter` says that the proxy's Envoy can run the filter that counts answers.
pub(crate) fn of_cluster(matched: &ProxyPolicies, to: &DestinationPort<'_>, has_filter: bool) -> RetryBudget {
    let rules = rules_of_cluster(matched, Kind::MeshRetry, to);
    let all = Vec::from_iter(rules.filter_map(|rule| retry_policy(&rule.conf()?, &to.port.app_protocol)?));
    // The filter stops a retry with the header that this condition asks for.
    let has_filter = has_filter && !all.iter().any(|retry| retry.retry_on.contains("envoy-ratelimited"));
    let is_unlimited = |retry: &RetryPolicy| escapes_filter(retry) || (retry.repeats_answers && !retry.idempotent_only && !has_filter);
    RetryBudget {
        limits_answers: has_filter && all.iter().any(|retry| retry.repeats_answers),
        limits_concurrency: all.iter().any(is_unlimited),
    }
}

/// Whether a policy repeats delivered requests for a cause that `encode/retry_budget.lua` does not count.
fn escapes_filter(retry: &RetryPolicy) -> bool {
    let mut headers = retry.retriable_response_headers.iter();
    retry.per_try_timeout.is_some_and(|timeout| !timeout.is_zero())
        || retry
            .retriable_status_codes
            .iter()
            .any(|status| !matches!(status, 409 | 429 | 500..))
        || headers.any(|header| !safe::HEADERS.contains(&header.name.as_str()))
}
