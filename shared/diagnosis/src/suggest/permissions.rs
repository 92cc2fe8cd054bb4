//! Suggests a MeshTrafficPermission for each port that was called. Each suggestion allows only the observed callers of its port. Also lists
//! the existing rules that no call used. The traffic statistics include denied calls, but a suggestion never allows a caller that the
//! existing permissions deny.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use ursa_model::{
    Kind, Resource,
    kind::{
        caller::{MAX_MATCHES, SpiffeIdMatchType},
        mesh_traffic_permission::{MeshTrafficPermission, PermissionMatch},
    },
};
use ursa_policy::{
    access::{AccessCall, AccessDecision, PortAccess},
    select::is_shadow,
};
use ursa_traffic::{CalledServicePort, ledger::EdgeTraffic};

use super::{
    PolicySuggestion, PolicySuggestions, UnusedRule, called,
    enforcement::{EnforcementPoint, Entrances},
    namespaces, policy,
};
use crate::{inspect::selected, why::MeshDiagnosisState};

/// Maximum proxies per port whose permissions are evaluated. The proxies of one service usually have the same permissions.
const MAX_PROXIES: usize = 3;

pub fn permissions(state: &MeshDiagnosisState<'_>, flows: &[EdgeTraffic]) -> PolicySuggestions {
    let mut entrances = Entrances::new(state);
    let mut skipped = BTreeMap::new();
    for flow in flows {
        let (from, to) = (&flow.edge.from, &flow.edge.to);
        match entrances.whole_headless(to).or_else(|| called(state, &flow.edge)) {
            None if to.is_passthrough() => continue,
            None if *to == CalledServicePort::others() => skipped.insert(
                format!("zone {} has too many edges: some calls are not known by name", from.zone),
                super::ANY_NAMESPACE.to_owned(),
            ),
            None => match entrances.add_unlisted(flow) {
                Some(()) => continue,
                None => skipped.insert(format!("{to} does not exist any more"), to.namespace.clone()),
            },
            Some(_) if flow.identities.is_empty() && !from.is_outside() => skipped.insert(
                format!("{from} in {} calls {to} without an identity", from.zone),
                to.namespace.clone(),
            ),
            Some(backend) => {
                entrances.add(&backend, flow);
                continue;
            }
        };
    }
    let mut found = PolicySuggestions {
        unused: unused(state, &entrances.found),
        outside: Some(
            entrances
                .found
                .iter()
                .filter_map(|(port, entrance)| entrance.keep_open(state, port))
                .collect(),
        ),
        ..PolicySuggestions::default()
    };
    let mut suggested = Vec::new();
    for (port, entrance) in &entrances.found {
        let Some(item) = entrance.suggest(state, port, &mut skipped) else {
            continue;
        };
        suggested.push(entrance);
        found.items.push(item);
    }
    found.namespaces = Some(namespaces::survey(&entrances, flows, &suggested));
    (found.skipped, found.skipped_namespaces) = skipped.into_iter().unzip();
    found
}

/// Says who has called a port. The number is unknown for calls from before a zone's restart, and zero for a connection that stays open.
fn note(port: &CalledServicePort, calls: u64, callers: &str) -> String {
    match calls {
        0 => format!("{port}: calls from {callers}"),
        1 => format!("{port}: 1 call from {callers}"),
        calls => format!("{port}: {calls} calls from {callers}"),
    }
}

impl EnforcementPoint {
    /// Suggests the MeshTLS that this port needs, if it has callers without a sidecar.
    fn keep_open(&self, state: &MeshDiagnosisState<'_>, port: &CalledServicePort) -> Option<PolicySuggestion> {
        Some(PolicySuggestion {
            notes: vec![note(port, self.outside?, "callers without a sidecar")],
            resource: self.permissive(state, port)?,
        })
    }

    fn suggest(
        &self,
        state: &MeshDiagnosisState<'_>,
        port: &CalledServicePort,
        skipped: &mut BTreeMap<String, String>,
    ) -> Option<PolicySuggestion> {
        let Some(target) = self.target().filter(|_| !self.proxies.is_empty()) else {
            let reason = match state.knows_proxies_of(&port.zone) {
                true => format!("{port} has no proxy now: start one, and ask again"),
                false => format!("{port} is in another zone: ask the global control plane"),
            };
            skipped.insert(reason, port.namespace.clone());
            return None;
        };
        let some = self.proxies.iter().take(MAX_PROXIES);
        let ports = Vec::from_iter(
            some.map(|(proxy, section)| PortAccess::new(&state.matched(proxy), section, state.accepts(proxy, section), true)),
        );
        let (mut allowed, mut notes) = (BTreeMap::new(), Vec::new());
        for ((id, sni), (calls, workloads)) in &self.callers {
            let workloads = workloads.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            // A denial of some requests wins over the suggestion too, but a narrower `allow` would lose its effect.
            let is_allowed = |port: &PortAccess| match port.decide(AccessCall::new(id, sni)) {
                AccessDecision::Depends { allowed, .. } => allowed.is_empty(),
                decision => decision.lets_some_in(),
            };
            if !ports.iter().all(is_allowed) {
                let reason = format!(
                    "{workloads} called {port} {calls} times, and the present permissions refuse {id}, or allow only some of its requests"
                );
                skipped.insert(reason, port.namespace.clone());
                continue;
            }
            let mut caller = json!({"spiffeID": {"type": "Exact", "value": id}});
            if self.is_egress {
                caller["sni"] = json!({"type": "Exact", "value": sni});
            }
            allowed.insert(id, caller);
            notes.push(note(port, *calls, &workloads));
        }
        let allowed: Vec<Value> = allowed.into_values().collect();
        let rules: Vec<Value> = allowed
            .chunks(MAX_MATCHES)
            .map(|allow| json!({"default": {"allow": allow}}))
            .collect();
        (!rules.is_empty()).then(|| PolicySuggestion {
            resource: policy(
                state,
                Kind::MeshTrafficPermission,
                port,
                json!({"targetRef": target, "rules": rules}),
            ),
            notes,
        })
    }
}

/// Finds the allow entries in existing permissions that matched no observed call.
fn unused(state: &MeshDiagnosisState<'_>, entrances: &BTreeMap<CalledServicePort, EnforcementPoint>) -> Vec<UnusedRule> {
    let mut by_id: BTreeMap<&str, Vec<(&str, &EnforcementPoint)>> = BTreeMap::new();
    for entrance in entrances.values() {
        for (id, sni) in entrance.callers.keys() {
            by_id.entry(id).or_default().push((sni, entrance));
        }
    }
    let is_used = |policy: &Resource, rule: &PermissionMatch| {
        let (first, is_exact) = rule
            .spiffe_id
            .as_ref()
            .map_or(("", false), |id| (&id.value, id.kind == SpiffeIdMatchType::Exact));
        let ids = by_id
            .range(first..)
            .take_while(|(id, _)| if is_exact { **id == first } else { id.starts_with(first) });
        let mut calls = ids.flat_map(|(id, calls)| calls.iter().filter(move |(sni, _)| AccessCall::new(id, sni).is_caller_of(rule)));
        calls.any(|(_, entrance)| {
            entrance
                .proxies
                .iter()
                .any(|(proxy, section)| selected(policy, proxy).sections.contains(section))
        })
    };
    let mut unused = Vec::new();
    for policy in state.catalog.list_in(Kind::MeshTrafficPermission, state.mesh) {
        let Some(spec) = policy.spec::<MeshTrafficPermission>().ok().filter(|_| !is_shadow(&policy)) else {
            continue;
        };
        for (i, rule) in spec.rules.iter().enumerate() {
            for (list, callers) in [
                ("allow", &rule.default.allow),
                ("allowWithShadowDeny", &rule.default.allow_with_shadow_deny),
            ] {
                let idle = callers.iter().enumerate().filter(|(_, caller)| !is_used(&policy, caller));
                unused.extend(idle.map(|(j, caller)| {
                    let names = [
                        caller.spiffe_id.as_ref().map(|id| id.value.as_str()),
                        caller.sni.as_ref().map(|sni| sni.value.as_str()),
                    ];
                    UnusedRule {
                        policy: policy.name().to_owned(),
                        field: format!("spec.rules[{i}].default.{list}[{j}]"),
                        caller: names.into_iter().flatten().collect::<Vec<_>>().join(" to "),
                    }
                }));
            }
        }
    }
    unused
}
