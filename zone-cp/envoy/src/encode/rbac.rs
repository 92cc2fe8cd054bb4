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
                matching::common_inputs::{
                    network::v3::ServerNameInput,
                    ssl::v3::{SubjectInput, UriSanInput},
                },
            },
            r#type::matcher::v3::HttpRequestHeaderMatchInput,
        },
        google::protobuf::Any,
        xds::r#type::matcher::v3::{
            Matcher, RegexMatcher,
            matcher::{
                MatcherList, MatcherType, OnMatch,
                matcher_list::{FieldMatcher, Predicate, predicate::MatchType},
            },
            regex_matcher::{EngineType, GoogleRe2},
            string_matcher::MatchPattern,
        },
    },
    util::pack_any,
};
use ursa_model::kind::mesh_traffic_permission::PermissionMatch;
use ursa_pki::subject;
use ursa_zone_xds::message;

use super::{
    caller,
    predicate::{act, join, single},
    request_patterns::{self, ASCII_PATH, Spelling, UNCLEAR_PATH, UNNORMALIZED_PATH},
};
use crate::plan::permission::{AmbiguousRequestCheck, RbacPlan, RbacRule};

/// Name of the RBAC action for a caller that matches no allow list and no deny list.
const DEFAULT: &str = "default";
/// Name of the action that denies an ambiguous path, which servers interpret in different ways.
const UNCLEAR: &str = "unclear_path";

/// Builds the listener-level RBAC filter of an HTTP inbound, which denies all requests. Each route overrides it with the real permissions,
/// so that changing a permission does not replace the listener.
pub(super) fn deny_all() -> Any {
    pack_any(message!(HttpRbac {
        matcher: Some(matcher(Vec::new(), Verdict::Deny)),
    }))
}

pub(super) fn per_route(permissions: &RbacPlan) -> Any {
    pack_any(message!(RbacPerRoute {
        rbac: Some(message!(HttpRbac {
            matcher: Some(decisions(permissions, &[], Verdict::Deny)),
            shadow_matcher: shadow(permissions),
        })),
    }))
}

pub(super) fn network(permissions: &RbacPlan, stat_prefix: &str) -> Any {
    pack_any(message!(NetworkRbac {
        matcher: Some(decisions(permissions, &[], Verdict::Deny)),
        shadow_matcher: shadow(permissions),
        stat_prefix: format!("{stat_prefix}."),
    }))
}

/// Builds the network filter that closes a connection whose SNI matches `regex`, before the application gets a byte.
pub(crate) fn refuse_server_names(regex: &str) -> Any {
    let pattern = MatchPattern::SafeRegex(message!(RegexMatcher {
        regex: regex.to_owned(),
        engine_type: Some(EngineType::GoogleRe2(GoogleRe2::default())),
    }));
    let refused = message!(FieldMatcher {
        predicate: Some(single(
            "envoy.matching.inputs.server_name",
            pack_any(ServerNameInput::default()),
            pattern
        )),
        on_match: Some(action("mesh_sni", Verdict::Deny)),
    });
    pack_any(message!(NetworkRbac {
        matcher: Some(matcher(vec![refused], Verdict::Allow)),
        stat_prefix: "mesh_sni.".into(),
    }))
}

/// Builds the RBAC filter for callers without an identity. It applies the denials, and lets every other request pass.
pub(crate) fn denials(permissions: &RbacPlan) -> Any {
    pack_any(message!(HttpRbac {
        matcher: Some(decisions(permissions, &[], Verdict::Allow)),
    }))
}

/// Builds the RBAC filter that refuses requests which the application would read differently from the guards.
pub(crate) fn request_check(check: &AmbiguousRequestCheck) -> Any {
    let path = || vec![not(header(":path", ASCII_PATH.into())), header(":path", UNNORMALIZED_PATH.into())];
    let upgrade = || vec![header("upgrade", r"\C*".into()), not(header(":method", "GET".into()))];
    let refused = [
        (UNCLEAR, check.paths.then(|| join(path(), MatchType::OrMatcher))),
        ("upgrade_method", check.upgrades.then(|| join(upgrade(), MatchType::AndMatcher))),
    ];
    let refused = refused.into_iter().filter_map(|(name, predicate)| {
        Some(message!(FieldMatcher {
            predicate: Some(predicate.flatten()?),
            on_match: Some(action(name, Verdict::Deny)),
        }))
    });
    pack_any(message!(HttpRbac {
        matcher: Some(matcher(refused.collect(), Verdict::Allow)),
        rules_stat_prefix: "request_check".into(),
    }))
}

/// Builds the RBAC shadow matcher, which also treats the `shadow_deny` entries as denials, and lacks the lists of audits. Envoy logs and
/// counts this matcher's decisions, but does not enforce them.
fn shadow(permissions: &RbacPlan) -> Option<Matcher> {
    (!permissions.shadow_deny.is_empty() || !permissions.audit.is_empty()).then(|| {
        let mut locked = permissions.clone();
        locked.allow.retain(|list| !permissions.audit.contains(list));
        decisions(&locked, &permissions.shadow_deny, Verdict::Deny)
    })
}

/// Builds the matcher that checks, in this order: ambiguous paths, the deny lists, `shadow_deny`, and the allow lists.
fn decisions(permissions: &RbacPlan, shadow_deny: &[RbacRule], otherwise: Verdict) -> Matcher {
    let unclear = permissions.look_at_paths().then(|| {
        message!(FieldMatcher {
            predicate: Some(header(":path", UNCLEAR_PATH.to_owned())),
            on_match: Some(action(UNCLEAR, Verdict::Deny)),
        })
    });
    let lists = [
        (&permissions.deny[..], Spelling::Lenient, Verdict::Deny),
        (shadow_deny, Spelling::Strict, Verdict::Deny),
        (&permissions.allow[..], Spelling::Strict, Verdict::Allow),
    ];
    let lists = lists.into_iter().flat_map(|(lists, spelling, verdict)| {
        lists.iter().filter_map(move |list| {
            let entries = list.matches.iter().filter_map(|entry| predicate(entry, spelling));
            Some(message!(FieldMatcher {
                predicate: Some(join(entries.collect(), MatchType::OrMatcher)?),
                on_match: Some(action(&list.policy, verdict)),
            }))
        })
    });
    super::revocation::before_matcher(permissions, matcher(unclear.into_iter().chain(lists).collect(), otherwise))
}

fn matcher(matchers: Vec<FieldMatcher>, otherwise: Verdict) -> Matcher {
    message!(Matcher {
        matcher_type: (!matchers.is_empty()).then_some(MatcherType::MatcherList(message!(MatcherList { matchers }))),
        on_no_match: Some(Box::new(action(DEFAULT, otherwise))),
    })
}

fn not(predicate: Predicate) -> Predicate {
    message!(Predicate {
        match_type: Some(MatchType::NotMatcher(Box::new(predicate))),
    })
}

/// Builds the condition that the caller's certificate names this workload, or none.
fn is_workload(name: &str) -> Option<Predicate> {
    let test = |pattern| single("envoy.matching.inputs.subject", pack_any(SubjectInput::default()), pattern);
    let names_any = test(MatchPattern::Suffix(subject::NAMES_WORKLOAD.into()));
    join(
        vec![test(MatchPattern::Contains(subject::containing(name))), not(names_any)],
        MatchType::OrMatcher,
    )
}

fn header(name: &str, regex: String) -> Predicate {
    let input = message!(HttpRequestHeaderMatchInput { header_name: name.into() });
    let pattern = MatchPattern::SafeRegex(message!(RegexMatcher {
        regex,
        engine_type: Some(EngineType::GoogleRe2(GoogleRe2::default())),
    }));
    single("envoy.matching.inputs.request_headers", pack_any(input), pattern)
}

pub(super) fn action(name: &str, verdict: Verdict) -> OnMatch {
    let action = message!(ActionMessage {
        name: name.into(),
        action: verdict.into(),
    });
    act(name, pack_any(action))
}

fn predicate(entry: &PermissionMatch, spelling: Spelling) -> Option<Predicate> {
    let id = entry.spiffe_id.as_ref().and_then(|id| {
        let test = |pattern| single("envoy.matching.inputs.uri_san", pack_any(UriSanInput::default()), pattern);
        join(caller::patterns(id, spelling).into_iter().map(test).collect(), MatchType::OrMatcher)
    });
    let sni = entry.sni.as_ref().map(|sni| {
        single(
            "envoy.matching.inputs.server_name",
            pack_any(ServerNameInput::default()),
            MatchPattern::Exact(sni.value.clone()),
        )
    });
    let method = entry
        .method
        .map(|method| header(":method", request_patterns::method(method, spelling)));
    let path = entry
        .request_path()
        .map(|path| header(":path", request_patterns::path(&path, spelling)));
    let workload = entry.workload.as_deref().and_then(is_workload);
    join(
        [id, workload, sni, method, path].into_iter().flatten().collect(),
        MatchType::AndMatcher,
    )
}
