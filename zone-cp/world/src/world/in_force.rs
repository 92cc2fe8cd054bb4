//! Decides which MeshIdentities apply to a proxy.

use std::sync::Arc;

use ursa_model::kind::{dataplane::Dataplane, mesh_identity::MeshIdentity};
use ursa_policy::{Parsed, identity::selecting};

use super::MeshWorld;
use crate::authority::{Authority, Failure, local_trust};

impl MeshWorld {
    /// Returns the identities that are in force and select the proxy. The first one issues the
    /// certificate. They are sorted by most selector labels, then by name.
    pub fn identities_of(&self, dataplane: &Parsed<Dataplane>) -> Vec<&Arc<Parsed<MeshIdentity>>> {
        let mut found = selecting(self.identities.iter(), dataplane);
        found.retain(|identity| self.why_not_in_force(identity).is_none());
        found
    }

    /// The identity of a proxy, if its certificate comes from SPIRE.
    pub fn spire_identity(&self, dataplane: &Parsed<Dataplane>) -> Option<&Arc<Parsed<MeshIdentity>>> {
        let is_spire = |identity: &&Arc<Parsed<MeshIdentity>>| matches!(self.authority(identity), Authority::Spire);
        // Check this first: most meshes have no SPIRE identity, and every build of a proxy calls this.
        self.identities.iter().find(is_spire)?;
        self.identities_of(dataplane).first().copied().filter(is_spire)
    }

    /// Returns why an identity is not in force: it cannot issue, and never did in this zone. A mistake in a new identity must not cut off working
    /// proxies, so they continue without it. Once an identity has issued, its proxies refuse traffic rather than use plaintext.
    pub fn why_not_in_force(&self, identity: &Parsed<MeshIdentity>) -> Option<&Failure> {
        let Authority::Failed(failure) = self.authority(identity) else {
            return None;
        };
        // Decide whether the identity may have issued a certificate before. The zone's own MeshTrust is evidence of that, because the zone
        // creates it before the first certificate and keeps it. If the operator supplies the MeshTrust instead, the only evidence
        // is the Secret of a signed CA.
        let was_never_signed = failure.reason == Failure::NOT_SIGNED;
        let may_have_issued = local_trust(&self.trusts, identity).is_some() || (identity.spec.needs_given_trust() && !was_never_signed);
        (!may_have_issued).then_some(failure)
    }
}
