//! MeshGlobalRateLimit: a proxy asks its control plane about each request, and answers 429 if it is over the limit. `zone-cp/server/src/quotas.rs`
//! counts the requests.
//! Source: Envoy, `extensions/filters/http/ratelimit/v3/rate_limit.proto`.

use envoy_types::{
    pb::{
        envoy::{
            config::{
                core::v3::{ApiVersion, RuntimeFractionalPercent},
                ratelimit::v3::RateLimitServiceConfig,
                route::v3::{
                    RateLimit,
                    rate_limit::{
                        Action,
                        action::{ActionSpecifier, GenericKey},
                    },
                },
            },
            extensions::filters::http::ratelimit::v3::{RateLimit as Filter, RateLimitPerRoute},
            r#type::v3::FractionalPercent,
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use serde::Serialize;
use serde_json::Value;
use ursa_model::{
    Kind,
    kind::{
        caller::CallerMatch,
        mesh_global_rate_limit::{GlobalRateLimitConf, RateLimitMode},
    },
};
use ursa_policy::{InboundRules, RuleOrigin};
use ursa_zone_xds::message;

use super::{Effect, Inbound};
use crate::{
    encode::{duration, grpc},
    plan::FilterExtension,
    quotas::{KEY, RATE_LIMIT_TIMEOUT, RateLimitParams, cluster},
};

/// Two variants of the rate limit filter. They call the control plane through different clusters. Runtime keys in an Envoy's bootstrap
/// enable exactly one of the two (see [`cluster`]).
const WAYS: [RateLimitFilter; 2] = [
    RateLimitFilter {
        filter: "envoy.filters.http.ratelimit",
        cluster: "system_ads",
        runtime_key: cluster::BY_ADS_CLUSTER,
        percent: 100,
    },
    RateLimitFilter {
        filter: "envoy.filters.http.ratelimit.by_own_cluster",
        cluster: cluster::CLUSTER,
        runtime_key: cluster::BY_OWN_CLUSTER,
        percent: 0,
    },
];

/// A rate limit filter, and the cluster through which it calls the control plane.
#[derive(Clone, Copy, Serialize)]
struct RateLimitFilter {
    filter: &'static str,
    /// Name of the control plane's cluster in the bootstrap.
    cluster: &'static str,
    /// Runtime key with the percentage of requests for which the filter is enabled.
    runtime_key: &'static str,
    /// The percentage if the bootstrap does not set the key.
    percent: u32,
}

impl RateLimitFilter {
    fn encode(&self) -> Any {
        pack_any(message!(Filter {
            // This domain is only a placeholder. Each route overrides it with the name of its mesh.
            domain: "mesh".into(),
            timeout: Some(duration(RATE_LIMIT_TIMEOUT)),
            rate_limited_as_resource_exhausted: true,
            rate_limit_service: Some(message!(RateLimitServiceConfig {
                grpc_service: Some(grpc(self.cluster)),
                transport_api_version: ApiVersion::V3.into(),
            })),
            filter_enabled: Some(message!(RuntimeFractionalPercent {
                default_value: Some(message!(FractionalPercent { numerator: self.percent })),
                runtime_key: self.runtime_key.into(),
            })),
        }))
    }
}

pub(super) struct GlobalRateLimits;

impl Effect for GlobalRateLimits {
    fn kind(&self) -> Kind {
        Kind::MeshGlobalRateLimit
    }

    fn inbound_filters(&self) -> Vec<FilterExtension> {
        WAYS.map(|way| FilterExtension::new(way.filter, way, RateLimitFilter::encode))
            .into()
    }

    /// Adds the rate limits to an inbound's routes. If a policy rule matches a specific caller, that caller's requests are counted
    /// separately.
    fn inbound(&self, rules: &InboundRules, inbound: &mut Inbound) {
        if rules.is_empty() {
            return;
        }
        let callers = rules.of_callers();
        for (caller, route) in inbound.routes() {
            let (conf, source) = match &caller {
                Some(caller) => (callers.get(caller), callers.source(caller, sets_rate)),
                None => (rules.for_all(), None),
            };
            let source = source.or_else(|| rules.source(sets_rate));
            let limit = conf
                .zip(source)
                .and_then(|(conf, source)| Limit::of(&conf, source, caller.as_ref()));
            let of_ways = |limit: Limit| WAYS.map(|way| FilterExtension::new(way.filter, limit.clone(), Limit::encode));
            route.filters.extend(limit.into_iter().flat_map(of_ways));
        }
    }
}

fn sets_rate(conf: &Value) -> bool {
    conf.pointer("/http/requestRate").is_some_and(|rate| !rate.is_null())
}

/// The limit that a route checks for each request.
#[derive(Clone, Debug, Serialize)]
struct Limit {
    mesh: String,
    terms: RateLimitParams,
}

impl Limit {
    fn of(conf: &GlobalRateLimitConf, source: &RuleOrigin, caller: Option<&CallerMatch>) -> Option<Self> {
        let http = conf.http.as_ref().filter(|http| http.disabled != Some(true))?;
        let rate = http.request_rate?;
        let headers = http.on_rate_limit.clone().and_then(|answer| answer.headers).unwrap_or_default();
        let headers = headers.set.into_iter().chain(headers.add).flatten();
        Some(Self {
            mesh: source.policy.mesh.clone(),
            terms: RateLimitParams {
                policy: source.policy.to_string(),
                rule: source.rule_index,
                caller: caller.and_then(|caller| serde_json::to_string(caller).ok()).unwrap_or_default(),
                requests: rate.num,
                window_ms: u64::try_from(rate.interval.0.as_millis()).ok().filter(|window| *window > 0)?,
                shadow: conf.mode == Some(RateLimitMode::Shadow),
                own: !source.policy.zone.is_empty(),
                headers: headers.map(|header| (header.name, header.value)).collect(),
            },
        })
    }

    fn encode(&self) -> Any {
        let quota = message!(GenericKey {
            descriptor_key: KEY.into(),
            descriptor_value: self.terms.text(),
        });
        pack_any(message!(RateLimitPerRoute {
            domain: self.mesh.clone(),
            rate_limits: vec![message!(RateLimit {
                actions: vec![message!(Action {
                    action_specifier: Some(ActionSpecifier::GenericKey(quota)),
                })],
            })],
        }))
    }
}

#[cfg(test)]
mod tests;
