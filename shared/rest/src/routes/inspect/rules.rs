//! `dataplanes/{name}/_rules`: the merged result of all policies, by destination and by inbound. The response field `origin` names the
//! policies in the order in which they are merged, from lowest to highest precedence.
//!
//! Source: Kuma, `rulesForResource` in `pkg/api-server/resource_inspect_endpoints.go`. Unlike in Kuma, the response's top-level `warnings`
//! list includes the warnings of all policy kinds.

use std::collections::BTreeMap;

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Kri,
    kind::{
        dataplane::Dataplane,
        mesh_http_route::{Match, Rule, hash_matches},
    },
};
use ursa_policy::{InboundRule, InboundRules, ResourceRule, ResourceRules, RuleOrigin};

use super::{Answer, Meta, dataplane};
use crate::call::{Call, json as answer};
use ursa_diagnosis::inspect::MeshPicture;

/// The rules that result from the policies of one kind.
#[derive(Default)]
struct OfKind {
    to: Vec<Value>,
    inbound: Vec<Value>,
    proxy: Option<Value>,
}

impl OfKind {
    fn is_empty(&self) -> bool {
        self.to.is_empty() && self.inbound.is_empty() && self.proxy.is_none()
    }

    fn shown(self, kind: &str, warnings: &[&str]) -> Value {
        let mut shown = json!({"type": kind, "toResourceRules": self.to, "inboundRules": self.inbound, "warnings": warnings});
        if let Some(rule) = self.proxy {
            shown["proxyRule"] = rule;
        }
        shown
    }
}

pub(super) async fn get(call: Call) -> Answer {
    let dataplane = dataplane(&call)?;
    let picture = MeshPicture::of(&call.catalog, call.mesh()?);
    let matched = picture.matched(&dataplane);
    let mut kinds: BTreeMap<&'static str, OfKind> = BTreeMap::new();
    for (kind, rules) in &matched.outbound {
        kinds.entry(kind.name()).or_default().to = to_resources(rules, &picture, matched.gateway.is_some());
    }
    for (kind, rule) in &matched.proxy {
        let origin: Vec<Value> = rule.origins.iter().map(|origin| meta_of(&picture, &origin.policy)).collect();
        kinds.entry(kind.name()).or_default().proxy = Some(json!({"conf": rule.conf, "origin": origin}));
    }
    for section in sections(&dataplane.spec) {
        for (kind, rules) in matched.inbound.get(&section.section).into_iter().flatten() {
            if !rules.is_empty() {
                let entry = json!({"inbound": section.shown(), "rules": from_callers(rules, &picture)});
                kinds.entry(kind.name()).or_default().inbound.push(entry);
            }
        }
    }
    let rules: Vec<Value> = kinds
        .into_iter()
        .map(|(kind, of_kind)| (kind, of_kind, warnings_of(kind, &matched.warnings)))
        .filter(|(_, of_kind, warnings)| !(of_kind.is_empty() && warnings.is_empty()))
        .map(|(kind, of_kind, warnings)| of_kind.shown(kind, &warnings))
        .collect();
    let body = json!({
        "resource": Meta::of(&dataplane.resource), "rules": rules, "httpMatches": http_matches(matched.outbound.get(&Kind::MeshHTTPRoute).map(|rules| rules.as_ref())),
        "warnings": matched.warnings,
    });
    Ok(answer(StatusCode::OK, &body))
}

/// Returns the warnings in `all` that are about policies of `kind`. Each warning begins with its policy's key.
fn warnings_of<'a>(kind: &str, all: &'a [String]) -> Vec<&'a str> {
    let about = format!("{kind}/");
    all.iter().map(String::as_str).filter(|w| w.starts_with(&about)).collect()
}

fn meta_of(picture: &MeshPicture, kri: &Kri) -> Value {
    match picture.resource(kri) {
        Some(resource) => json!(Meta::of(resource)),
        None => json!({"type": kri.kind().map(Kind::name), "mesh": kri.mesh, "name": kri.name, "labels": {}}),
    }
}

fn origins(picture: &MeshPicture, origins: &[RuleOrigin]) -> Vec<Value> {
    let shown = origins
        .iter()
        .map(|o| json!({"resourceMeta": meta_of(picture, &o.policy), "ruleIndex": o.rule_index}));
    shown.collect()
}

/// Returns the merged configuration of each destination, port and route, as JSON. Entries for MeshGateways are included only if the proxy
/// is a gateway.
fn to_resources(rules: &ResourceRules, picture: &MeshPicture, is_gateway: bool) -> Vec<Value> {
    let show = |(kri, rule): (&Kri, &ResourceRule)| {
        json!({
            "resourceMeta": meta_of(picture, kri), "resourceSectionName": kri.section,
            "conf": confs(&rule.conf), "origin": origins(picture, &rule.origins),
        })
    };
    let used = rules.iter().filter(|(kri, _)| is_gateway || kri.kind() != Some(Kind::MeshGateway));
    used.map(show).collect()
}

/// The merged configuration, as Kuma shows it. The rules of a MeshHTTPRoute are repeated as separate items, for scripts that expect them
/// there.
fn confs(merged: &Value) -> Vec<&Value> {
    let rules = merged.get("rules").and_then(Value::as_array);
    std::iter::once(merged).chain(rules.into_iter().flatten()).collect()
}

/// Returns the match conditions of all MeshHTTPRoute rules, without duplicates. Each comes with its hash, which Kuma uses as the name of
/// the route.
fn http_matches(rules: Option<&ResourceRules>) -> Vec<Value> {
    let confs = rules
        .into_iter()
        .flat_map(ResourceRules::iter)
        .filter_map(|(_, rule)| rule.conf.get("rules"));
    let rules = confs.filter_map(|rules| Vec::<Rule>::deserialize(rules).ok()).flatten();
    let all: BTreeMap<String, Vec<Match>> = rules.map(|rule| (hash_matches(&rule.matches), rule.matches)).collect();
    all.into_iter()
        .map(|(hash, matches)| json!({"hash": hash, "match": matches}))
        .collect()
}

fn from_callers(rules: &InboundRules, picture: &MeshPicture) -> Vec<Value> {
    let show = |rule: &InboundRule| {
        let mut shown = json!({"conf": [rule.conf], "origin": origins(picture, std::slice::from_ref(&rule.origin))});
        if let Some(matching) = &rule.matching {
            shown["match"] = json!(matching);
        }
        shown
    };
    rules.iter().map(show).collect()
}

/// An inbound or a listener.
struct Section {
    section: String,
    /// The section's name. Empty if it has none.
    name: String,
    port: u32,
}

impl Section {
    fn shown(&self) -> Value {
        let mut shown = json!({"port": self.port, "tags": {}});
        if !self.name.is_empty() {
            shown["name"] = json!(self.name);
        }
        shown
    }
}

/// The inbounds and listeners of a proxy, by port.
fn sections(dataplane: &Dataplane) -> Vec<Section> {
    let net = &dataplane.networking;
    let inbounds = net.inbound.iter().map(|i| (i.section(), &i.name, i.port));
    let listeners = net.listeners.iter().map(|l| (l.section(), &l.name, l.port));
    let mut sections: Vec<Section> = inbounds
        .chain(listeners)
        .map(|(section, name, port)| Section {
            section,
            name: name.clone(),
            port,
        })
        .collect();
    sections.sort_by_key(|section| section.port);
    sections
}
