//! Finds the token signing keys and related secrets in a [`Catalog`]. [`ursa_pki::token::stored`] defines their names and formats.

use std::sync::Arc;

use ursa_model::{Kind, Resource, kind::secret::Secret};
use ursa_pki::token::{Family, Kind as TokenKind};
use ursa_state::Catalog;

/// GlobalSecret with the token of the first administrator.
pub const ADMIN_TOKEN: &str = "admin-user-token";

/// Returns the secrets that belong to one type of token (`family`), such as its signing keys. `mesh` is set for dataplane tokens, and is
/// empty for the others.
pub fn of_family(catalog: &Catalog, family: &Family, mesh: &str) -> Vec<Arc<Resource>> {
    let mut secrets = match family.kind() {
        TokenKind::Dataplane => catalog.list_in(Kind::Secret, mesh),
        TokenKind::User | TokenKind::Zone => catalog.list(Kind::GlobalSecret),
    };
    secrets.retain(|s| family.purpose(s.name()).is_some());
    secrets
}

/// Returns the name and decoded content of each secret, in the form that a [`Family`] takes.
pub fn named(secrets: &[Arc<Resource>]) -> impl Iterator<Item = (&str, Vec<u8>)> {
    secrets.iter().map(|s| (s.name(), content(s)))
}

/// Whether there is a secret with a signing key, valid or not.
pub fn has_key(catalog: &Catalog, family: &Family, mesh: &str) -> bool {
    let secrets = of_family(catalog, family, mesh);
    family.newest(secrets.iter().map(|s| (s.name(), ()))).is_some()
}

/// The decoded data of a secret; empty if it has none.
pub fn content(secret: &Resource) -> Vec<u8> {
    secret.spec::<Secret>().ok().and_then(|s| s.bytes()).unwrap_or_default()
}
