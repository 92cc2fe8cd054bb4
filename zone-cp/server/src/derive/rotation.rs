//! Performs this zone's steps of a CA rotation, as the CaRotation resource directs: generate the
//! next CA, trust it, issue with it, and remove the old root. Each reconciler pass returns the ops
//! of one step.
//!
//! Invariants:
//! - A new CA starts to issue certificates only after the global control plane has approved it by its fingerprint.
//! - A root certificate is removed from the MeshTrust only if a CA rotation created or replaced that root.
//! - All state is in Secrets, so a restart loses nothing.

use std::sync::Arc;

use time::OffsetDateTime;
use tracing::info;
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        ca_rotation::{CaRotation, CaRotationStep, LABEL},
        mesh_identity::MeshIdentity,
        secret::Secret,
    },
};
use ursa_pki::{CertificateAuthority, TrustBundle};
use ursa_policy::ParsedResource;
use ursa_state::{StoreView, WriteOp, WritePrecondition};
use ursa_zone_world::{
    authority::CaState,
    identity,
    services::is_local,
    world::{MeshSnapshot, ZoneSnapshot},
};

use super::trust;

/// Returns the SHA-256 of the CA's own certificate, which identifies it in a MeshTrust. [`CertificateAuthority::fingerprint`] covers its whole chain.
pub(crate) fn fingerprint(ca: &CertificateAuthority) -> String {
    let own = TrustBundle::parse(ca.cert_pem())
        .ok()
        .and_then(|bundle| Some(bundle.certificates().first()?.fingerprint()));
    own.unwrap_or_else(|| ca.fingerprint()).to_string()
}

/// The resource key of one Secret that holds a part of a CA, and that Secret if it is in the store.
struct Slot {
    key: Option<ResourceKey>,
    stored: Option<Arc<Resource>>,
}

impl Slot {
    fn bytes(&self) -> Option<Vec<u8>> {
        self.stored.as_ref()?.spec::<Secret>().ok()?.bytes()
    }

    fn made_by(&self) -> Option<&str> {
        self.stored.as_ref()?.label(LABEL)
    }

    fn put(&self, world: &ZoneSnapshot, pem: &[u8], rotation: &str) -> Option<WriteOp> {
        let mut put = trust::secret(world, self.key.clone()?, pem, WritePrecondition::Any)?;
        put.labels.insert(LABEL.to_owned(), rotation.to_owned());
        Some(WriteOp::Put(put))
    }

    fn delete(&self) -> Option<WriteOp> {
        self.key.clone().map(WriteOp::delete)
    }
}

/// The Secrets of an identity's generated CA.
pub(crate) struct Secrets {
    cert: Slot,
    key: Slot,
    next_cert: Slot,
    next_key: Slot,
    /// The certificates of the CAs that rotations have replaced.
    old_roots: Slot,
}

/// The next CA of a rotation, which does not issue certificates yet.
pub(crate) struct Next<'a> {
    pub(crate) ca: CertificateAuthority,
    pub(crate) rotation: &'a str,
}

impl Secrets {
    pub(crate) fn of(identity: &ParsedResource<MeshIdentity>, view: &StoreView) -> Self {
        let (cert, key) = identity::ca_secret_names(identity);
        let slot = |name: &str, suffix: &str| {
            let key = ResourceKey::new(Kind::Secret, identity.resource.mesh(), &format!("{name}{suffix}")).ok();
            let stored = key.as_ref().and_then(|key| view.get(key)).cloned();
            Slot { key, stored }
        };
        Self {
            cert: slot(&cert, ""),
            key: slot(&key, ""),
            next_cert: slot(&cert, "-next"),
            next_key: slot(&key, "-next"),
            old_roots: slot(&cert, "-old"),
        }
    }

    /// Returns the ID of the rotation that created the CA that currently issues certificates.
    pub(crate) fn made_by(&self) -> Option<&str> {
        self.cert.made_by().filter(|_| self.cert.made_by() == self.key.made_by())
    }

    pub(crate) fn next(&self) -> Option<Next<'_>> {
        Some(Next {
            rotation: self.next_cert.made_by()?,
            ca: CertificateAuthority::load(self.next_cert.bytes()?, self.next_key.bytes()?).ok()?,
        })
    }

    pub(crate) fn has_old_roots(&self) -> bool {
        self.old_roots.stored.is_some()
    }

    /// Returns the store operations that add the current root certificate to the list of old roots, and replace the current CA with the
    /// next CA.
    fn replace(&self, world: &ZoneSnapshot, rotation: &str) -> Vec<WriteOp> {
        let mut ops = Vec::new();
        if self.cert.made_by() != Some(rotation) {
            let old = [self.old_roots.bytes(), self.cert.bytes()]
                .map(Option::unwrap_or_default)
                .join(&b'\n');
            ops.extend(self.old_roots.put(world, &old, rotation));
        }
        for (slot, from) in [(&self.cert, &self.next_cert), (&self.key, &self.next_key)] {
            ops.extend(from.bytes().and_then(|pem| slot.put(world, &pem, rotation)));
        }
        ops
    }

    fn delete_next(&self) -> Vec<WriteOp> {
        [&self.next_cert, &self.next_key].into_iter().filter_map(Slot::delete).collect()
    }
}

/// Returns the ops of this zone's next rotation step. There are none if the zone must wait or no rotation is running.
pub fn wanted(
    world: &ZoneSnapshot,
    mesh: &MeshSnapshot,
    identity: &ParsedResource<MeshIdentity>,
    view: &StoreView,
    now: OffsetDateTime,
) -> Vec<WriteOp> {
    let key = ResourceKey::new(Kind::CaRotation, &mesh.mesh, identity.resource.display_name()).ok();
    let rotation = key.and_then(|key| view.get(&key)?.spec::<CaRotation>().ok());
    let Some(rotation) = rotation.filter(|_| !is_local(&identity.resource) && identity.spec.generates_ca()) else {
        return Vec::new();
    };
    let (secrets, zone) = (Secrets::of(identity, view), world.zone.as_str());
    let takes_part = !rotation.without.contains(zone);
    let prepares = takes_part && matches!(rotation.step, CaRotationStep::Trust | CaRotationStep::Issue);
    let has_changed_over = secrets.made_by() == Some(&rotation.id);
    let untrust = |roots: &Slot| {
        let roots = TrustBundle::parse(&String::from_utf8(roots.bytes()?).ok()?).ok()?;
        trust::unpublish(world, mesh, identity, &roots)
    };
    match secrets.next() {
        Some(next) if secrets.made_by() == Some(next.rotation) => secrets.delete_next(),
        // The switch to the next CA is half done: the certificate was replaced, but the private key was not. Finish the switch.
        Some(next) if secrets.cert.made_by() == Some(next.rotation) => secrets.replace(world, next.rotation),
        Some(next) if prepares && next.rotation == rotation.id => match rotation.issuing.get(zone) {
            Some(trusted) if *trusted == fingerprint(&next.ca) => {
                info!(mesh = %mesh.mesh, identity = identity.resource.name(), ca = trusted, "switching to the next certificate authority");
                secrets.replace(world, next.rotation)
            }
            _ => trust::publish(world, mesh, identity, &next.ca).into_iter().collect(),
        },
        Some(_) => untrust(&secrets.next_cert).map_or_else(|| secrets.delete_next(), |op| vec![op]),
        None if prepares && !has_changed_over && matches!(mesh.authority(identity), CaState::Ready(_)) => {
            let domain = identity::trust_domain(identity, zone).ok();
            let Some(made) = domain.and_then(|domain| CertificateAuthority::generate(&domain, now).ok()) else {
                return Vec::new();
            };
            let slots = [(&secrets.next_cert, &made.cert_pem), (&secrets.next_key, &made.key_pem)];
            slots
                .into_iter()
                .filter_map(|(slot, pem)| slot.put(world, pem.as_bytes(), &rotation.id))
                .collect()
        }
        None if takes_part && rotation.step == CaRotationStep::Retire && has_changed_over && secrets.has_old_roots() => {
            untrust(&secrets.old_roots)
                .or_else(|| secrets.old_roots.delete())
                .into_iter()
                .collect()
        }
        None => Vec::new(),
    }
}
