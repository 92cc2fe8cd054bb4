//! Reads the keys that sign the proxy tokens of a mesh: those of the global control plane, and a zone's own.
//!
//! Invariants:
//! - No other control plane accepts a zone's own key, and its private half never leaves the zone.
//! - A zone's own key is accepted only while the global's key in its label `ursa.io/ends-with-key` exists. So one rotation ends the old keys
//!   of all zones, also of a zone that connects later.

use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ResourceOrigin,
    kind::secret::{ENDS_WITH_KEY, GLOBAL_ONLY, IMPORTED, PRIVATE_KEY, SHARED, Secret, is_withheld},
    labels::DISPLAY_NAME,
};
use ursa_pki::token::{KeysAndRevocations, TokenKeyError, TokenSecretFamily, VerifyingKey, stored::TokenSecretPurpose};
use ursa_state::StoreView;

pub use ursa_pki::token::stored::KEPT_PREFIX;

/// The text before the fingerprint, in the name of the public half of a zone's own key.
const PUBLIC_INFIX: &str = ".public-";

/// A Secret with a key of proxy tokens, or with its public half.
#[derive(Clone, Copy, Debug)]
pub struct ProxyTokenKey<'a> {
    pub secret: &'a Resource,
    /// The Secret's name without the parts that mark a zone's own key, as a [`TokenSecretFamily`] reads it.
    pub name: &'a str,
    pub serial: u64,
    id: &'a str,
}

impl<'a> ProxyTokenKey<'a> {
    /// Returns `None` for any other resource.
    pub fn of(secret: &'a Resource) -> Option<Self> {
        let name = match secret.name().strip_prefix(KEPT_PREFIX) {
            _ if secret.kind() != Kind::Secret => return None,
            // A zone's key that somebody has copied to the global control plane must not count in other zones.
            Some(_) if secret.origin() == Some(ResourceOrigin::Global) => return None,
            Some(name) => name.rsplit_once(PUBLIC_INFIX).map_or(name, |(name, _)| name),
            None => secret.name(),
        };
        match TokenSecretFamily::dataplane(secret.mesh()).purpose(name)? {
            TokenSecretPurpose::Key { serial, id } => Some(Self { secret, name, serial, id }),
            _ => None,
        }
    }

    /// Returns the keys of a mesh, in the order of their numbers.
    pub fn all(view: &'a StoreView, mesh: &'a str) -> Vec<Self> {
        let mut all: Vec<Self> = view.list_in(Kind::Secret, mesh).filter_map(|secret| Self::of(secret)).collect();
        all.sort_by_key(|key| key.serial);
        all
    }

    /// Whether the key belongs to the global control plane.
    pub fn is_global(&self) -> bool {
        self.secret.origin() == Some(ResourceOrigin::Global)
    }

    /// Whether the Secret holds only the public half.
    pub fn is_public(&self) -> bool {
        self.secret.spec::<Secret>().is_ok_and(|secret| secret.is_public_key())
    }

    fn verifying_key(&self) -> Result<VerifyingKey, TokenKeyError> {
        let content = self.secret.spec::<Secret>().ok().and_then(|secret| secret.bytes());
        VerifyingKey::parse(&content.unwrap_or_default())
    }

    fn short_fingerprint(&self) -> Option<String> {
        Some(self.verifying_key().ok()?.fingerprint().chars().take(16).collect())
    }

    /// Returns the value by which the label `ursa.io/ends-with-key` names this key, or `None` if the key is unreadable. The number alone
    /// would not do, because a restored global control plane can use it again.
    pub(crate) fn reference(&self) -> Option<String> {
        Some(format!("{}.{}", self.serial, self.short_fingerprint()?))
    }

    /// Returns the reference to the global's key with which a zone's own key ends.
    pub(crate) fn ends_with(&self) -> Option<&'a str> {
        self.secret.label(ENDS_WITH_KEY).filter(|_| !self.is_global())
    }

    /// Whether this is a zone's own key, and the global's key with which it ends is not among `all`.
    pub(crate) fn has_ended(&self, all: &[Self]) -> bool {
        let exists = |wanted: &str| all.iter().any(|key| key.is_global() && key.reference().as_deref() == Some(wanted));
        self.ends_with().is_some_and(|wanted| !exists(wanted))
    }

    /// Returns a Secret with the public half of a zone's own key, under a name that no other key has. It keeps the key's tokens valid.
    pub fn public_half(&self) -> Option<Resource> {
        let name = format!("{KEPT_PREFIX}{}{PUBLIC_INFIX}{}", self.name, self.short_fingerprint()?);
        let spec = serde_json::to_value(Secret::of(self.verifying_key().ok()?.to_pem().as_bytes())).ok()?;
        let mut half = Resource::unstored(self.secret.key.renamed(&name).ok()?, self.secret.labels.clone(), spec);
        half.labels.insert(DISPLAY_NAME.into(), name);
        half.owner.clone_from(&self.secret.owner);
        Some(half)
    }
}

/// Returns the keys whose proxy tokens this control plane accepts, without the revocations.
pub(crate) fn accepted(view: &StoreView, mesh: &str) -> KeysAndRevocations {
    let (all, mut known) = (ProxyTokenKey::all(view, mesh), KeysAndRevocations::default());
    for key in all.iter().filter(|key| !key.has_ended(&all)) {
        match key.verifying_key() {
            Ok(public) => known.keys.insert(key.id, public),
            Err(error) => known.unreadable.push((key.secret.name().to_owned(), error)),
        }
    }
    known
}

/// Whether a resource has the name of a key that signs proxy tokens at the global control plane.
pub fn is_named(key: &ResourceKey) -> bool {
    key.kind() == Kind::Secret
        && matches!(
            TokenSecretFamily::dataplane(key.mesh()).purpose(key.name()),
            Some(TokenSecretPurpose::Key { .. })
        )
}

/// Whether the newest key of a mesh lacks the label `ursa.io/private-key`, as one from 0.5 or earlier does.
pub fn is_unlabelled(view: &StoreView, mesh: &str) -> bool {
    let keys = ProxyTokenKey::all(view, mesh);
    let newest = keys.iter().rfind(|key| is_named(&key.secret.key));
    newest.is_some_and(|key| key.secret.label(PRIVATE_KEY).is_none())
}

/// Returns the label `ursa.io/private-key` for the global's next key of a mesh. Zones get that key if they get the newest one.
pub fn next_label(view: &StoreView, mesh: &str) -> Option<&'static str> {
    match ProxyTokenKey::all(view, mesh).last().map(|newest| &newest.secret.labels) {
        Some(labels) if !is_withheld(labels) => labels.get(PRIVATE_KEY).map(|_| SHARED),
        _ => Some(GLOBAL_ONLY),
    }
}

/// Sets `ursa.io/private-key` on a signing key that a user writes without it at the global control plane. An omission must not give a
/// key to the zones.
pub fn complete_labels(view: &StoreView, key: &ResourceKey, spec: &serde_json::Value, labels: &mut Labels) {
    let value = match view.get(key) {
        _ if !is_named(key) => None,
        Some(stored) if stored.spec == *spec || !is_withheld(&stored.labels) => stored.label(PRIVATE_KEY),
        Some(_) => Some(IMPORTED),
        None => next_label(view, key.mesh()).map(|next| if next == SHARED { SHARED } else { IMPORTED }),
    };
    labels.extend(value.map(|value| (PRIVATE_KEY.to_owned(), value.to_owned())));
}
