//! Finds the token signing keys and related secrets in a [`ResourceCatalog`]. [`ursa_pki::token::stored`] defines their names and formats.

use std::sync::Arc;

use ursa_model::{Kind, Resource, ResourceKey, kind::secret::Secret};
use ursa_pki::token::{KeysAndRevocations, Revocations, TokenHolderKind, TokenSecretFamily};
use ursa_state::{ResourceCatalog, Revision, StoreView};

use crate::proxy_key;
pub use crate::proxy_key::KEPT_PREFIX;

/// GlobalSecret with the token of the first administrator.
pub const ADMIN_TOKEN: &str = "admin-user-token";
/// Name prefix of the GlobalSecrets with the recovery kits of zones.
pub const RECOVERY_KIT_PREFIX: &str = "zone-recovery.";

/// Returns the secrets that belong to one type of token (`family`), such as its signing keys. `mesh` is set for dataplane tokens, and is
/// empty for the others.
pub fn of_family(catalog: &ResourceCatalog, family: &TokenSecretFamily, mesh: &str) -> Vec<Arc<Resource>> {
    let mut secrets = match family.kind() {
        TokenHolderKind::Dataplane => catalog.list_in(Kind::Secret, mesh),
        TokenHolderKind::User | TokenHolderKind::Zone => catalog.list(Kind::GlobalSecret),
    };
    secrets.retain(|s| family.purpose(s.name()).is_some());
    secrets
}

/// Returns the name and decoded content of each secret, in the form that a [`TokenSecretFamily`] takes.
pub fn named(secrets: &[Arc<Resource>]) -> impl Iterator<Item = (&str, Vec<u8>)> {
    secrets.iter().map(|s| (s.name(), content(s)))
}

/// Returns the signing keys of one type of token, and the ids in all of its revocation lists.
pub fn known(catalog: &ResourceCatalog, family: &TokenSecretFamily, mesh: &str) -> KeysAndRevocations {
    let mut known = match family.kind() {
        TokenHolderKind::Dataplane => proxy_key::accepted(&catalog.durable, mesh),
        TokenHolderKind::User | TokenHolderKind::Zone => family.read(named(&of_family(catalog, family, mesh))),
    };
    for prefix in ["", KEPT_PREFIX] {
        let name = format!("{prefix}{}", family.revocations());
        let keys = [
            ResourceKey::new(Kind::Secret, mesh, &name),
            ResourceKey::new(Kind::GlobalSecret, "", &name),
        ];
        for list in keys.iter().flatten().filter_map(|key| catalog.get(key)) {
            known.revoked.extend(&Revocations::parse(&String::from_utf8_lossy(&content(list))));
        }
    }
    known
}

/// Whether the key names a list of revoked tokens.
pub fn is_revocation_list(key: &ResourceKey) -> bool {
    matches!(key.kind(), Kind::Secret | Kind::GlobalSecret) && key.name().contains("-token-revocations")
}

/// Whether a signing key or a list of revoked tokens may have changed after `revision`.
pub fn changed_since(view: &StoreView, revision: Revision) -> bool {
    let Ok(revisions) = view.changes_since(revision) else { return true };
    let changes = revisions.flat_map(|revision| &revision.changes);
    let mut keys = changes
        .filter_map(|change| change.after.as_ref().or(change.before.as_ref()))
        .map(|resource| &resource.key);
    let is_key = |key: &ResourceKey| matches!(key.kind(), Kind::Secret | Kind::GlobalSecret) && key.name().contains("-token-signing-key");
    keys.any(|key| is_key(key) || is_revocation_list(key))
}

/// Whether there is a secret with a signing key, valid or not.
pub fn has_key(catalog: &ResourceCatalog, family: &TokenSecretFamily, mesh: &str) -> bool {
    let secrets = of_family(catalog, family, mesh);
    family.newest(secrets.iter().map(|s| (s.name(), ()))).is_some()
}

/// The decoded data of a secret; empty if it has none.
pub fn content(secret: &Resource) -> Vec<u8> {
    secret.spec::<Secret>().ok().and_then(|s| s.bytes()).unwrap_or_default()
}
