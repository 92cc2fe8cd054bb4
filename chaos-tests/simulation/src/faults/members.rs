//! Membership changes during other faults: nodes join and become voters, leave, change their address, or become the leader.
//!
//! Only one change runs at a time, as with a single operator. A request with an unknown outcome is retried. If the outcome stays unknown,
//! the oracles accept either result: the node may be a member or not.
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use ursa_runtime::lease::Deadline;
use ursa_store::{MemberChange, MemberChangeError, MemberChangeOutcome, MemberChangeRefusal};

use super::any_node;
use crate::world::{SimulatedCluster, address};
use crate::{ms, note, pause};

/// Timeout of one request for a membership change.
const REQUEST: Duration = Duration::from_millis(2500);
/// Maximum number of attempts to request one membership change.
const REQUESTS: usize = 4;
/// Pause between two requests.
const BETWEEN: Duration = Duration::from_millis(300);
/// Time limit for a new node to catch up with the Raft group.
const ARRIVAL: Duration = Duration::from_secs(8);
const HOUR_MS: u64 = 3_600_000;

/// Outcome of a membership change.
#[derive(Debug)]
pub(super) enum Outcome {
    Done(MemberChangeOutcome),
    Refused,
    /// The outcome is unknown: the change may still take effect.
    Unknown,
}

/// Requests a membership change at random nodes until one of them reports the outcome, or until `REQUESTS` attempts are used up.
pub(super) async fn change(world: &SimulatedCluster, rng: &mut StdRng, wanted: &MemberChange) -> Outcome {
    let mut doubt = false;
    for _ in 0..REQUESTS {
        if let Some(running) = world.running(any_node(world, rng)) {
            note!(world.trace, "n{} is asked: {wanted:?}", running.process.node);
            let answer = Box::pin(running.store.change_members(wanted.clone(), Deadline::after(REQUEST)));
            match running.process.at_most(answer).await.filter(|_| !running.process.is_over()) {
                Some(Ok(done)) => {
                    note!(world.trace, "done: {done:?}");
                    return Outcome::Done(done);
                }
                // Treat a rejection as final only if no earlier attempt has an unknown outcome. Such an attempt could still make the
                // change.
                Some(Err(MemberChangeError::Refused(objection))) if !doubt && objection != MemberChangeRefusal::UnderWay => {
                    note!(world.trace, "refused: {objection}");
                    return Outcome::Refused;
                }
                Some(Err(error)) => note!(world.trace, "no answer: {error}"),
                None => {}
            }
            doubt = true;
        }
        pause(BETWEEN).await;
    }
    Outcome::Unknown
}

/// Adds a node and waits until all members know it. Returns its id if it joined in time.
pub(super) async fn arrive(world: &SimulatedCluster, rng: &mut StdRng) -> Option<u64> {
    let new = world.new_id()?;
    let invite = MemberChange::Invite {
        node: Some(new),
        address: address(new),
        valid_ms: HOUR_MS,
    };
    let Outcome::Done(MemberChangeOutcome::Invited { token, .. }) = change(world, rng, &invite).await else {
        return None;
    };
    world.add(new, token);
    let end = world.trace.now() + ARRIVAL;
    while world.trace.now() < end && world.all_ids().contains(&new) {
        pause(ms(50)).await;
        let Some(running) = world.running(new) else { continue };
        let status = running.store.status();
        if status.recovered && status.admitted && status.members.contains_key(&new) {
            world.is_in(new);
            world.count(|changes| changes.joined += 1);
            return Some(new);
        }
    }
    None
}

/// Adds a node and promotes it to a voter, unless that takes too long.
pub async fn joins(world: SimulatedCluster, mut rng: StdRng) {
    let Some(_turn) = world.turn() else { return };
    let Some(new) = arrive(&world, &mut rng).await else { return };
    if rng.random_range(0..4_u8) > 0 {
        let promote = MemberChange::Promote {
            node: new,
            instead_of: None,
        };
        if let Outcome::Done(_) = change(&world, &mut rng, &promote).await {
            world.count(|changes| changes.promoted += 1);
        }
    }
}

/// Removes a node permanently, often the leader.
pub async fn leaves(world: SimulatedCluster, mut rng: StdRng) {
    let Some(_turn) = world.turn() else { return };
    let ids = world.ids();
    // Do not remove a node while another node is joining. The joining node needs all members that are listed in its configuration.
    let all_in = ids.iter().all(|id| world.is_settled(*id));
    let fewest = if rng.random_range(0..6_u8) == 0 { 3 } else { 4 };
    if ids.len() < fewest || !all_in || !world.wiped_ids().is_empty() {
        return;
    }
    let leader = super::leader_of(&world).filter(|_| rng.random());
    let Some(node) = leader.or_else(|| ids.choose(&mut rng).copied()) else {
        return;
    };
    world.leaves(node);
    world.elections_are_asked_for(true);
    let outcome = change(&world, &mut rng, &MemberChange::Remove { node }).await;
    match outcome {
        Outcome::Done(_) => world.count(|changes| changes.removed += 1),
        Outcome::Refused => world.stays(node),
        Outcome::Unknown => {}
    }
    pause(ms(1000)).await;
    world.elections_are_asked_for(false);
}

/// Changes the address of a node in the member list. The simulated network routes by node ID, so delivery is not affected.
pub async fn moves(world: SimulatedCluster, mut rng: StdRng) {
    let Some(_turn) = world.turn() else { return };
    let node = any_node(&world, &mut rng);
    let address = format!("node-{node}:{}", rng.random_range(2..100_u8));
    if let Outcome::Done(_) = change(&world, &mut rng, &MemberChange::Move { node, address }).await {
        world.count(|changes| changes.moved += 1);
    }
}

/// Requests a leadership transfer.
pub async fn transfer(world: SimulatedCluster, mut rng: StdRng) {
    let Some(_turn) = world.turn() else { return };
    let node = any_node(&world, &mut rng);
    let to = rng.random::<bool>().then_some(node);
    world.elections_are_asked_for(true);
    let _ = change(&world, &mut rng, &MemberChange::Transfer { to }).await;
    pause(ms(1000)).await;
    world.elections_are_asked_for(false);
}
