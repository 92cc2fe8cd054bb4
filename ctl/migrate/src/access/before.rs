//! Computes who may call each port in Kuma 2.14.
//!
//! Kuma lets in more callers than its policies say. It splits the entries of `from` into the largest groups that one caller could match,
//! and a caller gets in if any group allows it. So after "allow all, deny a, deny b", the group of `a` lets `b` in, and that of `b` lets `a` in.
//! Source: Kuma 2.14, `buildRulesInternal` in `pkg/plugins/policies/core/rules/rules.go`, and
//! `pkg/plugins/policies/meshtrafficpermission/xds/legacy_rbac_configurer.go`.
use std::collections::HashMap;
use std::rc::Rc;

use ursa_model::kind::caller::SpiffeIdMatchType;
use ursa_model::kuma_tags::SERVICE;

use super::callers::Callers;
use super::index::{Index, Set, set_of, without};
use super::permission::{self, ANY, Action, Entry, Form, Permission};
use super::ports::{Ports, SECTION, has_tags};
use crate::mesh::KumaMeshInput;
use crate::model::ConversionOutput;

/// The most entries, and steps, with which the groups of one port are searched. Their number can grow exponentially.
const MAX_ENTRIES: usize = 128;
const MAX_STEPS: usize = 4096;

/// The effect of a list of entries on the callers.
pub(super) struct Effect {
    pub allowed: Set,
    pub denied: Set,
    /// The callers that an entry allows by the name of their service.
    pub named: Set,
    /// The allowed callers that are logged as if they were denied.
    pub shadowed: Set,
}

impl Effect {
    fn of_entries<'a>(entries: impl IntoIterator<Item = &'a Entry>, callers: &Callers) -> Self {
        let [mut allowed, mut denied, mut shadowed, mut named] = [(); 4].map(|()| callers.tags.none());
        for entry in entries {
            let (matched, denies) = (callers.of_entry(entry), entry.action == Action::Deny);
            if !denies && entry.tags.contains_key(SERVICE) {
                named.union_with(&matched);
            }
            let shadows = entry.action == Action::AllowWithShadowDeny;
            for (set, is_added) in [(&mut allowed, !denies), (&mut denied, denies), (&mut shadowed, shadows)] {
                match is_added {
                    true => set.union_with(&matched),
                    false => set.difference_with(&matched),
                }
            }
        }
        Self {
            allowed,
            denied,
            named,
            shadowed,
        }
    }

    fn of(permission: &Permission<'_>, callers: &Callers) -> Self {
        let mut effect = Self::of_entries(&permission.entries, callers);
        for rule in &permission.rules {
            effect.allowed |= callers.by_first_id(rule.allow.iter().chain(&rule.allow_with_shadow_deny), None);
            effect.denied |= callers.by_any_id(&rule.deny, None);
        }
        effect
    }
}

/// The callers of one port.
pub(super) struct Rights {
    /// The permissions that decide, in rising precedence.
    pub deciding: Vec<usize>,
    /// The callers that these permissions allow.
    pub allowed: Set,
    /// The allowed callers that are logged as if they were denied.
    pub shadowed: Set,
    /// The callers that Kuma's proxy lets in. `None` if there are too many entries to tell.
    pub admitted: Option<Set>,
}

/// A mesh's permissions with their effects. A permission's number is its position in `permissions`.
pub(super) struct KumaAccess<'a> {
    pub mesh: &'a KumaMeshInput,
    pub permissions: Vec<Permission<'a>>,
    pub effects: Vec<Effect>,
    /// The permissions by the conditions of their targets.
    pub conditions: Index,
    /// The permissions that can select a port.
    pub active: Set,
    pub callers: Callers,
    pub ports: Ports,
    /// The rights at each port.
    pub rights: Vec<Rc<Rights>>,
}

impl<'a> KumaAccess<'a> {
    pub fn new(mesh: &'a KumaMeshInput, out: &mut ConversionOutput) -> Self {
        let permissions = permission::read(mesh, out);
        let (callers, ports) = (Callers::new(mesh, &permissions), Ports::new(mesh, &permissions));
        let mut conditions = Index::new(permissions.len());
        let mut active = conditions.none();
        let mut selecting = vec![Vec::new(); ports.all.len()];
        for (place, permission) in permissions.iter().enumerate() {
            exact_conditions(permission).for_each(|(key, value)| conditions.add(place, key, value));
            active.set(place, !permission.selects_no_port);
            ports.in_kuma(permission).ones().for_each(|port| selecting[port].push(place));
        }
        let effects = permissions.iter().map(|permission| Effect::of(permission, &callers)).collect();
        let mut before = Self {
            mesh,
            permissions,
            effects,
            conditions,
            active,
            callers,
            ports,
            rights: Vec::new(),
        };
        let mut known = HashMap::new();
        for (port, mut selecting) in before.ports.all.iter().zip(selecting) {
            // Among the inbounds of one port, Kuma keeps the TrafficPermission of the last.
            let selects = |place: &usize, tags| has_tags(tags, &before.permissions[*place].tags);
            if let Some(last) = port
                .inbounds
                .iter()
                .rfind(|tags| selecting.iter().any(|place| selects(place, *tags)))
            {
                selecting.retain(|place| before.permissions[*place].form != Form::Sources || selects(place, last));
            }
            let rights = known
                .entry(selecting)
                .or_insert_with_key(|selecting| Rc::new(before.rights_by(selecting)));
            before.rights.push(Rc::clone(rights));
        }
        before
    }

    /// Returns the first permission that does not rank below `place`.
    pub fn first_of_rank(&self, place: usize) -> usize {
        let own = &self.permissions[place];
        self.permissions
            .partition_point(|other| (other.form, &other.rank) < (own.form, &own.rank))
    }

    /// Returns the other permissions that could select a port together with `place`: those that rank lower, and the rest.
    pub fn overlapping(&self, place: usize) -> (Set, Set) {
        let mut all = self.active.clone();
        for (key, value) in exact_conditions(&self.permissions[place]) {
            all &= self.conditions.compatible(key, value);
        }
        all.set(place, false);
        let mut higher = all.clone();
        higher.set_range(..self.first_of_rank(place), false);
        (without(&all, &higher), higher)
    }

    /// Computes the rights that these permissions give together. They are in rising precedence.
    pub fn rights_by(&self, selecting: &[usize]) -> Rights {
        let (mut allowed, mut shadowed) = (self.callers.tags.none(), self.callers.tags.none());
        let Some(&top) = selecting.last() else {
            return Rights {
                deciding: Vec::new(),
                admitted: Some(allowed.clone()),
                allowed,
                shadowed,
            };
        };
        let form = self.permissions[top].form;
        let first = if form == Form::Sources { self.first_of_rank(top) } else { 0 };
        let deciding = Vec::from_iter(
            selecting
                .iter()
                .copied()
                .filter(|place| *place >= first && self.permissions[*place].form == form),
        );
        let effects = || deciding.iter().map(|place| &self.effects[*place]);
        let permissions = || deciding.iter().map(|place| &self.permissions[*place]);
        let admitted = match form {
            // Without their times of creation, any of these could be the one that counts.
            Form::Sources => {
                allowed = effects().fold(self.callers.tags.all(), |all, effect| &all & &effect.allowed);
                Some(allowed.clone())
            }
            Form::From => {
                for effect in effects() {
                    allowed = &without(&allowed, &effect.denied) | &effect.allowed;
                    shadowed = &without(&shadowed, &effect.allowed) | &effect.shadowed;
                }
                // A denial of everybody is in each group.
                match permissions().any(|permission| permission.denies_by_tags) {
                    true => self.admitted_by_groups(permissions().flat_map(|permission| &permission.entries)),
                    false => Some(allowed.clone()),
                }
            }
            Form::Rules => {
                effects().for_each(|effect| allowed.union_with(&effect.allowed));
                let denials = permissions().flat_map(|permission| &permission.rules).flat_map(|rule| &rule.deny);
                let prefixes = denials.filter(|entry| entry.spiffe_id.as_ref().is_some_and(|id| id.kind == SpiffeIdMatchType::Prefix));
                let admitted = without(&allowed, &self.callers.by_first_id(prefixes, None));
                effects().for_each(|effect| allowed.difference_with(&effect.denied));
                Some(admitted)
            }
        };
        Rights {
            deciding,
            allowed,
            shadowed,
            admitted,
        }
    }

    /// Finds the largest groups of entries that do not contradict each other, with the algorithm of Bron and Kerbosch.
    fn admitted_by_groups<'e>(&self, entries: impl Iterator<Item = &'e Entry>) -> Option<Set> {
        let entries = Vec::from_iter(entries.take(MAX_ENTRIES + 1));
        let len = Some(entries.len()).filter(|len| *len <= MAX_ENTRIES)?;
        let agree = |a: usize, b: usize| {
            entries[a]
                .tags
                .iter()
                .all(|(key, value)| entries[b].tags.get(key).is_none_or(|other| other == value))
        };
        let neighbours = Vec::from_iter((0..len).map(|a| set_of(len, (0..len).filter(|b| a != *b && agree(a, *b)))));
        let mut admitted = self.callers.tags.none();
        let mut steps = vec![(set_of(len, []), set_of(len, 0..len), set_of(len, []))];
        for _ in 0..MAX_STEPS {
            let Some((group, mut open, mut tried)) = steps.pop() else {
                return Some(admitted);
            };
            let Some(pivot) = open.union(&tried).max_by_key(|entry| neighbours[*entry].intersection_count(&open)) else {
                admitted |= Effect::of_entries(group.ones().map(|entry| entries[entry]), &self.callers).allowed;
                continue;
            };
            for entry in without(&open, &neighbours[pivot]).ones() {
                steps.push((
                    &group | &set_of(len, [entry]),
                    &open & &neighbours[entry],
                    &tried & &neighbours[entry],
                ));
                open.set(entry, false);
                tried.insert(entry);
            }
        }
        None
    }
}

fn exact_conditions<'a>(permission: &'a Permission<'_>) -> impl Iterator<Item = (&'a str, &'a str)> {
    let exact = permission.conditions().filter(|(_, value)| *value != ANY);
    let section = permission.section.as_deref().map(|section| (SECTION, section));
    exact.map(|(key, value)| (key.as_str(), value.as_str())).chain(section)
}
