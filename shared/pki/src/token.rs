//! Tokens of data planes, zones and users: RS256 JWTs, identical to those that Kuma issues and accepts.
//!
//! RS256 is the only accepted algorithm, and no claim is used before the signature is checked. Validation is stricter than Kuma's: `exp`
//! and `jti` are required, and two claims whose names differ only in case are rejected. The module [`stored`] defines which secrets hold
//! the keys and revocations.
//!
//! Source: Kuma, `pkg/core/tokens` and `pkg/tokens/builtin`.
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header, Validation};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use time::{Duration, OffsetDateTime};
use uuid::Uuid;

use crate::text;

mod certificates;
mod claims;
mod key;
pub mod ledger;
pub mod provider;
pub mod stored;
mod summary;
#[cfg(test)]
mod tests;
mod verifier;

pub use certificates::TokenDigest;
pub use claims::{DataplaneClaims, TokenClaims, UserClaims, ZoneClaims};
pub use key::{SigningKey, TokenKeyError, VerifyingKey};
pub use stored::{KeysAndRevocations, TokenSecretFamily};
pub use summary::TokenSummary;
pub use verifier::{SecretsVersion, TokenVerifier, VerifierCache};

/// Maximum token size. A token with every tag of a large workload is far smaller.
pub const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// Longest key id; Kuma's are small numbers.
pub const MAX_KEY_ID_BYTES: usize = 128;
/// Tokens are backdated by this much, to allow for clock skew. Kuma uses the same value.
pub const BACKDATE: Duration = Duration::seconds(5);

/// A token is accepted up to this long before its validity starts, so that a node whose clock is behind does not reject new tokens. RFC
/// 7519, 4.1.5 allows "usually no more than a few minutes".
pub const LEEWAY: Duration = Duration::minutes(5);

/// The kind of a token's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TokenHolderKind {
    /// A proxy.
    Dataplane,
    /// A zone.
    Zone,
    /// A user of the REST API.
    User,
}

impl fmt::Display for TokenHolderKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dataplane => "dataplane",
            Self::Zone => "zone",
            Self::User => "user",
        })
    }
}

/// Why a token is not accepted. No message contains a usable part of the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("token is longer than {MAX_TOKEN_BYTES} bytes")]
    TooLong,
    #[error("token is malformed: {0}")]
    Malformed(&'static str),
    #[error("token is signed with {0:?}; only RS256 is accepted")]
    BadAlgorithm(String),
    #[error("token was signed by another control plane: there is no signing key with id {0:?} here")]
    UnknownKey(String),
    #[error("token was signed by another control plane, or changed since")]
    BadSignature,
    #[error("token expired at {}", text::rfc3339(.0))]
    Expired(OffsetDateTime),
    #[error("token is not valid before {}: is a clock wrong?", text::rfc3339(.0))]
    NotYetValid(OffsetDateTime),
    #[error("token {jti} is revoked")]
    Revoked { jti: String },
    #[error("this is not a {expected} token")]
    WrongKind { expected: TokenHolderKind },
    #[error("token was not signed by the identity provider, with a key that it has now")]
    NotOfProvider,
    #[error("token of the identity provider is not for {0:?}")]
    Audience(String),
    #[error(
        "token of the identity provider names nobody: its claim {0:?} is missing, not verified, or a name that only this control plane gives"
    )]
    Nobody(String),
}

/// Why a token cannot be issued.
#[derive(Debug, thiserror::Error)]
pub enum TokenIssueError {
    #[error("token would be longer than {MAX_TOKEN_BYTES} bytes")]
    TooLong,
    #[error("a validity of {0:?} is not possible")]
    Validity(std::time::Duration),
    #[error("key id {0:?} is empty or too long")]
    KeyId(String),
    #[error("cannot sign")]
    Sign(#[source] jsonwebtoken::errors::Error),
}

/// The standard ("registered") JWT claims, as Kuma writes them.
#[derive(Debug, Serialize)]
struct Registered {
    exp: i64,
    nbf: i64,
    iat: i64,
    jti: String,
}

#[derive(Serialize)]
struct Payload<'a, C> {
    #[serde(flatten)]
    private: &'a C,
    #[serde(flatten)]
    registered: Registered,
}

/// A new token, with the details for the audit log.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedToken {
    /// The token. It is a secret.
    pub token: String,
    /// The token's id, by which it can be revoked.
    pub jti: String,
    /// When the token expires.
    pub expires_at: OffsetDateTime,
}

impl fmt::Debug for IssuedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IssuedToken")
            .field("jti", &self.jti)
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

/// Signs a token for `claims` with the key whose id is `key_id`. It is valid from `now` less [`BACKDATE`] to `now` plus `valid_for`, in whole seconds.
///
/// # Errors
/// `valid_for` is below a second or too large, the token would be too long, or signing fails.
pub fn issue<C: TokenClaims>(
    key: &SigningKey,
    key_id: &str,
    claims: &C,
    valid_for: std::time::Duration,
    now: OffsetDateTime,
) -> Result<IssuedToken, TokenIssueError> {
    issue_with_id(key, key_id, claims, valid_for, now, None)
}

/// Like [`issue`], but gives the token the id `jti`. One revocation ends all tokens that share an id.
///
/// # Errors
/// Fails as [`issue`] does.
pub fn issue_with_id<C: TokenClaims>(
    key: &SigningKey,
    key_id: &str,
    claims: &C,
    valid_for: std::time::Duration,
    now: OffsetDateTime,
    jti: Option<String>,
) -> Result<IssuedToken, TokenIssueError> {
    if key_id.is_empty() || key_id.len() > MAX_KEY_ID_BYTES {
        return Err(TokenIssueError::KeyId(key_id.chars().take(32).collect()));
    }
    let life = Duration::try_from(valid_for).ok().filter(|life| *life >= Duration::SECOND);
    let expires_at = life
        .and_then(|life| now.checked_add(life))
        .ok_or(TokenIssueError::Validity(valid_for))?;
    let begin = now.saturating_sub(BACKDATE).unix_timestamp();
    let jti = claims.id().or(jti).unwrap_or_else(|| Uuid::new_v4().to_string());
    let registered = Registered {
        exp: expires_at.unix_timestamp(),
        nbf: begin,
        iat: begin,
        jti: jti.clone(),
    };
    let header = Header {
        kid: Some(key_id.to_owned()),
        ..Header::new(Algorithm::RS256)
    };
    let payload = Payload {
        private: claims,
        registered,
    };
    let token = jsonwebtoken::encode(&header, &payload, &key.encoding_key()).map_err(TokenIssueError::Sign)?;
    if token.len() > MAX_TOKEN_BYTES {
        return Err(TokenIssueError::TooLong);
    }
    Ok(IssuedToken { token, jti, expires_at })
}

/// An accepted token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidatedToken<C> {
    /// The token's claims.
    pub claims: C,
    /// The token's id, by which it can be revoked.
    pub jti: String,
    /// The id of the key that signed the token.
    pub key_id: String,
    /// When the token expires.
    pub expires_at: OffsetDateTime,
}

/// Checks `token` and reads its claims.
///
/// # Errors
/// Returns the first failed check. The order of checks is: format, algorithm, key, signature, time, revocation, kind.
pub fn validate<C: TokenClaims>(
    token: &str,
    keys: &TokenKeySet,
    revoked: &Revocations,
    now: OffsetDateTime,
) -> Result<ValidatedToken<C>, Error> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(Error::TooLong);
    }
    let key_id = key_id(token)?;
    let mut verified = Err(Error::UnknownKey(key_id.clone()));
    for key in keys.with_id(&key_id) {
        verified = verified.or_else(|_| verify(token, key));
    }
    let claims = LowercaseClaims::new(verified?)?;
    let expires_at = expiry(&claims, now)?;
    let jti = claims
        .text("jti")?
        .filter(|jti| !jti.is_empty())
        .ok_or(Error::Malformed("it has no jti"))?
        .to_owned();
    if revoked.contains(&jti) {
        return Err(Error::Revoked { jti });
    }
    Ok(ValidatedToken {
        claims: C::from_claims(&claims)?,
        jti,
        key_id,
        expires_at,
    })
}

/// Returns a problem that can be detected in a token without the signing keys. Use it only to explain why a token was rejected. Never use
/// it to accept a token, because anybody can forge one that passes these checks.
pub fn visible_fault<C: TokenClaims>(token: &str, now: OffsetDateTime) -> Option<Error> {
    let read = || {
        key_id(token)?;
        let payload = token.split('.').nth(1).and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
        let claims = payload.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let claims = LowercaseClaims::new(claims.ok_or(Error::Malformed("payload is not a JSON object"))?)?;
        expiry(&claims, now)?;
        C::from_claims(&claims)
    };
    read().err()
}

/// The unverified claims of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnverifiedClaims {
    pub kind: TokenHolderKind,
    /// The mesh, if it is a dataplane token.
    pub mesh: String,
    /// The token's total lifetime.
    pub life: std::time::Duration,
}

impl UnverifiedClaims {
    /// Reads the claims without verifying them. Returns `None` unless it is a zone or dataplane token.
    pub fn of(token: &str) -> Option<Self> {
        let payload = token.split('.').nth(1).filter(|part| part.len() <= MAX_TOKEN_BYTES)?;
        let claims = LowercaseClaims::new(serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?).ok()?;
        let (begin, end) = (claims.time("iat").ok()?.or(claims.time("nbf").ok()?)?, claims.time("exp").ok()??);
        let kind = match (ZoneClaims::from_claims(&claims), DataplaneClaims::from_claims(&claims)) {
            (Ok(_), _) => TokenHolderKind::Zone,
            (_, Ok(_)) => TokenHolderKind::Dataplane,
            _ => return None,
        };
        Some(Self {
            kind,
            mesh: claims.value("mesh").ok()?,
            life: (end - begin).try_into().ok()?,
        })
    }
}

/// Checks that the token is valid at `now`, and returns its expiry.
fn expiry(claims: &LowercaseClaims, now: OffsetDateTime) -> Result<OffsetDateTime, Error> {
    let (expires, begins) = (claims.time("exp")?, claims.time("nbf")?);
    let issued = claims.time("iat")?;
    let expires_at = expires.ok_or(Error::Malformed("it has no exp"))?;
    if now >= expires_at {
        return Err(Error::Expired(expires_at));
    }
    match begins.max(issued).filter(|begin| now.saturating_add(LEEWAY) < *begin) {
        Some(begin) => Err(Error::NotYetValid(begin)),
        None => Ok(expires_at),
    }
}

/// Header of a token, read before the signature is checked.
#[derive(Deserialize)]
struct RawHeader {
    alg: Option<Value>,
    kid: Option<Value>,
    crit: Option<Value>,
}

/// Checks the token's format and algorithm, and returns its key id.
fn key_id(token: &str) -> Result<String, Error> {
    let mut parts = token.split('.');
    let (Some(header), Some(_), Some(_), None) = (parts.next(), parts.next(), parts.next(), parts.next()) else {
        return Err(Error::Malformed("it does not have three parts"));
    };
    let header = URL_SAFE_NO_PAD
        .decode(header)
        .map_err(|_| Error::Malformed("header is not base64url"))?;
    let header: RawHeader = serde_json::from_slice(&header).map_err(|_| Error::Malformed("header is not JSON"))?;
    match header.alg {
        Some(Value::String(alg)) if alg == "RS256" => {}
        Some(Value::String(alg)) => return Err(Error::BadAlgorithm(alg.chars().take(16).collect())),
        _ => return Err(Error::Malformed("header has no alg")),
    }
    // RFC 7515, 4.1.11: a token with critical extensions that are not understood must be refused.
    if header.crit.is_some() {
        return Err(Error::Malformed("header has critical extensions"));
    }
    match header.kid {
        Some(Value::String(kid)) if !kid.is_empty() && kid.len() <= MAX_KEY_ID_BYTES => Ok(kid),
        Some(_) => Err(Error::Malformed("header has no usable kid")),
        None => Err(Error::Malformed("header has no kid")),
    }
}

/// Whether `key` has signed the token. Nothing else is checked, so never use it to accept a token.
pub fn is_signed_by(token: &str, key: &VerifyingKey) -> bool {
    verify(token, key).is_ok()
}

/// Verifies the signature and returns the payload. The caller checks the times, with its own clock.
fn verify(token: &str, key: &VerifyingKey) -> Result<Map<String, Value>, Error> {
    let mut validation = Validation::new(Algorithm::RS256);
    validation.required_spec_claims.clear();
    (validation.validate_exp, validation.validate_nbf, validation.validate_aud) = (false, false, false);
    let decoded = jsonwebtoken::decode::<Map<String, Value>>(token, &key.decoding_key(), &validation);
    decoded.map(|data| data.claims).map_err(|error| match error.kind() {
        ErrorKind::InvalidSignature => Error::BadSignature,
        ErrorKind::Base64(_) => Error::Malformed("it is not base64url"),
        _ => Error::Malformed("payload is not a JSON object"),
    })
}

/// A token's claims, by lower-case name. Kuma reads claims with Go's JSON decoder, which ignores the case of names.
pub struct LowercaseClaims(BTreeMap<String, Value>);

impl LowercaseClaims {
    fn new(claims: Map<String, Value>) -> Result<Self, Error> {
        let count = claims.len();
        let folded: BTreeMap<_, _> = claims.into_iter().map(|(name, value)| (name.to_lowercase(), value)).collect();
        if folded.len() == count {
            Ok(Self(folded))
        } else {
            Err(Error::Malformed("a claim is there twice"))
        }
    }

    fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Reads a string claim. `null` counts as absent, as in Go.
    fn text(&self, name: &str) -> Result<Option<&str>, Error> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(_) => Err(Error::Malformed("a claim has the wrong type")),
        }
    }

    /// Reads a claim of any type. A missing or `null` claim gives the default value.
    fn value<T: serde::de::DeserializeOwned + Default>(&self, name: &str) -> Result<T, Error> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(T::default()),
            Some(value) => T::deserialize(value).map_err(|_| Error::Malformed("a claim has the wrong type")),
        }
    }

    /// Reads a time claim, which is in seconds since 1970 (RFC 7519, NumericDate). A fraction is dropped.
    fn time(&self, name: &str) -> Result<Option<OffsetDateTime>, Error> {
        const WRONG: Error = Error::Malformed("a time is not a number of seconds");
        let seconds = match self.0.get(name) {
            None | Some(Value::Null) => return Ok(None),
            Some(Value::Number(number)) => match (number.as_i64(), number.as_f64()) {
                (Some(seconds), _) => seconds,
                // The range was checked, so the cast to i64 only cuts off the fraction.
                (None, Some(seconds)) if seconds.abs() < 1e15 => seconds.trunc() as i64,
                _ => return Err(WRONG),
            },
            Some(_) => return Err(WRONG),
        };
        OffsetDateTime::from_unix_timestamp(seconds).map(Some).map_err(|_| WRONG)
    }
}

/// Keys that tokens of one kind (and mesh) may be signed with. A zone's own keys have the same ids as those of the global control plane.
#[derive(Clone, Debug, Default)]
pub struct TokenKeySet(Vec<(String, VerifyingKey)>);

impl TokenKeySet {
    /// Creates an empty set, which accepts no token.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a key, beside any others with the same id.
    pub fn insert(&mut self, key_id: impl Into<String>, key: VerifyingKey) {
        self.0.push((key_id.into(), key));
    }

    /// Returns the first key with that id.
    pub fn get(&self, key_id: &str) -> Option<&VerifyingKey> {
        self.with_id(key_id).next()
    }

    fn with_id<'a>(&'a self, key_id: &str) -> impl Iterator<Item = &'a VerifyingKey> {
        self.0.iter().filter(move |(id, _)| id == key_id).map(|(_, key)| key)
    }

    /// Returns all keys.
    pub fn values(&self) -> impl Iterator<Item = &VerifyingKey> {
        self.0.iter().map(|(_, key)| key)
    }

    /// Whether the set has no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<I: Into<String>> FromIterator<(I, VerifyingKey)> for TokenKeySet {
    fn from_iter<T: IntoIterator<Item = (I, VerifyingKey)>>(keys: T) -> Self {
        Self(keys.into_iter().map(|(id, key)| (id.into(), key)).collect())
    }
}

/// A fact about a signing key. It is an entry of a list of revocations, where Kuma and earlier releases ignore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SigningKeyMarker {
    /// No token is renewed while the key is stored.
    Leaked,
    /// A rotation has removed the key, and a restore must not bring it back.
    Removed,
}

impl SigningKeyMarker {
    fn prefix(self) -> &'static str {
        match self {
            Self::Leaked => "leaked-key:",
            Self::Removed => "removed-key:",
        }
    }

    fn entry(self, key: &VerifyingKey) -> String {
        format!("{}{}", self.prefix(), key.fingerprint())
    }

    fn is_entry(entry: &str) -> bool {
        [Self::Leaked, Self::Removed].iter().any(|mark| entry.starts_with(mark.prefix()))
    }
}

/// Ids of revoked tokens, the identities that those tokens have got, and marks of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocations(BTreeSet<String>);

impl Revocations {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Parses a list in Kuma's format: ids separated by commas. White space around the ids is ignored. A UUID in any spelling also
    /// revokes the token that has it in the usual one.
    pub fn parse(list: &str) -> Self {
        let ids = list.split(',').map(str::trim).filter(|id| !id.is_empty());
        let usual = ids.clone().filter_map(|id| Uuid::try_parse(id).ok()).map(|id| id.to_string());
        Self(ids.map(str::to_owned).chain(usual).collect())
    }

    /// Returns the list in Kuma's format.
    pub fn to_text(&self) -> String {
        Vec::from_iter(self.0.iter().map(String::as_str)).join(",")
    }

    /// Adds a mark for `key`.
    pub fn mark(&mut self, mark: SigningKeyMarker, key: &VerifyingKey) {
        self.0.insert(mark.entry(key));
    }

    /// Whether the list has this mark for `key`.
    pub fn has_mark(&self, mark: SigningKeyMarker, key: &VerifyingKey) -> bool {
        self.0.contains(&mark.entry(key))
    }

    /// Adds the ids of another list.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }

    /// Whether the token with this id is revoked.
    pub fn contains(&self, jti: &str) -> bool {
        self.0.contains(jti)
    }
}
