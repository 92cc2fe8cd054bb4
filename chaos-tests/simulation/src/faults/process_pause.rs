//! Pauses one process for a while. Messages that arrive meanwhile are handled afterwards. [`crate::process_pause`] says how this differs
//! from a real SIGSTOP.
use rand::RngExt;
use rand::rngs::StdRng;

use super::{any_node, leader_of};
use crate::world::SimulatedCluster;
use crate::{ms, note, pause};

/// For this many milliseconds after a paused process continues, an election is still expected. Votes or a leadership transfer that were
/// queued before the pause can cause it.
const OLD_NEWS: u64 = 1000;

/// Pauses one process, often the leader.
pub async fn process_pause(world: SimulatedCluster, mut rng: StdRng) {
    let any = any_node(&world, &mut rng);
    let id = if rng.random() { leader_of(&world).unwrap_or(any) } else { any };
    let longest = if rng.random() { 700 } else { 5000 };
    let time = ms(rng.random_range(50..longest));
    let Some(running) = world.running(id) else { return };
    note!(world.trace, "n{id} stands still for {time:?}");
    running.process.process_pause.begin(time);
    drop(running);
    pause(time).await;
    world.elections_are_asked_for(true);
    pause(ms(OLD_NEWS)).await;
    world.elections_are_asked_for(false);
}
