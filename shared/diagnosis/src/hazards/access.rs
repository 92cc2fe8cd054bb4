//! Asks [`ursa_policy::access`] which callers the inbounds of a mesh accept, and finds those that refuse everybody for lack of a certificate.

use std::{collections::BTreeSet, sync::Arc};

use ursa_model::{Kind, Resource, labels::is_stand_in};
use ursa_policy::{
    DestinationIndex, MergedRuleCache, ParsedPolicy, PolicyIndex, PolicyMatchingContext, ProxyPolicies, ShadowPolicyMode,
    access::{AcceptedCallers, ProxyCertificate},
    identity,
};

use super::{
    identities::{Identity, issuer},
    ports::Port,
    survey::{MeshCheckCache, Proxy},
};
use crate::{CheckFinding, CheckStatus, listed};

/// Some policies of a mesh, ready to be matched with its proxies.
pub(super) struct AccessPolicies {
    policies: PolicyIndex,
    merged: MergedRuleCache,
}

impl AccessPolicies {
    /// Reads the stored policies of some kinds. `written` replaces its stored version.
    pub(super) fn new(survey: &MeshCheckCache, kinds: &[Kind], written: Option<&ParsedPolicy>) -> Self {
        let stored = Vec::from_iter(kinds.iter().map(|kind| survey.policies(*kind)));
        let is_kept = |policy: &&ParsedPolicy| written.is_none_or(|written| written.resource.key != policy.resource.key);
        let all = stored.iter().flat_map(|policies| policies.iter()).filter(is_kept).chain(written);
        Self {
            policies: all.cloned().map(Arc::new).collect(),
            merged: MergedRuleCache::default(),
        }
    }

    pub(super) fn matched(&self, port: &Port<'_>) -> ProxyPolicies {
        let mesh = PolicyMatchingContext {
            name: port.proxy.resource.mesh(),
            policies: &self.policies,
            destinations: &DestinationIndex::default(),
            shared: &self.merged,
        };
        mesh.matched(port.proxy, ShadowPolicyMode::Ignored)
    }

    fn accepts(&self, port: &Port<'_>, certificate: ProxyCertificate) -> AcceptedCallers {
        AcceptedCallers::at(&self.matched(port), &port.section, certificate)
    }

    /// Whether an inbound accepts plain text even with a certificate.
    pub(super) fn is_permissive(&self, port: &Port<'_>) -> bool {
        self.accepts(port, ProxyCertificate::Present).include_plain_text()
    }
}

impl MeshCheckCache {
    /// Whether the mesh uses identities, if these are its MeshIdentities.
    pub(super) fn uses_identities(&self, identities: &[Identity]) -> bool {
        identity::are_used(!identities.is_empty(), &self.list(Kind::MeshTrust))
    }

    /// Returns the inbounds that refuse every connection, of the proxies that `lack_certificate`. The mesh must use identities.
    pub(super) fn closed_ports(&self, lack_certificate: impl Fn(&Proxy) -> bool) -> Vec<Port<'_>> {
        let is_own = |proxy: &Resource| !is_stand_in(&proxy.labels);
        let lacking = self
            .proxies()
            .iter()
            .filter(|proxy| is_own(&proxy.resource) && lack_certificate(proxy));
        let mut ports = Vec::from_iter(lacking.filter_map(Proxy::parsed).flat_map(Port::inbounds).map(|(port, _)| port));
        if !ports.is_empty() {
            let policies = AccessPolicies::new(self, &[Kind::MeshTLS, Kind::MeshTrafficPermission], None);
            ports.retain(|port| policies.accepts(port, ProxyCertificate::Missing) == AcceptedCallers::Nobody);
        }
        ports
    }

    /// Returns the titles of the inbounds that refuse every connection if these are the mesh's MeshIdentities.
    pub(super) fn closed_with(&self, identities: &[Identity]) -> BTreeSet<String> {
        if !self.uses_identities(identities) {
            return BTreeSet::new();
        }
        let closed = self.closed_ports(|proxy| issuer(identities, proxy).is_none_or(|issuer| issuer.spec.provider.is_none()));
        closed.iter().map(|port| port.title(self)).collect()
    }
}

/// Returns the finding about the inbounds with these titles, which refuse every connection because they have no certificate.
pub(super) fn of_closed(titles: &BTreeSet<String>, mesh: &str) -> Option<CheckFinding> {
    (!titles.is_empty()).then(|| {
        CheckFinding::new(
            CheckStatus::Failed,
            format!(
                "In mesh {mesh}, ports refuse every connection, because a MeshTrafficPermission selects them and their proxies get no certificate: {}",
                listed(titles)
            ),
            "Let a MeshIdentity select these proxies. To let everybody in, run `ursactl allow outside SERVICE`",
        )
    })
}
