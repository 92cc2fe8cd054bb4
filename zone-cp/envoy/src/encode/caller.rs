//! Defines who the caller is, and stores its URIs and SNI as filter state, because routes cannot read certificates.
//!
//! The caller's SPIFFE ID is the first URI of its certificate. Envoy checks the CA only for that URI's trust domain, so a later URI grants
//! nothing. CEL gives the first URI. Matchers and format strings give all URIs, joined by commas, which no SPIFFE ID contains.
//! Source: Envoy, `getTrustBundleStore` in `source/extensions/transport_sockets/tls/cert_validator/spiffe/spiffe_validator.cc`.

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::{SubstitutionFormatString, substitution_format_string::Format},
            extensions::filters::{
                common::set_filter_state::v3::{
                    FilterStateValue,
                    filter_state_value::{Key, Value},
                },
                network::set_filter_state::v3::Config,
            },
            r#type::matcher::v3::{FilterStateMatcher, filter_state_matcher::Matcher},
        },
        google::protobuf::Any,
        xds::r#type::matcher::v3::{
            RegexMatcher,
            regex_matcher::{EngineType, GoogleRe2},
            string_matcher::MatchPattern,
        },
    },
    util::pack_any,
};
use ursa_model::kind::caller::{CallerMatch, SpiffeIdMatch, SpiffeIdMatchType};
use ursa_zone_xds::message;

use super::{
    common::{inline_text, text},
    request_patterns::Spelling,
};
use crate::plan::TextMatch;

const SPIFFE_ID: &str = "ursa.caller.spiffe_id";
const SNI: &str = "ursa.caller.sni";
/// The caller's SPIFFE ID in a CEL expression.
pub(crate) const CALLER_ID: &str = "connection.uri_san_peer_certificate";
/// The [subject](ursa_pki::subject) of the caller's certificate in a CEL expression.
pub(super) const CALLER_SUBJECT: &str = "connection.subject_peer_certificate";

/// Returns the tests of a certificate's joined URIs, of which one must hold. With [`Spelling::Lenient`], a later URI matches too.
pub(super) fn patterns(id: &SpiffeIdMatch, spelling: Spelling) -> Vec<MatchPattern> {
    use MatchPattern::{Contains, Exact, Prefix, SafeRegex, Suffix};
    if let Some(path) = id.path_in_any_domain() {
        let earlier_uris = if spelling == Spelling::Lenient { r"(?:\C*,)?" } else { "" };
        return vec![SafeRegex(message!(RegexMatcher {
            regex: format!(r"{earlier_uris}spiffe://[^/,]*\Q{path}\E(?:,\C*)?"),
            engine_type: Some(EngineType::GoogleRe2(GoogleRe2::default())),
        }))];
    }
    let value = &id.value;
    let mut all = match id.kind {
        SpiffeIdMatchType::Exact => vec![Exact(value.clone()), Prefix(format!("{value},"))],
        SpiffeIdMatchType::Prefix => vec![Prefix(value.clone())],
    };
    match (spelling, id.kind) {
        (Spelling::Strict, _) => {}
        (Spelling::Lenient, SpiffeIdMatchType::Exact) => all.extend([Contains(format!(",{value},")), Suffix(format!(",{value}"))]),
        (Spelling::Lenient, SpiffeIdMatchType::Prefix) => all.push(Contains(format!(",{value}"))),
    }
    all
}

/// Builds the network filter that stores the SPIFFE ID and the SNI after the TLS handshake.
pub(super) fn remember() -> Any {
    let text = |key, format| {
        message!(FilterStateValue {
            factory_key: "envoy.string".into(),
            ..value(key, format)
        })
    };
    after_handshake(vec![
        text(SPIFFE_ID, "%DOWNSTREAM_PEER_URI_SAN%"),
        text(SNI, "%REQUESTED_SERVER_NAME%"),
    ])
}

/// Builds the network filter that sets one of Envoy's own filter states after the TLS handshake.
pub(super) fn set_after_handshake(key: &str, format: &str) -> Any {
    after_handshake(vec![value(key, format)])
}

fn after_handshake(values: Vec<FilterStateValue>) -> Any {
    pack_any(message!(Config {
        on_downstream_tls_handshake: values,
    }))
}

pub(super) fn value(key: &str, format: &str) -> FilterStateValue {
    message!(FilterStateValue {
        key: Some(Key::ObjectKey(key.into())),
        skip_if_empty: true,
        value: Some(Value::FormatString(message!(SubstitutionFormatString {
            format: Some(Format::TextFormatSource(inline_text(format))),
            omit_empty_values: true,
        }))),
    })
}

/// Builds a route's matchers for a caller. All of them must match.
pub(super) fn matchers(caller: &CallerMatch) -> Vec<FilterStateMatcher> {
    let matcher = |key: &str, test: TextMatch| {
        message!(FilterStateMatcher {
            key: key.into(),
            matcher: Some(Matcher::StringMatch(text(&test))),
        })
    };
    let id = caller.spiffe_id.as_ref().map(|id| {
        let value = id.value.clone();
        matcher(
            SPIFFE_ID,
            match id.kind {
                SpiffeIdMatchType::Exact => TextMatch::Regex(format!(r"\Q{value}\E(?:,\C*)?")),
                SpiffeIdMatchType::Prefix => TextMatch::Prefix(value),
            },
        )
    });
    let sni = caller.sni.as_ref().map(|sni| matcher(SNI, TextMatch::Exact(sni.value.clone())));
    id.into_iter().chain(sni).collect()
}
