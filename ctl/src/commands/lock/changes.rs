//! Decides which policies a lock writes and deletes, and says what becomes of each port and workload. This module does no I/O.
use std::collections::BTreeSet;

use serde_json::Value;
use ursa_diagnosis::listed;
use ursa_diagnosis::suggest::{NamespaceSurvey, NamespaceSurveyPort, PolicySuggestion, PolicySuggestions, UNLOCKED};
use ursa_model::kind::mesh_traffic_permission::{MeshTrafficPermission, PermissionMatch};

use super::cluster::{Entry, Inventory};
use crate::clusters::unlocked::{self, RECORDING, Scope, is_opening, reference, sets_mode};
use crate::resource::{display_name, label, meta, spec};
use crate::terminal::line;

/// Everything that is known about one namespace of one zone.
pub(super) struct Facts<'a> {
    pub scope: Scope<'a>,
    /// The mesh's MeshTLS and permissions.
    pub stored: &'a [Value],
    /// The calls of the whole window.
    pub seen: &'a PolicySuggestions,
    /// The ports that callers without a sidecar have used since `ursactl add` ended.
    pub outside: &'a [PolicySuggestion],
    pub inventory: &'a Inventory,
    /// The prefixes of the zone's SPIFFE IDs.
    pub prefixes: &'a BTreeSet<String>,
    /// Whether only the API server may still call without a sidecar.
    pub is_strict: bool,
}

/// The changes of a lock, and their effects in words.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub put: Vec<Value>,
    pub delete: Vec<Value>,
    /// Whether a port stays open that `--strict` would close.
    pub is_partial: bool,
    /// Whether the statistics have a call that gets a permission, or that came without a sidecar.
    pub has_calls: bool,
    allowed: BTreeSet<String>,
    open: BTreeSet<String>,
    closed: BTreeSet<String>,
    idle: BTreeSet<String>,
    cut_off: BTreeSet<String>,
    unprotected: BTreeSet<String>,
    unknown: BTreeSet<String>,
}

/// Returns the entries by which a permission allows callers.
fn allowed_by(policy: &Value) -> Vec<PermissionMatch> {
    let rules = spec::<MeshTrafficPermission>(policy).into_iter().flat_map(|spec| spec.rules);
    Vec::from_iter(rules.flat_map(|rule| [rule.default.allow, rule.default.allow_with_shadow_deny].concat()))
}

impl Facts<'_> {
    fn is_here(&self, item: &PolicySuggestion) -> bool {
        Scope::of(&item.resource) == self.scope
    }

    /// Returns the stored version of a policy.
    fn find(&self, new: &Value) -> Option<&Value> {
        self.stored.iter().find(|old| reference(old) == reference(new))
    }

    /// Yields the policies of `add`, and those by which an earlier lock has kept ports open.
    fn opening(&self) -> impl Iterator<Item = &Value> {
        self.stored.iter().filter(|one| Scope::of(one) == self.scope && is_opening(one))
    }

    fn is_unlocked(&self, kind: &str) -> bool {
        self.opening()
            .any(|one| meta(one).kind == kind && label(one, UNLOCKED) == RECORDING)
    }

    fn survey(&self) -> Option<&NamespaceSurvey> {
        let mut all = self.seen.namespaces.iter().flatten();
        all.find(|one| one.zone == self.scope.zone && one.namespace == self.scope.namespace)
    }

    fn ports(&self) -> &[NamespaceSurveyPort] {
        self.survey().map_or(&[], |survey| &survey.ports)
    }

    /// Returns the port that a MeshTLS opens.
    fn port_of(&self, tls: &Value) -> Option<&NamespaceSurveyPort> {
        let is_own = |port: &&NamespaceSurveyPort| port.permissive.as_ref().is_some_and(|own| meta(own).name == meta(tls).name);
        self.ports().iter().find(is_own)
    }

    /// Whether callers without a sidecar can call the port of a MeshTLS now.
    fn was_open(&self, tls: &Value) -> bool {
        let is_closed = match self.port_of(tls) {
            Some(port) if port.workload.is_empty() => self.stored.iter().any(|one| self.scope.may_get(one) && sets_mode(one, "Strict")),
            port => port.is_some_and(|port| port.is_strict),
        };
        !is_closed && (self.is_unlocked("MeshTLS") || self.find(tls).is_some())
    }
}

impl Changes {
    /// Adds the changes for one zone.
    pub(super) fn add(&mut self, facts: &Facts<'_>) {
        let mut called = facts.seen.items.iter().chain(facts.seen.outside.iter().flatten());
        self.has_calls |= called.any(|item| facts.is_here(item));
        self.allow_callers(facts);
        let kept = self.keep_open(facts);
        let is_kept = |policy: &Value| kept.iter().any(|tls| meta(tls).name == meta(policy).name);
        let closed = Vec::from_iter(facts.opening().filter(|one| !is_kept(one)));
        self.delete.extend(closed.iter().copied().map(reference));

        let earlier = facts.seen.outside.iter().flatten().filter(|item| facts.is_here(item));
        for item in earlier.filter(|item| facts.was_open(&item.resource) && !is_kept(&item.resource)) {
            if !facts.port_of(&item.resource).is_some_and(|port| port.is_open) {
                let notes = item.notes.iter();
                self.cut_off
                    .extend(notes.map(|calls| format!("{calls}, unless they have one by now")));
            }
        }
        let ports = closed.iter().filter(|one| label(one, UNLOCKED) != RECORDING);
        self.cut_off
            .extend(ports.map(|one| format!("the other callers that {} lets in", display_name(one))));
        self.cut_off.extend(facts.seen.skipped_in(facts.scope.namespace));
        self.list_own_policies(facts);
        self.list_the_rest(facts, &kept);
    }

    fn allow_callers(&mut self, facts: &Facts<'_>) {
        for item in facts.seen.items.iter().filter(|item| facts.is_here(item)) {
            let mut policy = item.resource.clone();
            self.allowed.extend(item.notes.clone());
            // An earlier lock may have seen callers that the statistics no longer have.
            if let Some(old) = facts.find(&policy) {
                let before = allowed_by(old);
                if allowed_by(&policy).iter().all(|new| before.contains(new)) {
                    continue;
                }
                let earlier = old.pointer("/spec/rules").and_then(Value::as_array).cloned();
                if let Some(Value::Array(rules)) = policy.pointer_mut("/spec/rules") {
                    rules.splice(..0, earlier.unwrap_or_default());
                }
            }
            self.put.push(policy);
        }
    }

    /// Keeps the ports open that callers without a sidecar use, or to which the cluster leads them. Returns their MeshTLS.
    fn keep_open(&mut self, facts: &Facts<'_>) -> Vec<Value> {
        let mut kept: Vec<Value> = Vec::new();
        let mut keep = |tls: &Value, note: String, is_lasting: bool| {
            if !facts.was_open(tls) || (facts.is_strict && !is_lasting) {
                return false;
            }
            self.open.insert(note);
            if kept.iter().any(|other| meta(other).name == meta(tls).name) {
                return true;
            }
            kept.push(tls.clone());
            let stored = facts.find(tls);
            if is_lasting {
                self.put.extend(stored.is_none_or(is_opening).then(|| unlocked::as_own(tls)));
            } else if stored.is_none_or(is_opening) {
                self.is_partial = true;
                let both = [tls.clone(), unlocked::permission_beside(tls, facts.prefixes)];
                self.put
                    .extend(both.into_iter().filter(|policy| facts.is_unlocked(meta(policy).kind)));
            }
            true
        };
        let mut entries = Vec::from_iter(&facts.inventory.entries);
        entries.sort_by_key(|entry| !entry.is_of_api_server);
        for entry @ Entry { service, source, .. } in entries {
            let Some(port) = facts.ports().iter().find(|port| entry.leads_to(port)) else {
                continue;
            };
            let note = format!("{}: the {source} leads here", port.port);
            match &port.permissive {
                Some(tls) if keep(tls, note.clone(), entry.is_of_api_server) => {}
                // At a port that is closed already, an Ingress works if its controller has a sidecar and a permission.
                Some(tls) if port.is_open || (port.is_allowed && !entry.is_of_api_server && !facts.was_open(tls)) => {}
                Some(_) => drop(self.cut_off.insert(note)),
                None => {
                    let name = format!("{service}.{}:{}", facts.scope.namespace, port.number);
                    let advice = format!("it has no Pod now. When it has one, run `ursactl allow outside {name}`");
                    self.cut_off.insert(format!("{note}, but {advice}"));
                }
            }
        }
        // A port that an earlier lock has kept open stays so for its rare callers too.
        let outside = match facts.is_unlocked("MeshTLS") {
            true => facts.outside,
            false => facts.seen.outside.as_deref().unwrap_or_default(),
        };
        for item in outside.iter().filter(|item| facts.is_here(item)) {
            keep(&item.resource, item.notes.join("; "), false);
        }
        // The reason for which an earlier lock has kept a port open may be among what could not be read.
        let is_unsure = !facts.inventory.unknown.is_empty();
        let earlier = facts
            .opening()
            .filter(|one| meta(one).kind == "MeshTLS" && label(one, UNLOCKED) != RECORDING);
        for tls in earlier
            .filter(|_| is_unsure)
            .filter_map(|tls| facts.port_of(tls)?.permissive.as_ref())
        {
            keep(tls, format!("the port that the MeshTLS {} selects", display_name(tls)), false);
        }
        kept
    }

    /// Names the user's own policies, which a lock leaves alone.
    fn list_own_policies(&mut self, facts: &Facts<'_>) {
        for policy in facts
            .stored
            .iter()
            .filter(|one| unlocked::is_foreign(one) && facts.scope.may_get(one))
        {
            let name = display_name(policy);
            let callers = allowed_by(policy).into_iter().map(|entry| entry.spiffe_id.map(|id| id.value));
            self.allowed
                .extend(callers.map(|id| format!("{}, by the permission {name}", id.as_deref().unwrap_or("every caller"))));
            let port = facts.port_of(policy).map(|port| format!("{}: by the MeshTLS {name}", port.port));
            let note = || port.unwrap_or_else(|| format!("the ports that the MeshTLS {name} selects"));
            self.open.extend(sets_mode(policy, "Permissive").then(note));
        }
    }

    /// Names the ports and workloads without calls, and what is not known.
    fn list_the_rest(&mut self, facts: &Facts<'_>, kept: &[Value]) {
        let (Scope { zone, namespace }, inventory) = (facts.scope, facts.inventory);
        self.unknown.extend(inventory.unknown.iter().cloned());
        let bare = &inventory.unprotected;
        self.unprotected
            .extend(bare.first().map(|_| format!("in {zone}: {}", listed(bare))));
        let Some(survey) = facts.survey() else {
            self.unknown
                .insert("the ports without calls: upgrade the global control plane".to_owned());
            return;
        };
        let kept = BTreeSet::from_iter(kept.iter().filter_map(|tls| Some(&facts.port_of(tls)?.port)));
        for port in &survey.ports {
            let name = port.port.to_string();
            let is_listed = |lines: &BTreeSet<String>| lines.iter().any(|line| line.starts_with(&format!("{name}:")));
            match port.follows.iter().find(|other| kept.contains(other)) {
                _ if is_listed(&self.open) => {}
                Some(other) => drop(self.open.insert(format!("{name}: as {other}"))),
                None if port.is_open => drop(self.open.insert(format!("{name}: by a MeshTLS of yours"))),
                None if is_listed(&self.allowed) => {}
                None if port.is_allowed => {
                    let other = port.follows.iter().find(|other| **other != port.port);
                    let callers = other.map_or("only callers with a permission".to_owned(), |other| format!("as {other}"));
                    self.allowed.insert(format!("{name}: {callers}"));
                }
                None => drop(self.closed.insert(name)),
            }
        }
        let has_title = |name: &&String| inventory.workloads.iter().any(|(own, _)| own == *name);
        let untitled = survey.workloads.iter().filter(|name| !has_title(name)).map(|name| (name, name));
        let all = inventory.workloads.iter().map(|(name, title)| (name, title)).chain(untitled);
        let idle = all.filter(|(name, _)| !survey.callers.contains(*name));
        self.idle
            .extend(idle.map(|(name, title)| format!("{name}.{namespace} in {zone} ({title})")));
    }

    /// Whether there is a policy to write or to delete. A later lock may close nothing, and still allow new callers.
    pub(super) fn changes_proxies(&self) -> bool {
        !self.put.is_empty() || !self.delete.is_empty()
    }

    pub(super) fn has_open_ports(&self) -> bool {
        !self.open.is_empty()
    }

    /// Describes the effects. Each line begins with `margin`.
    pub(super) fn summary(&self, margin: &str) -> String {
        let rest = "every other caller. Ursa does not see a caller without a sidecar at a port without a Service, such as that of metrics"
            .to_owned();
        let mut out = String::new();
        for (title, lines) in [
            ("Allowed", Vec::from_iter(&self.allowed)),
            (
                "Open to the whole cluster, because callers have no sidecar",
                Vec::from_iter(&self.open),
            ),
            (
                "Closed, because nobody has called (`ursactl allow outside SERVICE` opens a port)",
                Vec::from_iter(&self.closed),
            ),
            (
                "Workloads that have called nothing here (to call, each needs `ursactl allow WORKLOAD SERVICE`)",
                Vec::from_iter(&self.idle),
            ),
            ("Cut off", self.cut_off.iter().chain([&rest]).collect()),
            (
                "Not protected, because these Pods have no sidecar",
                Vec::from_iter(&self.unprotected),
            ),
            ("Not checked", Vec::from_iter(&self.unknown)),
        ] {
            out.extend(lines.first().map(|_| format!("{margin}{title}:\n")));
            out.extend(lines.iter().map(|one| format!("{margin}  {}\n", line(one))));
        }
        out + margin + "At each port that gets locked, TCP connections and streams close once.\n"
    }
}

#[cfg(test)]
mod tests;
