//! A node loses its data folder, and its operator restarts it as if nothing had happened.
//!
//! The group must reject that node forever. In most cases a new node replaces it. A folder is wiped only if the other nodes still form a
//! majority in every voter configuration that any node has.
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use ursa_store::MemberChange;

use super::leader_of;
use super::members::{Outcome, arrive, change};
use crate::world::SimulatedCluster;
use crate::{ms, pause};

/// Whether a majority of the voters remains if this node is lost permanently.
fn may_be_lost(world: &SimulatedCluster, node: u64) -> bool {
    let dead = world.wiped_ids();
    let configs = world.all_running().into_iter().flat_map(|running| running.store.status().voters);
    let mut seen = 0;
    for voters in configs {
        seen += 1;
        let left = voters.iter().filter(|id| **id != node && !dead.contains(id)).count();
        if left <= voters.len() / 2 {
            return false;
        }
    }
    seen > 0
}

/// Deletes the data folder of one node.
pub async fn wiped(world: SimulatedCluster, mut rng: StdRng) {
    let Some(_turn) = world.turn() else { return };
    let ids = world.ids();
    // Skip the fault unless all nodes run and no membership change is pending. A removal with an unknown outcome could still remove a node
    // that the majority needs.
    if world.all_running().len() < ids.len() || !ids.iter().all(|id| world.is_settled(*id)) {
        return;
    }
    let leader = leader_of(&world).filter(|_| rng.random());
    let Some(node) = leader.or_else(|| ids.choose(&mut rng).copied()) else {
        return;
    };
    if !may_be_lost(&world, node) || world.has_bad_disk(node) {
        return;
    }
    world.wipe(node, ms(rng.random_range(1..500)));
    pause(ms(rng.random_range(500..3000))).await;
    if rng.random_range(0..4_u8) == 0 {
        return;
    }
    let Some(new) = arrive(&world, &mut rng).await else { return };
    let replace = MemberChange::Promote {
        node: new,
        instead_of: Some(node),
    };
    world.elections_are_asked_for(true);
    if let Outcome::Done(_) = change(&world, &mut rng, &replace).await {
        world.count(|changes| changes.replaced += 1);
        // Simulate an operator who sees that the group rejects the wiped node, and stops restarting it.
        world.gone(node);
    }
    pause(ms(1000)).await;
    world.elections_are_asked_for(false);
}
