//! Encodes permissions as Envoy's RBAC matchers. The first list that matches the caller decides. A caller that matches none is denied.
//! Source: Kuma, `pkg/plugins/policies/meshtrafficpermission/xds/rbac_configurer.go`.

use envoy_types::{
    pb::{
        envoy::{
            config::rbac::v3::{Action as ActionMessage, rbac::Action as Verdict},
            extensions::{
                filters::{
                    http::rbac::v3::{Rbac as HttpRbac, RbacPerRoute},
                    network::rbac::v3::Rbac as NetworkRbac,
                },
                matching::common_inputs::{network::v3::ServerNameInput, ssl::v3::UriSanInput},
            },
        },
        google::protobuf::Any,
        xds::r#type::matcher::v3::{
            Matcher,
            matcher::{
                MatcherList, MatcherType, OnMatch,
                matcher_list::{FieldMatcher, Predicate, predicate::MatchType},
            },
            string_matcher::MatchPattern,
        },
    },
    util::pack_any,
};
use ursa_model::kind::caller::{Match, SpiffeIdMatchType};

use super::predicate::{act, join, single};
use crate::plan::permission::{Permission, Permissions};

/// Name of the action for a caller that matches no list.
const DEFAULT: &str = "default";

/// Builds the RBAC filter of an HTTP inbound, which denies everybody. The routes carry the permissions, so a change of them does not replace the
/// listener.
pub(super) fn deny_all() -> Any {
    pack_any(HttpRbac {
        matcher: Some(matcher(std::iter::empty())),
        ..HttpRbac::default()
    })
}

pub(super) fn per_route(permissions: &Permissions) -> Any {
    pack_any(RbacPerRoute {
        rbac: Some(HttpRbac {
            matcher: Some(matcher(enforced(permissions))),
            shadow_matcher: shadow(permissions),
            ..HttpRbac::default()
        }),
    })
}

pub(super) fn network(permissions: &Permissions, stat_prefix: &str) -> Any {
    pack_any(NetworkRbac {
        matcher: Some(matcher(enforced(permissions))),
        shadow_matcher: shadow(permissions),
        stat_prefix: format!("{stat_prefix}."),
        ..NetworkRbac::default()
    })
}

fn enforced(permissions: &Permissions) -> impl Iterator<Item = (&Permission, Verdict)> {
    let deny = permissions.deny.iter().map(|p| (p, Verdict::Deny));
    deny.chain(permissions.allow.iter().map(|p| (p, Verdict::Allow)))
}

/// Builds the shadow matcher, in which shadow denials apply. Envoy only logs and counts its decisions.
fn shadow(permissions: &Permissions) -> Option<Matcher> {
    if permissions.shadow_deny.is_empty() {
        return None;
    }
    let denied = permissions.deny.iter().chain(&permissions.shadow_deny).map(|p| (p, Verdict::Deny));
    Some(matcher(denied.chain(permissions.allow.iter().map(|p| (p, Verdict::Allow)))))
}

fn matcher<'a>(lists: impl Iterator<Item = (&'a Permission, Verdict)>) -> Matcher {
    let matchers: Vec<FieldMatcher> = lists
        .filter_map(|(list, verdict)| {
            Some(FieldMatcher {
                predicate: Some(join(list.matches.iter().filter_map(caller).collect(), MatchType::OrMatcher)?),
                on_match: Some(action(&list.policy, verdict)),
            })
        })
        .collect();
    Matcher {
        matcher_type: (!matchers.is_empty()).then_some(MatcherType::MatcherList(MatcherList { matchers })),
        on_no_match: Some(Box::new(action(DEFAULT, Verdict::Deny))),
    }
}

fn action(name: &str, verdict: Verdict) -> OnMatch {
    let action = ActionMessage {
        name: name.into(),
        action: verdict.into(),
    };
    act(name, pack_any(action))
}

fn caller(caller: &Match) -> Option<Predicate> {
    let id = caller.spiffe_id.as_ref().map(|id| {
        let value = id.value.clone();
        single(
            "envoy.matching.inputs.uri_san",
            pack_any(UriSanInput {}),
            match id.kind {
                SpiffeIdMatchType::Exact => MatchPattern::Exact(value),
                SpiffeIdMatchType::Prefix => MatchPattern::Prefix(value),
            },
        )
    });
    let sni = caller.sni.as_ref().map(|sni| {
        single(
            "envoy.matching.inputs.server_name",
            pack_any(ServerNameInput {}),
            MatchPattern::Exact(sni.value.clone()),
        )
    });
    join(id.into_iter().chain(sni).collect(), MatchType::AndMatcher)
}
