//! Verifies the ID tokens of an OIDC identity provider against the provider's keys.
//!
//! Source: OpenID Connect Core 1.0, section 3.1.3.7 (what to check of a token); RFC 7517 (sets of keys).
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde::Deserialize;
use serde_json::{Map, Value};
use time::OffsetDateTime;

use super::{Error, LowercaseClaims, MAX_TOKEN_BYTES, expiry};

/// Accepted algorithms, all asymmetric. With a symmetric one, every verifier could also sign.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];

/// The keys that a provider signs with.
#[derive(Clone, Debug, Default)]
pub struct OidcProviderKeys(Vec<Jwk>);

impl OidcProviderKeys {
    /// Reads a JSON Web Key Set. Keys of other kinds, and those for encryption, are left out.
    ///
    /// # Errors
    /// The document is not a JSON Web Key Set.
    pub fn read(document: &[u8]) -> Result<Self, serde_json::Error> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Value>,
        }
        let set: Set = serde_json::from_slice(document)?;
        let keys = set.keys.into_iter().filter_map(|key| serde_json::from_value::<Jwk>(key).ok());
        let signs = |key: &Jwk| !matches!(key.common.public_key_use, Some(PublicKeyUse::Encryption));
        Ok(Self(keys.filter(signs).collect()))
    }

    /// Whether the set has a key that matches the token's key id.
    pub fn know(&self, token: &str) -> bool {
        jsonwebtoken::decode_header(token).is_ok_and(|header| self.of(header.kid.as_deref()).next().is_some())
    }

    /// Returns the keys with this id, or all keys if `id` is `None`.
    fn of(&self, id: Option<&str>) -> impl Iterator<Item = &Jwk> {
        self.0.iter().filter(move |key| id.is_none() || key.common.key_id.as_deref() == id)
    }
}

/// Returns the token's `iss` claim, without verifying anything.
pub fn issuer(token: &str) -> Option<String> {
    let payload = token.split('.').nth(1).filter(|part| part.len() <= MAX_TOKEN_BYTES)?;
    let payload: Map<String, Value> = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?;
    payload.get("iss")?.as_str().map(str::to_owned)
}

/// Verifies that `issuer` made the token for `audience`. Returns its claims and its expiry.
///
/// # Errors
/// Returns the first failed check.
pub fn verify(
    token: &str,
    keys: &OidcProviderKeys,
    issuer: &str,
    audience: &str,
    now: OffsetDateTime,
) -> Result<(Map<String, Value>, OffsetDateTime), Error> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(Error::TooLong);
    }
    let header = jsonwebtoken::decode_header(token).map_err(|_| Error::Malformed("its header cannot be read"))?;
    if !ALGORITHMS.contains(&header.alg) {
        return Err(Error::BadAlgorithm(format!("{:?}", header.alg)));
    }
    let mut validation = Validation::new(header.alg);
    validation.required_spec_claims.clear();
    (validation.validate_exp, validation.validate_nbf, validation.validate_aud) = (false, false, false);
    let decode = |key: &Jwk| {
        let key = DecodingKey::from_jwk(key).ok()?;
        jsonwebtoken::decode::<Map<String, Value>>(token, &key, &validation).ok()
    };
    let claims = keys.of(header.kid.as_deref()).find_map(decode).ok_or(Error::NotOfProvider)?.claims;
    if claims.get("iss").and_then(Value::as_str) != Some(issuer) {
        return Err(Error::NotOfProvider);
    }
    let is_for_us = match claims.get("aud") {
        Some(Value::String(one)) => one == audience,
        Some(Value::Array(several)) => several.iter().any(|one| one == audience),
        _ => false,
    };
    if !is_for_us {
        return Err(Error::Audience(audience.to_owned()));
    }
    let expires_at = expiry(&LowercaseClaims::new(claims.clone())?, now)?;
    Ok((claims, expires_at))
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::{EncodingKey, Header};
    use serde_json::json;

    use super::*;

    const NOW: i64 = 1_800_000_000;

    /// Creates a key pair for a test OIDC provider. Returns the public key as a JSON Web Key Set, and the private signing key.
    fn provider(id: &str) -> (Value, EncodingKey) {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let point = pair.public_key_raw();
        let part = |range: std::ops::Range<usize>| URL_SAFE_NO_PAD.encode(&point[range]);
        let key = json!({"kty": "EC", "crv": "P-256", "use": "sig", "kid": id, "x": part(1..33), "y": part(33..65)});
        (key, EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap())
    }

    fn signed(id: &str, key: &EncodingKey, claims: &Value) -> String {
        let header = Header {
            kid: Some(id.to_owned()),
            ..Header::new(Algorithm::ES256)
        };
        jsonwebtoken::encode(&header, claims, key).unwrap()
    }

    #[test]
    fn only_tokens_signed_by_the_provider_for_us_verify() {
        let ((one, key), (_, other)) = (provider("a"), provider("a"));
        // A set may contain keys of unknown types.
        let keys = OidcProviderKeys::read(
            json!({"keys": [{"kty": "new"}, {"kty": "oct", "k": "AAAA", "kid": "b"}, one]})
                .to_string()
                .as_bytes(),
        )
        .unwrap();
        let now = OffsetDateTime::from_unix_timestamp(NOW).unwrap();
        let check = |token: &str| verify(token, &keys, "https://id", "ursa", now).map(|(claims, _)| claims["sub"].clone());
        let good = json!({"iss": "https://id", "aud": ["x", "ursa"], "sub": "jane", "exp": NOW + 60, "iat": NOW});
        assert_eq!(check(&signed("a", &key, &good)), Ok(json!("jane")));
        assert!(keys.know(&signed("a", &key, &good)) && !keys.know(&signed("new", &key, &good)));
        let with = |field: &str, value: Value| {
            let mut claims = good.clone();
            claims[field] = value;
            check(&signed("a", &key, &claims))
        };
        assert_eq!(check(&signed("a", &other, &good)), Err(Error::NotOfProvider));
        assert_eq!(with("iss", json!("https://else")), Err(Error::NotOfProvider));
        assert_eq!(with("aud", json!("x")), Err(Error::Audience("ursa".into())));
        assert!(matches!(with("exp", json!(NOW)), Err(Error::Expired(_))));
        assert!(matches!(with("exp", Value::Null), Err(Error::Malformed(_))));
        // This token is signed with a symmetric key. Anybody who knows that key could forge such a token.
        let shared = Header {
            kid: Some("b".into()),
            ..Header::new(Algorithm::HS256)
        };
        let forged = jsonwebtoken::encode(&shared, &good, &EncodingKey::from_secret(&[0; 3]).unwrap()).unwrap();
        assert!(matches!(check(&forged), Err(Error::BadAlgorithm(_))));
        assert_eq!(issuer(&forged).as_deref(), Some("https://id"));
        assert_eq!(issuer("x"), None);
    }
}
