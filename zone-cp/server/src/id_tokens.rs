//! Gets ID tokens for Google Cloud Run functions. The control plane signs an assertion with the
//! service account's key and exchanges it for a token, because Envoy cannot do that. Egresses get
//! the token as a secret.
//!
//! Invariant: a token is kept until it is replaced or expires, even if the account's key changes.
//! Source: <https://cloud.google.com/iam/docs/create-short-lived-credentials-direct>, and
//! `IDTokenCredentials` in Google's `google-auth` library.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{
    StreamExt,
    future::{self, BoxFuture},
    stream::FuturesUnordered,
};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use time::OffsetDateTime;
use ursa_model::{
    ResourceKey,
    kind::function::{CloudFunction, CloudProvider},
};
use ursa_runtime::{Backoff, error::ErrorChain, lease::Deadline, tls, web::HttpsFetcher};
use ursa_zone_world::{
    external_sources::{IdTokens, SecretText},
    world::{CloudCredentials, ServiceAccount, ZoneSnapshot},
};

/// Lifetime of Google's ID tokens: one hour.
const LIFE: Duration = Duration::from_secs(3600);
/// Interval between token renewals. A token lasts an hour, so calls keep working for at least 45 minutes if this control plane or Google is
/// down.
const RENEWAL: Duration = Duration::from_secs(15 * 60);
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Maximum length of a refusal's reason, in characters.
const MAX_REASON: usize = 200;

/// Posts a form to a URL, and returns the response body whatever its status.
pub type PostFormFn = Arc<dyn Fn(String, String) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// Returns a [`PostFormFn`] that uses HTTPS and the CAs that this machine trusts.
pub fn by_https() -> PostFormFn {
    Arc::new(|address, form| {
        Box::pin(async move {
            let web = HttpsFetcher::new(tls::public_client_config(None).map_err(|error| ErrorChain(&error).to_string())?);
            let (_, answer) = web.post_form(&address, form).await.map_err(|error| error.to_string())?;
            Ok(String::from_utf8_lossy(&answer).into_owned())
        })
    })
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Request {
    account: ServiceAccount,
    audience: String,
}

struct Service {
    request: Request,
    /// When to request the next token. It is `None` while a request is running.
    due: Option<Deadline>,
    backoff: Backoff,
    /// When the token expires.
    ends: Option<Deadline>,
    failure: Option<String>,
}

type Answer = (ResourceKey, Request, Result<SecretText, String>);

/// Keeps a valid ID token for each MeshExternalService that is a Google Cloud Run function.
pub struct IdTokenRenewer {
    post: PostFormFn,
    services: BTreeMap<ResourceKey, Service>,
    tokens: Arc<IdTokens>,
    running: FuturesUnordered<BoxFuture<'static, Answer>>,
}

impl IdTokenRenewer {
    pub fn new(post: PostFormFn) -> Self {
        Self {
            post,
            services: BTreeMap::new(),
            tokens: Arc::default(),
            running: FuturesUnordered::new(),
        }
    }

    pub fn tokens(&self) -> Arc<IdTokens> {
        self.tokens.clone()
    }

    /// Returns a message for each token that cannot be renewed.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.services
            .iter()
            .filter_map(|(key, service)| Some(format!("{key} gets no new token: {}", service.failure.as_ref()?)))
    }

    /// Updates the set of Cloud Run functions that need tokens from a `ZoneSnapshot`. A zone without an egress needs no tokens.
    pub fn want(&mut self, world: &ZoneSnapshot) {
        let mut wanted = BTreeMap::new();
        for mesh in world.meshes.values().filter(|mesh| !mesh.egresses.proxies.is_empty()) {
            for (name, material) in mesh.materials.iter() {
                if let Some(CloudCredentials::Google(account)) = material.as_ref().ok().and_then(|material| material.credentials.as_ref())
                    && let Some(service) = mesh.external_services.get(name)
                    && let Some(Ok(CloudFunction {
                        cloud: CloudProvider::Google { audience },
                        ..
                    })) = service.spec.function()
                {
                    let account = account.clone();
                    wanted.insert(service.resource.key.clone(), Request { account, audience });
                }
            }
        }
        self.follow(wanted);
    }

    fn follow(&mut self, wanted: BTreeMap<ResourceKey, Request>) {
        self.services.retain(|key, _| wanted.contains_key(key));
        if self.tokens.keys().any(|key| !wanted.contains_key(key)) {
            Arc::make_mut(&mut self.tokens).retain(|key, _| wanted.contains_key(key));
        }
        for (key, request) in wanted {
            if self.services.get(&key).is_some_and(|known| known.request == request) {
                continue;
            }
            let service = Service {
                request,
                due: Some(Deadline::after(Duration::ZERO)),
                backoff: Backoff::new(RETRY.0, RETRY.1),
                ends: self.services.remove(&key).and_then(|known| known.ends),
                failure: None,
            };
            self.services.insert(key, service);
        }
    }

    /// Waits until Google responds to a request for an ID token. Never completes if no Cloud Run function needs a token. Cancel-safe.
    pub async fn changed(&mut self) {
        loop {
            for (key, service) in &mut self.services {
                if service.due.take_if(|due| due.has_passed()).is_some() {
                    let (post, key, request) = (self.post.clone(), key.clone(), service.request.clone());
                    self.running.push(Box::pin(async move {
                        let token = exchange(&post, &request).await;
                        (key, request, token)
                    }));
                }
            }
            let waiting = self.services.values().filter_map(|service| service.due.as_ref());
            let mut due: FuturesUnordered<_> = waiting.map(Deadline::passed).collect();
            let answer = tokio::select! {
                biased;
                Some(answer) = self.running.next() => Some(answer),
                Some(()) = due.next() => None,
                else => future::pending().await,
            };
            drop(due);
            if let Some(answer) = answer {
                return self.take(answer);
            }
        }
    }

    fn take(&mut self, (key, request, token): Answer) {
        let Some(service) = self.services.get_mut(&key).filter(|service| service.request == request) else {
            return;
        };
        service.failure = token.as_ref().err().cloned();
        if token.is_ok() {
            service.backoff.reset();
            (service.due, service.ends) = (Some(Deadline::after(RENEWAL)), Some(Deadline::after(LIFE)));
        } else {
            service.due = Some(Deadline::after(service.backoff.next_delay()));
            if service.ends.as_ref().is_some_and(|ends| !ends.has_passed()) {
                return;
            }
        }
        if self.tokens.get(&key) != Some(&token) {
            Arc::make_mut(&mut self.tokens).insert(key, token);
        }
    }
}

async fn exchange(post: &PostFormFn, request: &Request) -> Result<SecretText, String> {
    let form = form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer")
        .append_pair("assertion", &assertion(request)?)
        .finish();
    let address = &request.account.token_url;
    let answer: Value = serde_json::from_str(&post(address.clone(), form).await?).unwrap_or_default();
    let text = |field: &str| answer.get(field).and_then(Value::as_str);
    if let Some(token) = text("id_token").filter(|token| token.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Ok(SecretText::new(token));
    }
    let reason: String = text("error_description")
        .or(text("error"))
        .unwrap_or("no reason")
        .chars()
        .take(MAX_REASON)
        .collect();
    Err(format!("{address} gives no token to {}: {reason}", request.account.email))
}

fn assertion(Request { account, audience }: &Request) -> Result<String, String> {
    let unusable = |_| format!("the private_key of {} is not an RSA key in PEM", account.email);
    let key = EncodingKey::from_rsa_pem(account.key_pem.expose().as_bytes()).map_err(unusable)?;
    let header = Header {
        kid: account.key_id.clone(),
        ..Header::new(Algorithm::RS256)
    };
    let now = OffsetDateTime::now_utc();
    let (begins, ends) = (now.unix_timestamp(), (now + LIFE).unix_timestamp());
    let claims = json!({"iss": account.email, "aud": account.token_url, "target_audience": audience, "iat": begins, "exp": ends});
    jsonwebtoken::encode(&header, &claims, &key).map_err(unusable)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use jsonwebtoken::{DecodingKey, Validation};
    use tokio::time::Instant;
    use ursa_model::Kind;
    use ursa_pki::token::SigningKey;

    use super::*;

    const URL: &str = "https://oauth2.test/token";

    /// A mock of Google that checks the assertion with the account's public key, and numbers its tokens.
    fn google(key: &SigningKey, is_away: Arc<AtomicBool>) -> PostFormFn {
        let (public, count) = (DecodingKey::from_rsa_pem(key.public_pem().as_bytes()).unwrap(), AtomicU32::new(0));
        Arc::new(move |_, form| {
            let form: BTreeMap<_, _> = form_urlencoded::parse(form.as_bytes()).into_owned().collect();
            assert_eq!(form["grant_type"], "urn:ietf:params:oauth:grant-type:jwt-bearer");
            let mut validation = Validation::new(Algorithm::RS256);
            validation.set_audience(&[URL]);
            let answer = match jsonwebtoken::decode::<Value>(&form["assertion"], &public, &validation) {
                _ if is_away.load(Ordering::Relaxed) => Err("away".to_owned()),
                Ok(checked) => {
                    let audience = checked.claims["target_audience"].as_str().unwrap();
                    Ok(json!({"id_token": format!("{audience}#{}", count.fetch_add(1, Ordering::Relaxed))}))
                }
                Err(_) => Ok(json!({"error": "invalid_grant", "error_description": "Invalid JWT Signature."})),
            };
            Box::pin(future::ready(answer.map(|answer| answer.to_string())))
        })
    }

    #[tokio::test(start_paused = true)]
    async fn id_token_is_renewed_early_and_kept_until_it_expires() {
        let (key, is_away) = (SigningKey::generate().unwrap(), Arc::new(AtomicBool::new(false)));
        let service = ResourceKey::new(Kind::MeshExternalService, "default", "run").unwrap();
        let wanted = |key: &SigningKey| {
            let account = ServiceAccount {
                email: "egress@shop.test".into(),
                key_id: None,
                key_pem: SecretText::new(&key.private_pem()),
                token_url: URL.into(),
            };
            let audience = "https://run.test".into();
            BTreeMap::from([(service.clone(), Request { account, audience })])
        };
        let token = |renewer: &IdTokenRenewer| renewer.tokens()[&service].clone().map(|token| token.expose().to_owned());
        let mut renewer = IdTokenRenewer::new(google(&key, is_away.clone()));
        renewer.follow(wanted(&key));
        renewer.changed().await;
        assert_eq!(token(&renewer), Ok("https://run.test#0".into()));
        let begun = Instant::now();
        renewer.changed().await;
        assert_eq!(token(&renewer), Ok("https://run.test#1".into()));
        assert!(begun.elapsed() < LIFE / 2);

        renewer.follow(wanted(&SigningKey::generate().unwrap()));
        renewer.changed().await;
        assert_eq!(token(&renewer), Ok("https://run.test#1".into()), "a wrong key takes no token away");
        assert!(renewer.problems().any(|problem| problem.ends_with("Invalid JWT Signature.")));

        is_away.store(true, Ordering::Relaxed);
        while token(&renewer).is_ok() {
            renewer.changed().await;
        }
        assert!(begun.elapsed() >= RENEWAL + LIFE);
        is_away.store(false, Ordering::Relaxed);
        renewer.follow(wanted(&key));
        renewer.changed().await;
        assert_eq!((token(&renewer), renewer.problems().count()), (Ok("https://run.test#2".into()), 0));
    }
}
