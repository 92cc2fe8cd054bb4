//! Authenticates users by the ID token of an OpenID Connect provider. The provider's keys are fetched on the first token, when a token names an
//! unknown key, and periodically.
//!
//! A user becomes an administrator only through one of the configured admin groups. Names and groups that begin with `mesh-system:` are
//! reserved for this control plane, and are not accepted from a provider. An unverified email address gets a prefix, because the user may
//! have entered somebody else's address. The prefix keeps the user from getting the roles of that address.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::HeaderMap;
use parking_lot::{Mutex as Lock, RwLock};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use time::OffsetDateTime;
use tokio::sync::Mutex;
use tracing::{info, warn};
use ursa_backend::ADMIN;
use ursa_pki::token::{self, provider::OidcProviderKeys};
use ursa_runtime::{
    error::ErrorChain,
    lease::Deadline,
    tls,
    web::{self, HttpsFetcher},
};

use super::auth::{AUTHENTICATED, ApiUser, OWN, bearer};

/// How long keys are used before they are fetched again.
const REFRESH: Duration = Duration::from_secs(10 * 60);
/// Minimum interval between requests to the provider, even if tokens name unknown keys.
const PAUSE: Duration = Duration::from_secs(10);
/// Limits the log messages about a missing groups claim. At most this many users are logged between two fetches of the OIDC provider's
/// keys.
const MAX_LOGGED_USERS: usize = 1024;
/// Prefix for an email address that the provider has not verified.
const UNVERIFIED: &str = "unverified:";

/// The settings of an OpenID Connect provider. The names follow kube-apiserver's flags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OidcSettings {
    /// The issuer URL, as in the provider's tokens, such as `https://login.example.com`. A trailing slash is ignored. The keys are discovered through
    /// `/.well-known/openid-configuration` below it.
    pub issuer_url: String,
    /// The OAuth client id. A token is accepted only if it was issued for this client.
    pub client_id: String,
    /// The claim with the user's name. Default `sub`. If the claim is `email` and the token does not say that it is verified, the name gets the prefix
    /// `unverified:`.
    pub username_claim: String,
    /// The claim with the user's groups. Use dots for a nested claim, such as `realm_access.roles`. Default `groups`.
    pub groups_claim: String,
    /// Members of these groups are administrators. Default: none.
    pub admin_groups: Vec<String>,
    /// The CA of the provider's certificate, PEM. Default: those that this machine trusts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<std::path::PathBuf>,
}

impl Default for OidcSettings {
    fn default() -> Self {
        Self {
            issuer_url: String::new(),
            client_id: String::new(),
            username_claim: "sub".into(),
            groups_claim: "groups".into(),
            admin_groups: Vec::new(),
            ca_file: None,
        }
    }
}

/// Why the provider's signing keys could not be fetched.
#[derive(Debug, thiserror::Error)]
enum NoKeys {
    #[error(transparent)]
    Web(#[from] web::Error),
    #[error("{0} does not name any keys")]
    Discovery(String),
    #[error("{at} names the issuer {named:?}: set login.oidc.issuer_url to it, in place of {configured:?}")]
    Issuer { at: String, named: String, configured: String },
    #[error("{0} is not a JSON Web Key Set")]
    Set(String, #[source] serde_json::Error),
}

/// Verifies the ID tokens of one OpenID Connect provider, and caches its keys.
#[derive(Debug)]
pub struct OidcVerifier {
    settings: OidcSettings,
    web: HttpsFetcher,
    keys: RwLock<OidcProviderKeys>,
    /// When the keys may be fetched again. The lock is held during a fetch.
    next: Mutex<Next>,
    /// The users for whom a missing groups claim was logged since the provider's keys were last fetched.
    logged: Lock<BTreeSet<String>>,
}

#[derive(Debug)]
struct Next {
    /// The earliest time at which a token with an unknown signing key may trigger a fetch of the provider's keys.
    early: Deadline,
    regular: Deadline,
}

impl OidcVerifier {
    /// Creates a provider. Its keys are fetched on first use.
    ///
    /// # Errors
    /// `ca_file` cannot be read, or has no certificate.
    pub fn new(settings: OidcSettings) -> Result<Self, tls::Error> {
        let ca = settings.ca_file.as_deref().map(tls::read_pem).transpose()?;
        let trust = tls::public_client_config(ca.as_ref().map(|pem| pem.as_bytes()))?;
        Ok(Self {
            settings,
            web: HttpsFetcher::new(trust),
            keys: RwLock::default(),
            next: Mutex::new(Next {
                early: Deadline::after(Duration::ZERO),
                regular: Deadline::after(Duration::ZERO),
            }),
            logged: Lock::default(),
        })
    }

    /// A provider with preloaded keys, so that tests fetch nothing.
    #[cfg(test)]
    pub(crate) fn knowing(settings: OidcSettings, keys: &Value) -> Self {
        let provider = Self::new(settings).expect("it needs no file");
        *provider.keys.write() = OidcProviderKeys::read(keys.to_string().as_bytes()).expect("a set of keys");
        provider.next.try_lock().expect("nobody asks yet").regular = Deadline::after(REFRESH);
        provider
    }

    pub(crate) fn issued(&self, token: &str) -> bool {
        token::provider::issuer(token).is_some_and(|issuer| self.is_called(&issuer))
    }

    /// Whether `issuer` is this provider. Ignores a trailing slash, which many providers use and configurations often omit.
    fn is_called(&self, issuer: &str) -> bool {
        issuer.trim_end_matches('/') == self.settings.issuer_url.trim_end_matches('/')
    }

    /// Explains a rejected token that comes from another issuer than the configured one. `None` for any other token.
    pub(crate) fn explain(&self, token: &str) -> Option<String> {
        let issuer = token::provider::issuer(token).filter(|issuer| !self.is_called(issuer))?;
        let known = &self.settings.issuer_url;
        Some(format!(
            "the token comes from the issuer {issuer:?}, and login.oidc.issuer_url is {known:?}"
        ))
    }

    /// Fetches the provider's signing keys if the request's token names an unknown key, or if the cached keys are old. During the fetch,
    /// other requests use the cached keys.
    pub(crate) async fn prepare(&self, headers: &HeaderMap) {
        let Some(token) = bearer(headers).filter(|token| self.issued(token)) else {
            return;
        };
        let is_known = self.keys.read().know(token);
        let next = match is_known {
            true => self.next.try_lock().ok(),
            false => Some(self.next.lock().await),
        };
        let Some(mut next) = next else { return };
        let is_due = match is_known {
            true => next.regular.has_passed(),
            // Check the key again. Another request may have fetched it while this one waited for the lock.
            false => next.early.has_passed() && !self.keys.read().know(token),
        };
        if !is_due {
            return;
        }
        next.early = Deadline::after(PAUSE);
        match self.fetch().await {
            Ok(keys) => {
                info!(issuer = self.settings.issuer_url, "fetched the keys of the identity provider");
                *self.keys.write() = keys;
                self.logged.lock().clear();
                next.regular = Deadline::after(REFRESH);
            }
            Err(error) => {
                warn!(issuer = self.settings.issuer_url, error = %ErrorChain(&error), "cannot get the keys of the identity provider");
                next.regular = Deadline::after(PAUSE);
            }
        }
    }

    async fn fetch(&self) -> Result<OidcProviderKeys, NoKeys> {
        let issuer = &self.settings.issuer_url;
        let at = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let about: Value = serde_json::from_slice(&self.web.get(&at).await?).unwrap_or_default();
        let Some(keys) = about["jwks_uri"].as_str() else {
            return Err(NoKeys::Discovery(at));
        };
        let named = about["issuer"].as_str().unwrap_or_default();
        if !self.is_called(named) {
            let (named, configured) = (named.to_owned(), issuer.clone());
            return Err(NoKeys::Issuer { at, named, configured });
        }
        let document = self.web.get(keys).await?;
        OidcProviderKeys::read(&document).map_err(|error| NoKeys::Set(keys.to_owned(), error))
    }

    /// The user that a token of the provider names.
    pub(crate) fn user(&self, token: &str, now: OffsetDateTime) -> Result<ApiUser, token::Error> {
        let settings = &self.settings;
        // The caller has checked that this is the configured issuer, apart from a trailing slash.
        let issuer = token::provider::issuer(token).unwrap_or_default();
        let (claims, _) = token::provider::verify(token, &self.keys.read(), &issuer, &settings.client_id, now)?;
        let user = user(settings, &claims)?;
        if let Some(reason) = without_groups(settings, &claims) {
            let mut logged = self.logged.lock();
            if logged.len() < MAX_LOGGED_USERS && logged.insert(user.name.clone()) {
                info!(user = user.name, reason, "a user has logged in without groups");
            }
        }
        Ok(user)
    }

    /// Returns an explanation if an accepted token lacks the configured groups claim.
    pub(crate) fn missing_groups(&self, token: &str) -> Option<String> {
        let payload = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        without_groups(&self.settings, &serde_json::from_slice(&payload).ok()?)
    }
}

/// Looks up a claim by name, or by a dotted path into nested claims. Names may contain dots themselves, as URLs do.
fn claim<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let within = || {
        let mut dots = path.match_indices('.');
        dots.find_map(|(dot, _)| {
            let (outer, inner) = (path.get(..dot)?, path.get(dot + 1..)?);
            claim(claims.get(outer)?.as_object()?, inner)
        })
    };
    claims.get(path).or_else(within)
}

/// Returns an explanation if `claims` lacks the configured groups claim.
fn without_groups(settings: &OidcSettings, claims: &Map<String, Value>) -> Option<String> {
    let name = &settings.groups_claim;
    if claim(claims, name).is_some() {
        return None;
    }
    // For a user in more than 200 groups, Entra ID sends the claim `_claim_names` or `hasgroups` instead of the groups.
    let is_elsewhere = claims.get("_claim_names").is_some_and(|names| names.get(name).is_some());
    Some(if is_elsewhere || claims.get("hasgroups").is_some() {
        "the user is in more groups than the token has room for: let the provider send only those that are assigned to this application"
            .to_owned()
    } else {
        format!("the token has no claim {name:?}: let the provider send it, or set login.oidc.groups_claim")
    })
}

fn user(settings: &OidcSettings, claims: &Map<String, Value>) -> Result<ApiUser, token::Error> {
    let is_own = |name: &str| name.starts_with(OWN);
    let name = claim(claims, &settings.username_claim).and_then(Value::as_str);
    let name = name.filter(|name| !name.is_empty() && !is_own(name));
    let name = match (settings.username_claim.as_str(), claims.get("email_verified")) {
        // Some providers send `email_verified` as a string.
        ("email", Some(verified)) => name.filter(|_| *verified == true || *verified == "true").map(str::to_owned),
        ("email", None) => name.map(|name| format!("{UNVERIFIED}{name}")),
        _ => name.map(str::to_owned),
    };
    let name = name.ok_or_else(|| token::Error::Nobody(settings.username_claim.clone()))?;
    let given: Vec<&str> = match claim(claims, &settings.groups_claim) {
        Some(Value::String(one)) => vec![one],
        Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    let is_admin = given.iter().any(|group| settings.admin_groups.iter().any(|admin| admin == group));
    let groups = given.into_iter().filter(|group| !is_own(group));
    let ours = is_admin.then_some(ADMIN).into_iter().chain([AUTHENTICATED]);
    Ok(ApiUser {
        name,
        groups: groups.chain(ours).map(str::to_owned).collect(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_configured_oidc_groups_become_administrators() {
        let settings = OidcSettings {
            username_claim: "email".into(),
            admin_groups: vec!["platform".into()],
            ..OidcSettings::default()
        };
        let named = |claims: Value| {
            let user = user(&settings, claims.as_object().unwrap());
            user.map(|user| user.to_string()).map_err(|error| error.to_string())
        };
        assert_eq!(
            named(json!({"email": "jane@example.com", "email_verified": true, "groups": ["shop", "mesh-system:admin"]})).unwrap(),
            "jane@example.com/shop,mesh-system:authenticated"
        );
        assert_eq!(
            named(json!({"email": "joe@example.com", "email_verified": "true", "groups": "platform"})).unwrap(),
            "joe@example.com/platform,mesh-system:admin,mesh-system:authenticated"
        );
        for nobody in [
            json!({"sub": "jane"}),
            json!({"email": "jane@example.com", "email_verified": false}),
            json!({"email": "jane@example.com", "email_verified": "false"}),
            json!({"email": "jane@example.com", "email_verified": null}),
            json!({"email": "mesh-system:admin", "email_verified": true}),
            json!({"email": "mesh-system:admin"}),
        ] {
            assert!(named(nobody.clone()).unwrap_err().contains("email"), "{nobody}");
        }
        // Some identity providers let users edit their own email address. So an unverified address must not match a role binding for
        // jane@example.com.
        assert_eq!(
            named(json!({"email": "jane@example.com", "groups": "platform"})).unwrap(),
            "unverified:jane@example.com/platform,mesh-system:admin,mesh-system:authenticated"
        );
    }

    #[test]
    fn claim_is_found_by_name_or_nested_path() {
        let claims = json!({"a.b": 1, "a": {"b": 2, "c.d": {"e": 3}}, "https://example.com/groups": 4, "text": "t"});
        let found = |path: &str| claim(claims.as_object().unwrap(), path).and_then(Value::as_u64);
        for (path, want) in [
            ("a.b", Some(1)),
            ("a.c.d.e", Some(3)),
            ("https://example.com/groups", Some(4)),
            ("a.x", None),
            ("text.t", None),
            ("", None),
            (".", None),
        ] {
            assert_eq!(found(path), want, "{path}");
        }
    }

    #[test]
    fn token_of_another_issuer_is_refused_with_both_addresses() {
        let settings = OidcSettings {
            issuer_url: "https://a.example/".into(),
            ..OidcSettings::default()
        };
        let provider = OidcVerifier::new(settings).unwrap();
        let token = |issuer: &str| format!("x.{}.x", URL_SAFE_NO_PAD.encode(json!({ "iss": issuer }).to_string()));
        let why = provider.explain(&token("https://b.example")).unwrap();
        assert!(why.contains("https://b.example") && why.contains("https://a.example/"), "{why}");
        assert_eq!(provider.explain(&token("https://a.example")), None);
        assert_eq!(provider.explain("x"), None);
    }

    #[test]
    fn missing_groups_claim_is_explained() {
        let settings = OidcSettings {
            groups_claim: "realm_access.roles".into(),
            ..OidcSettings::default()
        };
        let reason = |settings: &OidcSettings, claims: Value| without_groups(settings, claims.as_object().unwrap()).unwrap_or_default();
        assert_eq!(reason(&settings, json!({"realm_access": {"roles": []}})), "");
        assert!(reason(&settings, json!({"groups": ["a"]})).contains("realm_access.roles"));
        for overage in [json!({"_claim_names": {"groups": "src1"}}), json!({"hasgroups": true})] {
            assert!(reason(&OidcSettings::default(), overage).contains("more groups than the token has room for"));
        }
    }
}
