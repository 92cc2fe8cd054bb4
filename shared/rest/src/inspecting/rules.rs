//! `dataplanes/{name}/_rules`: the merged result of all policies, by destination and by inbound. The response field `origin` names the
//! policies in the order in which they are merged, from lowest to highest precedence.
//!
//! Source: Kuma, `rulesForResource` in `pkg/api-server/resource_inspect_endpoints.go`. Unlike in Kuma, the response's top-level `warnings`
//! list includes the warnings of all policy kinds.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use ursa_api::inspect::{self, DestinationRule, HttpMatch, InspectedInbound, InspectedProxyRule, InspectedRules, KindRules, ResourceMeta};
use ursa_diagnosis::inspect::InspectedMesh;
use ursa_model::{
    Kind, Kri, Labels,
    kind::{
        dataplane::Dataplane,
        mesh_http_route::{HttpRouteRule, hash_matches},
    },
};
use ursa_policy::{InboundRule, InboundRules, OutboundResourceRule, OutboundResourceRules, RuleOrigin};

use super::selection::{PROXY, dataplane};
use crate::base::{HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect", lenient: true]
        /// The merged rules for a proxy, with the policies that they come from
        GET format!("{PROXY}/_rules") => get, Reader;
    }
}

async fn get(call: RequestContext) -> HandlerResult<InspectedRules> {
    let dataplane = dataplane(&call)?;
    let picture = InspectedMesh::of(&call.catalog, call.mesh()?);
    let matched = picture.matched(&dataplane);
    let mut kinds: BTreeMap<&'static str, KindRules> = BTreeMap::new();
    for (kind, rules) in &matched.outbound {
        kinds.entry(kind.name()).or_default().to_resource_rules = to_resources(rules, &picture, matched.gateway.is_some());
    }
    for (kind, rule) in &matched.proxy {
        let conf = json!(rule.conf);
        let origin = rule.origins.iter().map(|origin| meta_of(&picture, &origin.policy)).collect();
        kinds.entry(kind.name()).or_default().proxy_rule = Some(InspectedProxyRule { conf, origin });
    }
    for (section, inbound) in sections(&dataplane.spec) {
        for (kind, rules) in matched.inbound.get(&section).into_iter().flatten() {
            if !rules.is_empty() {
                let (inbound, rules) = (inbound.clone(), from_callers(rules, &picture));
                let entry = inspect::InspectedInboundRules { inbound, rules };
                kinds.entry(kind.name()).or_default().inbound_rules.push(entry);
            }
        }
    }
    let rules = kinds.into_iter().filter_map(|(kind, mut rules)| {
        // Each warning begins with its policy's key.
        let (about, kind) = (format!("{kind}/"), kind.to_owned());
        rules.warnings = matched.warnings.iter().filter(|w| w.starts_with(&about)).cloned().collect();
        (rules != KindRules::default()).then_some(KindRules { kind, ..rules })
    });
    ok(&InspectedRules {
        resource: ResourceMeta::of(&dataplane.resource),
        rules: rules.collect(),
        http_matches: http_matches(matched.outbound.get(&Kind::MeshHTTPRoute).map(|rules| rules.as_ref())),
        warnings: matched.warnings.clone(),
    })
}

fn meta_of(picture: &InspectedMesh, kri: &Kri) -> ResourceMeta {
    match picture.resource(kri) {
        Some(resource) => ResourceMeta::of(resource),
        None => ResourceMeta {
            kind: kri.kind().map(Kind::name).unwrap_or_default().to_owned(),
            mesh: kri.mesh.clone(),
            name: kri.name.clone(),
            labels: Labels::new(),
        },
    }
}

fn rule_of(picture: &InspectedMesh, conf: Vec<Value>, origins: &[RuleOrigin], matching: Option<Value>) -> inspect::InspectedRule {
    let origin = Vec::from_iter(origins.iter().map(|origin| inspect::InspectedRuleOrigin {
        resource_meta: meta_of(picture, &origin.policy),
        rule_index: origin.rule_index,
    }));
    inspect::InspectedRule { conf, origin, matching }
}

/// Returns the merged configuration of each destination, port and route. Entries for MeshGateways are included only if the proxy
/// is a gateway.
fn to_resources(rules: &OutboundResourceRules, picture: &InspectedMesh, is_gateway: bool) -> Vec<DestinationRule> {
    let show = |(kri, rule): (&Kri, &OutboundResourceRule)| DestinationRule {
        resource_meta: meta_of(picture, kri),
        resource_section_name: kri.section.clone(),
        rule: rule_of(picture, confs(&rule.conf), &rule.origins, None),
    };
    let used = rules.iter().filter(|(kri, _)| is_gateway || kri.kind() != Some(Kind::MeshGateway));
    used.map(show).collect()
}

/// The merged configuration, as Kuma shows it. The rules of a MeshHTTPRoute are repeated as separate items, for scripts that expect them
/// there.
fn confs(merged: &Value) -> Vec<Value> {
    let rules = merged.get("rules").and_then(Value::as_array);
    std::iter::once(merged).chain(rules.into_iter().flatten()).cloned().collect()
}

/// Returns the match conditions of all MeshHTTPRoute rules, without duplicates. Each comes with its hash, which Kuma uses as the name of
/// the route.
fn http_matches(rules: Option<&OutboundResourceRules>) -> Vec<HttpMatch> {
    let confs = rules
        .into_iter()
        .flat_map(OutboundResourceRules::iter)
        .filter_map(|(_, rule)| rule.conf.get("rules"));
    let rules = confs.filter_map(|rules| Vec::<HttpRouteRule>::deserialize(rules).ok()).flatten();
    let all = BTreeMap::from_iter(rules.map(|rule| (hash_matches(&rule.matches), json!(rule.matches))));
    all.into_iter().map(|(hash, matching)| HttpMatch { hash, matching }).collect()
}

fn from_callers(rules: &InboundRules, picture: &InspectedMesh) -> Vec<inspect::InspectedRule> {
    let show = |rule: &InboundRule| {
        let matching = rule.matching.as_ref().map(|matching| json!(matching));
        rule_of(picture, vec![json!(rule.conf)], std::slice::from_ref(&rule.origin), matching)
    };
    rules.iter().map(show).collect()
}

/// The inbounds and listeners of a proxy with their section names, by port.
fn sections(dataplane: &Dataplane) -> Vec<(String, InspectedInbound)> {
    let net = &dataplane.networking;
    let inbounds = net.inbound.iter().map(|i| (i.section(), &i.name, i.port));
    let listeners = net.listeners.iter().map(|l| (l.section(), &l.name, l.port));
    let mut sections = Vec::from_iter(inbounds.chain(listeners).map(|(section, name, port)| {
        let (name, tags) = (name.clone(), Labels::new());
        (section, InspectedInbound { name, port, tags })
    }));
    sections.sort_by_key(|(_, inbound)| inbound.port);
    sections
}
