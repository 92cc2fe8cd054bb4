//! Finds the injected faults and the rate limits that the called proxies apply to a caller.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use ursa_model::{
    Kind,
    duration::GoDuration,
    kind::{
        caller::{CallerMatch, SniMatch, SniMatchType, SpiffeIdMatch, SpiffeIdMatchType},
        mesh_fault_injection::{self, HttpFaultConf},
        mesh_global_rate_limit::{self, RateLimitMode},
        mesh_http_route::IntOrString,
        mesh_rate_limit::{self, RatePerInterval},
    },
};
use ursa_policy::{InboundRules, TypedPolicyConf};

use super::{
    CallFinding, CallStep,
    branches::{self, MAX_BRANCHES, Trail},
    called::{ServingProxy, Target},
    follow::Call,
    guards,
    mesh::Security,
    request::Request,
};

/// 100 %, as [`IntOrString::millionths`] gives it.
const ALL: i64 = 100_000_000;
/// The status of a request above a rate limit, unless the policy sets another one.
const TOO_MANY_REQUESTS: u32 = 429;

/// Returns the findings for the first [`MAX_BRANCHES`] proxies that receive the call.
pub(super) fn check(call: &Call<'_>, target: &Target<'_>, served: &[ServingProxy], request: &Request) -> Vec<CallFinding> {
    let branch = |served: &ServingProxy| {
        let trail = Trail {
            findings: at(call, target, served, request),
            ..Trail::default()
        };
        (format!("Calls to {}", served.proxy.resource.display_name()), trail)
    };
    branches::join(CallStep::Limits, served.iter().take(MAX_BRANCHES).map(branch)).findings
}

fn at(call: &Call<'_>, target: &Target<'_>, served: &ServingProxy, request: &Request) -> Vec<CallFinding> {
    let matched = call.state.matched(&served.proxy);
    let rules = |kind: Kind| -> Arc<InboundRules> {
        let rules = matched.inbound.get(&served.section).and_then(|kinds| kinds.get(&kind));
        let rules = rules.cloned().unwrap_or_default();
        if target.is_outside() {
            rules.for_fixed_sni(&target.sni)
        } else {
            rules
        }
    };
    let caller = match (call.state.security(call.caller), call.state.security(&served.proxy)) {
        (Security::Certificate(value), Security::Certificate(_)) => CallerMatch {
            spiffe_id: Some(SpiffeIdMatch {
                kind: SpiffeIdMatchType::Exact,
                value,
            }),
            sni: Some(SniMatch {
                kind: SniMatchType::Exact,
                value: target.sni.clone(),
            }),
        },
        _ => CallerMatch {
            spiffe_id: None,
            sni: None,
        },
    };
    let mut findings = Vec::new();
    let local = rules(Kind::MeshRateLimit);
    let anybody = CallerMatch {
        spiffe_id: None,
        sni: None,
    };
    if let Some((policy, conf)) = applying::<mesh_rate_limit::RateLimitConf>(&local, &anybody, "/local/tcp") {
        let tcp = conf.local.and_then(|local| local.tcp).filter(|tcp| tcp.disabled != Some(true));
        let finding = |rate| {
            limit(
                Kind::MeshRateLimit,
                &policy,
                rate,
                "connections at each proxy, and closes the others",
            )
        };
        findings.extend(tcp.and_then(|tcp| tcp.connection_rate).map(finding));
    }
    if !guards::is_http_at(target, served) {
        return findings;
    }
    if let Some((policy, conf)) = applying::<mesh_rate_limit::RateLimitConf>(&local, &caller, "/local/http")
        && let Some(http) = conf.local.and_then(|local| local.http).filter(|http| http.disabled != Some(true))
    {
        let status = http.on_rate_limit.and_then(|answer| answer.status).unwrap_or(TOO_MANY_REQUESTS);
        let effect = format!("requests at each proxy, and answers the others with status {status}");
        findings.extend(http.request_rate.map(|rate| limit(Kind::MeshRateLimit, &policy, rate, &effect)));
    }
    if let Some((policy, conf)) =
        applying::<mesh_global_rate_limit::GlobalRateLimitConf>(&rules(Kind::MeshGlobalRateLimit), &caller, "/http")
        && conf.mode != Some(RateLimitMode::Shadow)
    {
        let rate = conf
            .http
            .filter(|http| http.disabled != Some(true))
            .and_then(|http| http.request_rate);
        let effect = format!("requests in all zones together, and answers the others with status {TOO_MANY_REQUESTS}");
        findings.extend(rate.map(|rate| limit(Kind::MeshGlobalRateLimit, &policy, rate, &effect)));
    }
    if let Some((policy, conf)) = applying::<mesh_fault_injection::FaultInjectionConf>(&rules(Kind::MeshFaultInjection), &caller, "/http") {
        let faults = conf.http.iter().flatten().take(mesh_fault_injection::MAX_FAULTS);
        // The faults act one after the other, so a later one gets only the requests that an earlier one has not answered.
        let mut requests = "every request";
        for fault in faults {
            findings.extend(injected(&policy, fault, request, requests));
            if fault.abort.as_ref().is_some_and(|abort| abort.percentage.millionths() > Some(0)) {
                requests = "all other requests";
            }
        }
    }
    findings
}

/// Returns the merged configuration for a caller, and the name of the policy that sets the field at `pointer`.
fn applying<C: TypedPolicyConf + DeserializeOwned>(rules: &InboundRules, caller: &CallerMatch, pointer: &str) -> Option<(String, C)> {
    let (named, sets) = (rules.of_callers(), |conf: &serde_json::Value| conf.pointer(pointer).is_some());
    let source = named.source(caller, sets).or_else(|| rules.source(sets))?;
    Some((source.policy.name.clone(), named.get(caller).or_else(|| rules.for_all())?))
}

fn limit(kind: Kind, policy: &str, rate: RatePerInterval, effect: &str) -> CallFinding {
    let message = format!("Every {}, {kind} {policy} allows {} {effect}", rate.interval, rate.num);
    CallFinding::may_fail(CallStep::Limits, message, "If calls are refused, raise the limit")
}

/// Returns the findings for one fault. `all` names the requests that reach it.
fn injected(policy: &str, fault: &HttpFaultConf, request: &Request, all: &str) -> Vec<CallFinding> {
    let advice = format!("If the test is over, delete it: `ursactl delete meshfaultinjection {policy}`");
    let finding = |percentage: &IntOrString, verb: &str, rest: String, is_error: bool| {
        let share = percentage.millionths().filter(|share| *share > 0)?;
        let requests = match share {
            ALL.. => all.to_owned(),
            ..1_000_000 => "less than 1% of the requests".to_owned(),
            _ => format!("{}% of the requests", share / 1_000_000),
        };
        let message = format!("MeshFaultInjection {policy} {verb} {requests} {rest}");
        Some(match is_error {
            true if share >= ALL => CallFinding::failed(CallStep::Limits, message, &advice),
            true => CallFinding::may_fail(CallStep::Limits, message, &advice),
            false => CallFinding::warning(CallStep::Limits, message, &advice),
        })
    };
    let abort = fault.abort.as_ref().and_then(|abort| {
        let status = abort.http_status;
        Some(CallFinding {
            is_retried: status >= 500,
            decides: true,
            ..finding(&abort.percentage, "answers", format!("with status {status}"), status >= 400)?
        })
    });
    let delay = fault.delay.as_ref().filter(|delay| !delay.value.0.is_zero()).and_then(|delay| {
        let timeout = request.timeout.filter(|timeout| *timeout <= delay.value.0);
        let beyond = timeout.map(|timeout| format!(", and the caller's timeout is {}", GoDuration(timeout)));
        let rest = format!("by {}{}", delay.value, beyond.unwrap_or_default());
        finding(&delay.percentage, "delays", rest, timeout.is_some())
    });
    let slow = fault.response_bandwidth.as_ref();
    let slow = slow.and_then(|slow| finding(&slow.percentage, "slows the response to", format!("to {}", slow.limit), false));
    [delay, abort, slow].into_iter().flatten().collect()
}
