//! Decides which MeshIdentities apply to a proxy.

use std::sync::Arc;

use ursa_model::kind::{dataplane::Dataplane, mesh_identity::MeshIdentity};
use ursa_policy::{
    ParsedResource,
    access::ProxyCertificate,
    identity::{are_used, selecting},
};

use super::MeshSnapshot;
use crate::authority::{CaState, IdentityFailure, local_trust};

impl MeshSnapshot {
    /// Returns the MeshIdentities that select the proxy, except those that have never been able to issue certificates. The first identity
    /// issues the proxy's certificate. Identities with more selector labels come first, and ties are sorted by name.
    pub fn identities_of(&self, dataplane: &ParsedResource<Dataplane>) -> Vec<&Arc<ParsedResource<MeshIdentity>>> {
        let mut found = selecting(self.identities.iter(), dataplane);
        found.retain(|identity| self.why_not_in_force(identity).is_none());
        found
    }

    /// Returns what it means in this mesh that a proxy has no certificate.
    pub fn without_certificate(&self) -> ProxyCertificate {
        let trusts = self.trusts.iter().map(|trust| &trust.resource);
        ProxyCertificate::absent(are_used(!self.identities.is_empty(), trusts))
    }

    /// The identity of a proxy, if its certificate comes from SPIRE.
    pub fn spire_identity(&self, dataplane: &ParsedResource<Dataplane>) -> Option<&Arc<ParsedResource<MeshIdentity>>> {
        let is_spire = |identity: &&Arc<ParsedResource<MeshIdentity>>| matches!(self.authority(identity), CaState::Spire);
        // Return early if the mesh has no SPIRE identity. That is the common case, and this function runs for every build of a proxy's
        // configuration.
        self.identities.iter().find(is_spire)?;
        self.identities_of(dataplane).first().copied().filter(is_spire)
    }

    /// Returns the failure of a MeshIdentity that cannot issue certificates and has never issued one in this zone. Proxies ignore such an
    /// identity, because a mistake in a new identity must not break working proxies. Returns `None` for all other identities: once an
    /// identity has issued a certificate, its proxies reject traffic rather than fall back to plaintext.
    pub fn why_not_in_force(&self, identity: &ParsedResource<MeshIdentity>) -> Option<&IdentityFailure> {
        let CaState::Failed(failure) = self.authority(identity) else {
            return None;
        };
        // Decide whether the identity may have issued a certificate before. The zone's own MeshTrust is evidence of that, because the zone
        // creates it before the first certificate and keeps it. If the operator supplies the MeshTrust instead, the only evidence
        // is the Secret of a signed CA.
        let was_never_signed = failure.reason == IdentityFailure::NOT_SIGNED;
        let may_have_issued = local_trust(&self.trusts, identity).is_some() || (identity.spec.needs_given_trust() && !was_never_signed);
        (!may_have_issued).then_some(failure)
    }
}
