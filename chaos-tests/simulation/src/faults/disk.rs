//! Disk faults (failing, full and slow disks, damaged snapshots), and snapshots and key rotations at any moment.
use std::io::ErrorKind;
use std::path::Path;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::{any_node, leader_of};
use crate::world::{CrashKind, SimulatedCluster};
use crate::{ms, note, pause};

const SNAPSHOTS: &str = "/node/snapshots";

/// Makes a sync fail and drops what it should have written. The node must stop.
pub async fn sync_fails(world: SimulatedCluster, mut rng: StdRng) {
    let id = any_node(&world, &mut rng);
    let Some(disk) = world.disk(id) else { return };
    world.disk_is_bad(id, true);
    disk.fail_sync_in(rng.random_range(0..20));
    pause(ms(rng.random_range(500..3000))).await;
    // Restart the node on the same disk, whether or not a sync has failed by now.
    let how = if rng.random() { CrashKind::Kill } else { CrashKind::PowerLoss };
    world.end(id, how, ms(rng.random_range(10..500)));
    world.disk_is_bad(id, false);
}

/// Makes a disk refuse writes for a while because it is full or read-only. The node must not stop, and must continue by itself afterwards.
pub async fn refuses(world: SimulatedCluster, mut rng: StdRng) {
    let any = any_node(&world, &mut rng);
    let id = if rng.random() { leader_of(&world).unwrap_or(any) } else { any };
    let Some(disk) = world.disk(id) else { return };
    world.disk_refuses(id, true);
    let full = rng.random_range(0..3_u8) > 0;
    disk.refuse(Some(if full {
        ErrorKind::StorageFull
    } else {
        ErrorKind::ReadOnlyFilesystem
    }));
    let longest = if rng.random() { 700 } else { 5000 };
    pause(ms(rng.random_range(50..longest))).await;
    disk.refuse(None);
    // Give the node time to notice that the disk works again, and to catch up.
    pause(ms(4000)).await;
    world.disk_refuses(id, false);
}

/// Makes syncs slow.
pub async fn slow(world: SimulatedCluster, mut rng: StdRng) {
    let id = any_node(&world, &mut rng);
    let Some(disk) = world.disk(id) else { return };
    world.disk_is_bad(id, true);
    let most = rng.random_range(10..600);
    disk.set_sync_time(ms(most / 4)..ms(most));
    pause(ms(rng.random_range(200..4000))).await;
    disk.set_sync_time(world.settings.sync_time.clone());
    // Waits for the slow syncs that have already started.
    pause(ms(most)).await;
    world.disk_is_bad(id, false);
}

/// Makes a random node take a snapshot now.
pub async fn snapshot(world: SimulatedCluster, mut rng: StdRng) {
    let id = any_node(&world, &mut rng);
    if let Some(running) = world.running(id) {
        let _ = running.store.snapshot().await;
    }
}

/// Rotates the data key of one node: everything on its disk is encrypted again while it keeps running.
pub async fn new_key(world: SimulatedCluster, mut rng: StdRng) {
    let id = any_node(&world, &mut rng);
    if let Some(running) = world.running(id)
        && running.store.rotate_key().await.is_ok()
    {
        world.effects.count(|effects| effects.new_keys += 1);
    }
}

/// Kills a node and damages its newest snapshot. The node must recover from the previous snapshot and the log, or from the log alone.
pub async fn snapshot_damaged(world: SimulatedCluster, mut rng: StdRng) {
    let mut ids = world.ids();
    ids.shuffle(&mut rng);
    // Chooses a node that has a snapshot and can recover without it.
    let Some((id, newest, length)) = ids.into_iter().find_map(|id| dispensable(&world, id)) else {
        return;
    };
    world.end(id, CrashKind::Kill, ms(500));
    let Some(disk) = world.disk(id) else { return };
    let at = rng.random_range(0..length);
    let damaged = disk.damage(&Path::new(SNAPSHOTS).join(newest), |bytes| {
        bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 0x10);
    });
    note!(world.trace, "n{id}: its newest snapshot is damaged: {damaged:?}");
}

/// Returns the node's ID, and the file name and size of its newest snapshot. Returns `None` unless the node is running and could recover
/// without that snapshot.
fn dispensable(world: &SimulatedCluster, id: u64) -> Option<(u64, String, usize)> {
    let running = world.running(id).filter(|_| world.is_disk_well(id))?;
    let purged = running.store.status().purged;
    let files = world.disk(id)?.files(Path::new(SNAPSHOTS)).ok()?;
    let mut whole = files
        .into_iter()
        .rev()
        .filter(|(name, content)| name.ends_with(".snap") && !content.is_empty());
    let (newest, content) = whole.next()?;
    let spare = match whole.next() {
        // The log normally reaches back to the previous snapshot. But if the node ever received a snapshot from the leader, the log may
        // start later, so check how far it was purged.
        Some((before, _)) => !world.network.was_restored(id) || purged <= index(&before),
        // Nothing was purged, so the log is complete.
        None => purged.is_none(),
    };
    spare.then_some((id, newest, content.len()))
}

/// Index of the last entry that a snapshot covers, from its file name.
fn index(name: &str) -> Option<u64> {
    name.split('-').next()?.parse().ok()
}
