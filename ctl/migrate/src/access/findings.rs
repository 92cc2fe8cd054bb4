//! Writes the report's sentences about callers who gain or lose access.
use std::collections::{BTreeMap, BTreeSet};

use ursa_model::kuma_tags::SERVICE;
use ursa_model::labels;

use super::after::Admission;
use super::before::KumaAccess;
use super::callers::{STRANGER, implied_tags};
use super::egress::External;
use super::index::{Set, without};
use super::permission::{Action, Entry, Form};
use super::ports::value;
use crate::model::{ConversionOutput, ConversionStatus, DocumentId, GENERAL};

/// The number of calls that a sentence names.
const EXAMPLES: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    Gained,
    SharedId,
    Lost,
    NotEnforced,
    Tied,
}

impl Difference {
    fn describe(self, calls: &str) -> (ConversionStatus, String) {
        let (verdict, what, advice) = match self {
            Self::Gained => (
                ConversionStatus::Unsafe,
                "Ursa would allow calls that Kuma refuses",
                "Narrow its target or its callers.",
            ),
            Self::SharedId => (
                ConversionStatus::Unsafe,
                "Proxies with one ID have different rights, and Ursa tells callers apart only by ID. It would refuse",
                "Give these proxies a service of their own, or allow their whole service.",
            ),
            Self::Lost => (
                ConversionStatus::ByHand,
                "Ursa refuses calls that Kuma allows",
                "Write a permission for them.",
            ),
            Self::NotEnforced => (
                ConversionStatus::ByHand,
                "It denies calls that Kuma 2.14 lets through anyway, and Ursa refuses them",
                "If you need these calls, remove the denial.",
            ),
            Self::Tied => (
                ConversionStatus::ByHand,
                "Another TrafficPermission is as specific, and Kuma obeys only the newer one. The files do not say which that is, so Ursa refuses",
                "Remove one of them, or convert an export.",
            ),
        };
        (verdict, format!("{what}: {calls}. {advice}"))
    }
}

/// Compares the callers of each port and external service, in the order of `after`.
pub(super) fn compare(before: &KumaAccess<'_>, externals: &[External<'_>], after: &[Admission], out: &mut ConversionOutput) {
    let callers = &before.callers;
    let name = |caller: usize| {
        if caller == STRANGER {
            "any other service"
        } else {
            callers.all[caller].service.as_str()
        }
    };
    let mut found = BTreeMap::<(DocumentId, Difference), BTreeSet<String>>::new();
    let mut add = |about: Option<DocumentId>, difference, who: &Set, server: &str| {
        if let Some(about) = about.filter(|_| !who.is_clear()) {
            let calls = found.entry((about, difference)).or_default();
            if calls.len() <= EXAMPLES {
                calls.extend(who.ones().take(EXAMPLES + 1).map(|caller| format!("{} to {server}", name(caller))));
            }
        }
    };
    for ((port, rights), after) in before.ports.all.iter().zip(&before.rights).zip(after) {
        let (admitted, server) = (after.admitted(), port.service());
        let deciding = || {
            rights
                .deciding
                .iter()
                .map(|place| (before.permissions[*place].old.id, &before.effects[*place]))
        };
        let giver = |who: &Set| deciding().rfind(|(_, effect)| !effect.allowed.is_disjoint(who)).map(|(id, _)| id);
        add(after.widest, Difference::Gained, &without(&admitted, &rights.allowed), server);
        let mut lost = without(&rights.allowed, &admitted);
        lost.set(STRANGER, false);
        // An export has all proxies, so no other caller or port can lose a call.
        match port.proxy {
            _ if !before.mesh.is_complete => {}
            Some(_) => lost.intersect_with(&callers.running),
            None => lost.clear(),
        }
        let shared = without(&lost, &callers.listed(&lost, &rights.allowed));
        add(
            giver(&shared),
            if port.proxy.is_some() {
                Difference::SharedId
            } else {
                Difference::Lost
            },
            &shared,
            server,
        );
        add(giver(&lost), Difference::Lost, &without(&lost, &shared), server);
        let is_tied = rights
            .deciding
            .first()
            .is_some_and(|place| before.permissions[*place].form == Form::Sources);
        let mut unenforced = without(rights.admitted.as_ref().unwrap_or(&rights.allowed), &rights.allowed);
        for (id, effect) in deciding().rev() {
            if is_tied {
                add(Some(id), Difference::Tied, &without(&effect.allowed, &rights.allowed), server);
            }
            add(Some(id), Difference::NotEnforced, &(&unenforced & &effect.denied), server);
            unenforced.difference_with(&effect.denied);
        }
        if let Some((id, _)) = deciding().rfind(|(_, effect)| rights.admitted.is_none() && !effect.denied.is_clear()) {
            out.note(
                id,
                ConversionStatus::Changed,
                "Ursa enforces each of its denials. With so many entries, Kuma 2.14 may let some denied callers in.",
            );
        }
    }
    for (External { old, allowed, .. }, after) in externals.iter().zip(after.iter().skip(before.rights.len())) {
        add(after.widest, Difference::Gained, &without(&after.admitted(), allowed), &old.name);
        add(
            Some(old.id),
            Difference::Lost,
            &(&without(allowed, &after.admitted()) & &callers.running),
            &old.name,
        );
    }
    for ((about, difference), calls) in found {
        let (verdict, text) = difference.describe(&examples(calls));
        out.note(about, verdict, text);
    }
}

/// Reports where a list of IDs differs from the entries of a permission, for callers that the input lacks.
pub(super) fn explain_lists(before: &KumaAccess<'_>, out: &mut ConversionOutput) {
    let (callers, is_complete) = (&before.callers, before.mesh.is_complete);
    for permission in &before.permissions {
        if permission
            .entries
            .iter()
            .any(|entry| entry.action != Action::Deny && !entry.tags.is_empty())
        {
            let text = "Ursa allows a caller only by its first service in alphabetical order. Until `ursactl migrate identities`, convert again \
                        before you give a caller another port or Service.";
            out.note(GENERAL, ConversionStatus::Changed, text);
        }
        let mut note = |verdict, text: String| out.note(permission.old.id, verdict, text);
        let tags = permission
            .conditions()
            .chain(permission.entries.iter().flat_map(|entry| &entry.tags));
        if let Some(variable) = tags.map(|(_, value)| value).find(|value| value.contains(['$', '{', '<'])) {
            let verdict = if permission.denials().next().is_some() {
                ConversionStatus::Unsafe
            } else {
                ConversionStatus::ByHand
            };
            note(verdict, format!("`{variable}` has a variable, so it matches nothing: fill it in."));
        }
        if value(&permission.tags, SERVICE) == "dataplane-metrics" {
            let text =
                "Its successor selects nothing, because the metrics port has no tags in Ursa. A MeshMetric's `tls` protects that port.";
            note(ConversionStatus::Changed, text.into());
        }
        for entry @ Entry { tags, action } in &permission.entries {
            let (matched, service) = (callers.of_entry(entry), value(tags, SERVICE));
            let (is_running, implied) = (!matched.is_disjoint(&callers.running), implied_tags(service));
            if *action == Action::AllowWithShadowDeny && service.is_empty() {
                note(
                    ConversionStatus::Changed,
                    "Ursa logs a shadow denial even for a caller that another entry allows.".into(),
                );
            }
            if tags.iter().any(|(key, value)| implied.get(key) != Some(value)) {
                let tags = Vec::from_iter(tags.iter().map(|(key, value)| format!("{key}={value}"))).join(" and ");
                if is_complete || (is_running && (*action != Action::Deny || !entry.tags.contains_key(labels::ZONE))) {
                    note(
                        ConversionStatus::Changed,
                        format!(
                            "Ursa checks IDs, and not the tags {tags}. The new lists name the services that are allowed today. Add new services \
                         yourself. A listed service stays allowed if its tags change."
                        ),
                    );
                } else {
                    note(
                        ConversionStatus::ByHand,
                        format!(
                            "The input does not say which callers have the tags {tags}, so Ursa refuses those in doubt. Convert an export with \
                         Dataplanes, or allow their IDs yourself."
                        ),
                    );
                }
            } else if *action != Action::Deny && !service.is_empty() {
                if let Some(first) = matched
                    .ones()
                    .map(|caller| &callers.all[caller].service)
                    .find(|first| *first != service)
                {
                    note(
                        ConversionStatus::Changed,
                        format!("The proxy of {service} calls with the ID of its first service, so the list names {first} too."),
                    );
                } else if !is_complete && !is_running {
                    let text = "A caller is not in the input. If it has several ports or services, Ursa allows only the first in alphabetical \
                                order, so its calls may fail. Add its Dataplane, or its Deployment and Services.";
                    note(ConversionStatus::Changed, text.into());
                }
            }
        }
    }
}

fn examples(all: BTreeSet<String>) -> String {
    let more = (all.len() > EXAMPLES).then(|| "and more".to_owned());
    Vec::from_iter(all.into_iter().take(EXAMPLES).chain(more)).join(", ")
}
