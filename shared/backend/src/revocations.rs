//! Keeps revocations and key rotations in effect after a restore.
//!
//! With each of them, a global control plane stores a signed [`RevocationLedger`]. Zones get it as a GlobalSecret, and hand it back when they connect.
//! A zone's own revocation lists come back with its recovery kit.

use std::collections::BTreeMap;

use time::OffsetDateTime;
use ursa_model::{
    Kind, Resource, ResourceKey, ResourceOrigin, Timestamp,
    kind::secret::{GLOBAL_ONLY, PRIVATE_KEY, SHARED, Secret},
};
use ursa_pki::token::{
    self, Revocations, SigningKey, SigningKeyMarker, TokenSecretFamily, UserClaims, VerifyingKey,
    ledger::{RevocationLedger, RevocationLedgerSecret, SignedRevocationLedger},
    stored::TokenSecretPurpose,
};
use ursa_state::{ResourceCatalog, StoreView, WriteOp};

use crate::{
    ControlPlaneMode,
    bootstrap::{self, Error},
    defaults, keys,
    validation::token_family,
};

/// The name of the GlobalSecret with the ledger.
pub const LEDGER: &str = "signed-token-revocations";
/// Maximum size of a revocation list or of the ledger in bytes, so that it fits into a Secret. It holds about 19,000 ids.
pub const MAX_BYTES: usize = 700 * 1024;
/// A key that replaces a lost one skips so many numbers, because another zone may yet hand back keys that have them.
const SKIPPED_NUMBERS: u64 = 100;

/// The contents of signing keys and revocation lists.
type Secrets = BTreeMap<ResourceKey, Vec<u8>>;

fn family_of(key: &ResourceKey) -> Option<TokenSecretFamily> {
    token_family(key.kind(), key.mesh(), key.name())
}

fn secret_key(mesh: &str, name: &str) -> Result<ResourceKey, Error> {
    let kind = if mesh.is_empty() { Kind::GlobalSecret } else { Kind::Secret };
    Ok(ResourceKey::new(kind, mesh, name)?)
}

/// Returns the number of a signing key, or `None` for another secret.
fn number(key: &ResourceKey) -> Option<u64> {
    match family_of(key)?.purpose(key.name())? {
        TokenSecretPurpose::Key { serial, .. } => Some(serial),
        _ => None,
    }
}

fn own_secrets(view: &StoreView, is_global: bool) -> impl Iterator<Item = &Resource> {
    let all = view.list(Kind::GlobalSecret).chain(view.list(Kind::Secret));
    let foreign = Some(if is_global { ResourceOrigin::Zone } else { ResourceOrigin::Global });
    all.map(|secret| &**secret).filter(move |secret| secret.origin() != foreign)
}

/// Returns the control plane's own keys and lists, as they will be after `ops`.
fn secrets_after(site: &ControlPlaneMode, catalog: &ResourceCatalog, ops: &[WriteOp]) -> Secrets {
    let stored = own_secrets(&catalog.durable, site.is_global()).filter(|secret| family_of(&secret.key).is_some());
    let mut secrets: Secrets = stored.map(|secret| (secret.key.clone(), keys::content(secret))).collect();
    for op in ops.iter().filter(|op| family_of(op.key()).is_some()) {
        match op {
            WriteOp::Put(put) => {
                let content = serde_json::from_value::<Secret>(put.spec.clone())
                    .ok()
                    .and_then(|secret| secret.bytes());
                secrets.insert(put.key.clone(), content.unwrap_or_default())
            }
            WriteOp::Delete { key, .. } => secrets.remove(key),
        };
    }
    secrets
}

fn named(secrets: &Secrets) -> impl Iterator<Item = (&str, &Vec<u8>)> {
    secrets.iter().map(|(key, content)| (key.name(), content))
}

/// Returns the revocation list that is stored under `key`. It is empty if there is none.
pub fn list(catalog: &ResourceCatalog, key: &ResourceKey) -> Revocations {
    let stored = catalog.get(key).map(|list| keys::content(list)).unwrap_or_default();
    Revocations::parse(&String::from_utf8_lossy(&stored))
}

/// Returns when the control plane last revoked a token or removed a key.
pub fn last_change(view: &StoreView, is_global: bool) -> Option<Timestamp> {
    let lists = own_secrets(view, is_global).filter(|secret| keys::is_revocation_list(&secret.key));
    lists.map(|list| list.modified).max()
}

/// Returns each kind of token, with its mesh, for which one of the control plane's own keys has leaked and is still accepted.
pub fn with_leaked_keys(catalog: &ResourceCatalog, is_global: bool) -> Vec<(token::TokenHolderKind, String)> {
    let lists = own_secrets(&catalog.durable, is_global).filter(|secret| keys::is_revocation_list(&secret.key));
    let leaked = |list: &Resource| {
        let family = family_of(&list.key).filter(|family| keys::known(catalog, family, list.mesh()).has_leaked_key())?;
        Some((family.kind(), list.mesh().to_owned()))
    };
    lists.filter_map(leaked).collect()
}

/// Returns the stored ledger, as it is sent.
pub fn stored_ledger(view: &StoreView) -> Option<Vec<u8>> {
    Some(keys::content(view.get(&secret_key("", LEDGER).ok()?)?))
}

fn parsed_ledger(view: &StoreView) -> Option<SignedRevocationLedger> {
    serde_json::from_slice(&stored_ledger(view)?).ok()
}

/// Returns the time of the newest ledger of an earlier history whose changes the store has.
fn included(view: &StoreView) -> u64 {
    match parsed_ledger(view).and_then(|signed| signed.unverified()) {
        Some(own) if own.history == view.history_id().to_string() => own.includes,
        Some(of_backup) => of_backup.written,
        None => 0,
    }
}

/// Returns the operation that stores the global control plane's ledger for the state after `ops`. `merged` is the time of a ledger whose
/// changes are in `ops`, or 0.
///
/// # Errors
/// The newest key of user tokens cannot sign, or the ledger is too large.
pub async fn ledger_after(catalog: &ResourceCatalog, ops: &[WriteOp], merged: u64) -> Result<WriteOp, Error> {
    let (secrets, catalog, ops) = (
        secrets_after(&ControlPlaneMode::Global, catalog, ops),
        catalog.clone(),
        ops.to_vec(),
    );
    bootstrap::blocking(move || {
        let public = |(key, content): (&ResourceKey, &Vec<u8>)| {
            let text = match family_of(key)?.purpose(key.name())? {
                TokenSecretPurpose::Revocations => String::from_utf8_lossy(content).into_owned(),
                _ => VerifyingKey::parse(content).ok()?.to_pem(),
            };
            let labels = match ops.iter().find(|op| op.key() == key) {
                Some(WriteOp::Put(put)) => &put.labels,
                _ => &catalog.get(key)?.labels,
            };
            Some(RevocationLedgerSecret {
                mesh: key.mesh().to_owned(),
                name: key.name().to_owned(),
                text,
                sharing: labels.get(PRIVATE_KEY).cloned(),
            })
        };
        let (view, users) = (&catalog.durable, TokenSecretFamily::user());
        let previous = parsed_ledger(view);
        let last = previous
            .as_ref()
            .and_then(SignedRevocationLedger::unverified)
            .map_or(0, |last| last.written);
        let ledger = RevocationLedger {
            history: view.history_id().to_string(),
            written: Timestamp::now().0.max(last.max(merged).saturating_add(1)),
            includes: included(view).max(merged),
            secrets: secrets.iter().filter_map(public).collect(),
        };
        let (_, key) = users.signing_key(named(&secrets)).map_err(|why| Error::Make(why.into()))?;
        let older = keys::of_family(&catalog, &users, "");
        let older = Vec::from_iter(keys::named(&older).filter_map(|(_, content)| SigningKey::parse(&content).ok()));
        let signed = SignedRevocationLedger::new(&ledger, &key, &older, previous).map_err(|why| Error::Make(why.into()))?;
        let bytes = serde_json::to_vec(&signed).map_err(|why| Error::Make(why.into()))?;
        if bytes.len() > MAX_BYTES {
            return Err(Error::Make(
                format!("all revocation lists together have more than {MAX_BYTES} bytes").into(),
            ));
        }
        Ok(defaults::set_secret(
            &ControlPlaneMode::Global,
            &catalog,
            secret_key("", LEDGER)?,
            &bytes,
        )?)
    })
    .await
}

/// Reads a ledger that anybody may have sent. Returns it only if this control plane had signed it, and has lost its changes in a restore.
pub fn lost_ledger(catalog: &ResourceCatalog, bytes: &[u8]) -> Option<RevocationLedger> {
    let view = &catalog.durable;
    if view.origin().is_none() || bytes.len() > MAX_BYTES {
        return None;
    }
    let signed: SignedRevocationLedger = serde_json::from_slice(bytes).ok()?;
    let claimed = signed.unverified()?;
    let is_lost = claimed.history != view.history_id().to_string() && claimed.written > included(view);
    is_lost.then(|| signed.verify(&keys::known(catalog, &TokenSecretFamily::user(), "").keys))?
}

/// Returns the operations that repeat the changes of a [`lost_ledger`]. Of a key that was made after the backup, they store the public
/// half, so its tokens stay valid. A key that was shared with the zones is left out, because they still hold all of it.
///
/// # Errors
/// A key, the administrator's token or the new ledger cannot be made.
pub async fn merge(catalog: &ResourceCatalog, ledger: &RevocationLedger) -> Result<Vec<WriteOp>, Error> {
    let (site, mut ops) = (ControlPlaneMode::Global, Vec::new());
    let mut newest = BTreeMap::<&str, (Option<u64>, Option<&str>)>::new();
    for RevocationLedgerSecret { mesh, name, text, sharing } in &ledger.secrets {
        let key = secret_key(mesh, name)?;
        if family_of(&key).is_none() || !mesh.is_empty() && catalog.get(&ResourceKey::mesh_itself(mesh)?).is_none() {
            continue;
        }
        let (of_mesh, sharing) = (newest.entry(mesh).or_default(), sharing.as_deref());
        *of_mesh = (number(&key), sharing).max(*of_mesh);
        if number(&key).is_none() {
            let mut both = list(catalog, &key);
            both.extend(&Revocations::parse(text));
            ops.push(defaults::set_secret(&site, catalog, key, both.to_text().as_bytes())?);
        } else if catalog.get(&key).is_none() && (mesh.is_empty() || sharing.is_some_and(|value| value != SHARED)) {
            let mut op = defaults::set_secret(&site, catalog, key, text.as_bytes())?;
            if let Some(value) = sharing {
                defaults::set_label(&mut op, PRIVATE_KEY, value);
            }
            ops.push(op);
        }
    }
    let returned = Vec::from_iter(ops.iter().map(|op| op.key().clone()));
    replace_ended(&site, catalog, &mut ops).await?;
    // A new key is shared with the zones only if the lost one was, whatever the backup says.
    for op in ops.iter_mut().filter(|op| !returned.contains(op.key())) {
        let sharing = newest.get(op.key().mesh()).and_then(|(_, sharing)| *sharing);
        if let Some(value) = sharing {
            defaults::set_label(op, PRIVATE_KEY, if value == SHARED { SHARED } else { GLOBAL_ONLY });
        }
    }
    let own = ledger_after(catalog, &ops, ledger.written).await?;
    ops.push(own);
    Ok(ops)
}

/// Completes `ops`, which bring revocation lists back to a restored store. It deletes the keys that a rotation had removed, and replaces a
/// newest key that cannot sign and an administrator's token that has ended.
///
/// # Errors
/// A key or the administrator's token cannot be made.
pub async fn replace_ended(site: &ControlPlaneMode, catalog: &ResourceCatalog, ops: &mut Vec<WriteOp>) -> Result<(), Error> {
    let secrets = secrets_after(site, catalog, ops);
    let changed = ops.iter().filter_map(|op| Some((op.key().mesh().to_owned(), family_of(op.key())?)));
    let families = BTreeMap::from_iter(changed.map(|(mesh, family)| ((mesh, family.prefix().to_owned()), family)));
    for ((mesh, _), family) in families {
        let of_family = || {
            secrets
                .iter()
                .filter(|(key, _)| key.mesh() == mesh && family.purpose(key.name()).is_some())
        };
        let revoked = family.read(of_family().map(|(key, content)| (key.name(), content))).revoked;
        let (mut kept, mut highest) = (Secrets::new(), None);
        for (key, content) in of_family() {
            highest = highest.max(number(key));
            if VerifyingKey::parse(content).is_ok_and(|public| revoked.has_mark(SigningKeyMarker::Removed, &public)) {
                ops.retain(|op| op.key() != key);
                ops.extend(catalog.get(key).map(|_| WriteOp::delete(key.clone())));
            } else {
                kept.insert(key.clone(), content.clone());
            }
        }
        if let Some(highest) = highest.filter(|_| family.signing_key(named(&kept)).is_err()) {
            for made in defaults::signing_keys(1).await? {
                let key = secret_key(&mesh, &family.key_name(highest.saturating_add(SKIPPED_NUMBERS)))?;
                ops.push(defaults::set_secret(site, catalog, key, made.private_pem().as_bytes())?);
            }
        }
    }
    let (secrets, users) = (secrets_after(site, catalog, ops), TokenSecretFamily::user());
    let known = users.read(named(&secrets));
    let has_ended =
        |stored: String| token::validate::<UserClaims>(&stored, &known.keys, &known.revoked, OffsetDateTime::now_utc()).is_err();
    if bootstrap::admin_token_in(&catalog.durable).is_some_and(has_ended) {
        let (key_id, key) = users.signing_key(named(&secrets)).map_err(|why| Error::Make(why.into()))?;
        ops.push(bootstrap::admin_token(site, catalog, key_id, key).await?);
    }
    Ok(())
}
