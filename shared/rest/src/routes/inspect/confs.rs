//! Serves `dataplanes/{name}/…/_policies` and `…/_routes`: the policies for one inbound, one destination or one route. The response field
//! `origins` names each policy once, from lowest to highest precedence.
//!
//! Source: Kuma, the functions `matchedPoliciesTo…` in `pkg/api-server/resource_inspect_endpoints.go`. Unlike in Kuma, the `kri` of a rule contains the rule's
//! index in its policy, as section `rule-<index>`.

use std::collections::{BTreeMap, BTreeSet};

use http::StatusCode;
use serde_json::{Value, json};
use ursa_model::{Kind, Kri, kind::dataplane::Dataplane};
use ursa_policy::{InboundRule, Parsed, ProxyRule, ResourceRules, RuleOrigin, reachable};

use super::{Answer, INSPECT, dataplane, kri_of};
use crate::{
    call::{Call, json as answer},
    error::Error,
};
use ursa_diagnosis::inspect::{self, MeshPicture};

/// `_policies`: policies with one configuration for the whole proxy.
pub(super) async fn of_proxy(call: Call) -> Answer {
    let dataplane = dataplane(&call)?;
    let matched = MeshPicture::of(&call.catalog, call.mesh()?).matched(&dataplane);
    let shown = |(kind, rule): (&Kind, &ProxyRule)| json!({"kind": kind.name(), "conf": rule.conf, "origins": policies_of(&rule.origins)});
    let policies: Vec<Value> = matched.proxy.iter().map(shown).collect();
    Ok(answer(StatusCode::OK, &json!({"policies": policies})))
}

fn rule_kri(policy: &Kri, index: usize) -> String {
    policy.clone().with_section(format!("rule-{index}")).to_string()
}

/// Converts a policy rule of an inbound to its JSON form.
fn shown(rule: &InboundRule) -> Value {
    json!({"kri": rule_kri(&rule.origin.policy, rule.origin.rule_index), "conf": rule.conf})
}

/// Serves `_inbounds/{kri}/_policies`: the policies that apply to one inbound or listener of a proxy.
pub(super) async fn of_inbound(call: Call) -> Answer {
    let dataplane = dataplane(&call)?;
    let kri = kri_of(&call, "kri")?;
    let matched = MeshPicture::of(&call.catalog, call.mesh()?).matched(&dataplane);
    let rules = (kri.clone().with_section("") == dataplane.kri())
        .then(|| matched.inbound.get(&kri.section))
        .flatten()
        .ok_or(Error::not_found(INSPECT))?;
    let about = inspect::policies_of(&call.catalog, call.mesh()?, &dataplane);
    let by_name: BTreeMap<&str, _> = rules.iter().map(|(kind, rules)| (kind.name(), rules)).collect();
    let policies: Vec<Value> = by_name
        .into_iter()
        .filter(|(_, rules)| !rules.is_empty())
        .map(|(kind, rules)| {
            let contributing: BTreeSet<&Kri> = rules.iter().map(|rule| &rule.origin.policy).collect();
            let origins = about
                .iter()
                .filter_map(|(policy, _)| Kri::of(policy))
                .filter(|kri| contributing.contains(kri));
            let origins: Vec<Value> = origins.map(|kri| json!({"kri": kri.to_string()})).collect();
            json!({"kind": kind, "rules": rules.iter().map(shown).collect::<Vec<_>>(), "origins": origins})
        })
        .collect();
    Ok(answer(StatusCode::OK, &json!({"policies": policies})))
}

/// Lists the policies that the rules in `origins` come from, from lowest to highest precedence. A policy with several rules is listed once,
/// at the position of its highest-precedence rule.
fn policies_of(origins: &[RuleOrigin]) -> Vec<Value> {
    let mut seen = BTreeSet::new();
    let from_the_strongest = origins.iter().rev().filter(|o| seen.insert(&o.policy));
    let mut shown: Vec<Value> = from_the_strongest.map(|o| json!({"kri": o.policy.to_string()})).collect();
    shown.reverse();
    shown
}

/// Resolves the destination in the request's path. Fails with 404 if the proxy cannot reach it.
fn destination(call: &Call, dataplane: &Parsed<Dataplane>, picture: &MeshPicture) -> Result<Kri, Error> {
    let asked = kri_of(call, "kri")?;
    // A port can also be given by its number.
    let port = picture.destinations.port(&asked).map(|backend| backend.kri());
    port.filter(|kri| reachable(dataplane, &picture.destinations).contains_key(kri))
        .ok_or(Error::not_found(INSPECT))
}

/// `_outbounds/{kri}/_policies`, and for one route `_outbounds/{kri}/_routes/{route}/_policies`.
pub(super) async fn of_outbound(call: Call) -> Answer {
    let dataplane = dataplane(&call)?;
    let picture = MeshPicture::of(&call.catalog, call.mesh()?);
    let destination = destination(&call, &dataplane, &picture)?;
    let route = match call.param("route") {
        "" => None,
        _ => Some(kri_of(&call, "route")?),
    };
    let out = picture.matched(&dataplane).outbound;
    // Skip route policies such as MeshHTTPRoute, because the endpoint `_routes` serves them.
    let kinds = out
        .iter()
        .filter(|(kind, _)| kind.descriptor().policy.is_some_and(|policy| !policy.routes));
    let policies: Vec<Value> = kinds
        .filter_map(|(kind, rules)| conf(*kind, rules, &destination, route.as_ref()))
        .collect();
    Ok(answer(StatusCode::OK, &json!({"policies": policies})))
}

/// Returns the merged configuration of all policies of `kind` for a destination, or for one route to that destination.
fn conf(kind: Kind, rules: &ResourceRules, destination: &Kri, route: Option<&Kri>) -> Option<Value> {
    let rule = match route {
        Some(route) => rules.get_for_route(route, destination),
        None => rules.get(destination),
    }?;
    Some(json!({"kind": kind.name(), "conf": [rule.conf], "origins": policies_of(&rule.origins)}))
}

/// Serves `_outbounds/{kri}/_routes`: the routes that apply to a destination.
pub(super) async fn routes(call: Call) -> Answer {
    let dataplane = dataplane(&call)?;
    let picture = MeshPicture::of(&call.catalog, call.mesh()?);
    let destination = destination(&call, &dataplane, &picture)?;
    let out = picture.matched(&dataplane).outbound;
    let kinds = out
        .iter()
        .filter(|(kind, _)| kind.descriptor().policy.is_some_and(|policy| policy.routes));
    let found = kinds.filter_map(|(kind, rules)| {
        let merged = rules.exactly(&destination)?;
        let written = merged.conf.get("rules")?.as_array().filter(|rules| !rules.is_empty())?;
        let rules = written.iter().zip(&merged.of_rules);
        let rules: Vec<Value> = rules
            .map(|(rule, origin)| json!({"kri": rule_kri(&origin.policy, origin.rule_index), "matches": rule["matches"], "conf": rule["default"]}))
            .collect();
        Some(json!({"kind": kind.name(), "rules": rules, "origins": policies_of(&merged.origins)}))
    });
    Ok(answer(StatusCode::OK, &json!({"routes": found.collect::<Vec<_>>()})))
}
