//! Encodes the headers by which a destination's proxy tells a caller's proxy why a request failed. Envoy adds them to its own responses
//! after the routes have removed headers. Source: Envoy, "Local reply modification", and `%RESPONSE_FLAGS%` in "Substitution formatter".

use envoy_types::pb::envoy::{
    config::{
        accesslog::v3::{
            AccessLogFilter, AndFilter, ComparisonFilter, HeaderFilter, ResponseFlagFilter, StatusCodeFilter,
            access_log_filter::FilterSpecifier, comparison_filter::Op,
        },
        common::matcher::v3::{HttpHeadersMatch, MatchPredicate, match_predicate::Rule},
        core::v3::RuntimeUInt32,
        route::v3::{HeaderMatcher, header_matcher::HeaderMatchSpecifier},
    },
    extensions::{
        filters::network::http_connection_manager::v3::{LocalReplyConfig, ResponseMapper},
        upstreams::http::v3::http_protocol_options::OutlierDetection,
    },
};
use ursa_zone_xds::message;

use super::{
    common::{text, uint},
    route::header_options,
};
use crate::plan::{
    TextMatch,
    retry::{BROKEN_HEADER, UNDELIVERED_HEADER, UNREACHABLE},
    route::HeaderEdits,
};

/// Builds the setting that marks undelivered requests, and broken ones if `marks_broken`. The first mapper that matches applies.
pub(super) fn local_replies(marks_broken: bool) -> LocalReplyConfig {
    let mut mappers = Vec::new();
    if marks_broken {
        let header = Some(exact("x-envoy-attempt-count", "1"));
        // The application closed the connection, or reset the stream.
        let filters = vec![
            flags(&["UC", "UR"]),
            filter(FilterSpecifier::HeaderFilter(message!(HeaderFilter { header }))),
        ];
        mappers.push(mark(
            filter(FilterSpecifier::AndFilter(message!(AndFilter { filters }))),
            BROKEN_HEADER,
            "true",
        ));
        mappers.push(mark(flags(&["UO"]), UNDELIVERED_HEADER, "overflow"));
    }
    // The flags mean a failed connection, no healthy endpoint, and a full circuit breaker.
    mappers.push(mark(flags(&["UF", "UH", "UO"]), UNDELIVERED_HEADER, UNREACHABLE));
    mappers.push(failed_handshake());
    message!(LocalReplyConfig {
        mappers,
        body_format: None,
    })
}

/// Builds the mapper that turns a success into 502 if an HTTP/1 server answers a WebSocket request with it. Envoy repeats that status as its
/// own reply. Between proxies it would mean that the WebSocket is open (RFC 8441, 5), so the client would get 101.
/// Source: Envoy, `CodecBridge::decodeHeaders` in `source/common/router/upstream_codec_filter.cc`.
fn failed_handshake() -> ResponseMapper {
    let status = |op: Op, default_value| {
        let value = Some(message!(RuntimeUInt32 {
            default_value,
            runtime_key: format!("ursa.failed_handshake.{default_value}"),
        }));
        let comparison = Some(message!(ComparisonFilter { op: op.into(), value }));
        filter(FilterSpecifier::StatusCodeFilter(message!(StatusCodeFilter { comparison })))
    };
    let header = Some(message!(HeaderMatcher {
        name: "upgrade".into(),
        header_match_specifier: Some(HeaderMatchSpecifier::PresentMatch(true)),
    }));
    let is_upgrade = filter(FilterSpecifier::HeaderFilter(message!(HeaderFilter { header })));
    let filters = vec![is_upgrade, status(Op::Ge, 200), status(Op::Le, 299)];
    message!(ResponseMapper {
        filter: Some(filter(FilterSpecifier::AndFilter(message!(AndFilter { filters })))),
        status_code: Some(uint(502)),
    })
}

/// Builds the setting by which outlier detection counts only the responses of a proxy that cannot connect to its application.
pub(super) fn only_unreachable() -> OutlierDetection {
    let headers = vec![exact(UNDELIVERED_HEADER, UNREACHABLE)];
    let rule = Some(Rule::HttpResponseHeadersMatch(message!(HttpHeadersMatch { headers })));
    message!(OutlierDetection {
        error_matcher: Some(message!(MatchPredicate { rule })),
    })
}

fn mark(filter: AccessLogFilter, name: &str, value: &str) -> ResponseMapper {
    message!(ResponseMapper {
        filter: Some(filter),
        headers_to_add: header_options(&HeaderEdits {
            set: vec![(name.into(), value.into())],
            ..HeaderEdits::default()
        }),
    })
}

fn filter(specifier: FilterSpecifier) -> AccessLogFilter {
    message!(AccessLogFilter {
        filter_specifier: Some(specifier),
    })
}

fn flags(any: &[&str]) -> AccessLogFilter {
    let flags = any.iter().map(|&flag| flag.to_owned()).collect();
    filter(FilterSpecifier::ResponseFlagFilter(message!(ResponseFlagFilter { flags })))
}

fn exact(name: &str, value: &str) -> HeaderMatcher {
    message!(HeaderMatcher {
        name: name.into(),
        header_match_specifier: Some(HeaderMatchSpecifier::StringMatch(text(&TextMatch::Exact(value.into())))),
    })
}
