//! Envoy's rate limit service for MeshGlobalRateLimit, served on the ADS port. A proxy calls it
//! with the [`RateLimitParams`] for each limited request, and learns whether the request is allowed.
//!
//! The zone reserves its part of a shared quota from the global control plane in advance ([`stock`]), so a request rarely waits. While the
//! global control plane is unreachable, the zone keeps using its last share of the quota. While the zone control plane is unreachable,
//! Envoy allows all requests and only rarely tries to reach this service ([`ursa_zone_xds::quotas::cluster`]).

use std::{
    collections::HashSet,
    sync::{Arc, atomic::AtomicBool, atomic::Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use time::OffsetDateTime;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tracing::{info, warn};
use ursa_proto::peer::QuotaRequest;
use ursa_runtime::{error::ErrorChain, lease::within};
use ursa_sync::quotas::{MAX_QUOTAS_PER_REQUEST, QuotaGrantor};
use ursa_zone_world::proxy::ProxyId;
use ursa_zone_xds::{
    ingress,
    quotas::{KEY, RateLimitParams},
    rate_limits::{self, RateLimitRequest, RateLimitResponse, RateLimitService},
};

use crate::{connections::ProxyRegistry, dp::ads::DataplaneRegistrar};

pub mod stock;

use stock::{QuotaAllowances, QuotaDecision};

/// Timeout of a quota request to the global control plane. Envoy waits twice as long for this service ([`RATE_LIMIT_TIMEOUT`]).
const GLOBAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of policies with their own metric label. All others share an empty label.
const MAX_COUNTED: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Label {
    policy: String,
    result: &'static str,
}

/// Envoy's rate limit service for MeshGlobalRateLimit. Clones share the state.
#[derive(Clone)]
pub struct RateLimiter {
    inner: Arc<Inner>,
    connections: ProxyRegistry,
}

struct Inner {
    registrar: DataplaneRegistrar,
    /// The client for quotas at the global control plane. It is `None` if the zone has no global.
    global: Option<Arc<dyn QuotaGrantor>>,
    began: Instant,
    stocks: Mutex<QuotaAllowances>,
    /// Notified when the zone must reserve more of some quota from the global control plane.
    needed: Notify,
    /// Notified when a quota request to the global control plane has completed or failed.
    answered: Notify,
    away: AtomicBool,
    requests: Family<Label, Counter>,
    /// The policies that have their own metric label.
    counted: Mutex<HashSet<String>>,
}

/// A guard for a request that waits for quota from the global control plane. If the client disconnects, dropping the guard removes the
/// request from the count of waiting requests.
struct Waiting<'a> {
    limiter: &'a Inner,
    quota: Option<&'a str>,
}

impl Waiting<'_> {
    /// Disables the guard's cleanup on drop. Call it when the request has stopped waiting, because the quota request to the global control
    /// plane has completed.
    fn ends(mut self) {
        self.quota = None;
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(quota) = self.quota {
            self.limiter.stocks.lock().gives_up(quota);
        }
    }
}

impl RateLimiter {
    pub fn new(registrar: DataplaneRegistrar, global: Option<Arc<dyn QuotaGrantor>>) -> Self {
        let stocks = Mutex::new(QuotaAllowances::new(global.is_some()));
        Self {
            connections: ProxyRegistry::default(),
            inner: Arc::new(Inner {
                registrar,
                global,
                began: Instant::now(),
                stocks,
                needed: Notify::new(),
                answered: Notify::new(),
                away: AtomicBool::new(false),
                requests: Family::default(),
                counted: Mutex::default(),
            }),
        }
    }

    /// Makes the service also answer the [`ingress`] questions of these proxies.
    #[must_use]
    pub fn for_ingresses(self, connections: ProxyRegistry) -> Self {
        Self { connections, ..self }
    }

    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "global_rate_limit_requests",
            "Requests to which a MeshGlobalRateLimit applies: allowed, limited, or shadow if they were only counted",
            self.inner.requests.clone(),
        );
    }

    /// Reserves the quota that proxies will soon need from the global control plane. Runs until cancelled.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some(global) = self.inner.global.clone() else {
                return cancel.cancelled().await;
            };
            loop {
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    () = self.inner.needed.notified() => {}
                }
                let (names, asks) = self.inner.stocks.lock().asks(self.inner.now(), MAX_QUOTAS_PER_REQUEST);
                if asks.is_empty() {
                    continue;
                }
                let request = QuotaRequest {
                    zone: String::new(),
                    asks: asks.clone(),
                };
                let answer = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    answer = within(GLOBAL_TIMEOUT, global.take(request)) => answer,
                };
                let why = match answer {
                    Ok(Ok(answer)) => {
                        self.inner.stocks.lock().answered(self.inner.now(), &names, &asks, &answer.grants);
                        None
                    }
                    Ok(Err(status)) => Some(status.message().to_owned()),
                    Err(late) => Some(late.to_string()),
                };
                self.inner.reached(why);
                self.inner.answered.notify_waiters();
            }
        })
    }
}

impl Inner {
    /// Returns the milliseconds since this limiter was created.
    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records whether the global control plane responded to a quota request. `why` is the error if it did not.
    fn reached(&self, why: Option<String>) {
        let was_away = self.away.swap(why.is_some(), Ordering::Relaxed);
        match why {
            Some(why) => {
                self.stocks.lock().unanswered(self.now());
                if !was_away {
                    warn!(
                        why,
                        "the global control plane does not respond to rate limit requests: this zone keeps its last share"
                    );
                }
            }
            None if was_away => info!("the global control plane responds to rate limit requests again"),
            None => {}
        }
    }

    /// Whether a request may pass.
    async fn decide(&self, mesh: &str, terms: &RateLimitParams) -> Result<QuotaDecision, Status> {
        let quota = terms.quota(mesh);
        let mut waiting: Option<Waiting<'_>> = None;
        loop {
            let answered = self.answered.notified();
            tokio::pin!(answered);
            answered.as_mut().enable();
            let has_waited = waiting.take().map(Waiting::ends).is_some();
            let (verdict, is_needed) = {
                let mut stocks = self.stocks.lock();
                let verdict = stocks.take(self.now(), &quota, terms, has_waited);
                (verdict, stocks.is_any_short())
            };
            if is_needed {
                self.needed.notify_one();
            }
            match verdict {
                Ok(QuotaDecision::Wait) => {
                    waiting = Some(Waiting {
                        limiter: self,
                        quota: Some(&quota),
                    });
                    answered.await;
                }
                Ok(verdict) => return Ok(verdict),
                Err(full) => return Err(Status::resource_exhausted(full.to_string())),
            }
        }
    }

    fn count(&self, policy: String, result: &'static str) {
        let mut counted = self.counted.lock();
        let is_counted = counted.contains(&policy) || (counted.len() < MAX_COUNTED && counted.insert(policy.clone()));
        drop(counted);
        let policy = if is_counted { policy } else { String::new() };
        self.requests.get_or_create(&Label { policy, result }).inc();
    }

    /// Checks that the caller is a proxy of the mesh.
    fn check(&self, mesh: &str, token: Option<&str>) -> Result<(), Status> {
        let anyone = ProxyId::new(mesh, "");
        self.registrar
            .tokens
            .is_of_mesh(&anyone, token, OffsetDateTime::now_utc())
            .map_err(|denied| Status::unauthenticated(ErrorChain(&denied).to_string()))
    }
}

#[tonic::async_trait]
impl RateLimitService for RateLimiter {
    async fn should_rate_limit(&self, request: Request<RateLimitRequest>) -> Result<Response<RateLimitResponse>, Status> {
        let token = request.metadata().get("authorization").and_then(|token| token.to_str().ok());
        let question = request.get_ref();
        self.inner.check(&question.domain, token)?;
        if let [Some(name), Some(instance), Some(sni)] = ingress::KEYS.map(|key| rate_limits::told(question, key)?.pop()) {
            let cluster = self
                .connections
                .cluster_for(&ProxyId::new(&question.domain, name), instance, sni)
                .await;
            return Ok(Response::new(ingress::answer(cluster)));
        }
        let limits: Option<Vec<RateLimitParams>> =
            rate_limits::told(question, KEY).and_then(|told| told.into_iter().map(RateLimitParams::parse).collect());
        let limits = limits.ok_or_else(|| Status::invalid_argument("a request that names no quota"))?;
        let (mut is_refused, mut headers) = (false, Vec::new());
        let of_all = limits.len();
        for terms in limits {
            let verdict = self.inner.decide(&question.domain, &terms).await?;
            let result = match verdict {
                QuotaDecision::Refused { .. } if terms.shadow => "shadow",
                QuotaDecision::Refused { again_ms } => {
                    is_refused = true;
                    headers.extend(of_refusal(&terms, again_ms));
                    "limited"
                }
                QuotaDecision::Allowed | QuotaDecision::Wait => "allowed",
            };
            self.inner.count(terms.policy, result);
        }
        Ok(Response::new(rate_limits::answer(of_all, is_refused, headers)))
    }
}

/// Returns the headers of a refusal: the policy's own, and `retry-after`.
fn of_refusal(terms: &RateLimitParams, again_ms: u64) -> Vec<(String, String)> {
    const RETRY_AFTER: &str = "retry-after";
    let mut headers = terms.headers.clone();
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(RETRY_AFTER)) {
        headers.push((RETRY_AFTER.into(), again_ms.div_ceil(1000).max(1).to_string()));
    }
    headers
}
