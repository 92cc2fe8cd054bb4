//! Checks the `claims` of a MeshJWT's providers, and answers 403 if a valid token lacks them. The
//! claims are read from the metadata that the JWT filter writes under the provider's name.

use std::collections::BTreeMap;

use envoy_types::{
    pb::{
        envoy::{
            config::rbac::v3::{
                Permission, Policy, Principal, Rbac as Rules, SourcedMetadata,
                permission::Rule,
                principal::{Identifier, Set},
                rbac::Action,
            },
            extensions::filters::http::rbac::v3::Rbac,
            r#type::matcher::v3::{
                ListMatcher, MetadataMatcher, OrMatcher, ValueMatcher, list_matcher,
                metadata_matcher::{PathSegment, path_segment::Segment},
                value_matcher::MatchPattern,
            },
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use ursa_model::kind::mesh_jwt::{JwtProviderConf, claim_path};
use ursa_zone_xds::message;

use crate::{
    encode::text,
    plan::{FilterExtension, TextMatch},
};

/// Name of the RBAC filter that checks JWT claims. It must differ from the name of the traffic permission filter. With the same name, the
/// per-route permissions would replace the claim rules.
const FILTER: &str = "ursa.jwt_claims";

/// The accepted values, by provider and claim.
type Claims = BTreeMap<String, BTreeMap<String, Vec<String>>>;

pub(super) fn guard<'a>(providers: impl Iterator<Item = &'a JwtProviderConf>) -> Option<FilterExtension> {
    let asking = providers.filter(|provider| !provider.claims.is_empty());
    let claims: Claims = asking.map(|provider| (provider.name.clone(), provider.claims.clone())).collect();
    (!claims.is_empty()).then(|| FilterExtension::new(FILTER, claims, encode))
}

fn encode(claims: &Claims) -> Any {
    let refused = |(provider, wanted): (&String, &BTreeMap<String, Vec<String>>)| {
        // Check for the claim `iss` to see whether this provider verified a token. Every verified token has that claim. Envoy can check the
        // presence of a single value, but not of the whole object of claims.
        let has_token = claim(provider, "iss", MatchPattern::PresentMatch(true));
        let fits = all(wanted.iter().map(|(name, values)| claim(provider, name, one_of(values))).collect());
        let policy = message!(Policy {
            permissions: vec![message!(Permission {
                rule: Some(Rule::Any(true)),
            })],
            principals: vec![all(vec![has_token, principal(Identifier::NotId(Box::new(fits)))])],
        });
        (provider.clone(), policy)
    };
    pack_any(message!(Rbac {
        rules: Some(message!(Rules {
            action: Action::Deny.into(),
            policies: claims.iter().map(refused).collect(),
        })),
        rules_stat_prefix: "jwt_claims".into(),
    }))
}

fn principal(identifier: Identifier) -> Principal {
    message!(Principal {
        identifier: Some(identifier),
    })
}

fn all(ids: Vec<Principal>) -> Principal {
    principal(Identifier::AndIds(message!(Set { ids })))
}

fn value(pattern: MatchPattern) -> ValueMatcher {
    message!(ValueMatcher {
        match_pattern: Some(pattern),
    })
}

/// Builds a pattern that matches a claim equal to one of the values, or a list that contains one.
/// The strings `true` and `false` also match booleans, as in `email_verified`.
fn one_of(values: &[String]) -> MatchPattern {
    let ways = |wanted: &String| {
        let same = MatchPattern::StringMatch(text(&TextMatch::Exact(wanted.clone())));
        let in_list = MatchPattern::ListMatch(Box::new(message!(ListMatcher {
            match_pattern: Some(list_matcher::MatchPattern::OneOf(Box::new(value(same.clone())))),
        })));
        [same, in_list].into_iter().chain(wanted.parse().ok().map(MatchPattern::BoolMatch))
    };
    MatchPattern::OrMatch(message!(OrMatcher {
        value_matchers: values.iter().flat_map(ways).map(value).collect(),
    }))
}

fn claim(provider: &str, name: &str, pattern: MatchPattern) -> Principal {
    let segment = |key: &str| {
        message!(PathSegment {
            segment: Some(Segment::Key(key.to_owned())),
        })
    };
    principal(Identifier::SourcedMetadata(message!(SourcedMetadata {
        metadata_matcher: Some(message!(MetadataMatcher {
            filter: super::FILTER.into(),
            path: [provider].into_iter().chain(claim_path(name)).map(segment).collect(),
            value: Some(value(pattern)),
            invert: false,
        })),
    })))
}
