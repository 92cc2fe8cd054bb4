//! The rules for membership changes, as pure functions of the group's state. A change is allowed only if a majority of the new voters
//! responds to the leader, so a change never loses the quorum.
use std::collections::{BTreeMap, BTreeSet};

use super::MemberChangeRefusal;
use crate::raft::members::GroupState;

/// Size of a majority.
fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Checks that the group keeps its quorum with these voters.
///
/// # Errors
/// [`MemberChangeRefusal::LosesQuorum`].
pub(super) fn may_vote(group_state: &GroupState, voters: &BTreeSet<u64>) -> Result<(), MemberChangeRefusal> {
    let answering: Vec<u64> = voters.intersection(&group_state.answering).copied().collect();
    let needed = majority(voters.len());
    if answering.len() >= needed {
        return Ok(());
    }
    let voters = voters.iter().copied().collect();
    Err(MemberChangeRefusal::LosesQuorum { voters, answering, needed })
}

/// Whether a member, or a joining node, may have this address.
///
/// # Errors
/// [`MemberChangeRefusal::NoAddress`], [`MemberChangeRefusal::AddressTaken`].
pub(super) fn check_address(addresses: &BTreeMap<u64, String>, node: u64, address: &str) -> Result<(), MemberChangeRefusal> {
    if !crate::store::is_address(address) {
        let address = address.to_owned();
        return Err(MemberChangeRefusal::NoAddress { address });
    }
    match addresses.iter().find(|(id, at)| **id != node && at.as_str() == address) {
        None => Ok(()),
        Some((node, address)) => Err(MemberChangeRefusal::AddressTaken {
            address: address.clone(),
            node: *node,
        }),
    }
}

/// Returns the set of voters after `node` has been promoted. If `instead_of` is given, that voter is removed in the same step.
///
/// # Errors
/// `node` cannot be promoted, `instead_of` cannot be replaced, or too few voters respond.
pub(super) fn with_voter(group_state: &GroupState, node: u64, instead_of: Option<u64>) -> Result<BTreeSet<u64>, MemberChangeRefusal> {
    if !group_state.nodes.contains_key(&node) {
        return Err(MemberChangeRefusal::NoMember { node });
    }
    let mut voters = group_state.voters.clone();
    voters.insert(node);
    if let Some(old) = instead_of.filter(|old| *old != node) {
        if !group_state.nodes.contains_key(&old) {
            return Err(MemberChangeRefusal::NoMember { node: old });
        }
        voters.remove(&old);
    }
    may_vote(group_state, &voters)?;
    Ok(voters)
}

/// The voters after `node` has left.
///
/// # Errors
/// The same errors as for [`with_voter`]. It also fails if `node` is the only voter.
pub(super) fn without(group_state: &GroupState, node: u64) -> Result<BTreeSet<u64>, MemberChangeRefusal> {
    if !group_state.nodes.contains_key(&node) {
        return Err(MemberChangeRefusal::NoMember { node });
    }
    let mut voters = group_state.voters.clone();
    if voters.remove(&node) {
        if voters.is_empty() {
            return Err(MemberChangeRefusal::LastVoter { node });
        }
        may_vote(group_state, &voters)?;
    }
    Ok(voters)
}

/// Checks that the group keeps its quorum while `node` is unreachable because it moves to another address.
///
/// # Errors
/// [`MemberChangeRefusal::LosesQuorum`].
pub(super) fn may_be_away(group_state: &GroupState, node: u64) -> Result<(), MemberChangeRefusal> {
    // With one or two voters, every move interrupts the quorum. Allow it anyway, because such a group could otherwise never move a node.
    if !group_state.voters.contains(&node) || group_state.voters.len() <= 2 {
        return Ok(());
    }
    let mut without = group_state.clone();
    without.answering.remove(&node);
    may_vote(&without, &group_state.voters)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_state(voters: &[u64], learners: &[u64], answering: &[u64]) -> GroupState {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        let nodes = voters.iter().chain(learners).map(|id| (*id, format!("n{id}:1")));
        GroupState {
            nodes: nodes.collect(),
            voters: set(voters),
            answering: set(answering),
            ..GroupState::default()
        }
    }

    fn loses(result: Result<BTreeSet<u64>, MemberChangeRefusal>) -> bool {
        matches!(result, Err(MemberChangeRefusal::LosesQuorum { .. }))
    }

    #[test]
    fn membership_change_that_loses_quorum_is_rejected() {
        let all = group_state(&[1, 2, 3], &[4], &[1, 2, 3, 4]);
        assert_eq!(without(&all, 3).unwrap(), BTreeSet::from([1, 2]));
        assert_eq!(with_voter(&all, 4, None).unwrap(), BTreeSet::from([1, 2, 3, 4]));
        assert_eq!(with_voter(&all, 4, Some(3)).unwrap(), BTreeSet::from([1, 2, 4]));
        // Node 3 is down.
        let one_dead = group_state(&[1, 2, 3], &[4], &[1, 2, 4]);
        assert!(loses(without(&one_dead, 2)), "two would be left, of which one answers");
        assert!(without(&one_dead, 3).is_ok() && without(&one_dead, 4).is_ok());
        assert!(with_voter(&one_dead, 4, None).is_ok() && with_voter(&one_dead, 4, Some(3)).is_ok());
        assert!(loses(
            with_voter(&one_dead, 4, Some(2)).and_then(|voters| without(&group_state(&[1, 3, 4], &[], &[1, 4]), 4).map(|_| voters))
        ));
        let text = without(&one_dead, 2).unwrap_err().to_string();
        assert!(
            text.contains("[1, 3]") && text.contains("only [1]") && text.contains("bring a voter back"),
            "{text}"
        );
        // A new voter that does not answer.
        assert!(loses(with_voter(&group_state(&[1], &[2], &[1]), 2, None)));
        assert_eq!(
            without(&group_state(&[1], &[2], &[1, 2]), 1),
            Err(MemberChangeRefusal::LastVoter { node: 1 })
        );
        for result in [without(&all, 9), with_voter(&all, 9, None), with_voter(&all, 4, Some(9))] {
            assert_eq!(result, Err(MemberChangeRefusal::NoMember { node: 9 }));
        }
    }

    #[test]
    fn node_may_move_only_if_quorum_survives_its_absence() {
        assert_eq!(may_be_away(&group_state(&[1, 2, 3], &[4], &[1, 2, 3]), 2), Ok(()));
        assert_eq!(
            may_be_away(&group_state(&[1, 2, 3], &[4], &[1, 2]), 3),
            Ok(()),
            "it was stopped first"
        );
        let one_dead = group_state(&[1, 2, 3], &[4], &[1, 2, 4]);
        assert!(matches!(may_be_away(&one_dead, 2), Err(MemberChangeRefusal::LosesQuorum { .. })));
        assert_eq!(may_be_away(&one_dead, 4), Ok(()));
        assert_eq!(may_be_away(&group_state(&[1], &[2], &[1]), 1), Ok(()));
        assert_eq!(may_be_away(&group_state(&[1, 2], &[], &[1, 2]), 2), Ok(()));
    }

    #[test]
    fn address_of_another_member_is_rejected() {
        let all = group_state(&[1, 2], &[], &[]);
        assert_eq!(check_address(&all.nodes, 2, "n2:1"), Ok(()));
        assert!(matches!(
            check_address(&all.nodes, 3, "n2:1"),
            Err(MemberChangeRefusal::AddressTaken { node: 2, .. })
        ));
        assert!(matches!(
            check_address(&all.nodes, 3, "n3"),
            Err(MemberChangeRefusal::NoAddress { .. })
        ));
    }
}
