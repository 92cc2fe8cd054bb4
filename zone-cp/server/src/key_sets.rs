//! Fetches the keys of the token issuers that MeshJWT policies name by URL, so that proxies need no
//! connection to an issuer. It also fetches the discovery documents of the issuers that browsers
//! log in to.
//!
//! A key set is kept until a newer one is fetched, and is saved to a file to survive a restart. So users are not locked out when an issuer
//! is unreachable. The same keys are always serialized to the same text, because any change of that text makes the proxies close
//! connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt,
    future::{self, BoxFuture},
    stream,
};
use serde_json::{Value, json};
use tokio::time::Instant;
use tracing::warn;
use ursa_model::{
    Kind,
    kind::mesh_jwt::{self, ClientAuth, DISCOVERY, JwtConf, LoginEndpoints},
};
use ursa_runtime::{error::ErrorChain, fs, lease::Deadline, tls, web::HttpsFetcher};
use ursa_zone_world::{external_sources::JwksByUrl, world::ZoneSnapshot};

/// Polling interval. It is short because some issuers (Keycloak) sign with a new key immediately,
/// and those tokens get 401 until the key is fetched. Polling is needed because Envoy does not
/// report unknown keys. Each document has only a few KiB.
const REFRESH: Duration = Duration::from_secs(10);
/// How long fetches may fail before this is reported, if the issuer's keys were fetched before.
const REPORT_FAILURE_AFTER: Duration = Duration::from_secs(5 * 60);
const AT_ONCE: usize = 8;
/// Maximum number of key set and discovery URLs to fetch. URLs beyond this limit get no keys, and this is reported for the affected
/// proxies.
const MAX_ADDRESSES: usize = 1_000;
const MAX_FILE: u64 = 64 << 20;

/// Fetches the document at a URL.
pub type FetchUrlFn = Arc<dyn Fn(String) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

type Round = Vec<(String, Result<String, String>)>;

/// Why a URL cannot be fetched, and when the failures began.
struct Failure {
    why: String,
    since: Instant,
}

/// Polls the key sets and discovery documents that MeshJWT policies name.
pub struct JwksFetcher {
    fetch: FetchUrlFn,
    file: Option<PathBuf>,
    wanted: BTreeSet<String>,
    sets: Arc<JwksByUrl>,
    /// The last error for each URL that cannot be fetched.
    failures: BTreeMap<String, Failure>,
    /// The value of [`JwksFetcher::problems`] after the last round of fetches.
    told: Vec<String>,
    /// The URLs that were fetched at least once since they were added.
    tried: BTreeSet<String>,
    due: Deadline,
    /// The round of fetches in progress. It continues even if [`JwksFetcher::changed`] is cancelled.
    running: Option<BoxFuture<'static, Round>>,
}

/// Returns a [`FetchUrlFn`] that uses HTTPS and the CAs that this machine trusts.
pub fn by_https() -> FetchUrlFn {
    let web = tls::public_client_config(None)
        .map(HttpsFetcher::new)
        .map_err(|error| ErrorChain(&error).to_string());
    Arc::new(move |address| {
        let web = web.clone();
        Box::pin(async move {
            let document = web?.get(&address).await.map_err(|error| error.to_string())?;
            String::from_utf8(document.to_vec()).map_err(|_| format!("{address} gives no text"))
        })
    })
}

impl JwksFetcher {
    /// Creates a fetcher that keeps the fetched keys in `file`.
    pub fn new(fetch: FetchUrlFn, file: Option<PathBuf>) -> Self {
        let kept = file.as_deref().and_then(|file| fs::read_bounded(file, MAX_FILE).ok());
        Self {
            fetch,
            file,
            wanted: BTreeSet::new(),
            sets: kept.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default(),
            failures: BTreeMap::new(),
            told: Vec::new(),
            tried: BTreeSet::new(),
            due: Deadline::after(REFRESH),
            running: None,
        }
    }

    /// Returns the current key sets.
    pub fn sets(&self) -> Arc<JwksByUrl> {
        self.sets.clone()
    }

    /// Updates the set of URLs to fetch from the policies in a `ZoneSnapshot`.
    pub fn want(&mut self, world: &ZoneSnapshot) {
        let policies = world.meshes.values().flat_map(|mesh| mesh.policies.of(Kind::MeshJWT));
        let confs = policies.flat_map(|policy| &policy.rules).filter_map(|rule| {
            let conf = serde_json::from_value::<JwtConf>(rule.conf.as_ref().clone());
            conf.ok()
        });
        let wanted = confs.flat_map(|conf| conf.uris().collect::<Vec<_>>());
        self.wanted = wanted.collect::<BTreeSet<_>>().into_iter().take(MAX_ADDRESSES).collect();
        self.tried.retain(|address| self.wanted.contains(address));
        self.failures.retain(|address, _| self.wanted.contains(address));
    }

    /// Returns a message for each URL that cannot be fetched.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let lasting = self
            .failures
            .iter()
            .filter(|(address, failure)| !self.sets.contains_key(*address) || failure.since.elapsed() >= REPORT_FAILURE_AFTER);
        lasting.map(|(_, failure)| format!("the keys of a MeshJWT cannot be fetched: {}", failure.why))
    }

    /// Waits until [`JwksFetcher::sets`] or [`JwksFetcher::problems`] changes. Never completes if no policy
    /// names a URL. Cancel-safe.
    pub async fn changed(&mut self) {
        loop {
            let running = match &mut self.running {
                Some(running) => running,
                None if self.wanted.is_empty() => return future::pending().await,
                None => {
                    let mut new: Vec<String> = self.wanted.difference(&self.tried).cloned().collect();
                    if new.is_empty() {
                        self.due.passed().await;
                        new = self.wanted.iter().cloned().collect();
                    }
                    let fetch = self.fetch.clone();
                    let one = move |address: String| {
                        let document = fetch(address.clone());
                        let check = if address.ends_with(DISCOVERY) { endpoints } else { checked };
                        async move { (address, document.await.and_then(check)) }
                    };
                    self.running
                        .insert(Box::pin(stream::iter(new).map(one).buffer_unordered(AT_ONCE).collect()))
                }
            };
            let round = running.await;
            self.running = None;
            if self.take(round) {
                return;
            }
        }
    }

    fn take(&mut self, round: Round) -> bool {
        let mut sets = self.sets.as_ref().clone();
        sets.retain(|address, _| self.wanted.contains(address));
        for (address, found) in round {
            match found {
                Ok(keys) => {
                    self.failures.remove(&address);
                    if sets.get(&address).is_none_or(|known| **known != *keys) {
                        sets.insert(address.clone(), keys.into());
                    }
                }
                Err(why) => {
                    let since = self.failures.get(&address).map_or_else(Instant::now, |failure| failure.since);
                    self.failures.insert(address.clone(), Failure { why, since });
                }
            }
            self.tried.insert(address);
        }
        self.due = Deadline::after(REFRESH);
        let changed = sets != *self.sets;
        if changed {
            self.sets = Arc::new(sets);
            self.keep();
        }
        let told: Vec<String> = self.problems().collect();
        let is_news = told != self.told;
        self.told = told;
        changed || is_news
    }

    fn keep(&self) {
        let Some(file) = &self.file else { return };
        let document = serde_json::to_vec(self.sets.as_ref()).unwrap_or_default();
        if let Err(error) = fs::write_atomic(file, &document, 0o600) {
            warn!(file = %file.display(), %error, "cannot cache the issuers' keys: they are fetched again after a restart");
        }
    }
}

/// Reduces a discovery document to what a login needs: the endpoints, and whether the client must use Basic authentication.
fn endpoints(document: String) -> Result<String, String> {
    let found = LoginEndpoints::discovered(&document).ok_or("the issuer's discovery document has no endpoints that begin with https://")?;
    let mut read =
        json!({"authorization_endpoint": found.authorization, "token_endpoint": found.token, "end_session_endpoint": found.end_session});
    if ClientAuth::discovered(&document) == ClientAuth::Basic {
        read["token_endpoint_auth_methods_supported"] = json!(["client_secret_basic"]);
    }
    Ok(read.to_string())
}

/// Validates a key set, sorts its keys, and keeps only the fields that Envoy reads. Source: Envoy,
/// `source/common/jwt/jwks.cc`.
fn checked(document: String) -> Result<String, String> {
    const READ: [&str; 8] = ["kty", "kid", "alg", "crv", "x", "y", "n", "e"];
    if !mesh_jwt::has_key(&document) {
        return Err("the answer is not a key set that Envoy can use".to_owned());
    }
    let set: Value = serde_json::from_str(&document).map_err(|error| error.to_string())?;
    let read = |key: &Value| {
        READ.iter()
            .filter_map(|field| Some((*field, key.get(field)?.clone())))
            .collect::<Value>()
    };
    let mut keys: Vec<Value> = set["keys"].as_array().into_iter().flatten().map(read).collect();
    keys.sort_by_cached_key(Value::to_string);
    keys.dedup();
    Ok(json!({ "keys": keys }).to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use ursa_runtime::lease::within;

    use super::*;

    #[test]
    fn discovery_document_keeps_its_method_of_client_authentication() {
        for (methods, wanted) in [
            (json!(["client_secret_basic", "none"]), ClientAuth::Basic),
            (json!(["client_secret_basic", "client_secret_post"]), ClientAuth::Post),
        ] {
            let document = json!({"authorization_endpoint": "https://a/a", "token_endpoint": "https://a/t", "token_endpoint_auth_methods_supported": methods});
            assert_eq!(ClientAuth::discovered(&endpoints(document.to_string()).unwrap()), wanted);
        }
    }

    #[test]
    fn equivalent_key_sets_normalize_to_the_same_text() {
        let first =
            r#"{"keys": [{"kid": "a", "kty": "RSA", "n": "uw", "e": "AQAB", "use": "sig"}, {"kty": "OKP", "crv": "Ed25519", "x": "A"}]}"#;
        let other =
            r#"{"keys": [{"x": "A", "crv": "Ed25519", "kty": "OKP"}, {"kty": "RSA", "n": "uw", "e": "AQAB", "kid": "a", "x5t": "b"}]}"#;
        assert_eq!(checked(first.to_owned()), checked(other.to_owned()));
        assert_ne!(checked(first.to_owned()), checked(first.replace("uw", "uv")));
        assert!(checked(first.to_owned()).unwrap().contains("AQAB"));
    }

    #[tokio::test(start_paused = true)]
    async fn rotated_key_is_fetched_within_seconds() {
        let asked = Arc::new(std::sync::atomic::AtomicU32::new(0));
        let count = asked.clone();
        let fetch: FetchUrlFn = Arc::new(move |_| {
            let key = if count.fetch_add(1, Ordering::Relaxed) < 3 { "old" } else { "new" };
            let keys = json!({"keys": [{"kty": "RSA", "n": "uw", "e": "AQAB", "kid": key}]});
            Box::pin(future::ready(Ok(keys.to_string())))
        });
        let mut fetcher = JwksFetcher::new(fetch, None);
        fetcher.wanted = ["https://good/keys".to_owned()].into();
        fetcher.changed().await;
        assert!(within(Duration::from_secs(31), fetcher.changed()).await.is_ok());
        assert!(fetcher.sets()["https://good/keys"].contains("new"));
        assert_eq!(asked.load(Ordering::Relaxed), 4, "and only then is anybody woken");
    }

    #[tokio::test(start_paused = true)]
    async fn cached_keys_survive_an_issuer_outage_and_a_restart() {
        static AWAY: AtomicBool = AtomicBool::new(false);
        let fetch: FetchUrlFn = Arc::new(|address| {
            let answer = match (AWAY.load(Ordering::Relaxed), address.as_str()) {
                (false, "https://good/keys") => Ok(r#"{"keys": [{"kty": "RSA", "n": "uw", "e": "AQAB"}]}"#.to_owned()),
                (false, _) => Ok("<html>".to_owned()),
                (true, _) => Err("away".to_owned()),
            };
            Box::pin(future::ready(answer))
        });
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("keys.json");
        let mut fetcher = JwksFetcher::new(fetch.clone(), Some(file.clone()));
        assert!(within(REFRESH * 3, fetcher.changed()).await.is_err(), "nobody wants anything");
        fetcher.wanted = ["https://good/keys", "https://bad/keys"].map(str::to_owned).into();
        fetcher.changed().await;
        assert_eq!(fetcher.sets().keys().collect::<Vec<_>>(), ["https://good/keys"]);
        assert!(fetcher.problems().any(|problem| problem.contains("not a key set")));
        AWAY.store(true, Ordering::Relaxed);
        fetcher.changed().await;
        let told = |fetcher: &JwksFetcher| (fetcher.sets().len(), fetcher.problems().count());
        assert_eq!(told(&fetcher), (1, 1), "the one whose keys are known may be back soon");
        fetcher.changed().await;
        assert_eq!(told(&fetcher), (1, 2));
        assert_eq!(*JwksFetcher::new(fetch, Some(file)).sets(), *fetcher.sets());
    }
}
