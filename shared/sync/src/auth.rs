//! Authenticates zones: checks a zone token with the signing keys in the store.
//!
//! The check takes the newest view and a token, and either accepts the zone or returns the reason why not. A token names exactly one zone. A token
//! without a scope counts as having the scope `cp`.
//!
//! Source: Kuma, `pkg/core/tokens/validator.go` and `pkg/tokens/builtin/zone`. Which secrets hold keys and revocations is decided in
//! [`ursa_pki::token::stored`].

use std::sync::Arc;

use time::OffsetDateTime;
use tokio::sync::watch;
use ursa_model::{Kind, Resource, ZoneName, kind::secret::Secret};
pub use ursa_pki::token::stored::ZONE_KEY_PREFIX as SIGNING_KEY_PREFIX;
use ursa_pki::token::{SecretsVersion, TokenSecretFamily, TokenVerifier, VerifierCache, ZoneClaims};
use ursa_state::StoreView;

use crate::ports::{ZoneAuth, ZoneAuthDenied};

/// The scope that a token must include, if it lists any scopes.
const SCOPE: &str = "cp";

/// Checks zone tokens with the keys that are in the store at that moment.
#[derive(Clone, Debug)]
pub struct ZoneTokenAuthenticator {
    views: watch::Receiver<StoreView>,
    required: bool,
    keys: Arc<VerifierCache<ZoneClaims>>,
}

impl ZoneTokenAuthenticator {
    /// Creates an authenticator that requires a token from every zone.
    pub fn required(views: watch::Receiver<StoreView>) -> Self {
        Self {
            views,
            required: true,
            keys: Arc::default(),
        }
    }

    /// Creates an authenticator that also accepts zones without a token, for unmodified Kuma zones that cannot send one. Access to the port
    /// must then be restricted by the network. A token that is sent is still checked.
    pub fn optional(views: watch::Receiver<StoreView>) -> Self {
        Self {
            views,
            required: false,
            keys: Arc::default(),
        }
    }

    /// Returns the verifier for zone tokens, with the signing keys and revocations that `view` contains.
    fn keys(&self, view: &StoreView) -> Arc<TokenVerifier<ZoneClaims>> {
        let family = TokenSecretFamily::zone();
        let secrets = || view.list(Kind::GlobalSecret).filter(|s| family.purpose(s.name()).is_some());
        let version = SecretsVersion {
            history: view.history_id().0,
            revisions: secrets().map(|secret| secret.mod_revision).collect(),
        };
        self.keys.of("", version, || {
            let content = |secret: &Resource| secret.spec::<Secret>().ok().and_then(|s| s.bytes()).unwrap_or_default();
            let known = family.read(secrets().map(|s| (s.name(), content(s))));
            for (secret, error) in &known.unreadable {
                tracing::warn!(secret, %error, "zone tokens signed with this key are refused: it cannot be read");
            }
            known
        })
    }
}

impl ZoneAuth for ZoneTokenAuthenticator {
    fn check(&self, zone: &ZoneName, token: Option<&str>) -> Result<(), ZoneAuthDenied> {
        let Some(token) = token else {
            return if self.required { Err(ZoneAuthDenied::Missing) } else { Ok(()) };
        };
        let view = self.views.borrow().clone();
        let valid = self
            .keys(&view)
            .validate(token, OffsetDateTime::now_utc())
            .map_err(|error| ZoneAuthDenied::Invalid(error.to_string()))?;
        if valid.claims.zone != zone.as_str() {
            return Err(ZoneAuthDenied::OtherZone {
                token_zone: valid.claims.zone.chars().take(64).collect(),
            });
        }
        if !valid.claims.scope.is_empty() && !valid.claims.scope.iter().any(|s| s == SCOPE) {
            return Err(ZoneAuthDenied::Invalid("its scope does not include \"cp\"".into()));
        }
        Ok(())
    }

    fn revoked(&self, token: &str, accepted: OffsetDateTime) -> Option<ZoneAuthDenied> {
        let view = self.views.borrow().clone();
        let error = self.keys(&view).validate(token, accepted).err()?;
        Some(ZoneAuthDenied::Invalid(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::InMemoryResourceStores;
    use std::time::Duration;
    use ursa_model::labels::WritingControlPlane;
    use ursa_pki::token::{SigningKey, issue};
    use ursa_state::ControlPlaneRole;

    #[test]
    fn token_is_checked_with_the_keys_of_the_store() {
        let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
        let put = |name: &str, text: &str| {
            let spec = serde_json::to_value(Secret::of(text.as_bytes())).unwrap();
            memory.put(WritingControlPlane::Global, Kind::GlobalSecret, "", name, spec);
        };
        let key = SigningKey::generate().unwrap();
        put("zone-token-signing-key-2", &key.private_pem());
        put("zone-token-signing-key-broken", "no key");
        let token = |zone: &str, scope: &[&str], kid: &str| {
            let claims = ZoneClaims {
                zone: zone.into(),
                scope: scope.iter().map(|s| (*s).to_owned()).collect(),
            };
            issue(&key, kid, &claims, Duration::from_secs(60), OffsetDateTime::now_utc()).unwrap()
        };
        let auth = ZoneTokenAuthenticator::required(memory.views());
        let east: ZoneName = "east".parse().unwrap();
        let good = token("east", &[], "2");
        assert_eq!(auth.check(&east, Some(&good.token)), Ok(()));
        assert_eq!(auth.check(&east, Some(&token("east", &["ingress", "cp"], "2").token)), Ok(()));
        assert!(matches!(
            auth.check(&east, Some(&token("east", &["ingress"], "2").token)),
            Err(ZoneAuthDenied::Invalid(_))
        ));
        assert!(matches!(
            auth.check(&east, Some(&token("east", &[], "3").token)),
            Err(ZoneAuthDenied::Invalid(_))
        ));
        assert_eq!(
            auth.check(&east, Some(&token("west", &[], "2").token)),
            Err(ZoneAuthDenied::OtherZone { token_zone: "west".into() })
        );
        assert_eq!(auth.check(&east, None), Err(ZoneAuthDenied::Missing));
        let optional = ZoneTokenAuthenticator::optional(memory.views());
        assert_eq!(optional.check(&east, None), Ok(()));
        assert!(optional.check(&east, Some("x")).is_err(), "a token that is sent must be good");
        put("zone-token-revocations", &good.jti);
        assert!(matches!(auth.check(&east, Some(&good.token)), Err(ZoneAuthDenied::Invalid(_))));
    }

    #[test]
    fn keys_are_read_once_until_a_secret_of_theirs_changes() {
        let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
        let put = |name: &str, text: &str| {
            let spec = serde_json::to_value(Secret::of(text.as_bytes())).unwrap();
            memory.put(WritingControlPlane::Global, Kind::GlobalSecret, "", name, spec);
        };
        let (old, new) = (SigningKey::generate().unwrap(), SigningKey::generate().unwrap());
        let name = "zone-token-signing-key-1";
        put(name, &old.private_pem());
        let auth = ZoneTokenAuthenticator::required(memory.views());
        let keys = || auth.keys(&memory.view());
        let first = keys();
        put("another-secret", "x");
        assert!(Arc::ptr_eq(&first, &keys()), "another secret is no reason to read them again");
        assert!(Arc::ptr_eq(&first, &auth.clone().keys(&memory.view())), "clones share them");
        let zone: ZoneName = "east".parse().unwrap();
        let check = |key: &SigningKey| {
            let claims = ZoneClaims {
                zone: "east".into(),
                scope: vec![],
            };
            let token = issue(key, "1", &claims, Duration::from_secs(60), OffsetDateTime::now_utc()).unwrap();
            auth.check(&zone, Some(&token.token)).is_ok()
        };
        assert!(check(&old) && !check(&new));
        put(name, &new.private_pem());
        assert!(!check(&old) && check(&new), "the key was replaced");
        put("zone-token-signing-key-2", &old.private_pem());
        assert!(keys().known().keys.get("2").is_some());
        memory.delete(Kind::GlobalSecret, "", name);
        assert!(!check(&old) && !check(&new), "the key was deleted");
    }
}
