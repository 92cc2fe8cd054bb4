//! Lets an HTTP/1 client read a response that comes during its upload, as nginx's `lingering_close` does.
//!
//! Envoy closes such a connection after the response. The unread upload then causes a reset, and a client that is writing reports that
//! instead of the response. So a Lua filter holds back the end of the response, and meanwhile Envoy discards the upload. The filter cannot
//! see when the upload ends, so it waits for a fixed time:
//!
//! | response | time | reason |
//! |---|---|---|
//! | a body with a length | 1 s | The client already has all of it, so it does not wait. |
//! | any other | 250 ms | The client waits for the end. |
//! | a success, for an upload of 1 MB or more | none | The application may have meant to read on. The client must notice the cut. |
//!
//! Lua has no timer. So the filter calls [`TIMER`], whose connections fail at once, and retries until the call's timeout.
//! Source: Envoy, `FilterManager::commonEncodePrefix` in `source/common/http/filter_manager.cc`, and `configuration/http/http_filters/lua_filter`.

use envoy_types::pb::envoy::config::core::v3::TypedExtensionConfig;
use serde_json::{Value, json};
use ursa_policy::defaults::CONNECTION_LIMIT;
use ursa_zone_xds::message;

use super::renewal::shared_script;

const FILTER: &str = "ursa.lingering";
/// The name of the cluster that `lingering.lua` calls in order to wait.
const TIMER: &str = "system_timer";

pub(super) fn filter() -> TypedExtensionConfig {
    message!(TypedExtensionConfig {
        name: FILTER.into(),
        typed_config: Some(shared_script(FILTER, include_str!("lingering.lua"), None)),
    })
}

/// Builds the cluster [`TIMER`] for a bootstrap. Its failures mean nothing, so it has no statistics.
pub(crate) fn timer_cluster() -> Value {
    let endpoint = json!({"endpoint": {"address": {"pipe": {"path": "/dev/null"}}}});
    let limits = ["max_connections", "max_pending_requests", "max_requests", "max_retries"];
    json!({
        "name": TIMER,
        "stats_matcher": {"reject_all": true},
        "circuit_breakers": {"thresholds": [Value::from_iter(limits.map(|limit| (limit, CONNECTION_LIMIT)))]},
        "load_assignment": {"cluster_name": TIMER, "endpoints": [{"lb_endpoints": [endpoint]}]},
    })
}
