//! Decides a proxy's mutual TLS settings: its identity, the CAs that it trusts, and TLS to each destination. It fails closed. If a
//! MeshIdentity selects a proxy, that proxy accepts no traffic until it has a certificate. A proxy also does not connect to a destination
//! whose identities are unknown.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use ursa_model::{
    kind::{dataplane::Dataplane, mesh_identity::MeshIdentity},
    labels::K8S_NAMESPACE,
};
use ursa_policy::{DestinationPort, ParsedResource, ProxyPolicies, access::ProxyCertificate, identity::selecting};
use ursa_zone_world::{
    authority::CaState,
    identity,
    proxy::{IssuedSvid, NewProxyStream},
    services::{is_local, takes_tls},
    world::{MeshSnapshot, ZoneEgresses, ZoneSnapshot, egress_zone, ids_of_other_zone},
};

use super::{
    names,
    plan::{
        ProxyConfigPlan, SdsSecret,
        cluster::{ClusterDiscovery, ClusterPlan, HttpVersion, UpstreamHttp, UpstreamTls},
        listener::DownstreamTls,
        tls::TlsParams,
    },
};

/// Default socket of the SPIRE agent. [`SPIRE_TIMEOUT`] is Envoy's default connect timeout for it.
/// Source: Kuma, `pkg/config/plugins/runtime/universal/config.go` and
/// `pkg/core/resources/apis/meshidentity/providers/spire/spire.go`.
const SPIRE_SOCKET: &str = "/tmp/spire-agent/public/api.sock";
const SPIRE_TIMEOUT: Duration = Duration::from_secs(1);

/// How a proxy is secured.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Security {
    /// The proxy has no identity. It uses plaintext, at the ports that need no certificate ([`ursa_policy::access::AcceptedCallers`]).
    None,
    /// Mutual TLS with this certificate.
    Mutual(MeshTls),
    /// The proxy needs an identity and has no usable one, for this reason.
    Broken(String),
}

impl Security {
    /// Returns whether the proxy can check the identities of its callers.
    pub(super) fn certificate(&self, mesh: &MeshSnapshot) -> ProxyCertificate {
        match self {
            Self::Mutual(_) => ProxyCertificate::Present,
            Self::None | Self::Broken(_) => mesh.without_certificate(),
        }
    }
}

/// The settings that all TLS contexts of a proxy with an identity share.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MeshTls {
    /// Name of the secret with its certificate.
    pub(super) identity: String,
    /// Name of the secret with the trust bundles.
    pub(super) trust: &'static str,
    /// The sorted `spiffe://<trust domain>/` prefixes of all trusted domains.
    pub(super) prefixes: Vec<String>,
    pub(super) terms: TlsParams,
}

impl MeshTls {
    /// Returns the TLS settings for inbound connections.
    pub(super) fn downstream(&self) -> DownstreamTls {
        DownstreamTls {
            identity: self.identity.clone(),
            trust: self.trust.into(),
            prefixes: self.prefixes.clone(),
            terms: self.terms.clone(),
        }
    }

    /// Returns the TLS settings for outbound connections.
    pub(super) fn upstream(&self, sni: String, sans: Vec<String>) -> UpstreamTls {
        UpstreamTls {
            sni,
            sans,
            identity: self.identity.clone(),
            trust: self.trust.into(),
            terms: self.terms.of_caller(),
        }
    }
}

/// Finds out how a proxy is secured, and puts its secrets into the plan.
pub(super) fn security(
    world: &ZoneSnapshot,
    mesh: &MeshSnapshot,
    dataplane: &ParsedResource<Dataplane>,
    matched: &ProxyPolicies,
    svid: Option<&Arc<IssuedSvid>>,
    stream: Option<&NewProxyStream>,
    plan: &mut ProxyConfigPlan,
) -> Security {
    for identity in selecting(mesh.identities.iter(), dataplane) {
        if let Some(why) = mesh.why_not_in_force(identity) {
            let name = identity.resource.display_name();
            plan.warn(format!(
                "MeshIdentity {name} selects it and is not used yet, because it cannot issue in zone {}: {why}",
                world.zone
            ));
        }
    }
    if let Some(chosen) = mesh.spire_identity(dataplane) {
        let terms = TlsParams::of(matched, &mesh.policies);
        return by_spire(world, chosen, dataplane, stream, plan).map_or_else(Security::Broken, |identity| {
            Security::Mutual(MeshTls {
                identity,
                trust: names::SPIRE_BUNDLES,
                // Accept any SPIFFE ID here. The agent's bundles already tie each trust domain to its own CAs.
                prefixes: vec!["spiffe://".to_owned()],
                terms,
            })
        });
    }
    let Some(svid) = svid else {
        return without_certificate(world, mesh, dataplane);
    };
    let domains = mesh.trusted.domains.clone();
    if domains.is_empty() {
        return Security::Broken("no trust domain has a usable certificate authority".into());
    }
    let prefixes = domains.keys().map(|domain| format!("spiffe://{domain}/")).collect();
    plan.secrets.insert(names::TRUST_BUNDLE.into(), SdsSecret::Trust { domains });
    plan.secrets.insert(
        svid.secret_name.clone(),
        SdsSecret::Identity {
            chain_pem: svid.chain_pem.clone(),
            key_pem: svid.key_pem.clone(),
        },
    );
    Security::Mutual(MeshTls {
        identity: svid.secret_name.clone(),
        trust: names::TRUST_BUNDLE,
        prefixes,
        terms: TlsParams::of(matched, &mesh.policies),
    })
}

/// Puts the cluster of the SPIRE agent into the plan. Returns the proxy's SPIFFE ID, which is the name of its certificate at the agent.
fn by_spire(
    world: &ZoneSnapshot,
    chosen: &ParsedResource<MeshIdentity>,
    dataplane: &ParsedResource<Dataplane>,
    stream: Option<&NewProxyStream>,
    plan: &mut ProxyConfigPlan,
) -> Result<String, String> {
    let id = identity::spiffe_id(chosen, world.zone.as_str(), dataplane).map_err(|why| why.to_string())?;
    let socket = stream.and_then(|stream| stream.spire_socket.as_deref());
    if socket.is_none() && stream.is_some() && dataplane.resource.label(K8S_NAMESPACE).is_some() {
        return Err(format!(
            "MeshIdentity {} selects it, and its Pod has no socket of SPIRE: set the chart's spire.enabled, then restart the Pod",
            chosen.resource.display_name()
        ));
    }
    let spire = chosen.spec.provider.as_ref().and_then(|provider| provider.spire.as_ref());
    let timeout = spire.and_then(|spire| spire.agent.as_ref()?.timeout).map(|timeout| timeout.0);
    let agent = ClusterPlan {
        http: Some(UpstreamHttp::plain(HttpVersion::Http2)),
        ..ClusterPlan::new(
            ClusterDiscovery::Pipe(socket.unwrap_or(SPIRE_SOCKET).to_owned()),
            timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(SPIRE_TIMEOUT),
        )
    };
    plan.clusters.insert(names::SPIRE_AGENT.into(), agent);
    Ok(id.to_string())
}

/// Decides how a proxy without a certificate is secured. It uses plaintext in three cases: no MeshIdentity selects it, its MeshIdentity
/// issues no certificates, or the zone is still generating the CA of a new MeshIdentity. The last case keeps traffic flowing until the
/// certificate arrives.
fn without_certificate(world: &ZoneSnapshot, mesh: &MeshSnapshot, dataplane: &ParsedResource<Dataplane>) -> Security {
    let chosen = mesh.identities_of(dataplane).first().copied();
    let Some(chosen) = chosen.filter(|chosen| asks_for_tls(mesh, chosen)) else {
        return Security::None;
    };
    let name = chosen.resource.display_name();
    match mesh.authority(chosen) {
        CaState::NotNeeded => Security::None,
        CaState::Missing(_) | CaState::Untrusted(_) => Security::Broken(format!("MeshIdentity {name} is about to get another CA")),
        CaState::Ready(_) | CaState::Spire => {
            Security::Broken(format!("MeshIdentity {name} selects it, and no certificate is issued to it"))
        }
        CaState::Failed(why) => Security::Broken(format!("MeshIdentity {name} cannot issue in zone {}: {why}", world.zone)),
    }
}

/// Whether the proxies that this MeshIdentity selects must use TLS. While the CA of a new MeshIdentity is still being generated, they keep
/// using plaintext.
fn asks_for_tls(mesh: &MeshSnapshot, identity: &ParsedResource<MeshIdentity>) -> bool {
    match mesh.authority(identity) {
        CaState::NotNeeded => false,
        CaState::Missing(_) | CaState::Untrusted(_) => identity::was_ready(&identity.resource),
        CaState::Ready(_) | CaState::Spire | CaState::Failed(_) => true,
    }
}

/// How a proxy connects to one port of a destination.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Upstream {
    /// Plaintext, to the endpoints of this zone.
    Plain,
    /// TLS, to the endpoints that accept it.
    Tls(UpstreamTls),
    /// The proxy must not connect. The text gives the reason.
    Closed(String),
}

/// Decides whether and how a proxy uses TLS to a port. Source: Kuma,
/// `pkg/plugins/policies/core/xds/meshroute/clusters.go`.
pub(super) fn upstream(security: &Security, mesh: &MeshSnapshot, to: &DestinationPort<'_>) -> Upstream {
    if let Some(service) = to.destination.outside() {
        let egresses = match egress_zone(mesh, service) {
            Some(zone) => ids_of_other_zone(mesh, zone),
            None => own_egresses(&mesh.egresses),
        };
        return to_egress(security, egresses, to);
    }
    let members = to.destination.members();
    let has_local = members.iter().any(|service| is_local(&service.resource));
    let has_remote = members.iter().any(|service| !is_local(&service.resource));
    // If other zones have endpoints, use TLS, and omit the local endpoints that do not accept it yet.
    let terminates = has_remote || members.iter().all(|service| takes_tls(service));
    let own = match security {
        _ if members.is_empty() => return Upstream::Closed("no MeshService matches its selector".into()),
        Security::Mutual(own) => own,
        Security::None if has_local => return Upstream::Plain,
        Security::Broken(_) if !terminates => return Upstream::Plain,
        Security::None => return Upstream::Closed("it is in another zone, and this proxy has no identity".into()),
        Security::Broken(reason) => return Upstream::Closed(format!("it asks for TLS, and {reason}")),
    };
    if !terminates {
        return Upstream::Plain;
    }
    let sans: Vec<String> = to.destination.spiffe_ids().into_iter().map(str::to_owned).collect();
    if sans.is_empty() {
        return Upstream::Closed("its identities are not known".into());
    }
    mutual(own, sans, to)
}

/// Returns the SPIFFE IDs that a proxy of this zone may present. Empty if it accepts no TLS.
pub(super) fn ids_of(mesh: &MeshSnapshot, dataplane: &ParsedResource<Dataplane>) -> Vec<String> {
    let issuing = mesh
        .identities_of(dataplane)
        .into_iter()
        .filter(|identity| asks_for_tls(mesh, identity));
    let ids = issuing.filter_map(|chosen| identity::spiffe_id(chosen, &mesh.zone, dataplane).ok());
    ids.map(|id| id.to_string()).collect()
}

/// Decides whether and how to use TLS for direct calls to the addresses of sidecars in this zone. `ids` are the SPIFFE IDs that those
/// sidecars may present. The calls need no SNI.
pub(super) fn to_sidecars(security: &Security, ids: BTreeSet<String>) -> Upstream {
    match security {
        Security::None => Upstream::Plain,
        Security::Broken(reason) => Upstream::Closed(format!("it asks for TLS, and {reason}")),
        Security::Mutual(own) => Upstream::Tls(own.upstream(String::new(), ids.into_iter().collect())),
    }
}

/// SPIFFE ids of this zone's egresses, or why they cannot be called.
fn own_egresses(egresses: &ZoneEgresses) -> Result<Vec<String>, String> {
    if egresses.proxies.is_empty() {
        return Err("this zone has no egress; run a zone-ingress with --egress-port".into());
    }
    if egresses.spiffe_ids.is_empty() {
        return Err("no MeshIdentity selects the zone's egress".into());
    }
    Ok(egresses.spiffe_ids.clone())
}

/// Decides how to call an external service through a zone egress with one of these IDs.
fn to_egress(security: &Security, egresses: Result<Vec<String>, String>, to: &DestinationPort<'_>) -> Upstream {
    let ids = match egresses {
        Ok(ids) => ids,
        Err(reason) => return Upstream::Closed(reason),
    };
    let own = match security {
        Security::Mutual(own) => own,
        Security::None => {
            return Upstream::Closed("the zone's egress asks for a certificate, and no MeshIdentity selects this proxy".into());
        }
        Security::Broken(reason) => return Upstream::Closed(format!("the zone's egress asks for a certificate, and {reason}")),
    };
    mutual(own, ids, to)
}

fn mutual(own: &MeshTls, sans: Vec<String>, to: &DestinationPort<'_>) -> Upstream {
    let Some(sni) = to.sent_sni() else {
        return Upstream::Closed("its name cannot be an SNI".into());
    };
    Upstream::Tls(own.upstream(sni, sans))
}
