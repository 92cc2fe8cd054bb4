//! Encodes the HTTP filter that looks after the connections of unusual requests: large uploads, logins that belong to a connection, and
//! requests that the proxy could not deliver.
//! It matches their headers, so that other requests run none of the filters behind it.
//! Source: Envoy, `extensions/filters/http/composite/v3/composite.proto`.

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::TypedExtensionConfig,
            extensions::filters::{
                common::set_filter_state::v3::{FilterStateValue, filter_state_value::SharedWithUpstream},
                http::{
                    composite::v3::{Composite, ExecuteFilterAction, FilterChainConfiguration},
                    set_filter_state::v3::Config as SetState,
                },
                network::http_connection_manager::v3::HttpFilter,
            },
            r#type::matcher::v3::HttpRequestHeaderMatchInput,
        },
        xds::r#type::matcher::v3::{
            Matcher, RegexMatcher,
            matcher::{
                MatcherList, MatcherType,
                matcher_list::{FieldMatcher, Predicate, predicate::MatchType},
            },
            regex_matcher::{EngineType, GoogleRe2},
            string_matcher::MatchPattern,
        },
    },
    util::pack_any,
};
use ursa_zone_xds::message;

use super::{caller, lingering, listener::http_filter, predicate, refusal};
use crate::plan::listener::HttpConnectionManagerPlan;

pub(super) const FILTER: &str = "ursa.connections";
/// Matches the length of a body from 100 kB on. A smaller one fits into the client's socket, so the client never writes into a reset.
const LARGE_BODY: &str = "[0-9]{6,}";
/// Matches the schemes of `Authorization` that log a connection in, and not a request. Source: RFC 4559, 6.
const CONNECTION_LOGIN: &str = r"(?i)(NTLM|Negotiate)\C*";

/// Builds the filter of a connection manager.
pub(super) fn filter(http: &HttpConnectionManagerPlan) -> HttpFilter {
    // Envoy removes `Transfer-Encoding` before the filters run. gRPC has no length either, but never uses HTTP/1.
    let not_chunked = [
        (":method", "GET|HEAD"),
        ("content-length", r"\C+"),
        ("content-type", r"application/grpc\C*"),
    ];
    let not_chunked = predicate::join(not_chunked.map(|(name, regex)| header(name, regex)).into(), MatchType::OrMatcher);
    let chunked = message!(Predicate {
        match_type: not_chunked.map(|any| MatchType::NotMatcher(Box::new(any))),
    });
    let uploads = vec![header("content-length", LARGE_BODY), chunked];
    // Only the first match runs, so each has the filters of the later ones.
    let of_undelivered = Vec::from_iter(http.drains_undelivered.then(refusal::drain_connection));
    let of_upload = [vec![lingering::filter()], of_undelivered.clone()].concat();
    let login = http.separates_logins.then(|| {
        let filters = [vec![own_connections()], of_upload.clone()].concat();
        run(Some(header("authorization", CONNECTION_LOGIN)), filters)
    });
    let upload = run(predicate::join(uploads, MatchType::OrMatcher), of_upload);
    let undelivered = http
        .drains_undelivered
        .then(|| run(Some(refusal::is_undelivered()), of_undelivered));
    let matchers = login.into_iter().chain([upload]).chain(undelivered).collect();
    let composite = message!(Composite {
        matcher: Some(message!(Matcher {
            matcher_type: Some(MatcherType::MatcherList(message!(MatcherList { matchers }))),
        })),
    });
    http_filter(FILTER, pack_any(composite))
}

/// Builds the filter that gives a request a pool of upstream connections that only its caller's connection uses. Envoy keys its pools by
/// the hashable filter state that a request shares with the upstream. Source: Envoy, "Sharing data between filters".
fn own_connections() -> TypedExtensionConfig {
    let pool = message!(FilterStateValue {
        factory_key: "envoy.hashable_string".into(),
        shared_with_upstream: SharedWithUpstream::Once.into(),
        ..caller::value("ursa.caller.connection", "%CONNECTION_ID%")
    });
    message!(TypedExtensionConfig {
        name: "ursa.own_connections".into(),
        typed_config: Some(pack_any(message!(SetState {
            on_request_headers: vec![pool],
        }))),
    })
}

fn header(name: &str, regex: &str) -> Predicate {
    let pattern = MatchPattern::SafeRegex(message!(RegexMatcher {
        regex: regex.into(),
        engine_type: Some(EngineType::GoogleRe2(GoogleRe2::default())),
    }));
    predicate::single(
        name,
        pack_any(message!(HttpRequestHeaderMatchInput { header_name: name.into() })),
        pattern,
    )
}

fn run(predicate: Option<Predicate>, filters: Vec<TypedExtensionConfig>) -> FieldMatcher {
    let action = message!(ExecuteFilterAction {
        filter_chain: Some(message!(FilterChainConfiguration { typed_config: filters })),
    });
    message!(FieldMatcher {
        predicate,
        on_match: Some(predicate::act("run", pack_any(action))),
    })
}
