//! Faults that change the leader, either by a leadership transfer or by isolating the leader for a while.
use rand::RngExt;
use rand::rngs::StdRng;
use ursa_store::MemberChange;

use super::leader_of;
use super::links::around;
use super::members::{Outcome, change};
use crate::network::LinkFault;
use crate::world::SimulatedCluster;
use crate::{ms, pause};

/// Number of attempts to transfer leadership back to the old leader.
const TRIES: usize = 3;

/// Transfers leadership away from the leader, which continues as a follower.
pub async fn hand_over(world: SimulatedCluster, _: StdRng) {
    let leader = leader_of(&world).and_then(|id| world.running(id));
    if let Some(running) = leader {
        world.hand_over(&running, ms(2000)).await;
    }
}

/// Isolates the leader for one to three seconds, during which another node usually takes over. Then transfers leadership back to the old
/// leader.
pub async fn returns(world: SimulatedCluster, mut rng: StdRng) {
    let Some(_turn) = world.turn() else { return };
    let Some(leader) = leader_of(&world) else { return };
    let cut = world.network.disturb(&around(&world, leader), LinkFault::cut());
    pause(ms(rng.random_range(1000..3000))).await;
    drop(cut);
    world.elections_are_asked_for(true);
    for _ in 0..TRIES {
        pause(ms(rng.random_range(20..300))).await;
        let back = MemberChange::Transfer { to: Some(leader) };
        if let Outcome::Done(_) = change(&world, &mut rng, &back).await {
            break;
        }
    }
    pause(ms(1000)).await;
    world.elections_are_asked_for(false);
}
