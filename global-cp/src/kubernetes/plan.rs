//! Pure functions that decide whether a Pod's Raft node bootstraps the Raft group, resumes with its data, joins the group or leaves it.
//!
//! - A node that is a member of the group is never replaced while its data exists.
//! - Only the Pods of the initial installation (the founders) bootstrap the Raft group, and each does so only once. If such a Pod later
//!   starts with an empty volume, it has lost its data and joins as a new node.
//! - A StatefulSet that is scaled to zero is paused, and no node leaves the group.

use std::collections::BTreeSet;

use super::identity::PodIdentity;

/// Records which Pods bootstrap the Raft group, and which Pods have already been members of it. All Pods share this state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Founding {
    /// Number of Pods that bootstrap the Raft group (the founders). A Pod is a founder if its ordinal is below this number.
    pub(super) founders: u64,
    /// Ordinals of the Pods whose node has been a member of the group.
    pub(super) done: BTreeSet<u64>,
}

/// The Raft node whose data is in a Pod's data folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StoredNode {
    pub(super) id: u64,
    /// Whether the node has ever been a member of the Raft group.
    pub(super) formed: bool,
}

/// A member of the Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) address: String,
    pub(super) healthy: bool,
}

/// How a node starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The node bootstraps the Raft group, together with the other Pods of the initial installation.
    Founder { id: u64 },
    /// The node resumes with its existing data.
    Resume { id: u64 },
    /// The node joins the Raft group with a new id. `lost` lists earlier members that had the same address and have lost their data. These
    /// members are removed before the node joins. Removing a dead voter is safe: the group can survive as many further failures as before.
    Join { lost: Vec<u64> },
    /// The node must join, but no member responds yet.
    Wait,
}

/// Decides how the node of this Pod starts. Pass `None` for `members` if the group does not respond.
pub(super) fn start(
    place: &PodIdentity,
    ordinal: u64,
    founding: &Founding,
    folder: Option<StoredNode>,
    members: Option<&[Member]>,
) -> Start {
    let may_be = |id: u64| members.is_none_or(|members| members.iter().any(|member| member.id == id));
    if let Some(StoredNode { id, formed: true }) = folder
        && may_be(id)
    {
        return Start::Resume { id };
    }
    let id = ordinal + 1;
    let is_new = folder.is_none_or(|found| !found.formed && found.id == id);
    if is_new && ordinal < founding.founders && !founding.done.contains(&ordinal) && may_be(id) {
        return Start::Founder { id };
    }
    let Some(members) = members else { return Start::Wait };
    let address = place.node_address(ordinal);
    let lost = members.iter().filter(|member| member.address == address);
    Start::Join {
        lost: lost.map(|member| member.id).collect(),
    }
}

/// Whether the node of a terminating Pod leaves the group. `replicas` is `None` if the StatefulSet is being deleted.
pub(super) fn leaves(ordinal: u64, replicas: Option<u64>) -> bool {
    replicas.is_some_and(|replicas| replicas > 0 && ordinal >= replicas)
}

/// The members whose Pods were removed permanently before they could leave the group.
pub(super) fn left_behind(place: &PodIdentity, replicas: Option<u64>, members: &[Member]) -> Vec<u64> {
    let is_gone = |member: &&Member| !member.healthy && place.ordinal_at(&member.address).is_some_and(|ordinal| leaves(ordinal, replicas));
    members.iter().filter(is_gone).map(|member| member.id).collect()
}

#[cfg(test)]
mod tests {
    use super::super::identity::pod;
    use super::*;

    fn member(id: u64, ordinal: u64) -> Member {
        Member {
            id,
            address: pod(0).node_address(ordinal),
            healthy: true,
        }
    }

    fn founding(done: &[u64]) -> Founding {
        Founding {
            founders: 3,
            done: done.iter().copied().collect(),
        }
    }

    fn started(ordinal: u64, done: &[u64], folder: Option<(u64, bool)>, members: Option<&[Member]>) -> Start {
        let folder = folder.map(|(id, formed)| StoredNode { id, formed });
        start(&pod(ordinal), ordinal, &founding(done), folder, members)
    }

    #[test]
    fn first_pods_bootstrap_the_group_and_later_ones_join() {
        for ordinal in 0..3 {
            assert_eq!(started(ordinal, &[], None, None), Start::Founder { id: ordinal + 1 });
        }
        assert_eq!(started(3, &[], None, None), Start::Wait);
        // A Pod that bootstraps the Raft group (a founder) keeps its node id in two cases. First: its node has started before, but has not
        // reached another node yet. Second: its volume became available only after the other Pods had bootstrapped the group.
        assert_eq!(started(2, &[], Some((3, false)), None), Start::Founder { id: 3 });
        let members = [member(1, 0), member(2, 1), member(3, 2)];
        assert_eq!(started(2, &[0, 1], None, Some(&members)), Start::Founder { id: 3 });
        assert_eq!(started(3, &[0, 1], None, Some(&members)), Start::Join { lost: vec![] });
    }

    #[test]
    fn node_with_data_resumes_even_if_no_member_responds() {
        let members = [member(1, 0), member(4, 1), member(3, 2)];
        for members in [None, Some(&members[..])] {
            assert_eq!(started(1, &[0, 1, 2], Some((4, true)), members), Start::Resume { id: 4 });
        }
    }

    #[test]
    fn pod_with_a_lost_volume_replaces_its_old_node() {
        let members = [member(1, 0), member(2, 1), member(3, 2)];
        assert_eq!(started(1, &[0, 1, 2], None, None), Start::Wait, "it must not found anything again");
        assert_eq!(started(1, &[0, 1, 2], None, Some(&members)), Start::Join { lost: vec![2] });
        // The node got a join token for id 4 and started, but never joined the Raft group.
        assert_eq!(
            started(1, &[0, 1, 2], Some((4, false)), Some(&members)),
            Start::Join { lost: vec![2] }
        );
    }

    #[test]
    fn removed_node_rejoins_with_a_new_id() {
        let members = [member(1, 0), member(2, 1), member(3, 2)];
        assert_eq!(
            started(3, &[0, 1, 2], Some((4, true)), Some(&members)),
            Start::Join { lost: vec![] }
        );
        assert_eq!(
            started(2, &[0, 1], Some((3, true)), Some(&members[..2])),
            Start::Join { lost: vec![] }
        );
    }

    #[test]
    fn nodes_leave_only_when_the_stateful_set_shrinks() {
        assert!(leaves(3, Some(3)) && leaves(4, Some(3)) && !leaves(2, Some(3)));
        assert!(!leaves(0, Some(0)), "scaled to nothing: paused");
        assert!(!leaves(3, None), "uninstalled");
        let mut members = vec![member(1, 0), member(2, 1), member(5, 4), member(4, 3)];
        assert_eq!(left_behind(&pod(0), Some(3), &members), [] as [u64; 0]);
        members.iter_mut().for_each(|member| member.healthy = false);
        assert_eq!(left_behind(&pod(0), Some(3), &members), [5, 4]);
        assert_eq!(left_behind(&pod(0), Some(0), &members), [] as [u64; 0]);
    }
}
