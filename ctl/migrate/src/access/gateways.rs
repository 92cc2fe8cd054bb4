//! Gives each Gateway in Kubernetes the rights of the gateway that it replaces, whose SPIFFE ID was different.
use ursa_model::kind::caller::SpiffeIdMatchType;
use ursa_model::kind::mesh_traffic_permission::PermissionMatch;

use super::lists::Lists;
use crate::gateway::{NewIds, is_match, missed_ids};
use crate::model::{ConversionOutput, ConversionStatus};

/// Adds the new IDs to each list that matches the old one. Reports each prefix that matches only a new ID.
pub(super) fn add_ids(lists: &mut Lists, ids: &NewIds, out: &mut ConversionOutput) {
    for ((from, ..), rules) in lists {
        let all = rules.iter_mut().flat_map(|rule| {
            [
                (&mut rule.deny, ConversionStatus::ByHand),
                (&mut rule.allow, ConversionStatus::Unsafe),
                (&mut rule.allow_with_shadow_deny, ConversionStatus::Unsafe),
            ]
        });
        for (list, verdict) in all {
            let mut more = Vec::new();
            for entry in list.iter() {
                let Some(id) = &entry.spiffe_id else { continue };
                more.extend(missed_ids(id, ids).map(|new| PermissionMatch {
                    spiffe_id: Some(new),
                    ..entry.clone()
                }));
                let mut others = ids.iter().filter(|(old, _)| !is_match(id, old)).flat_map(|(_, new)| new);
                if id.kind == SpiffeIdMatchType::Prefix
                    && let Some(new) = others.find(|new| is_match(id, new))
                {
                    out.note(
                        *from,
                        verdict,
                        format!(
                            "The prefix {} also matches a gateway's new ID, {new}: make the prefix longer.",
                            id.value
                        ),
                    );
                }
            }
            more.retain(|entry| !list.contains(entry));
            list.append(&mut more);
        }
    }
}
