//! Encodes how an inbound turns callers away while its application refuses connections, so that they try another instance without a
//! control plane.
//!
//! | port | what the inbound does | why |
//! |---|---|---|
//! | TCP | closes new connections before the TLS handshake | A caller retries only a connection that it could not make. |
//! | HTTP | marks its 503 ([`super::retry_marks`]), and drains the connection | An ingress chooses an instance only for a new connection. |
//!
//! An HTTP port stays open. Callers would otherwise eject it, and in a rolling restart they would then have only the next instance that stops.
//!
//! Source: Envoy, `runtime_enabled` in `filters/network/local_ratelimit/v3/local_rate_limit.proto`, and `drainConnectionUponCompletion()`
//! in `configuration/http/http_filters/lua_filter`. Tests: `chaos-tests/tests/it/clouds/health.rs`.

use std::time::Duration;

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::{RuntimeFeatureFlag, TypedExtensionConfig},
            extensions::filters::network::local_ratelimit::v3::LocalRateLimit,
            r#type::{matcher::v3::HttpResponseHeaderMatchInput, v3::TokenBucket},
        },
        xds::r#type::matcher::v3::{matcher::matcher_list::Predicate, string_matcher::MatchPattern},
    },
    util::pack_any,
};
use ursa_zone_xds::message;

use super::{
    common::{boolean, duration},
    predicate,
    renewal::shared_script,
};
use crate::plan::{
    FilterExtension,
    retry::{UNDELIVERED_HEADER, UNREACHABLE},
};

/// Name of both filters.
const FILTER: &str = "ursa.refusal";
/// Prefix of the runtime key that closes an inbound. Its section name follows. The sidecar sets it in `control_plane/faults/watcher.rs`.
const RUNTIME_KEY: &str = "ursa.refuses.";

/// Builds the network filter that closes new connections while the inbound's runtime key is true. It is a rate limit without tokens.
pub(crate) fn close_connections(section: &str) -> FilterExtension {
    FilterExtension::new(FILTER, section.to_owned(), |section| {
        pack_any(message!(LocalRateLimit {
            stat_prefix: format!("self_refusal_{section}"),
            token_bucket: Some(message!(TokenBucket {
                max_tokens: 0,
                tokens_per_fill: None,
                fill_interval: Some(duration(Duration::from_secs(3600))),
            })),
            runtime_enabled: Some(message!(RuntimeFeatureFlag {
                default_value: Some(boolean(false)),
                runtime_key: format!("{RUNTIME_KEY}{section}"),
            })),
        }))
    })
}

/// Builds the condition that the proxy has answered a request itself, because it could not connect to the application.
pub(super) fn is_undelivered() -> Predicate {
    let header_name = UNDELIVERED_HEADER.into();
    let input = pack_any(message!(HttpResponseHeaderMatchInput { header_name }));
    predicate::single(UNDELIVERED_HEADER, input, MatchPattern::Exact(UNREACHABLE.into()))
}

/// Builds the HTTP filter that drains the connection of an undelivered request. Running streams continue.
pub(super) fn drain_connection() -> TypedExtensionConfig {
    message!(TypedExtensionConfig {
        name: FILTER.into(),
        typed_config: Some(shared_script(FILTER, include_str!("refusal.lua"), None)),
    })
}
