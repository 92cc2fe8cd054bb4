//! Decides which lists of callers to write, and for which targets.
//!
//! In Kuma, a permission can take back what a lower one gives. In Ursa, allow lists add up, and a denial always wins. So:
//!
//! 1. A denial of a service or of everybody stays one, if no higher permission could overrule it.
//! 2. A permission keeps its target, with the callers that no higher one could take back. That is safe for proxies that start later.
//! 3. Each known port that still lacks callers gets them by a narrower target.
use std::collections::{BTreeMap, BTreeSet};

use ursa_model::Labels;
use ursa_model::kind::mesh_traffic_permission::PermissionConf;
use ursa_model::kuma_tags::SERVICE;

use super::before::KumaAccess;
use super::callers::{Callers, STRANGER};
use super::index::{Set, complement, set_of, without};
use super::permission::{Action, Form, Permission};
use super::targets;
use crate::mesh::PolicyTarget;
use crate::model::{ConversionOutput, ConversionStatus, DocumentId};

/// The most callers in all lists of step 3. These lists can grow with the number of services squared.
const MAX_LISTED: usize = 500_000;

/// The rules of the new permissions, by the old document, and by the labels and the section of the target.
pub(super) type Lists = BTreeMap<(DocumentId, Labels, Option<String>), Vec<PermissionConf>>;

struct Writer<'a> {
    before: &'a KumaAccess<'a>,
    out: &'a mut ConversionOutput,
    lists: Lists,
    /// For each permission, the callers that its new denials keep out.
    denied_by: Vec<Set>,
    /// For each port, the callers that the new lists deny.
    denied_at: Vec<Set>,
    /// For each port, the callers that the new lists allow.
    allowed_at: Vec<Set>,
    /// The callers that may share a proxy with a denied service. Kuma lets such a proxy in only by an entry that names the caller.
    doubtful: Set,
}

pub(super) fn compute(before: &KumaAccess<'_>, out: &mut ConversionOutput) -> Lists {
    let empty = |len: usize| vec![before.callers.tags.none(); len];
    let (permissions, ports) = (before.permissions.len(), before.ports.all.len());
    let mut writer = Writer {
        before,
        out,
        lists: Lists::new(),
        denied_by: empty(permissions),
        denied_at: empty(ports),
        allowed_at: empty(ports),
        doubtful: before.callers.tags.none(),
    };
    let of_form = |form: Form| before.active.ones().filter(move |place| before.permissions[*place].form == form);
    of_form(Form::Rules).for_each(|place| writer.copy_rules(place));
    of_form(Form::From).for_each(|place| writer.keep_denials(place));
    if of_form(Form::From).any(|place| writer.omits_denied_service(place)) {
        writer.doubtful = complement(before.callers.running.clone());
        writer.doubtful.set(STRANGER, false);
    }
    for form in [Form::Sources, Form::From] {
        let restricting = set_of(
            permissions,
            before.active.ones().filter(|place| !writer.taken_back(*place, form).is_clear()),
        );
        of_form(form).for_each(|place| writer.allow_in_general(place, &restricting));
        writer.allow_at_ports(form, &restricting);
    }
    writer.lists
}

/// Builds the allow lists for these callers.
pub(super) fn allow(callers: &Callers, allowed: &Set, shadowed: &Set) -> PermissionConf {
    PermissionConf {
        allow: callers.entries(&without(allowed, shadowed)),
        allow_with_shadow_deny: callers.entries(&(allowed & shadowed)),
        ..PermissionConf::default()
    }
}

fn allows_anybody(permission: &Permission<'_>) -> bool {
    !permission.rules.is_empty() || permission.entries.iter().any(|entry| entry.action != Action::Deny)
}

impl Writer<'_> {
    fn push(&mut self, place: usize, target: &PolicyTarget, rule: PermissionConf) {
        let key = (self.before.permissions[place].old.id, target.labels.clone(), target.section.clone());
        let rules = self.lists.entry(key).or_default();
        match rules.last_mut() {
            Some(last) if self.before.permissions[place].form != Form::Rules => {
                let lists = [&mut last.deny, &mut last.allow_with_shadow_deny, &mut last.allow];
                for (list, more) in lists.into_iter().zip([rule.deny, rule.allow_with_shadow_deny, rule.allow]) {
                    list.extend(more);
                    list.sort_by(|a, b| a.spiffe_id.cmp(&b.spiffe_id));
                    list.dedup();
                }
            }
            _ => rules.push(rule),
        }
    }

    fn note(&mut self, place: usize, verdict: ConversionStatus, text: &str) {
        self.out.note(self.before.permissions[place].old.id, verdict, text);
    }

    /// Returns the targets at which a permission may allow callers. A denial keeps the wider `target`, so that it outlasts a port's name.
    fn opened(&mut self, place: usize, target: &PolicyTarget) -> Vec<PolicyTarget> {
        let (mesh, tags) = (self.before.mesh, &self.before.permissions[place].tags);
        let found = mesh.only_service(tags, target.clone());
        if let Some(service) = tags.get(SERVICE).filter(|_| found.iter().any(|own| own.labels != target.labels)) {
            let selector = mesh.services.get(service).map(|own| &own.selector);
            let is_shared = mesh
                .services
                .iter()
                .any(|(tag, other)| tag != service && Some(&other.selector) == selector);
            let text = format!(
                "The input has no port of {service}, so it applies only to Pods without another Service. Add their Deployment and Services."
            );
            self.note(
                place,
                if is_shared {
                    ConversionStatus::ByHand
                } else {
                    ConversionStatus::Changed
                },
                &text,
            );
        }
        found
    }

    /// The verdict for a permission that now applies only to what the input has.
    fn narrowed(&self) -> ConversionStatus {
        if self.before.mesh.is_complete {
            ConversionStatus::Changed
        } else {
            ConversionStatus::ByHand
        }
    }

    /// Returns targets for the known ports of a permission, and for no others. The flag says whether they cover all of these ports, and
    /// the proxies with one service that start later.
    fn exact_targets(&self, place: usize) -> (Vec<PolicyTarget>, bool) {
        let (before, permission) = (self.before, &self.before.permissions[place]);
        let own = before.ports.in_kuma(permission);
        let is_within = |target: &PolicyTarget| before.ports.in_ursa(target).is_subset(&own);
        let mut found = targets::general(before, permission);
        let mut is_whole = !found.is_empty() && found.iter().all(is_within);
        found.retain(is_within);
        let mut missed = found
            .iter()
            .fold(own.clone(), |rest, target| without(&rest, &before.ports.in_ursa(target)));
        while let Some(port) = missed.minimum() {
            missed.set(port, false);
            let target = targets::of_port(before, port, &[place], before.conditions.none())
                .into_iter()
                .find(is_within);
            is_whole &= target.is_some();
            found.extend(target.inspect(|target| missed.difference_with(&before.ports.in_ursa(target))));
        }
        (found, is_whole)
    }

    /// Whether denying these callers at a target locks out nobody whom Kuma's policies allow.
    fn is_harmless(&self, target: &PolicyTarget, denied: &Set) -> bool {
        self.before
            .ports
            .in_ursa(target)
            .ones()
            .all(|port| self.before.rights[port].allowed.is_disjoint(denied))
    }

    fn note_wider_denial(&mut self, place: usize) {
        let text = "Its denial also applies to proxies without the label kuma.io/service, because a proxy with several services lacks that \
                    label. If the target has no such proxy, delete the permission that selects the empty label.";
        self.note(place, ConversionStatus::Changed, text);
    }

    fn copy_rules(&mut self, place: usize) {
        let before = self.before;
        let rules = &before.permissions[place].rules;
        if rules.is_empty() {
            return;
        }
        let (found, is_whole) = self.exact_targets(place);
        let deny = Vec::from_iter(rules.iter().flat_map(|rule| &rule.deny).cloned());
        for target in &found {
            let denial = PermissionConf {
                deny: deny.clone(),
                ..PermissionConf::default()
            };
            let opened = self.opened(place, target);
            for opened in &opened {
                rules.iter().for_each(|rule| self.push(place, opened, rule.clone()));
            }
            if deny.is_empty() {
                continue;
            }
            if !opened.contains(target) {
                self.push(place, target, denial.clone());
            }
            if let Some(wider) = targets::with_several_services(before, &before.permissions[place], target) {
                self.push(place, &wider, denial);
                self.note_wider_denial(place);
            }
        }
        if !is_whole {
            let text = "No labels of Ursa select the same ports as its target, so it applies only to the proxies in the input. \
                        Give it a target of kind Dataplane, with a label that only those proxies have.";
            self.note(
                place,
                if deny.is_empty() {
                    self.narrowed()
                } else {
                    ConversionStatus::Unsafe
                },
                text,
            );
        }
    }

    fn keep_denials(&mut self, place: usize) {
        let before = self.before;
        let (permission, effect, callers) = (&before.permissions[place], &before.effects[place], &before.callers);
        if effect.denied.is_clear() {
            return;
        }
        let (lower, higher) = before.overlapping(place);
        let any_allows = |set: &Set| set.ones().any(|other| allows_anybody(&before.permissions[other]));
        let (mut denied, mut deny) = (callers.tags.none(), Vec::new());
        if permission.denials().any(|entry| entry.tags.is_empty()) && !allows_anybody(permission) {
            // Write this denial only where it is needed, because no later permission can overrule it.
            if permission.conditions().next().is_some() && any_allows(&lower) && !any_allows(&higher) {
                (denied, deny) = (callers.tags.all(), vec![callers.entry("")]);
            }
        } else {
            let services = permission
                .denials()
                .filter(|entry| entry.tags.len() == 1)
                .filter_map(|entry| entry.tags.get(SERVICE));
            for service in BTreeSet::from_iter(services) {
                let hit = callers.tags.with(SERVICE, service);
                let is_final =
                    |caller| effect.denied.contains(caller) && !higher.ones().any(|other| before.effects[other].allowed.contains(caller));
                if !hit.is_clear() && hit.ones().all(is_final) {
                    denied |= hit;
                    deny.push(callers.entry(service));
                }
            }
        }
        if deny.is_empty() {
            return;
        }
        let (found, is_whole) = self.exact_targets(place);
        let wider = Vec::from_iter(
            found
                .iter()
                .filter_map(|target| targets::with_several_services(before, permission, target)),
        );
        if !is_whole || !found.iter().chain(&wider).all(|target| self.is_harmless(target, &denied)) {
            return;
        }
        for target in found.iter().chain(&wider) {
            self.push(
                place,
                target,
                PermissionConf {
                    deny: deny.clone(),
                    ..PermissionConf::default()
                },
            );
            before
                .ports
                .in_ursa(target)
                .ones()
                .for_each(|port| self.denied_at[port].union_with(&denied));
        }
        self.note(
            place,
            ConversionStatus::Changed,
            "It keeps a `deny`. In Ursa, no permission that you add later overrules that.",
        );
        if !wider.is_empty() {
            self.note_wider_denial(place);
        }
        self.denied_by[place] = denied;
    }

    /// Whether the permission denies a service that no new denial keeps out.
    fn omits_denied_service(&self, place: usize) -> bool {
        let mut of_services = self.before.permissions[place]
            .denials()
            .filter(|entry| entry.tags.contains_key(SERVICE));
        of_services.any(|entry| !self.before.callers.of_entry(entry).is_subset(&self.denied_by[place]))
    }

    /// Returns the doubtful callers that none of these permissions allows by name.
    fn unnamed(&self, places: &[usize]) -> Set {
        places.iter().fold(self.doubtful.clone(), |rest, place| {
            without(&rest, &self.before.effects[*place].named)
        })
    }

    /// Returns the callers that the permission `place` takes from a lower one of this form, and that no new denial keeps out.
    fn taken_back(&self, place: usize, lower: Form) -> Set {
        let effect = &self.before.effects[place];
        let taken = match (self.before.permissions[place].form, lower) {
            (Form::From, Form::From) => effect.denied.clone(),
            (Form::From, _) if !effect.allowed.is_full() => &complement(effect.allowed.clone()) | &self.unnamed(&[place]),
            _ => &complement(effect.allowed.clone()) | &effect.denied,
        };
        without(&taken, &self.denied_by[place])
    }

    /// Allows callers at a target, unless that would open a known port to somebody new.
    fn try_allow(&mut self, place: usize, target: &PolicyTarget, allowed: &Set, shadowed: &Set) -> bool {
        let ports = self.before.ports.in_ursa(target);
        let is_safe = ports
            .ones()
            .all(|port| without(allowed, &self.denied_at[port]).is_subset(&self.before.rights[port].allowed));
        if is_safe {
            for target in self.opened(place, target) {
                let ports = self.before.ports.in_ursa(&target);
                ports.ones().for_each(|port| self.allowed_at[port].union_with(allowed));
                self.push(place, &target, allow(&self.before.callers, allowed, shadowed));
            }
        }
        is_safe
    }

    fn allow_in_general(&mut self, place: usize, restricting: &Set) {
        let before = self.before;
        let (permission, effect) = (&before.permissions[place], &before.effects[place]);
        let (mut kept, mut taker) = (effect.allowed.clone(), None);
        for other in (&before.overlapping(place).1 & restricting).ones() {
            if kept.is_clear() {
                break;
            }
            let taken = self.taken_back(other, permission.form);
            if !kept.is_disjoint(&taken) {
                taker = taker.or(Some(before.permissions[other].old));
                kept.difference_with(&taken);
            }
        }
        let allowed = self.writable(&without(&kept, &self.unnamed(&[place])), &kept, &self.denied_by[place]);
        let found = targets::general(before, permission);
        let mut is_whole = !found.is_empty() || effect.allowed.is_clear();
        for target in found.iter().filter(|_| !allowed.is_clear()) {
            is_whole &= self.try_allow(place, target, &allowed, &effect.shadowed);
        }
        if permission.denials().next().is_some() && self.denied_by[place].is_clear() {
            self.note(
                place,
                ConversionStatus::Same,
                "It needs no `deny`: Ursa refuses every caller that no list allows.",
            );
        }
        if kept.contains(STRANGER) && !allowed.contains(STRANGER) {
            self.note(
                place,
                self.narrowed(),
                "Its new list names the services in the input, and not everybody. Add other callers yourself.",
            );
        }
        let why = match taker {
            Some(old) => format!(
                "{} {} overrules it at some ports, which a target of Ursa cannot leave out",
                old.kind, old.name
            ),
            None if !is_whole => "No labels of Ursa select the same ports as its target".to_owned(),
            None => return,
        };
        let advice = if before.mesh.is_complete {
            ""
        } else {
            " To cover all running services, convert an export with Dataplanes."
        };
        let text =
            format!("{why}. So it applies in full only to the services in the input, and others need a permission of their own.{advice}");
        self.note(place, self.narrowed(), &text);
    }

    /// Returns the callers of a list for `wanted` that lets in only `allowed` callers, beside denials for `denied`.
    fn writable(&self, wanted: &Set, allowed: &Set, denied: &Set) -> Set {
        let harmless = allowed | denied;
        match wanted.contains(STRANGER) && harmless.is_full() {
            true => harmless,
            false => self.before.callers.listed(wanted, &harmless),
        }
    }

    fn allow_at_ports(&mut self, form: Form, restricting: &Set) {
        let before = self.before;
        let mut listed = 0;
        for (port, rights) in before.rights.iter().enumerate() {
            if rights.deciding.last().is_none_or(|top| before.permissions[*top].form != form) {
                continue;
            }
            let missing = without(&rights.allowed, &(&self.allowed_at[port] | &self.unnamed(&rights.deciding)));
            let denied = rights
                .deciding
                .iter()
                .fold(before.callers.tags.none(), |all, place| &all | &self.denied_by[*place]);
            let allowed = self.writable(&missing, &rights.allowed, &denied);
            // The target must lie within each permission that these lists rely on.
            let matters =
                |place: &usize| !before.effects[*place].allowed.is_disjoint(&allowed) || !self.denied_by[*place].is_disjoint(&allowed);
            let inside = Vec::from_iter(rights.deciding.iter().copied().filter(matters));
            let giver = inside.iter().rfind(|place| !before.effects[**place].allowed.is_disjoint(&missing));
            let (Some(&lowest), Some(&giver)) = (inside.first(), giver) else {
                continue;
            };
            listed += if allowed.contains(STRANGER) { 1 } else { allowed.count_ones(..) };
            if listed > MAX_LISTED {
                let text = format!(
                    "Its lists would have more than {MAX_LISTED} callers. Allow or deny callers by service, and not by other tags."
                );
                return self.note(giver, ConversionStatus::Unsafe, &text);
            }
            let mut outside = restricting.clone();
            outside.set_range(..before.first_of_rank(lowest), false);
            rights.deciding.iter().for_each(|place| outside.set(*place, false));
            for target in targets::of_port(before, port, &inside, outside) {
                if self.try_allow(giver, &target, &allowed, &rights.shadowed) {
                    break;
                }
            }
        }
    }
}
