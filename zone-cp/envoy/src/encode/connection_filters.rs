//! Encodes the HTTP filter that looks after the connections of unusual requests: large uploads, logins that belong to a connection, and
//! requests that the proxy could not deliver.
//! It matches their headers, so that other requests run none of the filters behind it.
//! Source: Envoy, `extensions/filters/http/composite/v3/composite.proto`.

use envoy_types::{
    pb::{
        envoy::{
            config::{
                core::v3::TypedExtensionConfig,
                listener::v3::{Listener, filter::ConfigType},
            },
            extensions::filters::{
                common::set_filter_state::v3::{FilterStateValue, filter_state_value::SharedWithUpstream},
                http::{
                    composite::v3::{Composite, ExecuteFilterAction, FilterChainConfiguration},
                    set_filter_state::v3::Config as SetState,
                },
                network::http_connection_manager::v3::{HttpConnectionManager, HttpFilter},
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
use prost::{Message, Name};
use ursa_zone_xds::message;

use super::{caller, lingering, listener::http_filter, predicate, refusal};
use crate::plan::listener::HttpConnectionManagerPlan;

const FILTER: &str = "ursa.connections";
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

/// Takes the filter out of an encoded listener, and returns both. A MeshProxyPatch must not see the filter: it finds filters by their index,
/// and its JSON would drop the field by which Lua filters share their memory.
pub(crate) fn take_out(listener: &[u8]) -> Option<(Vec<u8>, HttpFilter)> {
    let mut taken = None;
    let rest = edit_filters(listener, |filters| {
        taken = filters.extract_if(.., |filter| filter.name == FILTER).last().or(taken.take());
    });
    rest.zip(taken)
}

/// Puts the filter of [`take_out`] back into an encoded listener.
pub(crate) fn put_back(listener: Vec<u8>, filter: &HttpFilter) -> Vec<u8> {
    edit_filters(&listener, |filters| filters.insert(0, filter.clone())).unwrap_or(listener)
}

fn edit_filters(listener: &[u8], mut edit: impl FnMut(&mut Vec<HttpFilter>)) -> Option<Vec<u8>> {
    let mut listener = Listener::decode(listener).ok()?;
    for filter in listener.filter_chains.iter_mut().flat_map(|chain| &mut chain.filters) {
        if let Some(ConfigType::TypedConfig(config)) = &mut filter.config_type
            && config.type_url == HttpConnectionManager::type_url()
        {
            let mut manager = HttpConnectionManager::decode(config.value.as_slice()).ok()?;
            edit(&mut manager.http_filters);
            *config = pack_any(manager);
        }
    }
    Some(listener.encode_to_vec())
}
