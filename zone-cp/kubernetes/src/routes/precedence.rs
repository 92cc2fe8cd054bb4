//! Combines several routes to one service as the Gateway API requires: if routes have equal matches, the oldest route wins, and an
//! unmatched request gets 404. MeshHTTPRoutes alone would merge equal matches and forward unmatched requests. Source: Gateway API,
//! `HTTPRouteRule.matches` (`apis/v1/httproute_types.go`).

use std::collections::{BTreeMap, btree_map::Entry};

use kube::{ResourceExt, api::DynamicObject};
use serde_json::{Value, json};
use ursa_model::kind::mesh_http_route::{NO_MATCHING_RULE, UNRESOLVED};

use super::{TranslatedRoute, rules::nowhere};

/// Builds the last rule of a route, for unmatched requests. Its match has no path, because the prefix `/` would win against every regular expression.
pub(super) fn unmatched() -> Value {
    let backend = nowhere(NO_MATCHING_RULE, "404");
    json!({"matches": [{}], "default": {"backendRefs": [backend]}})
}

fn is_unmatched(rule: &Value) -> bool {
    let labels = rule.pointer("/default/backendRefs/0/labels");
    labels.is_some_and(|labels| labels[UNRESOLVED] == NO_MATCHING_RULE)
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
    let mut taken: BTreeMap<String, BTreeMap<String, usize>> = BTreeMap::new();
    // The rule for unmatched requests comes after all other rules.
    for is_last in [false, true] {
        for (route, (_, made)) in made.iter_mut().enumerate() {
            let mut is_older = false;
            for policy in &mut made.policies {
                let callers = policy.spec["targetRef"].to_string();
                for to in policy.spec["to"].as_array_mut().into_iter().flatten() {
                    let taken = taken.entry(format!("{callers}{}", to["targetRef"])).or_default();
                    let Some(rules) = to["rules"].as_array_mut() else { continue };
                    rules.retain_mut(|rule| {
                        if is_unmatched(rule) != is_last {
                            return true;
                        }
                        let Some(matches) = rule["matches"].as_array_mut() else {
                            return true;
                        };
                        matches.retain(|one| match taken.entry(one.to_string()) {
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
                        !matches.is_empty()
                    });
                }
            }
            if is_older {
                made.note("an older route has some of its matches, and takes precedence for them");
            }
        }
    }
    for (_, made) in made.iter_mut() {
        for policy in &mut made.policies {
            if let Some(to) = policy.spec["to"].as_array_mut() {
                to.retain(|to| to["rules"].as_array().is_some_and(|rules| !rules.is_empty()));
            }
        }
        made.policies
            .retain(|policy| policy.spec["to"].as_array().is_some_and(|to| !to.is_empty()));
    }
}
