//! The lists of callers that an inbound allows and denies.

use serde::Serialize;
use ursa_model::kind::mesh_traffic_permission::Access;

/// One list of one policy's rule: it is hit when one of `matches` is; the fields of a match are ANDed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Permission {
    /// KRI of the MeshTrafficPermission: name of the RBAC action.
    pub policy: String,
    /// Never empty, and no match in it is.
    pub matches: Vec<Access>,
}

/// The lists in the order they are tried: first all of `deny`, then all of `allow`; the first hit decides, and no hit denies.
/// Empty lists, as of a proxy without policies, deny all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Permissions {
    pub deny: Vec<Permission>,
    /// Per rule its `allow` and then its `allowWithShadowDeny`.
    pub allow: Vec<Permission>,
    /// The shadow matcher's denials: `allowWithShadowDeny` again. Empty: no shadow matcher.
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
