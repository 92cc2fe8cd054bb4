//! Building blocks for Envoy's matcher API: conditions on a connection, and their actions.

use envoy_types::pb::{
    google::protobuf::Any,
    xds::{
        core::v3::TypedExtensionConfig,
        r#type::matcher::v3::{
            StringMatcher,
            matcher::{
                OnMatch,
                matcher_list::{
                    Predicate,
                    predicate::{MatchType, PredicateList, SinglePredicate, single_predicate},
                },
                on_match,
            },
            string_matcher::MatchPattern,
        },
    },
};
use ursa_zone_xds::message;

pub(super) fn extension(name: &str, config: Any) -> TypedExtensionConfig {
    message!(TypedExtensionConfig {
        name: name.into(),
        typed_config: Some(config),
    })
}

/// Combines predicates. Envoy requires at least two members in a list of predicates.
pub(super) fn join(mut all: Vec<Predicate>, list: fn(PredicateList) -> MatchType) -> Option<Predicate> {
    match all.len() {
        0 | 1 => all.pop(),
        _ => Some(message!(Predicate {
            match_type: Some(list(message!(PredicateList { predicate: all }))),
        })),
    }
}

/// Builds a predicate that compares an input with a text.
pub(super) fn single(name: &str, input: Any, pattern: MatchPattern) -> Predicate {
    let text = message!(StringMatcher {
        match_pattern: Some(pattern),
    });
    of(name, input, single_predicate::Matcher::ValueMatch(text))
}

/// Builds a predicate that passes an input to a custom matcher.
pub(super) fn custom(name: &str, input: Any, matcher: &str, config: Any) -> Predicate {
    of(name, input, single_predicate::Matcher::CustomMatch(extension(matcher, config)))
}

fn of(name: &str, input: Any, matcher: single_predicate::Matcher) -> Predicate {
    message!(Predicate {
        match_type: Some(MatchType::SinglePredicate(message!(SinglePredicate {
            input: Some(extension(name, input)),
            matcher: Some(matcher),
        }))),
    })
}

/// Builds the action of a matcher.
pub(super) fn act(name: &str, action: Any) -> OnMatch {
    message!(OnMatch {
        on_match: Some(on_match::OnMatch::Action(extension(name, action))),
    })
}
