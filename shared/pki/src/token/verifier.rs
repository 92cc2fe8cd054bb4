//! Caches the verification of tokens. Proxies and zones call every few seconds, and an RSA signature check costs more than most calls.
//!
//! Invariant: the result equals that of [`validate`]. A verifier's keys and revocations never change, so an accepted token stays valid until it
//! expires.
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use time::{Duration, OffsetDateTime};

use super::{Error, KeysAndRevocations, TokenClaims, ValidatedToken, validate};

/// Maximum number of cached tokens per verifier: two each for 10,000 proxies. A full cache is cleared.
const MAX_CACHED: usize = 20_000;
/// How long an unused token stays cached at least. Each Pod has its own token, so most tokens are never seen again.
const UNUSED: Duration = Duration::minutes(2);

/// Verifies tokens against a fixed set of keys and revocations, and caches the tokens that it accepts.
pub struct TokenVerifier<C> {
    version: SecretsVersion,
    known: KeysAndRevocations,
    accepted: Mutex<Accepted<C>>,
}

/// The accepted tokens, by their SHA-256, each with the time of its last use.
struct Accepted<C> {
    tokens: HashMap<[u8; 32], (ValidatedToken<C>, OffsetDateTime)>,
    /// When unused tokens were last dropped.
    swept: OffsetDateTime,
}

impl<C> Default for Accepted<C> {
    fn default() -> Self {
        Self {
            tokens: HashMap::new(),
            swept: OffsetDateTime::UNIX_EPOCH,
        }
    }
}

impl<C> Accepted<C> {
    fn insert(&mut self, digest: [u8; 32], valid: ValidatedToken<C>, now: OffsetDateTime) {
        if (now - self.swept).abs() > UNUSED {
            self.tokens.retain(|_, (_, used)| now - *used <= UNUSED);
            self.swept = now;
        }
        if self.tokens.len() >= MAX_CACHED {
            self.tokens.clear();
        }
        self.tokens.insert(digest, (valid, now));
    }
}

impl<C: TokenClaims + Clone> TokenVerifier<C> {
    pub fn known(&self) -> &KeysAndRevocations {
        &self.known
    }

    /// Validates a token, and caches the result if it is accepted.
    ///
    /// # Errors
    /// Fails as [`validate`] does.
    pub fn validate(&self, token: &str, now: OffsetDateTime) -> Result<ValidatedToken<C>, Error> {
        let digest: [u8; 32] = Sha256::digest(token).into();
        if let Some((valid, used)) = self
            .accepted
            .lock()
            .tokens
            .get_mut(&digest)
            .filter(|(valid, _)| now < valid.expires_at)
        {
            *used = now;
            return Ok(valid.clone());
        }
        let valid = validate::<C>(token, &self.known.keys, &self.known.revoked, now)?;
        self.accepted.lock().insert(digest, valid.clone(), now);
        Ok(valid)
    }
}

/// The version of a group of secrets in the store. It changes whenever one of these secrets changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretsVersion {
    /// Identifies the store's sequence of revisions (its "history"). Revision numbers can be compared only within one history.
    pub history: u128,
    /// For each secret, the revision of its last change. A new or changed secret always gets a new revision.
    pub revisions: Vec<u64>,
}

/// The verifier for each group of secrets, kept until one of those secrets changes.
pub struct VerifierCache<C>(Mutex<HashMap<String, Arc<TokenVerifier<C>>>>);

impl<C> VerifierCache<C> {
    /// Returns the verifier for the group of secrets called `name`. If no verifier is cached for `version`, calls `read` to load the
    /// secrets. Nothing is cached for a group without secrets, so an untrusted `name` cannot fill the cache.
    pub fn of(&self, name: &str, version: SecretsVersion, read: impl FnOnce() -> KeysAndRevocations) -> Arc<TokenVerifier<C>> {
        let mut all = self.0.lock();
        if let Some(verifier) = all.get(name).filter(|kept| kept.version == version) {
            return verifier.clone();
        }
        let verifier = Arc::new(TokenVerifier {
            version,
            known: read(),
            accepted: Mutex::default(),
        });
        if verifier.version.revisions.is_empty() {
            all.remove(name);
        } else {
            all.insert(name.to_owned(), verifier.clone());
        }
        verifier
    }
}

impl<C> Default for VerifierCache<C> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<C> fmt::Debug for VerifierCache<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VerifierCache").finish_non_exhaustive()
    }
}

impl<C> fmt::Debug for TokenVerifier<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenVerifier").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_of_pods_that_are_gone_leave_the_cache() {
        let mut accepted = Accepted::default();
        for pod in 0..=u8::MAX {
            let now = OffsetDateTime::UNIX_EPOCH + Duration::minutes(pod.into());
            let valid = ValidatedToken {
                claims: (),
                jti: String::new(),
                key_id: String::new(),
                expires_at: now + Duration::days(1),
            };
            accepted.insert([pod; 32], valid, now);
            assert!(accepted.tokens.len() <= 5 && accepted.tokens.contains_key(&[pod.saturating_sub(2); 32]));
        }
    }
}
