//! MeshRateLimit: each proxy answers 429 to requests above a rate, and closes connections above a rate.
//! Source: Kuma, `pkg/plugins/policies/meshratelimit/plugin/xds`; Envoy, `extensions/filters/{http,network}/local_ratelimit/v3`.

use std::{iter, time::Duration};

use envoy_types::{
    pb::{
        envoy::{
            config::route::v3::{
                RateLimit,
                rate_limit::{
                    Action,
                    action::{ActionSpecifier, RemoteAddress},
                },
            },
            extensions::common::ratelimit::v3::{LocalRateLimitDescriptor, rate_limit_descriptor::Entry},
            extensions::filters::{
                http::local_ratelimit::v3::LocalRateLimit as HttpLimit, network::local_ratelimit::v3::LocalRateLimit as NetworkLimit,
            },
            r#type::v3::{HttpStatus, TokenBucket},
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use serde::Serialize;
use ursa_model::{
    Kind,
    kind::mesh_rate_limit::{LocalHttpLimit, LocalRateLimit, RateLimitConf, RatePerInterval, is_status},
};
use ursa_policy::InboundRules;
use ursa_zone_xds::message;

use super::{Effect, Inbound};
use crate::{
    encode::{self, duration, uint},
    plan::{ClusterPlan, FilterExtension, listener::FilterChain, route::HeaderEdits},
};

const HTTP: &str = "envoy.filters.http.local_ratelimit";
/// Prefix of the HTTP rate limit statistics. As in Kuma, the full names are
/// `rate_limit.http_local_rate_limit.*` for HTTP and `local_rate_limit.tcp_rate_limit.*` for
/// connections.
const HTTP_STATS: &str = "rate_limit";
const NETWORK_STATS: &str = "tcp_rate_limit";
/// Maximum number of clients that are counted at once. Above it, Envoy forgets the least recently
/// seen client. Envoy's default is 20.
const MAX_CLIENTS: u32 = 100_000;

pub(super) struct RateLimits;

impl Effect for RateLimits {
    fn kind(&self) -> Kind {
        Kind::MeshRateLimit
    }

    fn inbound_filters(&self) -> Vec<FilterExtension> {
        let empty = |(): &()| {
            pack_any(message!(HttpLimit {
                stat_prefix: HTTP_STATS.into(),
            }))
        };
        vec![FilterExtension::new(HTTP, (), empty)]
    }

    /// Adds the limits to an inbound. Each route has its own bucket, so a caller that a rule names does not use up the limit of other callers.
    fn inbound(&self, rules: &InboundRules, inbound: &mut Inbound) {
        let common: Option<LocalRateLimit> = rules.for_all::<RateLimitConf>().and_then(|conf| conf.local);
        limit_connections(common.as_ref(), &mut inbound.chain);
        let callers = rules.of_callers();
        let at_gateway = inbound.at_gateway;
        for (caller, route) in inbound.routes() {
            let local = match caller {
                Some(caller) => callers.get::<RateLimitConf>(&caller).and_then(|conf| conf.local),
                None => common.clone(),
            };
            let limit = local.and_then(|local| RequestLimit::of(&local.http?, at_gateway));
            route
                .filters
                .extend(limit.map(|limit| FilterExtension::new(HTTP, limit, RequestLimit::encode)));
        }
    }

    fn ingress(&self, rules: &InboundRules, sni: &str, chain: &mut FilterChain, _cluster: &mut ClusterPlan) {
        let conf: Option<RateLimitConf> = rules.for_sni(sni).or_else(|| rules.for_all());
        limit_connections(conf.and_then(|conf| conf.local).as_ref(), chain);
    }
}

/// Adds the limit of new connections.
fn limit_connections(local: Option<&LocalRateLimit>, chain: &mut FilterChain) {
    let tcp = local.and_then(|local| local.tcp.as_ref()).filter(|tcp| tcp.disabled != Some(true));
    if let Some(rate) = tcp.and_then(|tcp| tcp.connection_rate) {
        chain.filters.push(FilterExtension::new(
            crate::encode::CONNECTION_LIMIT,
            Bucket::from(rate),
            |bucket: &Bucket| {
                pack_any(message!(NetworkLimit {
                    stat_prefix: NETWORK_STATS.into(),
                    token_bucket: Some(bucket.encode()),
                }))
            },
        ));
    }
}

/// A token bucket: `tokens` per `interval`.
#[derive(Debug, Serialize)]
struct Bucket {
    tokens: u32,
    interval: Duration,
}

impl From<RatePerInterval> for Bucket {
    fn from(rate: RatePerInterval) -> Self {
        Self {
            tokens: rate.num,
            interval: rate.interval.0,
        }
    }
}

impl Bucket {
    fn encode(&self) -> TokenBucket {
        message!(TokenBucket {
            max_tokens: self.tokens,
            tokens_per_fill: Some(uint(self.tokens)),
            fill_interval: Some(duration(self.interval)),
        })
    }
}

/// A route's rate limit, and its response to requests above it.
#[derive(Debug, Serialize)]
struct RequestLimit {
    bucket: Bucket,
    /// Status of the response. Envoy answers 429 if it is absent or not an error status.
    status: Option<u32>,
    headers: HeaderEdits,
    /// Each client address has a bucket of its own.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    per_client: bool,
}

impl RequestLimit {
    fn of(http: &LocalHttpLimit, at_gateway: bool) -> Option<Self> {
        let rate = http.request_rate.filter(|_| http.disabled != Some(true))?;
        let answer = http.on_rate_limit.clone().unwrap_or_default();
        Some(Self {
            bucket: rate.into(),
            // Ignore an invalid status, which another control plane may have accepted.
            status: answer.status.filter(|code| is_status(*code)),
            headers: answer.headers.unwrap_or_default().into(),
            // Only a gateway can limit per client. A sidecar sees the addresses of other proxies
            // instead of the clients.
            per_client: at_gateway && http.per_client == Some(true),
        })
    }

    fn encode(&self) -> Any {
        let always = || Some(encode::fraction(1_000_000));
        let limit = message!(HttpLimit {
            stat_prefix: HTTP_STATS.into(),
            status: self
                .status
                .and_then(|code| i32::try_from(code).ok())
                .map(|code| message!(HttpStatus { code })),
            token_bucket: Some(self.bucket.encode()),
            filter_enabled: always(),
            filter_enforced: always(),
            response_headers_to_add: iter::once(&self.headers).flat_map(encode::header_options).collect(),
        });
        pack_any(if self.per_client { for_each_client(limit) } else { limit })
    }
}

/// Gives each client address its own token bucket. It uses a rate limit descriptor without a value, for which Envoy creates one bucket per
/// distinct value.
fn for_each_client(limit: HttpLimit) -> HttpLimit {
    let address = message!(Action {
        action_specifier: Some(ActionSpecifier::RemoteAddress(RemoteAddress::default())),
    });
    let each = message!(LocalRateLimitDescriptor {
        entries: vec![message!(Entry {
            key: "remote_address".into(),
            value: String::new(),
        })],
        token_bucket: limit.token_bucket,
    });
    message!(HttpLimit {
        rate_limits: vec![message!(RateLimit { actions: vec![address] })],
        descriptors: vec![each],
        always_consume_default_token_bucket: Some(encode::boolean(false)),
        max_dynamic_descriptors: Some(uint(MAX_CLIENTS)),
        ..limit
    })
}

#[cfg(test)]
mod tests;
