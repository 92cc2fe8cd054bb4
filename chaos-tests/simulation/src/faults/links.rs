//! Link faults: links that are cut in one or both directions, or that lose, delay or duplicate messages.
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::{any_node, leader_of};
use crate::network::LinkFault;
use crate::world::SimulatedCluster;
use crate::{ms, pause};

fn how_long(rng: &mut StdRng) -> Duration {
    let longest = if rng.random() { 700 } else { 6000 };
    ms(rng.random_range(50..longest))
}

/// Drops all messages on the one-way links in `ways` for `time`. Each link is a pair of sender and receiver.
async fn cut(world: &SimulatedCluster, ways: Vec<(u64, u64)>, time: Duration) {
    let _cut = world.network.disturb(&ways, LinkFault::cut());
    pause(time).await;
}

fn others(world: &SimulatedCluster, id: u64) -> Vec<u64> {
    world.all_ids().into_iter().filter(|other| *other != id).collect()
}

/// All pairs of nodes, in both directions.
fn all_ways(world: &SimulatedCluster) -> Vec<(u64, u64)> {
    let ids = world.all_ids();
    let ways = ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
    ways.filter(|(from, to)| from != to).collect()
}

pub(super) fn around(world: &SimulatedCluster, id: u64) -> Vec<(u64, u64)> {
    others(world, id).into_iter().flat_map(|other| [(id, other), (other, id)]).collect()
}

/// Isolates one node.
pub async fn isolate(world: SimulatedCluster, mut rng: StdRng) {
    let ways = around(&world, any_node(&world, &mut rng));
    cut(&world, ways, how_long(&mut rng)).await;
}

/// Isolates the leader.
pub async fn isolate_leader(world: SimulatedCluster, mut rng: StdRng) {
    let Some(leader) = leader_of(&world) else { return };
    let ways = around(&world, leader);
    cut(&world, ways, how_long(&mut rng)).await;
}

/// One node, often the leader, receives nothing but can still send.
pub async fn deaf(world: SimulatedCluster, mut rng: StdRng) {
    let id = one(&world, &mut rng);
    let ways = others(&world, id).into_iter().map(|other| (other, id)).collect();
    cut(&world, ways, how_long(&mut rng)).await;
}

/// One node, often the leader, can send nothing but still receives.
pub async fn mute(world: SimulatedCluster, mut rng: StdRng) {
    let id = one(&world, &mut rng);
    let ways = others(&world, id).into_iter().map(|other| (id, other)).collect();
    cut(&world, ways, how_long(&mut rng)).await;
}

fn one(world: &SimulatedCluster, rng: &mut StdRng) -> u64 {
    let any = any_node(world, rng);
    if rng.random() { leader_of(world).unwrap_or(any) } else { any }
}

/// Splits the nodes into two groups that cannot reach each other.
pub async fn split(world: SimulatedCluster, mut rng: StdRng) {
    let left: Vec<u64> = world.all_ids().into_iter().filter(|_| rng.random()).collect();
    let ways = all_ways(&world)
        .into_iter()
        .filter(|(from, to)| left.contains(from) != left.contains(to))
        .collect();
    cut(&world, ways, how_long(&mut rng)).await;
}

/// Cuts the link between two nodes. Both can still reach all others.
pub async fn one_link(world: SimulatedCluster, mut rng: StdRng) {
    let a = one(&world, &mut rng);
    let b = others(&world, a).choose(&mut rng).copied().unwrap_or(a);
    cut(&world, vec![(a, b), (b, a)], how_long(&mut rng)).await;
}

/// Cuts a random set of one-way links between the nodes.
pub async fn some_directions(world: SimulatedCluster, mut rng: StdRng) {
    let ways = all_ways(&world).into_iter().filter(|_| rng.random()).collect();
    cut(&world, ways, how_long(&mut rng)).await;
}

/// Cuts and restores one link repeatedly.
pub async fn flapping(world: SimulatedCluster, mut rng: StdRng) {
    let ways = around(&world, one(&world, &mut rng));
    for _ in 0..rng.random_range(2..10_u8) {
        let (down, up) = (ms(rng.random_range(10..400)), ms(rng.random_range(10..400)));
        cut(&world, ways.clone(), down).await;
        pause(up).await;
    }
}

/// Makes all links slow, lossy or duplicating.
pub async fn bad(world: SimulatedCluster, mut rng: StdRng) {
    let (loss, twice) = (rng.random_range(0.0..0.3), rng.random_range(0.0..0.5));
    let most = ms(if rng.random() {
        rng.random_range(2..30)
    } else {
        rng.random_range(30..300)
    });
    let ways: Vec<(u64, u64)> = all_ways(&world).into_iter().filter(|_| rng.random_range(0..3_u8) > 0).collect();
    let fault = LinkFault {
        delay: most,
        loss,
        twice,
        ..LinkFault::default()
    };
    let bad = world.network.disturb(&ways, fault);
    pause(how_long(&mut rng)).await;
    drop(bad);
    // Delayed messages may still be on their way.
    pause(most * 2).await;
}

/// Adds up to 300 ms to the round-trip time for a while, either on the links of one node or on all links.
pub async fn far(world: SimulatedCluster, mut rng: StdRng) {
    let ways = match rng.random() {
        true => all_ways(&world),
        false => around(&world, one(&world, &mut rng)),
    };
    let distance = ms(rng.random_range(20..=150));
    let fault = LinkFault {
        distance,
        ..LinkFault::default()
    };
    let far = world.network.disturb(&ways, fault);
    pause(ms(rng.random_range(1000..10_000))).await;
    drop(far);
    // Delayed messages may still be on their way.
    pause(distance * 2).await;
}
