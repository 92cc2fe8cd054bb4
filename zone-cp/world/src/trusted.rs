//! Merges a mesh's MeshTrusts into the CAs that its proxies trust.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::kind::mesh_trust::MeshTrust;
use ursa_pki::{TrustBundle, trust};
use ursa_policy::ParsedResource;

/// The CAs that a mesh trusts. Invalid certificates are filtered out here, because Envoy rejects a
/// whole bundle if one entry is bad.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshTrustRoots {
    /// The PEM bundle of each trust domain. No bundle is empty.
    pub domains: BTreeMap<String, String>,
    /// The parsed certificates by trust domain.
    pub bundles: BTreeMap<String, TrustBundle>,
    /// Messages about omitted certificates and about trust domains that cannot be trusted.
    pub problems: Vec<String>,
}

impl MeshTrustRoots {
    pub(crate) fn of(trusts: &[Arc<ParsedResource<MeshTrust>>]) -> Self {
        let mut bundles: BTreeMap<&str, TrustBundle> = BTreeMap::new();
        let mut problems = Vec::new();
        for trust in trusts {
            let domain = trust.spec.trust_domain.as_str();
            for pem in trust.spec.pems() {
                let merged = TrustBundle::parse(pem).and_then(|parsed| match bundles.get_mut(domain) {
                    Some(all) => all.merge(&parsed).map(drop),
                    None => {
                        bundles.insert(domain, parsed);
                        Ok(())
                    }
                });
                if let Err(err) = merged {
                    problems.push(format!(
                        "{}: a certificate authority of trust domain {domain} is left out: {err}",
                        trust.resource.key
                    ));
                }
            }
        }
        for (domain, _) in bundles.iter().filter(|(_, bundle)| !bundle.has_root()) {
            problems.push(format!(
                "no certificate of trust domain {domain} is trusted: {}",
                trust::Error::NoRoot
            ));
        }
        Self {
            domains: bundles
                .iter()
                .map(|(domain, bundle)| ((*domain).to_owned(), bundle.to_pem()))
                .collect(),
            bundles: bundles.into_iter().map(|(domain, bundle)| (domain.to_owned(), bundle)).collect(),
            problems,
        }
    }
}
