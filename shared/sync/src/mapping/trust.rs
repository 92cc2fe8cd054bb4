//! Decides which zone a trust domain belongs to. Otherwise a zone could publish a MeshTrust for another zone's trust domain, and so issue identities
//! of that zone's workloads that every zone accepts.
//!
//! This module takes all MeshTrusts at the global and gives a verdict for each, without I/O. A trust domain belongs to the zone that published it
//! first. Another zone's MeshTrust for that domain is passed on only if it adds no CA, or if the operator has allowed it. The operator does that by
//! creating a MeshTrust for the domain at the global.
//!
//! The order of publication is taken from each MeshTrust's `create_revision`. This works because the global deletes and recreates a
//! MeshTrust when a zone changes its trust domain.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{Kind, Resource, kind::mesh_trust::MeshTrust};
use ursa_pki::trust::TrustBundle;
use ursa_state::ResourceCatalog;

use super::{Provenance, provenance_of};

/// Mesh and lower-case trust domain.
type Domain = (String, String);

/// The owner of each trust domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustDomainOwners {
    owners: BTreeMap<Domain, Owner>,
    /// Trust domains for which the operator has created a MeshTrust at the global. Every zone may add CAs to these domains.
    open: BTreeSet<Domain>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Owner {
    zone: String,
    /// All CAs in the owner's MeshTrusts for the trust domain.
    authorities: BTreeSet<String>,
}

/// Whether a zone's MeshTrust goes to other zones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustSyncDecision {
    Passes,
    Belongs { trust_domain: String, owner: String },
}

impl TrustDomainOwners {
    pub fn of(catalog: &ResourceCatalog) -> Self {
        let mut trusts = catalog.list(Kind::MeshTrust);
        trusts.sort_by(|a, b| (a.create_revision, &a.key).cmp(&(b.create_revision, &b.key)));
        let mut out = Self::default();
        for resource in trusts {
            let Some((domain, spec)) = read(&resource) else { continue };
            match (provenance_of(&resource), resource.zone()) {
                (Provenance::Global, _) => {
                    out.open.insert(domain);
                }
                (Provenance::Zone, Some(zone)) => {
                    let owner = out.owners.entry(domain).or_insert_with(|| Owner {
                        zone: zone.to_owned(),
                        authorities: BTreeSet::new(),
                    });
                    if owner.zone == zone {
                        owner.authorities.extend(authorities(&spec));
                    }
                }
                _ => {}
            }
        }
        out
    }

    /// Decides whether a MeshTrust that a zone created may be sent to other zones.
    pub fn verdict(&self, resource: &Resource) -> TrustSyncDecision {
        let Some((domain, spec)) = read(resource) else {
            return TrustSyncDecision::Belongs {
                trust_domain: String::new(),
                owner: String::new(),
            };
        };
        if self.open.contains(&domain) {
            return TrustSyncDecision::Passes;
        }
        match self.owners.get(&domain) {
            Some(owner) if Some(owner.zone.as_str()) != resource.zone() && !authorities(&spec).is_subset(&owner.authorities) => {
                TrustSyncDecision::Belongs {
                    trust_domain: spec.trust_domain,
                    owner: owner.zone.clone(),
                }
            }
            _ => TrustSyncDecision::Passes,
        }
    }
}

fn read(resource: &Resource) -> Option<(Domain, MeshTrust)> {
    let spec: MeshTrust = resource.spec().ok()?;
    Some(((resource.mesh().to_owned(), spec.trust_domain.to_ascii_lowercase()), spec))
}

/// Returns the fingerprints of the CAs, so that whitespace and order do not matter. Text that is not valid PEM is returned unparsed.
fn authorities(spec: &MeshTrust) -> BTreeSet<String> {
    let mut out = BTreeSet::new();
    for pem in spec.pems() {
        match TrustBundle::parse(pem) {
            Ok(bundle) => out.extend(bundle.certificates().iter().map(|ca| ca.fingerprint().to_string())),
            Err(_) => {
                out.insert(pem.trim().to_owned());
            }
        }
    }
    out
}
