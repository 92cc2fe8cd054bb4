//! Chooses the key that signs proxy tokens, and creates and removes a zone's own keys.
//!
//! A zone that lacks the private half of the global's newest key creates its own key when it first signs a token. That key has the number
//! of the global's key, so a token's key id means the same step of a rotation everywhere.

use tokio::sync::Mutex;
use ursa_model::{
    Kind, Resource, ResourceKey, Timestamp,
    kind::secret::{ENDS_WITH_KEY, is_withheld},
};
use ursa_pki::token::TokenSecretFamily;
use ursa_state::{Changeset, PutOp, RequestId, ResourceCatalog, StoreView, WriteOp, WritePrecondition};
use uuid::Uuid;

use crate::{
    ApiBackend, CONTROL_PLANE, ControlPlaneMode, ReadFreshness,
    bootstrap::Error,
    defaults::{self, set_label},
    keys,
    proxy_key::{KEPT_PREFIX, ProxyTokenKey},
};

/// Number of attempts if another node writes the same key at the same time.
const ATTEMPTS: usize = 4;
/// Held while a key is created, so that many Pods that start together cause one key to be generated.
static CREATING: Mutex<()> = Mutex::const_new(());

/// The name and the content of a signing key, as [`TokenSecretFamily::signing_key`] reads them.
pub type NamedSigningKey = (String, Vec<u8>);

/// Returns the key that signs, if the mesh has any. Fails with the global's newest key if another one must be created to sign in its place.
fn choose<'a>(site: &ControlPlaneMode, view: &'a StoreView, mesh: &'a str) -> Result<Option<NamedSigningKey>, ProxyTokenKey<'a>> {
    let all = ProxyTokenKey::all(view, mesh);
    let newest = all.iter().rfind(|key| key.is_global());
    let reference = newest.and_then(|key| key.reference());
    let is_current = |key: &ProxyTokenKey<'_>| key.ends_with() == reference.as_deref();
    let cannot_sign = |key: &&ProxyTokenKey<'_>| key.is_public() || (!site.is_global() && is_withheld(&key.secret.labels));
    let chosen = match newest.filter(|_| reference.is_some()).filter(cannot_sign) {
        Some(newest) => {
            let own = all
                .iter()
                .find(|key| key.name == newest.name && is_current(key) && !key.is_public());
            Some(own.ok_or(*newest)?)
        }
        None => all
            .iter()
            .rfind(|key| key.name == key.secret.name() && (key.ends_with().is_none() || is_current(key))),
    };
    Ok(chosen.map(|key| (key.name.to_owned(), keys::content(key.secret))))
}

/// Returns the key with which this control plane signs the proxy tokens of a mesh, or `None` if the mesh has no key. The first call in a
/// zone creates the zone's own key, which takes 0.1 to 0.3 s.
///
/// # Errors
/// A new key cannot be generated or stored.
pub async fn signer(
    backend: &dyn ApiBackend,
    site: &ControlPlaneMode,
    view: &StoreView,
    mesh: &str,
) -> Result<Option<NamedSigningKey>, Error> {
    if let Ok(chosen) = choose(site, view, mesh) {
        return Ok(chosen);
    }
    let _creating = CREATING.lock().await;
    for _ in 0..ATTEMPTS {
        let catalog = backend.catalog(ReadFreshness::Linearizable).await?;
        let ops = match choose(site, &catalog.durable, mesh) {
            Ok(chosen) => return Ok(chosen),
            Err(newest) => create(site, &catalog, newest).await?,
        };
        backend.propose(changeset(ops)).await?;
    }
    Err(Error::Contended)
}

/// Returns the operations that store a key which signs in the place of the global's `newest` one.
async fn create(site: &ControlPlaneMode, catalog: &ResourceCatalog, newest: ProxyTokenKey<'_>) -> Result<Vec<WriteOp>, Error> {
    let made = defaults::signing_keys(1).await?.pop();
    let pem = made.ok_or_else(|| Error::Make("no key was made".into()))?.private_pem();
    let set = |key: ResourceKey| defaults::set_secret(site, catalog, key, pem.as_bytes());
    if site.is_global() {
        // After a restore, the global control plane can get only the public half back from a zone.
        let name = TokenSecretFamily::dataplane(newest.secret.mesh()).key_name(newest.serial.saturating_add(1));
        return Ok(vec![set(newest.secret.key.renamed(&name)?)?]);
    }
    let key = newest.secret.key.renamed(&format!("{KEPT_PREFIX}{}", newest.name))?;
    // A key from before the zone joined may have this name. Its tokens stay valid.
    let replaced = catalog.get(&key).and_then(|stored| ProxyTokenKey::of(stored)?.public_half());
    let mut own = set(key)?;
    set_label(&mut own, ENDS_WITH_KEY, &newest.reference().unwrap_or_default());
    Ok(replaced
        .map(|half| put(&half, WritePrecondition::Any))
        .into_iter()
        .chain([own])
        .collect())
}

fn put(secret: &Resource, expect: WritePrecondition) -> WriteOp {
    WriteOp::Put(PutOp {
        key: secret.key.clone(),
        labels: secret.labels.clone(),
        spec: secret.spec.to_value(),
        status: None,
        owner: secret.owner.clone(),
        expect,
    })
}

/// Returns the operation that sets one label of a stored secret.
pub fn relabel(secret: &Resource, label: &str, value: &str) -> WriteOp {
    let mut op = put(secret, WritePrecondition::Version(secret.version));
    set_label(&mut op, label, value);
    op
}

fn changeset(ops: Vec<WriteOp>) -> Changeset {
    let mut set = Changeset::atomic(RequestId(Uuid::new_v4().as_u128()), Timestamp::now(), ops);
    set.actor = CONTROL_PLANE.into();
    set
}

/// Returns the changeset that makes a zone's own keys follow the global's, if one is needed. It ties each key from before the zone joined
/// to the global's newest key, and deletes the keys that a rotation has ended.
pub fn follow_global(view: &StoreView) -> Option<Changeset> {
    let mut ops = Vec::new();
    for mesh in view.list(Kind::Mesh) {
        let all = ProxyTokenKey::all(view, mesh.name());
        let Some(newest) = all.iter().rfind(|key| key.is_global()) else {
            continue;
        };
        // A restored zone can get a key from its recovery kit before it gets the global's key of that number.
        let is_past = |reference: &str| {
            let serial = reference.split('.').next().and_then(|serial| serial.parse::<u64>().ok());
            serial.is_some_and(|serial| serial < newest.serial)
        };
        for own in all.iter().filter(|key| !key.is_global()) {
            match own.ends_with() {
                None => ops.extend(newest.reference().map(|reference| relabel(own.secret, ENDS_WITH_KEY, &reference))),
                Some(reference) if is_past(reference) && own.has_ended(&all) => ops.push(WriteOp::Delete {
                    key: own.secret.key.clone(),
                    expect: WritePrecondition::Version(own.secret.version),
                }),
                Some(_) => {}
            }
        }
    }
    (!ops.is_empty()).then(|| changeset(ops))
}
