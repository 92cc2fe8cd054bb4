//! Makes each port that checks permissions refuse the certificates of revoked tokens first.
//!
//! The refusal travels with the permissions, so it applies to the next request and the next connection. As for a denial, open connections
//! close only at the ports that admit the token's identity. A mesh without revocations gets nothing from this module.

use std::sync::Arc;

use envoy_types::{
    pb::{
        envoy::{config::rbac::v3::rbac::Action as Verdict, extensions::matching::common_inputs::ssl::v3::SubjectInput},
        xds::r#type::matcher::v3::{
            Matcher,
            matcher::{
                MatcherTree, MatcherType, OnMatch,
                matcher_tree::{MatchMap, TreeType},
                on_match,
            },
        },
    },
    util::pack_any,
};
use ursa_zone_world::revoked::RevokedCertificates;
use ursa_zone_xds::{
    admission::{CallerMatcher, CallerSet},
    message,
};

use super::{caller::CALLER_SUBJECT, handshake::MAX_LENGTH, predicate::extension, rbac::action, renewal::shared_script};
use crate::plan::{FilterExtension, ProxyConfigPlan, listener::ConnectionHandler, permission::RbacPlan};

/// Name of the RBAC action that denies a revoked certificate.
const REVOKED: &str = "revoked_token";
/// Name of the filter that drains the connection of a denied certificate. A caller keeps its pooled connections when it gets a new
/// certificate, so it would get 403 for good.
const DRAIN: &str = "ursa.revoked";
const DRAIN_SCRIPT: &str = r#"function envoy_on_response(h)
  if h:headers():get(":status") ~= "403" and not h:headers():get("grpc-status") then return end
  local rbac = h:streamInfo():dynamicMetadata():get("envoy.filters.http.rbac")
  if rbac and rbac.enforced_effective_policy_id == "revoked_token" then h:streamInfo():drainConnectionUponCompletion() end
end"#;

/// Adds the revoked certificates to all permissions of a plan. `has_route_filters` says whether the proxy runs filters that its routes bring.
pub(crate) fn refuse(revoked: &Arc<RevokedCertificates>, plan: &mut ProxyConfigPlan, has_route_filters: bool) {
    for config in plan.routes.values_mut().filter(|_| has_route_filters) {
        if config.routes.iter().any(|route| route.permissions.is_some()) {
            let drain = FilterExtension::new(DRAIN, (), |()| shared_script(DRAIN, DRAIN_SCRIPT, None));
            config.guards.push(drain);
        }
    }
    let chains = plan.listeners.values_mut().flat_map(|listener| &mut listener.chains);
    let of_connections = chains.filter_map(|chain| match &mut chain.handler {
        ConnectionHandler::Tcp(tcp) => tcp.permissions.as_mut(),
        ConnectionHandler::Http(_) => None,
    });
    let routes = plan.routes.values_mut().flat_map(|config| &mut config.routes);
    for permissions in of_connections.chain(routes.filter_map(|route| route.permissions.as_mut())) {
        permissions.revoked = Some(revoked.clone());
    }
}

/// Returns the RBAC matcher that denies a revoked certificate with one lookup, and leaves all other callers to `others`.
pub(super) fn before_matcher(permissions: &RbacPlan, others: Matcher) -> Matcher {
    let Some(revoked) = &permissions.revoked else { return others };
    let denial = action(REVOKED, Verdict::Deny);
    let map = revoked.subjects.iter().map(|subject| (subject.clone(), denial.clone())).collect();
    message!(Matcher {
        matcher_type: Some(MatcherType::MatcherTree(message!(MatcherTree {
            input: Some(extension("envoy.matching.inputs.subject", pack_any(SubjectInput::default()))),
            tree_type: Some(TreeType::PrefixMatchMap(message!(MatchMap { map }))),
        }))),
        on_no_match: Some(Box::new(message!(OnMatch {
            on_match: Some(on_match::OnMatch::Matcher(Box::new(others))),
        }))),
    })
}

/// Adds the refusal to a CEL expression of the form `CONDITION ? ALLOWED : DENIED`, which decides at the TLS handshake. If the result
/// would be too long, the refusal is left to the RBAC filter, which decides at the caller's first byte.
pub(super) fn before_expression(permissions: &RbacPlan, expression: String) -> String {
    let tests = permissions.revoked.iter().flat_map(|revoked| {
        let starts = Vec::from_iter(
            revoked
                .subjects
                .iter()
                .map(|start| format!("{CALLER_SUBJECT}.startsWith('{start}')")),
        );
        // The second form is shorter, but misses a Pod that has a proxy token: its subject goes on with its workload.
        [
            starts.join("||"),
            format!("{CALLER_SUBJECT} in ['{}']", revoked.subjects.join("','")),
        ]
    });
    let extended = tests
        .map(|test| format!("!({test}) && {expression}"))
        .find(|extended| extended.len() <= MAX_LENGTH);
    extended.unwrap_or(expression)
}

/// Returns a denial for each `allowed` identity that a revoked token may have got. Each further token changes the denial, which closes the
/// port's connections. `trusted` has the prefixes of the trust domains.
pub(super) fn denials(permissions: &RbacPlan, allowed: &CallerSet, trusted: &[String]) -> Vec<CallerMatcher> {
    let paths = permissions.revoked.iter().flat_map(|revoked| &revoked.paths);
    let all = paths.flat_map(|(path, tokens)| {
        trusted.iter().map(move |domain| {
            // A proxy with SPIRE trusts the prefix `spiffe://`, and a tunnel trusts whole IDs.
            let name = domain.split('/').nth(2).filter(|name| !name.is_empty());
            let id = name.zip(path.as_deref()).map(|(name, path)| format!("spiffe://{name}{path}"));
            CallerMatcher {
                is_prefix: id.is_none(),
                id: id.unwrap_or_else(|| domain.clone()),
                workload: None,
                sni: None,
                request: Some(format!("revoked {tokens}")),
            }
        })
    });
    all.filter(|caller| allowed.overlaps(caller)).collect()
}
