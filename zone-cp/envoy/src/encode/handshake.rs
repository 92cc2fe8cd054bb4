//! Applies the permissions of a TCP port as soon as the TLS handshake has identified the caller.
//!
//! Envoy's RBAC filter decides only when the caller sends its first byte. Until then, a denied
//! caller would receive whatever the server sends first, such as MySQL's greeting. So the TCP proxy
//! chooses its cluster after the handshake, and sends a denied caller to a cluster that does not
//! exist. The RBAC filter still runs afterwards.
//!
//! This needs the runtime flag `tcp_proxy_delay_route_selection`, which the bootstrap sets. Source:
//! Envoy, `filters/network/rbac/v3/rbac.proto`; `envoy.tcp_proxy.cluster` in "Well known filter
//! state objects".

use envoy_types::pb::{
    envoy::config::accesslog::v3::{AccessLog, AccessLogFilter, ResponseFlagFilter, access_log_filter::FilterSpecifier},
    google::protobuf::Any,
};
use ursa_model::kind::{
    caller::{SpiffeIdMatch, SpiffeIdMatchType},
    mesh_traffic_permission::PermissionMatch,
};
use ursa_pki::subject;
use ursa_zone_xds::message;

use super::{
    caller::{self, CALLER_ID, CALLER_SUBJECT},
    outcomes,
};
use crate::plan::{
    listener::TcpProxy,
    permission::{RbacPlan, RbacRule},
};

/// The name of a cluster that does not exist. Denied callers are sent to it.
const DENIED: &str = "self_denied";
/// Maximum length of the CEL expression that checks a caller's permissions. CEL's parser accepts 100,000 characters.
pub(crate) const MAX_LENGTH: usize = 90_000;

/// Writes a text as a CEL literal that is also safe in a format string.
fn literal(text: &str) -> String {
    let escape = |letter: char| match letter.is_ascii_alphanumeric() || "/:._-,=".contains(letter) {
        true => letter.to_string(),
        false => format!("\\U{:08x}", u32::from(letter)),
    };
    format!("'{}'", text.chars().map(escape).collect::<String>())
}

/// Builds the CEL condition that the caller's ID has this path, in any trust domain. The expression counts slashes, because Envoy limits
/// CEL's regular expressions to 100 instructions (`createBuilder` in `source/extensions/filters/common/expr/evaluator.cc`).
fn has_path(path: &str) -> String {
    const MAX_COUNTED_SEGMENTS: usize = 12;
    let (ends, segments) = (format!("{CALLER_ID}.endsWith({})", literal(path)), path.matches('/').count());
    let longer = literal(&format!("^([!-.0-~]*/){{{}}}", segments + 3));
    match segments <= MAX_COUNTED_SEGMENTS {
        true => format!("{ends} && !{CALLER_ID}.matches({longer})"),
        false => ends,
    }
}

/// Builds the CEL condition that the caller's certificate names this workload, or none.
fn is_workload(name: &str) -> String {
    let (part, end) = (literal(&subject::containing(name)), subject::NAMES_WORKLOAD);
    format!("({CALLER_SUBJECT}.contains({part}) || !{CALLER_SUBJECT}.endsWith('{end}'))")
}

/// Builds the CEL condition that the caller matches one of these lists. Exact SPIFFE IDs go into a
/// single `in [...]` test, because there may be hundreds.
fn is_in(lists: &[RbacRule]) -> String {
    let (mut ids, mut conditions) = (Vec::new(), Vec::new());
    for PermissionMatch {
        spiffe_id, workload, sni, ..
    } in lists.iter().flat_map(|list| &list.matches)
    {
        let path = spiffe_id.as_ref().and_then(SpiffeIdMatch::path_in_any_domain);
        let id = match spiffe_id {
            Some(_) if path.is_some() => path.map(has_path),
            Some(id) if id.kind == SpiffeIdMatchType::Prefix => Some(format!("{CALLER_ID}.startsWith({})", literal(&id.value))),
            Some(id) if sni.is_none() && workload.is_none() => {
                ids.push(literal(&id.value));
                continue;
            }
            id => id.as_ref().map(|id| format!("{CALLER_ID} == {}", literal(&id.value))),
        };
        let sni = sni
            .as_ref()
            .map(|sni| format!("connection.requested_server_name == {}", literal(&sni.value)));
        let all = id.into_iter().chain(workload.as_deref().map(is_workload)).chain(sni);
        conditions.extend(all.reduce(|first, second| format!("{first} && {second}")));
    }
    conditions.push(format!("{CALLER_ID} in [{}]", ids.join(",")));
    conditions.join(" || ")
}

/// Builds the CEL expression that chooses a connection's cluster. It gives `cluster` for an allowed
/// caller, and [`DENIED`] for any other.
pub(crate) fn expression(permissions: &RbacPlan, cluster: &str) -> String {
    let (deny, allow) = (is_in(&permissions.deny), is_in(&permissions.allow));
    format!("!({deny}) && ({allow}) ? {} : '{DENIED}'", literal(cluster))
}

/// Returns the [`expression`] of a TCP proxy, or `None` if the proxy does not check permissions at the handshake.
pub(super) fn choice(tcp: &TcpProxy) -> Option<String> {
    let permissions = tcp.permissions.as_ref().filter(|_| tcp.decides_at_handshake)?;
    let of_permissions = expression(permissions, &tcp.targets.first()?.cluster);
    Some(super::revocation::before_expression(permissions, of_permissions))
}

/// Builds the filter that chooses the cluster by an [`expression`].
pub(super) fn choose_by(expression: &str) -> Any {
    caller::set_after_handshake("envoy.tcp_proxy.cluster", &format!("%CEL({expression})%"))
}

/// Builds the logger that adds connections denied at the handshake to the `rbac.denied` counter.
/// The RBAC filter never sees these connections.
pub(super) fn denials(tcp: &TcpProxy) -> Option<AccessLog> {
    let flags = message!(ResponseFlagFilter {
        flags: vec!["NC".into(), "NR".into()],
    });
    tcp.decides_at_handshake.then(|| {
        message!(AccessLog {
            filter: Some(message!(AccessLogFilter {
                filter_specifier: Some(FilterSpecifier::ResponseFlagFilter(flags)),
            })),
            ..outcomes::logger((&tcp.stat_prefix, 1), "rbac.denied", Vec::new())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_text_is_escaped_into_a_string_literal() {
        assert_eq!(literal("spiffe://a/b')%"), r"'spiffe://a/b\U00000027\U00000029\U00000025'");
    }
}
