//! Encodes the headers by which a destination's proxy tells a caller's proxy why a request failed. Envoy adds them to its own responses
//! after the routes have removed headers. Source: Envoy, "Local reply modification", and `%RESPONSE_FLAGS%` in "Substitution formatter".

use envoy_types::pb::envoy::{
    config::{
        accesslog::v3::{AccessLogFilter, AndFilter, HeaderFilter, ResponseFlagFilter, access_log_filter::FilterSpecifier},
        common::matcher::v3::{HttpHeadersMatch, MatchPredicate, match_predicate::Rule},
        route::v3::{HeaderMatcher, header_matcher::HeaderMatchSpecifier},
    },
    extensions::{
        filters::network::http_connection_manager::v3::{LocalReplyConfig, ResponseMapper},
        upstreams::http::v3::http_protocol_options::OutlierDetection,
    },
};
use ursa_zone_xds::message;

use super::{common::text, route::header_options};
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
    message!(LocalReplyConfig {
        mappers,
        body_format: None,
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
