//! Which identities are in force for a proxy.

use std::sync::Arc;

use ursa_model::kind::{dataplane::Dataplane, mesh_identity::MeshIdentity};
use ursa_policy::{Parsed, identity::selecting};

use super::MeshWorld;
use crate::authority::{Authority, Failure, local_trust};

impl MeshWorld {
    /// All identities in force that select the proxy, the one that issues first: most labels, then the smallest name.
    pub fn identities_of(&self, dataplane: &Parsed<Dataplane>) -> Vec<&Arc<Parsed<MeshIdentity>>> {
        let mut found = selecting(self.identities.iter(), dataplane);
        found.retain(|identity| self.why_not_in_force(identity).is_none());
        found
    }

    /// Why an identity is not in force: it cannot issue, and never did in this zone. A mistake in a new identity must not cut off proxies that work, so
    /// these go on as before it. Once an identity has issued, its proxies are closed rather than in plain text.
    pub fn why_not_in_force(&self, identity: &Parsed<MeshIdentity>) -> Option<&Failure> {
        let Authority::Failed(failure) = self.authority(identity) else {
            return None;
        };
        // The zone makes the MeshTrust of an identity before the first certificate, and keeps it. Where the operator makes it, nothing tells.
        let bundled = identity.spec.provider.as_ref().and_then(|provider| provider.bundled.as_ref());
        let may_have_issued = local_trust(&self.trusts, identity).is_some() || (bundled.is_some() && !identity.spec.creates_trust());
        (!may_have_issued).then_some(failure)
    }
}
