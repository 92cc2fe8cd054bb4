//! Creates the resources that belong to a new Mesh: its default policies and the key that signs its dataplane tokens. Source: Kuma, `pkg/defaults/mesh`. Ursa
//! creates them in the same changeset as the Mesh.

use tokio::task::spawn_blocking;
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::secret::{PRIVATE_KEY, Secret},
    labels,
    resource::InvalidResourceKey,
};
use ursa_pki::token::{SigningKey, TokenKeyError, TokenSecretFamily};
use ursa_state::{PutOp, ResourceCatalog, WriteOp, WritePrecondition};

use crate::{ControlPlaneMode, keys, proxy_key};

/// Why the resources of a new Mesh cannot be created. Both variants are faults of this program or machine.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot generate a signing key")]
    Key(#[source] TokenKeyError),
    #[error("the thread that generates a signing key failed")]
    Thread(#[source] tokio::task::JoinError),
    #[error("a default resource has an invalid name")]
    Name(#[from] InvalidResourceKey),
    #[error("a default resource cannot be written as JSON")]
    Json(#[from] serde_json::Error),
}

/// Generates signing keys. It uses a blocking thread, because each key takes 0.1 to 0.3 s of CPU time.
///
/// # Errors
/// If no key can be generated.
pub async fn signing_keys(count: usize) -> Result<Vec<SigningKey>, Error> {
    spawn_blocking(move || (0..count).map(|_| SigningKey::generate()).collect::<Result<Vec<_>, _>>())
        .await
        .map_err(Error::Thread)?
        .map_err(Error::Key)
}

/// Builds an operation that creates a default resource, with its computed labels. The operation fails if the resource exists.
pub(crate) fn create(site: &ControlPlaneMode, key: ResourceKey, spec: serde_json::Value, owner: Option<ResourceKey>) -> WriteOp {
    let labels = labels::computed(site.labels(), key.kind(), key.mesh(), key.name(), Labels::new(), None);
    WriteOp::Put(PutOp {
        key,
        labels,
        spec,
        status: None,
        owner,
        expect: WritePrecondition::Absent,
    })
}

/// Builds an operation that creates a secret with the content `data`.
pub(crate) fn secret(
    site: &ControlPlaneMode,
    kind: Kind,
    mesh: &str,
    name: &str,
    data: &[u8],
    owner: Option<ResourceKey>,
) -> Result<WriteOp, Error> {
    Ok(create(
        site,
        ResourceKey::new(kind, mesh, name)?,
        serde_json::to_value(Secret::of(data))?,
        owner,
    ))
}

/// Builds an operation that creates a secret, or replaces the content of the version in `catalog`. Zones get the private half of a new
/// key of proxy tokens only if they get that of the key before it.
///
/// # Errors
/// If the content cannot be written as JSON.
pub fn set_secret(site: &ControlPlaneMode, catalog: &ResourceCatalog, key: ResourceKey, data: &[u8]) -> Result<WriteOp, Error> {
    let (stored, mesh) = (catalog.get(&key), ResourceKey::mesh_itself(key.mesh()).ok());
    let is_proxy_key = site.is_global() && proxy_key::is_named(&key);
    let mut op = create(site, key, serde_json::to_value(Secret::of(data))?, mesh);
    if is_proxy_key && let Some(value) = proxy_key::next_label(&catalog.durable, op.key().mesh()) {
        set_label(&mut op, PRIVATE_KEY, value);
    }
    if let (WriteOp::Put(put), Some(stored)) = (&mut op, stored) {
        (put.labels, put.owner, put.expect) = (
            stored.labels.clone(),
            stored.owner.clone(),
            WritePrecondition::Version(stored.version),
        );
    }
    Ok(op)
}

/// Sets a label of the resource that an operation writes.
pub fn set_label(op: &mut WriteOp, label: &str, value: &str) {
    if let WriteOp::Put(put) = op {
        put.labels.insert(label.to_owned(), value.to_owned());
    }
}

/// Builds the operations that create the default resources of `mesh`. Resources that exist already, from an earlier mesh of that name, are left as they are.
/// `skip` is the Mesh's `skipCreatingInitialPolicies`; the signing key is made in any case.
///
/// # Errors
/// If no signing key can be generated.
pub async fn of_mesh(site: &ControlPlaneMode, catalog: &ResourceCatalog, mesh: &str, skip: &[String]) -> Result<Vec<WriteOp>, Error> {
    let owner = ResourceKey::mesh_itself(mesh)?;
    let mut ops = Vec::new();
    let family = TokenSecretFamily::dataplane(mesh);
    if !keys::has_key(catalog, &family, mesh) {
        for key in signing_keys(1).await? {
            let first = ResourceKey::new(Kind::Secret, mesh, &family.key_name(1))?;
            ops.push(set_secret(site, catalog, first, key.private_pem().as_bytes())?);
        }
    }
    for (kind, name, spec) in ursa_policy::defaults::initial_policies(mesh, skip) {
        let key = ResourceKey::new(kind, mesh, &name)?;
        if catalog.get(&key).is_none() {
            ops.push(create(site, key, spec, Some(owner.clone())));
        }
    }
    Ok(ops)
}
