//! Turns the requirements of a MeshJWT into Envoy's rules, of which the first that matches decides.
//! Invariant: another spelling of a request never needs less than the request itself ([`variants`]).

use ursa_model::kind::{
    mesh_http_route::HttpRouteMatch,
    mesh_jwt::{JwtPresence, JwtRequirement},
};

use super::NOBODY;
use crate::{
    plan::route::{PathMatchPlan, RouteMatch},
    policy::{matches::route_matches, variants},
};

/// A requirement with more matches counts as overlapping every other one. That bounds the work.
const MAX_COMPARED: usize = 64;

/// The requests of a rule, whether they need a token, and the accepted providers. An empty list accepts all providers.
pub(super) type Rule = (RouteMatch, JwtPresence, Vec<String>);

/// Returns the rules for these requirements. The last rule asks every other request for a token.
pub(super) fn of(mut requirements: Vec<JwtRequirement>) -> Vec<Rule> {
    requirements.push(JwtRequirement::default());
    let takes_all = |requirement: &JwtRequirement| requirement.matches.is_empty() || requirement.matches.iter().any(variants::takes_all);
    let last = requirements.iter().position(takes_all).unwrap_or_default();
    let (mut rules, mut optional) = (Vec::new(), Vec::new());
    for (index, own) in requirements.iter().enumerate() {
        let rule = |matching: RouteMatch| (matching, own.token, own.providers.clone());
        // `Optional` protects only against `Ignored`, under which the application would get a token that nobody has verified.
        if index == last && own.token == JwtPresence::Ignored {
            rules.append(&mut optional);
        }
        let mut written: Vec<RouteMatch> = own.matches.iter().flat_map(route_matches).collect();
        written.iter_mut().for_each(variants::exclude_parameters);
        written.extend(own.matches.is_empty().then(|| RouteMatch::all(PathMatchPlan::Prefix("/".into()))));
        rules.extend(written.into_iter().map(rule));
        let later = requirements.get(index + 1..=last).unwrap_or_default();
        match own.token {
            JwtPresence::Required => rules.extend(own.matches.iter().filter_map(|matching| for_variants(own, matching, later))),
            JwtPresence::Optional => optional.extend(own.matches.iter().filter_map(variants::of).map(rule)),
            JwtPresence::Ignored => {}
        }
    }
    rules
}

/// Returns the rule for the variants of a match that requires a token, or `None` if no `later` requirement asks less of them. The rule
/// accepts only the providers that all of these requirements accept.
fn for_variants(own: &JwtRequirement, matching: &HttpRouteMatch, later: &[JwtRequirement]) -> Option<Rule> {
    let may_decide = |other: &&JwtRequirement| {
        !(1..=MAX_COMPARED).contains(&other.matches.len()) || other.matches.iter().any(|other| variants::may_overlap(matching, other))
    };
    let (mut providers, mut is_needed) = (own.providers.clone(), false);
    for other in later.iter().filter(may_decide) {
        let accepts_others = other.providers.is_empty() || other.providers.iter().any(|name| !own.providers.contains(name));
        is_needed |= other.token != JwtPresence::Required || (!own.providers.is_empty() && accepts_others);
        if providers.is_empty() {
            providers.clone_from(&other.providers);
        } else if !other.providers.is_empty() {
            providers.retain(|name| other.providers.contains(name));
            if providers.is_empty() {
                providers.push(NOBODY.into());
            }
        }
    }
    Some((variants::of(matching).filter(|_| is_needed)?, JwtPresence::Required, providers))
}
