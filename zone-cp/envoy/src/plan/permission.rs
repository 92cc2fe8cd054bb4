//! The lists of callers that an inbound allows and denies.

use std::sync::Arc;

use serde::Serialize;
use ursa_model::kind::mesh_traffic_permission::PermissionMatch;
use ursa_zone_world::revoked::RevokedCertificates;

/// One list of callers that a MeshTrafficPermission rule allows or denies. A caller is in the list if it satisfies all fields of at least
/// one entry in `matches`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RbacRule {
    /// KRI of the MeshTrafficPermission. It is used as the name of the RBAC action.
    pub policy: String,
    /// The entries of the list. Neither the list nor any entry is empty.
    pub matches: Vec<PermissionMatch>,
}

/// The permissions of an inbound. Envoy tries all lists in `deny`, then all in `allow`, and the first match decides. A caller without a match is
/// denied, so a proxy without policies denies everybody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RbacPlan {
    pub deny: Vec<RbacRule>,
    /// The lists of allowed callers. Each policy rule contributes its `allow` list, followed by its `allowWithShadowDeny` list.
    pub allow: Vec<RbacRule>,
    /// The `allowWithShadowDeny` lists. Envoy's RBAC shadow matcher reports these callers as denied, but does not block them.
    pub shadow_deny: Vec<RbacRule>,
    /// The lists at the end of `allow` that belong to audits. The shadow matcher lacks them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub audit: Vec<RbacRule>,
    /// The certificates that are denied before any list is tried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revoked: Option<Arc<RevokedCertificates>>,
}

/// The forms of request that a proxy refuses before its guards run, because the application would get another request than the guards saw.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AmbiguousRequestCheck {
    /// Whether to refuse a path that is not normalized. Only a connection that is older than the listener's normalization has such paths.
    pub paths: bool,
    /// Whether to refuse an upgrade whose method is not GET. Over HTTP/2, Envoy forwards an upgrade without its method.
    /// Source: Envoy, `intro/arch_overview/http/upgrades`.
    pub upgrades: bool,
}

impl RbacPlan {
    /// Whether some match names a method or a path.
    pub fn look_at_requests(&self) -> bool {
        self.deny
            .iter()
            .chain(&self.allow)
            .flat_map(|p| &p.matches)
            .any(PermissionMatch::names_requests)
    }

    /// Whether some match names a path, so that paths must be normalized.
    pub fn look_at_paths(&self) -> bool {
        let mut matches = self.deny.iter().chain(&self.allow).flat_map(|p| &p.matches);
        matches.any(|m| m.path.is_some() || m.grpc.is_some())
    }

    /// Whether any permission matches on the SNI. If so, the listener needs the TLS inspector.
    pub fn needs_sni(&self) -> bool {
        self.deny
            .iter()
            .chain(&self.allow)
            .flat_map(|p| &p.matches)
            .any(|m| m.sni.is_some())
    }
}
