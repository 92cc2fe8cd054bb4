//! The lists of callers that an inbound allows and denies.

use serde::Serialize;
use ursa_model::kind::mesh_traffic_permission::Access;

/// One list of callers from a policy's rule. A caller is in the list if any of `matches` applies. All fields of a match must apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Permission {
    /// KRI of the MeshTrafficPermission. It is used as the name of the RBAC action.
    pub policy: String,
    /// The entries of the list. Neither the list nor any entry is empty.
    pub matches: Vec<Access>,
}

/// The permissions of an inbound. Envoy tries all lists in `deny`, then all in `allow`, and the first match decides. A caller without a match is
/// denied, so a proxy without policies denies everybody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Permissions {
    pub deny: Vec<Permission>,
    /// The lists that allow: for each rule its `allow`, then its `allowWithShadowDeny`.
    pub allow: Vec<Permission>,
    /// The `allowWithShadowDeny` lists, which the shadow matcher treats as denials. If empty, there
    /// is no shadow matcher.
    pub shadow_deny: Vec<Permission>,
}

impl Permissions {
    /// Whether some match names a path, so that paths must be normalized.
    pub fn look_at_paths(&self) -> bool {
        let mut matches = self.deny.iter().chain(&self.allow).flat_map(|p| &p.matches);
        matches.any(|m| m.path.is_some() || m.grpc.is_some())
    }

    /// Some match asks for an SNI, so the listener has to inspect TLS.
    pub fn needs_sni(&self) -> bool {
        self.deny
            .iter()
            .chain(&self.allow)
            .flat_map(|p| &p.matches)
            .any(|m| m.sni.is_some())
    }
}
