//! Derives Secrets, MeshTrusts and statuses from the CAs of a zone's identities.
//!
//! A generated CA's key, certificate and MeshTrust are stored in one changeset. An operator's CA
//! gets only a MeshTrust. Every identity gets a status that says whether it issues certificates.
//!
//! The MeshIdentity does not own the CA's Secrets. Issued certificates outlive the identity, so the
//! CA must not be deleted with it. Source of the conditions: Kuma,
//! `pkg/core/resources/apis/meshidentity/status/updater.go`.

use std::sync::Arc;

use time::OffsetDateTime;
use tracing::info;
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::{
        mesh_identity::{MeshIdentity, MeshIdentityStatus, StatusCondition},
        mesh_trust::{BundleType, CaBundle, MeshTrust, MeshTrustStatus, PemBundle, TrustOrigin},
        secret::Secret,
    },
    labels::{WritingControlPlane, computed},
};
use ursa_pki::{CaMaterial, CertificateAuthority, TrustBundle, TrustDomain};
use ursa_policy::ParsedResource;
use ursa_state::{PutOp, WriteOp, WritePrecondition};
use ursa_zone_world::{
    authority::{CaState, IdentityFailure, IdentitySetupStep, local_trust, name_taken, unpublished},
    identity,
    world::{MeshSnapshot, ZoneSnapshot},
};

/// The CA that issues an identity's certificates; `None` if the identity has no CA in the zone.
type Outcome = Result<Option<Arc<CertificateAuthority>>, IdentityFailure>;

/// Returns the store operations that bring a MeshIdentity's CA, MeshTrust and status up to date. The list is empty if nothing must change.
pub fn wanted(
    world: &ZoneSnapshot,
    mesh: &MeshSnapshot,
    identity: &ParsedResource<MeshIdentity>,
    now: OffsetDateTime,
    problems: &mut Vec<String>,
) -> Vec<WriteOp> {
    let mut ops = Vec::new();
    let unsigned = world.inputs.unsigned.get(&identity.resource.key);
    let outcome: Outcome = match mesh.authority(identity) {
        CaState::NotNeeded | CaState::Spire => Ok(None),
        CaState::Missing(domain) => generate(world, mesh, identity, domain, now, &mut ops).map(Some),
        CaState::Untrusted(ca) | CaState::Ready(ca) => {
            // Publish the CA even if it is expired or not yet valid. That keeps the MeshIdentity in effect, so that its proxies do not fall
            // back to plaintext.
            ops.extend(publish(world, mesh, identity, ca));
            ca.check_time(now)
                .map(|()| Some(ca.clone()))
                .map_err(|why| IdentityFailure::provider(why.to_string()))
        }
        CaState::Failed(failure) if failure.reason == IdentityFailure::NOT_SIGNED => match unsigned {
            // The zone is still waiting for the first signature of this CA by the external certificate provider.
            None => return ops,
            Some(why) => Err(IdentityFailure {
                message: format!("{failure}: {why}"),
                ..failure.clone()
            }),
        },
        CaState::Failed(failure) => Err(failure.clone()),
    };
    if let Err(why) = &outcome {
        let effect = match mesh.why_not_in_force(identity) {
            Some(_) => "is not used yet; its proxies keep their other identity, or have no certificate",
            None => "issues no certificates, and the proxies that it selects accept no traffic unless they still have one",
        };
        problems.push(format!("{} {effect}: {why}", identity.resource.key));
    } else if let Some(why) = unsigned {
        problems.push(format!(
            "{} keeps its CA, because no new one is signed: {why}",
            identity.resource.key
        ));
    }
    // Do not overwrite the status of a dormant MeshIdentity. An identity is dormant if an earlier Ursa release did not support its
    // provider. The stored status is what keeps it inactive after a restart.
    if !mesh.authority(identity).is_dormant() {
        ops.extend(status(identity, &outcome, unsigned));
    }
    ops
}

/// Generates a CA for a MeshIdentity, and appends the operations that store it to `ops`. The CA is stored even if its MeshTrust cannot be
/// created because a global MeshTrust has the same name. The operator needs the CA's certificate to resolve that name conflict.
fn generate(
    world: &ZoneSnapshot,
    mesh: &MeshSnapshot,
    identity: &ParsedResource<MeshIdentity>,
    domain: &TrustDomain,
    now: OffsetDateTime,
    ops: &mut Vec<WriteOp>,
) -> Result<Arc<CertificateAuthority>, IdentityFailure> {
    let failed = |why: ursa_pki::ca::Error| IdentityFailure::provider(why.to_string());
    let made = CertificateAuthority::generate(domain, now).map_err(failed)?;
    let ca = CertificateAuthority::load(&made.cert_pem, &made.key_pem).map_err(failed)?;
    info!(mesh = %mesh.mesh, identity = identity.resource.name(), trust_domain = %domain, "generated a certificate authority");
    ops.extend(store(world, identity, &made));
    ops.extend(publish(world, mesh, identity, &ca));
    let taken = name_taken(&mesh.trusts, identity).filter(|_| identity.spec.creates_trust());
    taken.map_or(Ok(Arc::new(ca)), Err)
}

/// Ops that store a new CA of an identity.
fn store(world: &ZoneSnapshot, identity: &ParsedResource<MeshIdentity>, ca: &CaMaterial) -> Vec<WriteOp> {
    let mesh = identity.resource.mesh();
    let (cert_name, key_name) = identity::ca_secret_names(identity);
    [(cert_name, &ca.cert_pem), (key_name, &ca.key_pem)]
        .into_iter()
        .filter_map(|(name, pem)| {
            secret(
                world,
                ResourceKey::new(Kind::Secret, mesh, &name).ok()?,
                pem.as_bytes(),
                WritePrecondition::Absent,
            )
        })
        .map(WriteOp::Put)
        .collect()
}

/// Builds the write of a Secret that this zone generates.
pub(crate) fn secret(world: &ZoneSnapshot, key: ResourceKey, pem: &[u8], expect: WritePrecondition) -> Option<PutOp> {
    Some(PutOp {
        labels: computed(
            WritingControlPlane::Zone(world.zone.as_str()),
            Kind::Secret,
            key.mesh(),
            key.name(),
            Labels::new(),
            None,
        ),
        spec: serde_json::to_value(Secret::of(pem)).ok()?,
        status: None,
        owner: ResourceKey::mesh_itself(key.mesh()).ok(),
        key,
        expect,
    })
}

/// Returns the op that adds a CA's roots to this zone's MeshTrust for the identity. Other roots are
/// kept, because their certificates may still be in use.
pub(crate) fn publish(
    world: &ZoneSnapshot,
    mesh: &MeshSnapshot,
    identity: &ParsedResource<MeshIdentity>,
    ca: &CertificateAuthority,
) -> Option<WriteOp> {
    if !identity.spec.creates_trust() || name_taken(&mesh.trusts, identity).is_some() {
        return None;
    }
    let domain = identity::trust_domain(identity, world.zone.as_str()).ok()?;
    let roots = unpublished(&mesh.trusts, &domain, ca);
    if roots.is_empty() {
        return None;
    }
    let mut spec = local_trust(&mesh.trusts, identity).map_or_else(MeshTrust::default, |trust| trust.spec.clone());
    spec.trust_domain = domain.to_string();
    spec.ca_bundles.extend(roots.into_iter().map(|root| CaBundle {
        kind: BundleType::Pem,
        pem: Some(PemBundle { value: root.to_pem() }),
    }));
    put_trust(world, mesh, identity, &spec)
}

/// Returns the op that removes these roots from this zone's MeshTrust for the identity, or `None`
/// if it contains none of them.
pub(crate) fn unpublish(
    world: &ZoneSnapshot,
    mesh: &MeshSnapshot,
    identity: &ParsedResource<MeshIdentity>,
    roots: &TrustBundle,
) -> Option<WriteOp> {
    let stored = &local_trust(&mesh.trusts, identity)?.spec;
    let is_among = |bundle: &CaBundle| {
        let parsed = bundle.pem.as_ref().and_then(|pem| TrustBundle::parse(&pem.value).ok());
        parsed.is_some_and(|parsed| parsed.certificates().iter().all(|root| roots.contains(root.fingerprint())))
    };
    let mut spec = stored.clone();
    spec.ca_bundles.retain(|bundle| !is_among(bundle));
    (spec.ca_bundles.len() < stored.ca_bundles.len()).then(|| put_trust(world, mesh, identity, &spec))?
}

fn put_trust(world: &ZoneSnapshot, mesh: &MeshSnapshot, identity: &ParsedResource<MeshIdentity>, spec: &MeshTrust) -> Option<WriteOp> {
    let status = MeshTrustStatus {
        origin: Some(TrustOrigin {
            kri: Some(identity.kri().to_string()),
        }),
    };
    let (name, site) = (identity.resource.name(), WritingControlPlane::Zone(world.zone.as_str()));
    Some(WriteOp::Put(PutOp {
        key: ResourceKey::new(Kind::MeshTrust, &mesh.mesh, name).ok()?,
        labels: computed(site, Kind::MeshTrust, &mesh.mesh, name, Labels::new(), None),
        spec: serde_json::to_value(spec).ok()?,
        status: serde_json::to_value(status).ok(),
        owner: ResourceKey::mesh_itself(&mesh.mesh).ok(),
        expect: WritePrecondition::Any,
    }))
}

/// Returns the op that writes an identity's status, unless the status is current.
fn status(identity: &ParsedResource<MeshIdentity>, outcome: &Outcome, unsigned: Option<&String>) -> Option<WriteOp> {
    let wanted = MeshIdentityStatus {
        conditions: conditions(outcome, &identity.spec, unsigned),
    };
    let resource = &identity.resource;
    let stored = resource.status_value().and_then(|status| serde_json::from_value(status).ok());
    if stored.as_ref() == Some(&wanted) {
        return None;
    }
    Some(WriteOp::Put(PutOp {
        key: resource.key.clone(),
        labels: resource.labels.clone(),
        spec: resource.spec.to_value(),
        status: Some(serde_json::to_value(wanted).ok()?),
        owner: None,
        expect: WritePrecondition::Version(resource.version),
    }))
}

fn conditions(outcome: &Outcome, identity: &MeshIdentity, unsigned: Option<&String>) -> Vec<StatusCondition> {
    let condition = |kind: &str, holds: bool, reason: &str, message: &str| StatusCondition {
        kind: kind.into(),
        status: if holds { "True" } else { "False" }.into(),
        reason: reason.into(),
        message: message.into(),
    };
    let provider = |message: &str| condition("Provider", true, "ProviderInitialized", message);
    match outcome {
        Ok(None) if identity.is_spire() => vec![provider("SPIRE issues its certificates"), condition("Ready", true, "Ready", "")],
        Ok(None) => vec![
            condition(
                "SpiffeIDProvider",
                true,
                "SpiffeIDProvided",
                "it names workloads, and issues no certificates",
            ),
            condition("Ready", false, "PartiallyReady", "it names workloads, and issues no certificates"),
        ],
        Ok(Some(ca)) => {
            let trust = identity
                .creates_trust()
                .then(|| condition("MeshTrustCreated", true, "MeshTrustCreated", ""));
            let end = match unsigned {
                Some(why) => format!("its CA can issue until {}; no new one is signed: {why}", ca.end()),
                None if identity.generates_ca() => String::new(),
                None => format!("its CA can issue until {}", ca.end()),
            };
            [provider(&end)]
                .into_iter()
                .chain(trust)
                .chain([condition("Ready", true, "Ready", "")])
                .collect()
        }
        Err(why) => {
            let (before, kind) = match why.step {
                IdentitySetupStep::Provider => (None, "Provider"),
                IdentitySetupStep::MeshTrustCreated => (Some(provider("")), "MeshTrustCreated"),
                IdentitySetupStep::DependenciesReady => (Some(provider("")), "DependenciesReady"),
            };
            before
                .into_iter()
                .chain([
                    condition(kind, false, why.reason, &why.message),
                    condition("Ready", false, "Failure", &why.message),
                ])
                .collect()
        }
    }
}
