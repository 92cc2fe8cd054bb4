//! Decides which policies a lock writes and deletes, and says what becomes of each port and workload. This module does no I/O.
use std::collections::BTreeSet;

use serde_json::{Value, json};
use ursa_diagnosis::listed;
use ursa_diagnosis::suggest::{NamespaceSurvey, NamespaceSurveyPort, PolicySuggestion, PolicySuggestions, UNLOCKED, is_narrowed};
use ursa_model::kind::caller::MAX_MATCHES;
use ursa_model::kind::mesh_traffic_permission::{MeshTrafficPermission, PermissionConf, PermissionMatch};

use super::audit;
use super::cluster::{Entry, Inventory};
use crate::clusters::monitors::MonitoredScrapes;
use crate::clusters::unlocked::{self, RECORDING, Scope, is_for_scrapes, is_opening, reference, sets_mode};
use crate::resource::{display_name, label, meta, spec};
use crate::terminal::line;

const PERMISSION: &str = "MeshTrafficPermission";

/// Everything that is known about one namespace of one zone.
pub(super) struct Facts<'a> {
    pub scope: Scope<'a>,
    /// The mesh's MeshTLS and permissions.
    pub stored: &'a [Value],
    /// The calls of the whole window.
    pub seen: &'a PolicySuggestions,
    /// The ports that callers without a sidecar have used since `ursactl add` ended.
    pub outside: &'a [PolicySuggestion],
    /// The MeshTLS of the ports whose callers without a sidecar have all come before a policy began to pass their scrapes.
    pub only_scraped: &'a BTreeSet<String>,
    pub inventory: &'a Inventory,
    /// The prefixes of the zone's SPIFFE IDs.
    pub prefixes: &'a BTreeSet<String>,
    /// Whether only the API server may still call without a sidecar.
    pub is_strict: bool,
    /// Whether the namespace stays open, and only reports whom the lock would refuse.
    pub is_audit: bool,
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
    /// Whether a port stays open only until a later lock can tell its scrapes from other calls.
    pub has_new_scrapes: bool,
    /// The callers that an audit has reported.
    pub since_audit: BTreeSet<String>,
    allowed: BTreeSet<String>,
    also_allowed: BTreeSet<String>,
    scraped: BTreeSet<String>,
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
        let of_add = closed.iter().copied().filter(|one| label(one, UNLOCKED) == RECORDING);
        match facts.is_audit {
            true => self.put.extend(
                of_add
                    .filter(|one| meta(one).kind == PERMISSION && !audit::is_audit(one))
                    .map(audit::permission),
            ),
            false => self.delete.extend(closed.iter().copied().map(reference)),
        }
        self.pass_scrapes(facts, &kept);

        let earlier = facts.seen.outside.iter().flatten().filter(|item| facts.is_here(item));
        for item in earlier.filter(|item| facts.was_open(&item.resource) && !is_kept(&item.resource)) {
            let (port, name) = (facts.port_of(&item.resource), meta(&item.resource).name);
            // During `add`, the namespace's own Pods called without sidecars. They have called with them since.
            let has_ended = facts.is_unlocked("MeshTLS") && facts.outside.iter().all(|recent| meta(&recent.resource).name != name);
            let note = match port {
                Some(port) if port.is_open || (has_ended && port.is_allowed) => continue,
                _ if facts.only_scraped.contains(name) => "unless they were scrapes",
                _ => "unless they have one by now",
            };
            self.cut_off.extend(item.notes.iter().map(|calls| format!("{calls}, {note}")));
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
            let Some(old) = facts.find(&policy) else {
                // In a locked namespace, these callers have another permission, whose deletion must still shut them out.
                self.put.extend(facts.opening().next().map(|_| policy));
                continue;
            };
            let (before, mut new) = (allowed_by(old), allowed_by(&policy));
            if facts.opening().next().is_none() {
                new.retain(|entry| before.iter().any(|old| is_narrowed(old, std::slice::from_ref(entry))));
            }
            let narrowed = Vec::from_iter(before.iter().filter(|entry| is_narrowed(entry, &new)));
            new.retain(|entry| !before.contains(entry));
            if new.is_empty() && narrowed.is_empty() && old.pointer("/spec/targetRef") == policy.pointer("/spec/targetRef") {
                continue;
            }
            let name = display_name(old);
            self.cut_off.extend(
                narrowed
                    .iter()
                    .map(|entry| format!("the other workloads that {name} lets in as {}", entry.identity())),
            );
            // An earlier lock may have seen callers that the statistics no longer have.
            let mut rules = spec::<MeshTrafficPermission>(old).map(|spec| spec.rules).unwrap_or_default();
            rules
                .iter_mut()
                .for_each(|rule| rule.default.allow.retain(|entry| !narrowed.contains(&entry)));
            let earlier = rules
                .iter()
                .filter(|rule| rule.default != PermissionConf::default())
                .map(|rule| json!(rule));
            policy["spec"]["rules"] = earlier
                .chain(new.chunks(MAX_MATCHES).map(|allow| json!({"default": {"allow": allow}})))
                .collect();
            self.put.push(policy);
        }
    }

    /// Writes the policies for the scrapes that no sidecar passes by itself, and deletes those of scrapes that have ended.
    fn pass_scrapes(&mut self, facts: &Facts<'_>, kept: &[Value]) {
        let MonitoredScrapes { policies, refused } = &facts.inventory.scrapes;
        self.scraped.extend(policies.keys().cloned());
        self.cut_off.extend(refused.iter().cloned());
        let mut wanted = Vec::from_iter(policies.values());
        for port in facts.ports().iter().filter(|_| !facts.inventory.is_older) {
            let unopened = port.unopened_paths.iter().filter(|(path, _)| !port.paths.contains(*path));
            wanted.extend(unopened.clone().map(|(_, policy)| policy));
            let paths = port.paths.iter().chain(unopened.map(|(path, _)| path));
            self.scraped.extend(paths.map(|path| format!("{}: GET {path}", port.port)));
        }
        let new = Vec::from_iter(wanted.iter().copied().filter(|policy| facts.find(policy).is_none()));
        self.has_new_scrapes |= !new.is_empty() && !kept.is_empty();
        self.put.extend(new.into_iter().cloned());
        let own = facts
            .stored
            .iter()
            .filter(|one| is_for_scrapes(one) && Scope::of(one) == facts.scope);
        let ended = own.filter(|old| wanted.iter().all(|policy| reference(policy) != reference(old)));
        for old in ended.filter(|_| facts.inventory.unknown.is_empty() && !facts.is_audit) {
            self.delete.push(reference(old));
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
                Some(_) if facts.is_strict => drop(self.cut_off.insert(note)),
                Some(_) => drop(
                    self.cut_off
                        .insert(format!("{note}, but the port is closed already. `ursactl allow outside` opens it")),
                ),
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
        for item in outside
            .iter()
            .filter(|item| facts.is_here(item) && !facts.only_scraped.contains(meta(&item.resource).name))
        {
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
            // The callers that an earlier lock has allowed are listed already, if they still call.
            let seen = facts.seen.items.iter().find(|item| reference(&item.resource) == reference(policy));
            let seen = seen.map(|item| allowed_by(&item.resource)).unwrap_or_default();
            let callers = allowed_by(policy).into_iter().filter(|entry| !seen.contains(entry)).map(|entry| {
                let workload = entry.workload.map(|name| format!(" ({name})")).unwrap_or_default();
                entry.spiffe_id.map(|id| id.value + &workload)
            });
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
        let unseen = format!("the scrapes in {zone} at ports without a Service: only a zone of Ursa 0.8 sees and passes them");
        self.unknown.extend(inventory.is_older.then_some(unseen));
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
            self.also_allowed.extend(
                port.also_allowed
                    .first()
                    .map(|_| format!("{name}: {}", Vec::from_iter(port.also_allowed.iter().cloned()).join(", "))),
            );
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
                None if !(port.paths.is_empty() && port.unopened_paths.is_empty() && port.monitors.is_empty() || inventory.is_older) => {}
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

    /// Returns the last sentence of a lock, with all its limits.
    pub(super) fn verdict(&self, namespace: &str) -> String {
        let limits = [
            (!self.open.is_empty(), "the open ports"),
            (!self.also_allowed.is_empty(), "the workloads that share a caller's identity"),
            (!self.unprotected.is_empty(), "the Pods without a sidecar"),
        ];
        let limits = Vec::from_iter(limits.into_iter().filter_map(|(applies, limit)| applies.then_some(limit))).join(" and ");
        let advice = match self.is_partial {
            true if self.has_new_scrapes => " If one gets only scrapes, another lock closes it in two minutes.",
            true => " Give their callers sidecars, and lock it again with --strict.",
            false => "",
        };
        format!(
            "{namespace} is locked{}{limits}.{advice}",
            if limits.is_empty() { "" } else { ", except for " }
        )
    }

    /// Describes the effects. Each line begins with `margin`.
    pub(super) fn summary(&self, margin: &str) -> String {
        let rest = "every other caller. Ursa does not see one without a sidecar at a port that its Pod does not declare".to_owned();
        let mut out = String::new();
        for (title, lines) in [
            ("Allowed", Vec::from_iter(&self.allowed)),
            (
                "Reported by the audit (`ursactl deny CALLER SERVICE` keeps an allowed one out)",
                Vec::from_iter(&self.since_audit),
            ),
            (
                "Allowed too, because they share a caller's identity",
                Vec::from_iter(&self.also_allowed),
            ),
            ("Scrapes, which everybody in the cluster can make", Vec::from_iter(&self.scraped)),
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
