//! Suggests a MeshTrafficPermission for each port that was called. Each suggestion allows only the observed callers of its port. Also lists
//! the existing rules that no call used. The traffic statistics include denied calls, but a suggestion never allows a caller that the
//! existing permissions deny.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use ursa_model::{
    Kind, Resource,
    kind::{
        caller::{MAX_MATCHES, SniMatch, SniMatchType, SpiffeIdMatchType},
        mesh_traffic_permission::{MeshTrafficPermission, PermissionMatch},
    },
};
use ursa_policy::{
    access::{AccessDecision, PortAccess},
    select::is_shadow,
};
use ursa_traffic::{CalledServicePort, ledger::EdgeTraffic};

use super::{
    PolicySuggestion, PolicySuggestions, UnusedRule,
    enforcement::{EnforcementPoint, Entrances, SeenCaller},
    namespaces, policy,
};
use crate::{
    inspect::selected,
    why::{MeshDiagnosisState, callers::placed},
};

/// Maximum proxies per port whose permissions are evaluated. The proxies of one service usually have the same permissions.
const MAX_PROXIES: usize = 3;

pub fn permissions(state: &MeshDiagnosisState<'_>, flows: &[EdgeTraffic]) -> PolicySuggestions {
    let mut entrances = Entrances::new(state);
    let mut skipped = entrances.add_all(flows);
    let mut found = PolicySuggestions {
        unused: unused(&entrances),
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
        let Some(item) = entrance.suggest(&entrances, port, &mut skipped) else {
            continue;
        };
        suggested.push(entrance);
        found.items.push(item);
    }
    let suggested = Vec::from_iter(suggested.into_iter().zip(found.items.iter().map(|item| &item.resource)));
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
        Entrances { state, holders, .. }: &Entrances<'_>,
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
        let ports = Vec::from_iter(some.map(|(proxy, section)| state.access(proxy, section, true)));
        let (mut allowed, mut notes) = (BTreeSet::new(), Vec::new());
        for (SeenCaller { id, sni, workload }, calls) in &self.callers {
            let (caller, name) = (
                holders.identity(id, workload).seen_by(state.is_older_zone(&port.zone)),
                placed(workload),
            );
            // A denial of some requests wins over the suggestion too, but a narrower `allow` would lose its effect.
            let is_allowed = |port: &PortAccess| match port.decide(caller.call(sni)) {
                AccessDecision::Depends { allowed, .. } => allowed.is_empty(),
                decision => decision.lets_some_in(),
            };
            if !ports.iter().all(is_allowed) {
                let id = caller
                    .workload
                    .as_ref()
                    .map_or_else(|| id.clone(), |names| format!("the application {}", names.application));
                let reason = format!(
                    "{name} called {port} {calls} times, and the present permissions refuse {id}, or allow only some of its requests"
                );
                skipped.insert(reason, port.namespace.clone());
                continue;
            }
            let sni = self.is_egress.then(|| SniMatch {
                kind: SniMatchType::Exact,
                value: sni.clone(),
            });
            allowed.extend(
                holders
                    .entries(&caller, workload)
                    .into_iter()
                    .map(|entry| (entry.spiffe_id, entry.workload, sni.clone())),
            );
            notes.push(note(port, *calls, &name));
        }
        let allowed = Vec::from_iter(allowed.into_iter().map(|(spiffe_id, workload, sni)| PermissionMatch {
            spiffe_id,
            workload,
            sni,
            ..PermissionMatch::default()
        }));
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
fn unused(Entrances { state, holders, found, .. }: &Entrances<'_>) -> Vec<UnusedRule> {
    let mut by_id: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for entrance in found.values() {
        for SeenCaller { id, sni, workload } in entrance.callers.keys() {
            by_id.entry(id).or_default().push((holders.identity(id, workload), sni, entrance));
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
        let mut calls = ids.flat_map(|(_, calls)| calls.iter().filter(|(caller, sni, _)| caller.call(sni).is_caller_of(rule)));
        calls.any(|(.., entrance)| {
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
                    let workload = caller.workload.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
                    let names = [
                        caller.spiffe_id.as_ref().map(|id| format!("{}{workload}", id.value)),
                        caller.sni.as_ref().map(|sni| sni.value.clone()),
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
