//! Serves `dataplanes/{name}/…/_policies` and `…/_routes`: the policies for one inbound, one destination or one route. The response field
//! `origins` names each policy once, from lowest to highest precedence.
//!
//! Source: Kuma, the functions `matchedPoliciesTo…` in `pkg/api-server/resource_inspect_endpoints.go`. Unlike in Kuma, the `kri` of a rule contains the rule's
//! index in its policy, as section `rule-<index>`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use ursa_api::inspect::{InspectedPolicies, InspectedRoutes, InspectedRuleConf, PolicyConf, PolicyOrigin};
use ursa_diagnosis::inspect::{self, InspectedMesh};
use ursa_model::{Kind, Kri, kind::dataplane::Dataplane};
use ursa_policy::{OutboundResourceRules, ParsedResource, ProxyWideRule, RuleOrigin, reachable};

use super::selection::{INSPECT, PROXY, dataplane};
use crate::base::{Error, HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect", lenient: true]
        /// The merged policies for a proxy as a whole
        GET format!("{PROXY}/_policies") => of_proxy, Reader;
        /// The policies that apply to an inbound
        GET format!("{PROXY}/_inbounds/{{kri}}/_policies") => of_inbound, Reader;
        /// The policies that apply to an outbound
        GET format!("{PROXY}/_outbounds/{{kri}}/_policies") => of_outbound, Reader;
        /// The routes of an outbound
        GET format!("{PROXY}/_outbounds/{{kri}}/_routes") => routes_to, Reader;
        /// The policies that apply to a route
        GET format!("{PROXY}/_outbounds/{{kri}}/_routes/{{route}}/_policies") => of_outbound, Reader;
    }
}

async fn of_proxy(call: RequestContext) -> HandlerResult<InspectedPolicies> {
    let dataplane = dataplane(&call)?;
    let matched = InspectedMesh::of(&call.catalog, call.mesh()?).matched(&dataplane);
    let shown = |(kind, rule): (&Kind, &ProxyWideRule)| merged(*kind, json!(rule.conf), &rule.origins);
    let policies = matched.proxy.iter().map(shown).collect();
    ok(&InspectedPolicies { policies })
}

fn merged(kind: Kind, conf: Value, origins: &[RuleOrigin]) -> PolicyConf {
    PolicyConf {
        conf: Some(conf),
        ..with_rules(kind.name(), Vec::new(), policies_of(origins))
    }
}

fn with_rules(kind: &str, rules: Vec<InspectedRuleConf>, origins: Vec<PolicyOrigin>) -> PolicyConf {
    PolicyConf {
        kind: kind.to_owned(),
        conf: None,
        rules,
        origins,
    }
}

fn rule_conf(origin: &RuleOrigin, matches: Option<Value>, conf: Value) -> InspectedRuleConf {
    let kri = origin
        .policy
        .clone()
        .with_section(format!("rule-{}", origin.rule_index))
        .to_string();
    InspectedRuleConf { kri, matches, conf }
}

async fn of_inbound(call: RequestContext) -> HandlerResult<InspectedPolicies> {
    let dataplane = dataplane(&call)?;
    let kri = kri_of(&call, "kri")?;
    let matched = InspectedMesh::of(&call.catalog, call.mesh()?).matched(&dataplane);
    let rules = (kri.clone().with_section("") == dataplane.kri())
        .then(|| matched.inbound.get(&kri.section))
        .flatten()
        .ok_or(Error::not_found(INSPECT))?;
    let about = inspect::policies_of(&call.catalog, call.mesh()?, &dataplane);
    let by_name: BTreeMap<&str, _> = rules.iter().map(|(kind, rules)| (kind.name(), rules)).collect();
    let policies = by_name
        .into_iter()
        .filter(|(_, rules)| !rules.is_empty())
        .map(|(kind, rules)| {
            let contributing: BTreeSet<&Kri> = rules.iter().map(|rule| &rule.origin.policy).collect();
            let origins = about
                .iter()
                .filter_map(|(policy, _)| Kri::of(policy))
                .filter(|kri| contributing.contains(kri));
            let origins = origins.map(|kri| PolicyOrigin { kri: kri.to_string() }).collect();
            let rules = rules.iter().map(|rule| rule_conf(&rule.origin, None, json!(rule.conf)));
            with_rules(kind, rules.collect(), origins)
        })
        .collect();
    ok(&InspectedPolicies { policies })
}

/// Lists the policies that the rules in `origins` come from, from lowest to highest precedence. A policy with several rules is listed once,
/// at the position of its highest-precedence rule.
fn policies_of(origins: &[RuleOrigin]) -> Vec<PolicyOrigin> {
    let mut seen = BTreeSet::new();
    let from_the_strongest = origins.iter().rev().filter(|o| seen.insert(&o.policy));
    let mut shown: Vec<_> = from_the_strongest.map(|o| PolicyOrigin { kri: o.policy.to_string() }).collect();
    shown.reverse();
    shown
}

/// Resolves the destination in the request's path. Fails with 404 if the proxy cannot reach it.
fn destination(call: &RequestContext, dataplane: &ParsedResource<Dataplane>, picture: &InspectedMesh) -> Result<Kri, Error> {
    let asked = kri_of(call, "kri")?;
    // A port can also be given by its number.
    let port = picture.destinations.port(&asked).map(|backend| backend.kri());
    port.filter(|kri| reachable(dataplane, &picture.destinations).contains_key(kri))
        .ok_or(Error::not_found(INSPECT))
}

async fn of_outbound(call: RequestContext) -> HandlerResult<InspectedPolicies> {
    let dataplane = dataplane(&call)?;
    let picture = InspectedMesh::of(&call.catalog, call.mesh()?);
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
    let policies = kinds
        .filter_map(|(kind, rules)| conf(*kind, rules, &destination, route.as_ref()))
        .collect();
    ok(&InspectedPolicies { policies })
}

/// Returns the merged configuration of all policies of `kind` for a destination, or for one route to that destination.
fn conf(kind: Kind, rules: &OutboundResourceRules, destination: &Kri, route: Option<&Kri>) -> Option<PolicyConf> {
    let rule = match route {
        Some(route) => rules.get_for_route(route, destination),
        None => rules.get(destination),
    }?;
    Some(merged(kind, json!([rule.conf]), &rule.origins))
}

async fn routes_to(call: RequestContext) -> HandlerResult<InspectedRoutes> {
    let dataplane = dataplane(&call)?;
    let picture = InspectedMesh::of(&call.catalog, call.mesh()?);
    let destination = destination(&call, &dataplane, &picture)?;
    let out = picture.matched(&dataplane).outbound;
    let kinds = out
        .iter()
        .filter(|(kind, _)| kind.descriptor().policy.is_some_and(|policy| policy.routes));
    let found = kinds.filter_map(|(kind, rules)| {
        let merged = rules.exactly(&destination)?;
        let written = merged.conf.get("rules")?.as_array().filter(|rules| !rules.is_empty())?;
        let rules = written.iter().zip(&merged.of_rules);
        let rules = rules.map(|(rule, origin)| rule_conf(origin, Some(rule["matches"].clone()), rule["default"].clone()));
        Some(with_rules(kind.name(), rules.collect(), policies_of(&merged.origins)))
    });
    ok(&InspectedRoutes { routes: found.collect() })
}

fn kri_of(call: &RequestContext, part: &str) -> Result<Kri, Error> {
    call.param(part).parse().map_err(Error::bad_request)
}
