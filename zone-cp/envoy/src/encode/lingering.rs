//! Lets an HTTP/1 client read a response that comes during its upload, as nginx's `lingering_close` does.
//!
//! Envoy closes such a connection after the response. The unread upload then causes a reset, and a client that is writing reports that
//! instead of the response. So two Lua filters hold back the end of the response:
//!
//! 1. `upload.lua` discards the rest of the upload, until it ends, pauses for 250 ms, or has gone on for 2 s.
//! 2. If it still goes on, Envoy stops reading for 250 ms. The client then waits for its socket, and sees the response before the reset.
//! 3. Meanwhile `gate.lua` keeps the upload from the router, which would replace the response by a 503. It is a filter of its own, because
//!    a Lua filter that waits cannot discard.
//!
//! Lua has no timer. So the filters call [`TIMER`], whose connections fail at once, and retry until the call's timeout.
//! Source: Envoy, `Filter::decodeData` in `source/common/router/router.cc`, and `configuration/http/http_filters/lua_filter`.

use envoy_types::pb::envoy::config::core::v3::TypedExtensionConfig;
use serde_json::{Value, json};
use ursa_policy::defaults::CONNECTION_LIMIT;

use super::renewal::shared_script;

/// The name of the cluster that `common.lua` calls in order to wait.
const TIMER: &str = "system_timer";

/// Builds the two filters, in their order.
pub(super) fn filters() -> [TypedExtensionConfig; 2] {
    let upload = concat!(include_str!("lingering/common.lua"), include_str!("lingering/upload.lua"));
    let gate = concat!(include_str!("lingering/common.lua"), include_str!("lingering/gate.lua"));
    [("ursa.lingering.upload", upload), ("ursa.lingering.gate", gate)].map(|(name, source)| TypedExtensionConfig {
        name: name.into(),
        typed_config: Some(shared_script(name, source, None)),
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
