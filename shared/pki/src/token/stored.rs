//! Which secrets hold the keys and revocations of each kind of token, and how they are read. No other code knows their names. A broken secret is
//! always reported, and does not affect the valid ones.
//!
//! Source: Kuma, `pkg/core/tokens/{signing_key,revocations}.go`.
use super::{Revocations, SigningKey, SigningKeyMarker, TokenHolderKind, TokenKeyError, TokenKeySet, VerifyingKey};

/// Prefix of the names of GlobalSecrets that sign zone tokens.
pub const ZONE_KEY_PREFIX: &str = "zone-token-signing-key";
/// Name prefix of a zone's own Secret whose usual name belongs to the global control plane, such as a signing key or a revocation list.
pub const KEPT_PREFIX: &str = "made-in-zone-";
/// Longest id of a token in a list of revocations. The ids of Ursa and Kuma are UUIDs of 36 characters.
pub(super) const MAX_ID_BYTES: usize = 256;

/// A family of secrets: the signing keys and the revocation list for one kind of token. For dataplane tokens they are Secrets of the mesh.
/// For other tokens they are GlobalSecrets.
///
/// A key's secret is named `<prefix>-<number>`, where the number is the key id, or just `<prefix>` for id 0. The key with the highest id signs new tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenSecretFamily {
    kind: TokenHolderKind,
    prefix: String,
    revocations: String,
}

/// The purpose of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenSecretPurpose<'a> {
    /// The secret holds a key that signs tokens.
    Key {
        /// Number of the key; the key with the highest one signs new tokens.
        serial: u64,
        /// The key id, as it appears in a token's header.
        id: &'a str,
    },
    /// The secret lists the ids of revoked tokens.
    Revocations,
    /// The secret's name looks like that of a key, but its number is missing or invalid. The secret is ignored.
    Misnamed,
}

/// Why the content of a secret is not acceptable. The message does not quote the content.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenSecretError {
    /// The content is not a usable signing key.
    #[error("must be an RSA private key that signs tokens, PEM (PKCS#1 or PKCS#8): {0}")]
    Key(TokenKeyError),
    /// The content is not a list of token ids.
    #[error("must be the ids (jti) of tokens, separated by commas: {0}")]
    Revocations(&'static str),
}

/// Why there is no key to sign with.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoSigningKey {
    /// No key is stored; `name` is the name that the first one would have.
    #[error("no secret {name:?} or one with a higher number is there")]
    Missing { name: String },
    /// The newest key is unusable. There is no fallback to an older key, because that key may have been replaced for a reason.
    #[error("the secret {name:?} cannot be used")]
    Unusable { name: String, source: TokenKeyError },
}

/// The verification keys and the revoked token ids for one kind of token, as read from its secrets.
#[derive(Clone, Debug, Default)]
pub struct KeysAndRevocations {
    /// Keys that tokens may be signed with.
    pub keys: TokenKeySet,
    /// Revoked tokens.
    pub revoked: Revocations,
    /// Names of keys that cannot be read, with the reason. Tokens signed with them are refused.
    pub unreadable: Vec<(String, TokenKeyError)>,
}

impl KeysAndRevocations {
    /// Whether a key that has leaked is still accepted.
    pub fn has_leaked_key(&self) -> bool {
        self.keys.values().any(|key| self.revoked.has_mark(SigningKeyMarker::Leaked, key))
    }
}

impl TokenSecretFamily {
    /// Returns the family of secrets for the tokens of REST API users.
    pub fn user() -> Self {
        Self {
            kind: TokenHolderKind::User,
            prefix: "user-token-signing-key".into(),
            revocations: "user-token-revocations".into(),
        }
    }

    /// Returns the family of secrets for zone tokens.
    pub fn zone() -> Self {
        Self {
            kind: TokenHolderKind::Zone,
            prefix: ZONE_KEY_PREFIX.into(),
            revocations: "zone-token-revocations".into(),
        }
    }

    /// Returns the family of secrets for the dataplane tokens of a mesh.
    pub fn dataplane(mesh: &str) -> Self {
        Self {
            kind: TokenHolderKind::Dataplane,
            prefix: format!("dataplane-token-signing-key-{mesh}"),
            revocations: format!("dataplane-token-revocations-{mesh}"),
        }
    }

    /// Returns the token family (keys and revocation list of one token kind) to which the GlobalSecret `name` belongs, if any. The
    /// revocation lists of dataplane tokens are included, because Kuma reads them from GlobalSecrets, although its documentation says
    /// otherwise.
    pub fn of_global(name: &str) -> Option<Self> {
        [Self::user(), Self::zone()]
            .into_iter()
            .find(|family| family.purpose(name).is_some())
            .or_else(|| {
                let mesh = name.strip_prefix("dataplane-token-revocations-")?;
                (!mesh.is_empty()).then(|| Self::dataplane(mesh))
            })
    }

    /// Returns the token family (keys and revocation list of one token kind) to which the Secret `name` in `mesh` belongs, if any.
    pub fn of_mesh(mesh: &str, name: &str) -> Option<Self> {
        let family = Self::dataplane(mesh);
        family.purpose(name).is_some().then_some(family)
    }

    /// Returns the kind of token that these secrets sign and revoke.
    pub fn kind(&self) -> TokenHolderKind {
        self.kind
    }

    /// Returns the name prefix of the secrets that hold signing keys.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the name of the secret that holds the signing key with the number `serial`.
    pub fn key_name(&self, serial: u64) -> String {
        format!("{}-{serial}", self.prefix)
    }

    /// Returns the name of the secret that lists the revoked tokens.
    pub fn revocations(&self) -> &str {
        &self.revocations
    }

    /// Whether the secret called `name` lists the revoked tokens, for all zones or for one.
    pub fn is_revocation_list(&self, name: &str) -> bool {
        name.strip_prefix(KEPT_PREFIX).unwrap_or(name) == self.revocations
    }

    /// Returns whether the secret called `name` holds a signing key or the revocation list, or is misnamed. Returns `None` if the name is
    /// unrelated to this kind of token.
    pub fn purpose<'a>(&self, name: &'a str) -> Option<TokenSecretPurpose<'a>> {
        if name == self.revocations {
            return Some(TokenSecretPurpose::Revocations);
        }
        let rest = name.strip_prefix(&self.prefix)?;
        if rest.is_empty() {
            return Some(TokenSecretPurpose::Key { serial: 0, id: "0" });
        }
        let id = rest.strip_prefix('-')?;
        let digits = !id.is_empty() && id.bytes().all(|b| b.is_ascii_digit());
        match id.parse() {
            Ok(serial) if digits => Some(TokenSecretPurpose::Key { serial, id }),
            // The suffix is not a number. This happens, for example, if the signing key for mesh `a-b` is stored in mesh `a`: its name then
            // seems to have the suffix `b`.
            _ => Some(TokenSecretPurpose::Misnamed),
        }
    }

    /// Checks that `content` is valid for a secret called `name`. Secrets of other names may hold anything.
    ///
    /// # Errors
    /// The content is not a private key, or not a list of ids.
    pub fn check(&self, name: &str, content: &[u8]) -> Result<(), TokenSecretError> {
        match self.purpose(name) {
            Some(TokenSecretPurpose::Key { .. }) => SigningKey::parse(content).map(drop).map_err(TokenSecretError::Key),
            Some(TokenSecretPurpose::Revocations) => check_revocations(content).map_err(TokenSecretError::Revocations),
            Some(TokenSecretPurpose::Misnamed) | None => Ok(()),
        }
    }

    /// Reads the keys and the revoked token ids from `secrets`. Skips the secrets that are unrelated to this kind of token. If there are
    /// several revocation lists, they are merged.
    pub fn read<'a, B: AsRef<[u8]>>(&self, secrets: impl IntoIterator<Item = (&'a str, B)>) -> KeysAndRevocations {
        let mut known = KeysAndRevocations::default();
        for (name, content) in secrets {
            match self.purpose(name) {
                Some(TokenSecretPurpose::Key { id, .. }) => match VerifyingKey::parse(content.as_ref()) {
                    Ok(key) => known.keys.insert(id, key),
                    Err(error) => known.unreadable.push((name.to_owned(), error)),
                },
                // Decode lossily. Otherwise one invalid UTF-8 byte would discard the whole list, and all revoked tokens would be valid
                // again.
                Some(TokenSecretPurpose::Revocations) => known
                    .revoked
                    .extend(&Revocations::parse(&String::from_utf8_lossy(content.as_ref()))),
                Some(TokenSecretPurpose::Misnamed) | None => {}
            }
        }
        known
    }

    /// Returns the id and content of the newest key, which signs new tokens.
    pub fn newest<'a, B>(&self, secrets: impl IntoIterator<Item = (&'a str, B)>) -> Option<(&'a str, B)> {
        secrets
            .into_iter()
            .filter_map(|(name, content)| match self.purpose(name) {
                Some(TokenSecretPurpose::Key { serial, id }) => Some((serial, id, content)),
                _ => None,
            })
            .max_by_key(|(serial, ..)| *serial)
            .map(|(_, id, content)| (id, content))
    }

    /// Returns the signing key and its id. Checking the key takes a millisecond, so do not call this on an async thread.
    ///
    /// # Errors
    /// There is no key, or the newest key is unusable.
    pub fn signing_key<'a, B: AsRef<[u8]>>(
        &self,
        secrets: impl IntoIterator<Item = (&'a str, B)>,
    ) -> Result<(String, SigningKey), NoSigningKey> {
        let (id, content) = self
            .newest(secrets)
            .ok_or_else(|| NoSigningKey::Missing { name: self.key_name(1) })?;
        match SigningKey::parse(content.as_ref()) {
            Ok(key) => Ok((id.to_owned(), key)),
            Err(source) => Err(NoSigningKey::Unusable {
                name: if id == "0" {
                    self.prefix.clone()
                } else {
                    format!("{}-{id}", self.prefix)
                },
                source,
            }),
        }
    }
}

fn check_revocations(content: &[u8]) -> Result<(), &'static str> {
    let text = std::str::from_utf8(content).map_err(|_| "it is not text")?;
    let mut ids = 0_usize;
    for id in text.split(',').map(str::trim) {
        if id.chars().any(|c| c.is_whitespace() || c.is_control()) {
            return Err("there is white space within an id");
        }
        if id.len() > MAX_ID_BYTES {
            return Err("an id is longer than 256 bytes");
        }
        ids += usize::from(!id.is_empty());
    }
    if ids == 0 && text.contains(|c: char| !c.is_whitespace() && c != ',') {
        return Err("there is no id in it");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::sync::LazyLock;

    static KEY: LazyLock<SigningKey> = LazyLock::new(|| SigningKey::generate().unwrap());

    #[test]
    fn secret_names_map_to_token_family_and_key_serial() {
        let user = TokenSecretFamily::user();
        assert_eq!(
            user.purpose("user-token-signing-key-12"),
            Some(TokenSecretPurpose::Key { serial: 12, id: "12" })
        );
        assert_eq!(
            user.purpose("user-token-signing-key"),
            Some(TokenSecretPurpose::Key { serial: 0, id: "0" })
        );
        assert_eq!(user.purpose("user-token-revocations"), Some(TokenSecretPurpose::Revocations));
        for misnamed in [
            "user-token-signing-key-",
            "user-token-signing-key-x",
            "user-token-signing-key-1-2",
            "user-token-signing-key-+1",
            "user-token-signing-key-99999999999999999999999",
        ] {
            assert_eq!(user.purpose(misnamed), Some(TokenSecretPurpose::Misnamed), "{misnamed}");
        }
        for other in [
            "user-token-signing-keys",
            "zone-token-signing-key-1",
            "x",
            "",
            "user-token-revocations-1",
        ] {
            assert_eq!(user.purpose(other), None, "{other}");
        }
        // The key of mesh `a-b` does not belong to mesh `a`.
        assert_eq!(
            TokenSecretFamily::dataplane("a").purpose("dataplane-token-signing-key-a-b-1"),
            Some(TokenSecretPurpose::Misnamed)
        );
        assert_eq!(
            TokenSecretFamily::of_global("zone-token-signing-key-1"),
            Some(TokenSecretFamily::zone())
        );
        assert_eq!(
            TokenSecretFamily::of_global("dataplane-token-revocations-m"),
            Some(TokenSecretFamily::dataplane("m"))
        );
        assert_eq!(TokenSecretFamily::of_global("dataplane-token-signing-key-m-1"), None);
        assert_eq!(TokenSecretFamily::of_global("admin-user-token"), None);
        assert_eq!(
            TokenSecretFamily::of_mesh("m", "dataplane-token-signing-key-m-1"),
            Some(TokenSecretFamily::dataplane("m"))
        );
        assert_eq!(TokenSecretFamily::of_mesh("m", "user-token-signing-key-1"), None);
    }

    #[test]
    fn invalid_key_secret_is_reported_and_hides_no_valid_one() {
        let family = TokenSecretFamily::zone();
        let pem = KEY.private_pem();
        let secrets: Vec<(&str, &[u8])> = vec![
            ("zone-token-signing-key-1", pem.as_bytes()),
            ("zone-token-signing-key-2", b"junk"),
            ("zone-token-signing-key-x", b"junk"),
            ("zone-token-revocations", b"a, b\xff ,c\n"),
            ("other", b"junk"),
        ];
        let known = family.read(secrets.iter().copied());
        assert!(known.keys.get("1").is_some() && known.keys.get("2").is_none());
        assert_eq!(
            known.unreadable.iter().map(|(n, _)| n.as_str()).collect::<Vec<_>>(),
            ["zone-token-signing-key-2"]
        );
        assert!(known.revoked.contains("a") && known.revoked.contains("c"));

        let error = family.signing_key(secrets.iter().copied()).unwrap_err();
        assert!(
            matches!(&error, NoSigningKey::Unusable { name, .. } if name == "zone-token-signing-key-2"),
            "{error}"
        );
        assert!(!error.to_string().contains("junk"));
        let (id, _) = family.signing_key(secrets.iter().copied().take(1)).unwrap();
        assert_eq!(id, "1");
        assert_eq!(
            family.signing_key(Vec::<(&str, &[u8])>::new()).unwrap_err(),
            NoSigningKey::Missing {
                name: "zone-token-signing-key-1".into()
            }
        );
    }

    #[test]
    fn invalid_signing_keys_and_revocation_lists_fail_validation() {
        let family = TokenSecretFamily::dataplane("m");
        let key = "dataplane-token-signing-key-m-1";
        family.check(key, KEY.private_pem().as_bytes()).unwrap();
        for bad in [b"".as_slice(), b"junk", b"\xff\xfe", KEY.public_pem().as_bytes()] {
            let error = family.check(key, bad).unwrap_err();
            assert!(error.to_string().starts_with("must be an RSA private key"), "{error}");
        }
        let list = "dataplane-token-revocations-m";
        for good in ["", "\n", "a", "a,b", " a , b\n", "a,,b,"] {
            family
                .check(list, good.as_bytes())
                .unwrap_or_else(|error| panic!("{good:?}: {error}"));
        }
        for bad in [b"a\nb".as_slice(), b"a b", b"\xff", &[b'a'; 300], b"a\0b"] {
            assert!(family.check(list, bad).is_err(), "{bad:?}");
        }
        family.check("dataplane-token-signing-key-m-x", b"junk").unwrap();
        family.check("something-else", b"junk").unwrap();
    }

    proptest! {
        #[test]
        fn arbitrary_secret_names_and_contents_are_read_safely(secrets in prop::collection::vec(("(user-token-signing-key(-[0-9]{0,25})?|user-token-revocations|[a-z-]{0,9})", prop::collection::vec(any::<u8>(), 0..64)), 0..8)) {
            let family = TokenSecretFamily::user();
            let list = || secrets.iter().map(|(name, content)| (name.as_str(), content));
            let known = family.read(list());
            prop_assert!(known.keys.is_empty());
            prop_assert!(family.signing_key(list()).is_err());
            for (name, content) in list() {
                let accepted = family.check(name, content).is_ok();
                if accepted && family.purpose(name) == Some(TokenSecretPurpose::Revocations) {
                    // If the revocation list passes validation, every token id in it must be revoked.
                    for id in String::from_utf8_lossy(content).split(',').map(str::trim).filter(|id| !id.is_empty()) {
                        prop_assert!(known.revoked.contains(id));
                    }
                }
            }
        }
    }
}
