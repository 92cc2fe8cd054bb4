//! The precedence of policies and their items: later ones override earlier ones. The order is total, so it does not depend on the order of the input. Source:
//! Kuma, `pkg/plugins/policies/core/rules/{sort,outbound,inbound}`.

use std::{cmp::Reverse, sync::Arc};

use ursa_model::{
    Resource, ResourceOrigin,
    kind::common::{TargetKind, TargetRef},
};

use crate::{defaults::is_initial, policy::ParsedPolicy, select::PolicyRole};

/// Precedence of a policy or of one of its items: a greater rank wins. Fields are compared in order.
///
/// Kuma leaves ties in input order. Ursa breaks them by the stored name, and then by the item's index in the policy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRank<'a> {
    /// False for what a mesh's initial policy says of the whole mesh. Everything that a user wrote wins over that.
    is_users: bool,
    /// The top-level target, in rising precedence: Mesh, Dataplane, Dataplane with a section. The number of labels has no effect.
    top: (TargetKind, bool),
    /// The policy's origin, in rising precedence: the global, unknown, a zone.
    origin: u8,
    role: PolicyRole,
    /// The kind of the `to` item's target, and whether the target is a MeshService with a section, which ranks higher. When `rules` items
    /// or whole policies are ranked, this field is the same for all.
    to: (TargetKind, bool),
    /// The lexicographically smaller name wins.
    display_name: Reverse<&'a str>,
    name: &'a str,
    index: usize,
}

fn has_section(target: &TargetRef) -> bool {
    target.section_name.as_deref().is_some_and(|s| !s.is_empty())
}

impl<'a> PolicyRank<'a> {
    /// Rank of a whole policy, or of its `rules` item number `index`.
    pub fn of_rule(policy: &'a Resource, top: Option<&TargetRef>, index: usize) -> Self {
        Self {
            is_users: top.is_some_and(|top| top.kind != TargetKind::Mesh) || !is_initial(policy),
            top: top.map_or((TargetKind::Mesh, false), |t| {
                (t.kind, t.kind == TargetKind::Dataplane && has_section(t))
            }),
            origin: match policy.origin() {
                Some(ResourceOrigin::Global) => 0,
                None => 1,
                Some(ResourceOrigin::Zone) => 2,
            },
            role: PolicyRole::of(policy),
            to: (TargetKind::Mesh, false),
            display_name: Reverse(policy.display_name()),
            name: policy.name(),
            index,
        }
    }

    /// Rank of a policy's `to` item number `index`.
    pub fn of_to(policy: &'a Resource, top: Option<&TargetRef>, to: &TargetRef, index: usize) -> Self {
        let rank = Self::of_rule(policy, top, index);
        Self {
            is_users: rank.is_users || to.kind != TargetKind::Mesh,
            to: (to.kind, to.kind == TargetKind::MeshService && has_section(to)),
            ..rank
        }
    }
}

/// Puts policies into rising precedence.
pub(crate) fn sort(policies: &mut [Arc<ParsedPolicy>]) {
    fn rank(policy: &ParsedPolicy) -> PolicyRank<'_> {
        PolicyRank::of_rule(&policy.resource, policy.target.as_ref(), 0)
    }
    policies.sort_by(|a, b| rank(a).cmp(&rank(b)));
}

#[cfg(test)]
mod tests;
