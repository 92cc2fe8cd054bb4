//! Reports the state of a mesh's CAs in this zone: which proxies have certificates from each CA,
//! and which may lack the newest roots. A CA rotation uses this to decide when to continue.

use std::time::Duration;

use time::OffsetDateTime;
use ursa_model::{Timestamp, kind::mesh_identity::MeshIdentity};
use ursa_pki::CertificateAuthority;
use ursa_policy::ParsedResource;
use ursa_questions::survey::{self, IdentityCaStatus, ProxySample, ZoneCaStatus};
use ursa_state::StoreView;
use ursa_zone_world::{
    authority::CaState,
    proxy::ProxyId,
    services::is_local,
    world::{MeshSnapshot, ZoneSnapshot},
};

use crate::{
    connections::ProxyRegistry,
    derive::rotation::{Secrets, fingerprint},
};

/// How long the CA report waits for the proxies to accept their latest configuration.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers [`ursa_questions::question::DiagnosticQuery::Authorities`]. `view` must be at least as new as `world`.
pub(super) async fn answer(world: &ZoneSnapshot, view: &StoreView, connections: &ProxyRegistry, mesh: &str) -> ZoneCaStatus {
    let zone = world.zone.to_string();
    let Some(of_mesh) = world.mesh(mesh) else {
        return ZoneCaStatus {
            zone,
            ..ZoneCaStatus::default()
        };
    };
    // Read all facts from the same revision.
    let view = view.at(world.zone_revision).unwrap_or_else(|_| view.clone());
    let applied = connections.applied(world.zone_revision, ACCEPT_TIMEOUT).await;
    let connected = connections.now();
    let names = of_mesh.dataplanes.values().map(|dataplane| dataplane.resource.name());
    let offline = names.filter(|name| !connected.contains_key(&ProxyId::new(mesh, name)));
    let in_mesh = |proxy: &&ProxyId| &*proxy.mesh == mesh;
    let refusing = applied.refused.iter().map(|(proxy, _)| proxy).filter(in_mesh);
    let roots = of_mesh.trusted.bundles.values().flat_map(|bundle| bundle.certificates());
    ZoneCaStatus {
        zone,
        identities: of_mesh
            .identities
            .iter()
            .map(|identity| of_identity(world, of_mesh, identity, &view))
            .collect(),
        trusted: roots.map(|root| root.fingerprint().to_string()).collect(),
        behind: ProxySample::of(applied.behind.iter().filter(in_mesh).map(|proxy| &*proxy.name)),
        offline: ProxySample::of(offline.chain(refusing.map(|proxy| &*proxy.name))),
    }
}

fn of_identity(world: &ZoneSnapshot, mesh: &MeshSnapshot, identity: &ParsedResource<MeshIdentity>, view: &StoreView) -> IdentityCaStatus {
    let secrets = Secrets::of(identity, view);
    let mut facts = IdentityCaStatus {
        identity: identity.resource.display_name().to_owned(),
        is_local: is_local(&identity.resource),
        next: secrets.next().map(|next| shown(&next.ca, Some(next.rotation))),
        has_old_roots: secrets.has_old_roots(),
        ..IdentityCaStatus::default()
    };
    let ca = match mesh.authority(identity) {
        CaState::Ready(ca) | CaState::Untrusted(ca) => ca,
        CaState::NotNeeded | CaState::Missing(_) | CaState::Spire => return facts,
        CaState::Failed(why) => {
            facts.problem = Some(why.to_string());
            return facts;
        }
    };
    facts.ca = Some(shown(ca, secrets.made_by()));
    let kri = identity.kri().to_string();
    for svid in world.svids.values().filter(|svid| svid.secret_name == kri) {
        *(if svid.ca == ca.fingerprint() {
            &mut facts.certificates
        } else {
            &mut facts.old_certificates
        }) += 1;
    }
    facts
}

fn shown(ca: &CertificateAuthority, rotation: Option<&str>) -> survey::CaSummary {
    let (not_before, not_after) = ca.validity();
    let text = |time: OffsetDateTime| Timestamp(u64::try_from(time.unix_timestamp()).unwrap_or(0).saturating_mul(1000)).rfc3339();
    survey::CaSummary {
        fingerprint: fingerprint(ca),
        not_before: text(not_before),
        not_after: text(not_after),
        rotation: rotation.map(str::to_owned),
    }
}
