//! Combines several routes to one service as the Gateway API requires: if routes have equal matches, the oldest route wins, and an
//! unmatched request gets 404. MeshHTTPRoutes alone would merge equal matches and forward unmatched requests. Source: Gateway API,
//! `HTTPRouteRule.matches` (`apis/v1/httproute_types.go`).

use std::collections::{BTreeMap, btree_map::Entry};

use kube::{ResourceExt, api::DynamicObject};
use serde::Deserialize;
use serde_json::json;
use ursa_model::kind::mesh_http_route::{HttpRouteMatch, HttpRouteRule, MeshHTTPRoute, NO_MATCHING_RULE};

use super::{TranslatedRoute, rules::failure};

/// Builds the last rule of a route, for unmatched requests. Its match has no path, because the prefix `/` would win against every regular expression.
pub(super) fn unmatched() -> HttpRouteRule {
    HttpRouteRule {
        matches: vec![HttpRouteMatch::default()],
        default: failure(NO_MATCHING_RULE, "404"),
    }
}

/// Resolves conflicts between routes: if several routes have the same match, only the oldest route keeps it. Routes of equal age are
/// ordered by namespace and name.
pub(crate) fn settle(made: &mut [(&DynamicObject, TranslatedRoute)]) {
    made.sort_by_key(|(route, _)| {
        let age = route.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (age, route.namespace(), route.name_any())
    });
    // Records which route uses each match first. The outer key is the callers and the service, the inner key is the match, and the value is
    // the route's index.
    let mut taken: BTreeMap<String, BTreeMap<HttpRouteMatch, usize>> = BTreeMap::new();
    let unmatched = unmatched();
    // The rule for unmatched requests comes after all other rules.
    for is_last in [false, true] {
        for (route, (_, made)) in made.iter_mut().enumerate() {
            let mut is_older = false;
            made.policies.retain_mut(|policy| {
                let Ok(mut spec) = MeshHTTPRoute::deserialize(&policy.spec) else {
                    return true;
                };
                for to in &mut spec.to {
                    let taken = taken.entry(format!("{:?}", (&spec.target_ref, &to.target_ref))).or_default();
                    for rule in to.rules.iter_mut().filter(|rule| (**rule == unmatched) == is_last) {
                        rule.matches.retain(|one| match taken.entry(one.clone()) {
                            Entry::Vacant(free) => {
                                free.insert(route);
                                true
                            }
                            // Within one route, the first of two equal matches wins too.
                            Entry::Occupied(by) => {
                                is_older |= *by.get() != route && !is_last;
                                false
                            }
                        });
                    }
                    to.rules.retain(|rule| !rule.matches.is_empty());
                }
                spec.to.retain(|to| !to.rules.is_empty());
                policy.spec = json!(spec);
                !spec.to.is_empty()
            });
            if is_older {
                made.note("an older route has some of its matches, and takes precedence for them");
            }
        }
    }
}
