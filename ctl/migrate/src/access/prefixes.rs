//! Replaces each allowed prefix that ends within a segment of the path, because Ursa refuses it. The new entries allow the same known callers.
use std::collections::BTreeSet;

use ursa_model::kind::caller::{SpiffeIdMatch, SpiffeIdMatchType};
use ursa_model::kind::mesh_traffic_permission::PermissionMatch;

use super::lists::Lists;
use crate::model::{ConversionOutput, ConversionStatus};

/// Replaces such a prefix with its own ID, the paths below it, and each of the `known` IDs that it matches.
pub(super) fn spell_out(lists: &mut Lists, known: &BTreeSet<String>, out: &mut ConversionOutput) {
    for ((from, ..), rules) in lists {
        for list in rules
            .iter_mut()
            .flat_map(|rule| [&mut rule.allow, &mut rule.allow_with_shadow_deny])
        {
            for entry in std::mem::take(list) {
                let Some(prefix) = entry.spiffe_id.as_ref().filter(|id| id.ends_within_segment()) else {
                    list.push(entry);
                    continue;
                };
                let value = &prefix.value;
                let text =
                    format!("The prefix {value} ends within a name, so it becomes a list of IDs: add each later caller to that list.");
                out.note(*from, ConversionStatus::Changed, text);
                let longer = known.iter().filter(|id| *id != value && prefix.matches(id));
                let exact = [value].into_iter().chain(longer).map(|id| (SpiffeIdMatchType::Exact, id.clone()));
                let below = (SpiffeIdMatchType::Prefix, format!("{value}/"));
                list.extend(exact.chain([below]).map(|(kind, value)| PermissionMatch {
                    spiffe_id: Some(SpiffeIdMatch { kind, value }),
                    ..entry.clone()
                }));
            }
        }
    }
}
