//! Faults that end the process or the machine of one node or of all nodes, at any moment, also in the middle of a disk write. The nodes are
//! started again afterwards.
use rand::RngExt;
use rand::rngs::StdRng;

use super::{any_node, leader_of};
use crate::world::{CrashKind, SimulatedCluster};
use crate::{ms, pause};

/// How long a node stays down: mostly briefly, sometimes longer.
fn down_for(rng: &mut StdRng) -> std::time::Duration {
    let longest = if rng.random() { 200 } else { 4000 };
    ms(rng.random_range(1..longest))
}

/// Chooses a node, more often the leader than another one.
fn victim(world: &SimulatedCluster, rng: &mut StdRng) -> u64 {
    let any = any_node(world, rng);
    if rng.random() { leader_of(world).unwrap_or(any) } else { any }
}

/// Kills one process.
pub async fn kill(world: SimulatedCluster, mut rng: StdRng) {
    let id = victim(&world, &mut rng);
    world.end(id, CrashKind::Kill, down_for(&mut rng));
}

/// Cuts the power of one machine between two disk calls.
pub async fn power_loss(world: SimulatedCluster, mut rng: StdRng) {
    let id = victim(&world, &mut rng);
    world.end(id, CrashKind::PowerLoss, down_for(&mut rng));
}

/// Cuts the power of one machine during one of its next writes or syncs, which leaves that call half done.
pub async fn power_loss_at_a_write(world: SimulatedCluster, mut rng: StdRng) {
    let id = victim(&world, &mut rng);
    let Some(disk) = world.disk(id) else { return };
    disk.power_off_in(rng.random_range(0..60));
    for _ in 0..20 {
        pause(ms(50)).await;
        if !disk.is_on() {
            break;
        }
    }
    world.end(id, CrashKind::PowerLoss, down_for(&mut rng));
}

/// Cuts the power of all machines, at the same time or within a few milliseconds.
pub async fn power_loss_of_all(world: SimulatedCluster, mut rng: StdRng) {
    let at_once = rng.random::<bool>();
    for id in world.ids() {
        world.end(id, CrashKind::PowerLoss, down_for(&mut rng));
        if !at_once {
            pause(ms(rng.random_range(0..20))).await;
        }
    }
}

/// Shuts down and restarts the nodes gracefully, one after the other.
pub async fn rolling_restart(world: SimulatedCluster, mut rng: StdRng) {
    for id in world.ids() {
        if let Some(running) = world.running(id) {
            world.hand_over(&running, ms(1000)).await;
            let _ = running.store.shutdown().await;
        }
        world.end(id, CrashKind::Kill, ms(rng.random_range(1..300)));
        pause(ms(rng.random_range(300..1500))).await;
    }
}
