//! Tests of a group in which disks refuse writes for a while.
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use ursa_runtime::lease::Deadline;
use ursa_store::Error;
use ursa_store::testing::{InjectedLinkFault, changeset};
use ursa_test_kit::{patience, wait};

use crate::support::hooked::{DiskOperation, HookedDisk};
use crate::support::nodes::{RaftTestGroup, patient};
use crate::support::{put, set, value};

/// The simulated disk accepts all writes.
const WELL: u8 = 0;
/// The simulated disk is full. It accepts only writes to preallocated space.
const FULL: u8 = 1;
const READ_ONLY: u8 = 2;

struct Disks {
    group: RaftTestGroup,
    now: BTreeMap<u64, Arc<AtomicU8>>,
}

fn answer(now: u8, doing: DiskOperation, path: &Path) -> io::Result<()> {
    let is_log = path.extension().is_some_and(|extension| extension == "log");
    match (now, doing) {
        (READ_ONLY, DiskOperation::Create | DiskOperation::Write | DiskOperation::Reserve) => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        (FULL, DiskOperation::Write) if is_log => Ok(()),
        (FULL, DiskOperation::Create | DiskOperation::Write | DiskOperation::Reserve) => Err(io::ErrorKind::StorageFull.into()),
        _ => Ok(()),
    }
}

impl Disks {
    async fn new() -> Self {
        let mut group = RaftTestGroup::new(3, patient());
        let mut now = BTreeMap::new();
        for (id, node) in &mut group.nodes {
            let its = Arc::new(AtomicU8::new(WELL));
            now.insert(*id, its.clone());
            node.disk = Arc::new(HookedDisk::new(move |doing, path| answer(its.load(Ordering::SeqCst), doing, path)));
            (node.config.log.segment_bytes, node.config.log.room_bytes) = (32 << 10, 4 << 10);
            // Use a very long timeout, so that no write in this test fails by timing out.
            node.config.propose_timeout = Duration::from_secs(600);
        }
        group.start_all().await;
        group.leader().await;
        // A node accepts calls from a peer only after it has recorded that peer on disk, which a full disk prevents. So wait until all
        // members know each other.
        group
            .wait("all have met", || {
                let met = |id: &u64| group.store(*id).status().peers.values().all(|peer| peer.answered_ago.is_some());
                now.keys().all(met).then_some(())
            })
            .await;
        Self { group, now }
    }

    fn set(&self, id: u64, now: u8) {
        self.now[&id].store(now, Ordering::SeqCst);
    }

    fn refuses(&self, id: u64) -> bool {
        self.group.store(id).refusing().is_some()
    }

    /// Writes through node `id`, and retries until the tests' usual deadline.
    async fn write(&self, id: u64, n: u64) -> Result<(), Error> {
        let writing = tokio::time::timeout(patience::deadline(), self.group.store(id).propose(set("a", n)));
        let Ok(written) = writing.await else {
            panic!("no answer to write {n} through node {id}{}", self.group.report())
        };
        written.map(drop)
    }

    async fn well_again(&self) {
        for id in self.now.keys() {
            self.set(*id, WELL);
        }
        self.group
            .wait("all take writes again", || {
                // Wait until every node knows the state of the other nodes' disks, because the leader's decisions depend on that state.
                let heard = |id| self.group.store(id).status().peers.values().all(|peer| peer.disk_refuses.is_none());
                self.now.keys().all(|id| !self.refuses(*id) && heard(*id)).then_some(())
            })
            .await;
    }
}

/// Makes the leader's disk refuse writes in the mode `takes`, such as `FULL`. Checks that every write through the other nodes still
/// succeeds.
async fn the_leaders_disk(takes: u8) {
    let disks = Disks::new().await;
    let group = &disks.group;
    let old = group.leader().await;
    let others: Vec<u64> = disks.now.keys().copied().filter(|id| *id != old).collect();
    disks.write(old, 0).await.unwrap();
    disks.set(old, takes);
    let mut n = 0;
    while !disks.refuses(old) || group.store(old).is_leader() && takes == FULL || !others.iter().any(|id| group.store(*id).is_leader()) {
        n += 1;
        disks.write(others[0], n).await.unwrap();
    }
    disks.write(others[1], n + 1).await.unwrap();
    let error = disks.write(old, 9).await.unwrap_err();
    assert!(
        matches!(error, Error::NoSpace(_)) && error.to_string().contains(&group.folder(old).display().to_string()),
        "{error}"
    );
    assert_eq!(value(&group.store(others[0]).read().await.unwrap(), "a"), Some(n + 1));
    group
        .wait("the others know it", || {
            let status = group.store(others[0]).status();
            status.peers[&old].disk_refuses.clone()
        })
        .await;
    disks.well_again().await;
    disks.write(others[0], n + 2).await.unwrap();
    group.level().await;
    disks.write(old, n + 3).await.unwrap();
    assert_eq!(value(&group.store(old).view(), "a"), Some(n + 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_a_full_disk_transfers_leadership() {
    the_leaders_disk(FULL).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_whose_disk_is_read_only_is_replaced() {
    the_leaders_disk(READ_ONLY).await;
}

/// A follower with a full disk still votes, receives the leader's messages and responds to requests.
#[tokio::test(flavor = "multi_thread")]
async fn follower_whose_disk_is_full_stays_part_of_the_group() {
    let disks = Disks::new().await;
    let group = &disks.group;
    let leader = group.leader().await;
    let (full, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    disks.set(full, FULL);
    let mut n = 0;
    while !disks.refuses(full) {
        n += 1;
        disks.write(leader, n).await.unwrap();
    }
    assert!(matches!(disks.write(full, 9).await, Err(Error::NoSpace(_))));
    // The node reports that it is behind, so its readiness check fails.
    let late = |id| group.store(id).behind() > Duration::from_millis(500);
    let deadline = Deadline::after(patience::deadline());
    // Entries that fit into the preallocated space are still stored.
    for more in n + 3.. {
        disks.write(leader, more).await.unwrap();
        if late(full) {
            break;
        }
        assert!(!deadline.has_passed(), "it does not know that it is behind{}", group.report());
    }
    assert!(!late(leader));
    group
        .wait("it hears its leader all the same", || {
            group.store(full).status().quorum.then_some(())
        })
        .await;
    // No new leader can be elected without the vote of the node with the full disk.
    group.isolate(leader, Some(InjectedLinkFault::Requests));
    group.leader_other_than(leader).await;
    assert!(disks.refuses(full));
    // No majority has a disk that accepts the write.
    let error = disks.write(other, n + 1).await.unwrap_err();
    assert!(matches!(error, Error::NoSpace(_)), "{error}");
    group.isolate(leader, None);
    disks.well_again().await;
    group.level().await;
    disks.write(full, n + 2).await.unwrap();
    group.wait("it has caught up", || (!late(full)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_all_disks_full_writes_are_refused_at_once_and_reads_go_on() {
    let disks = Disks::new().await;
    let group = &disks.group;
    for id in disks.now.keys() {
        disks.set(*id, FULL);
    }
    // Submit writes until all three disks refuse them. The refused writes stay pending.
    let mut unsure = Vec::new();
    let mut refused = BTreeSet::new();
    let mut last = 0;
    let deadline = Deadline::after(patience::deadline());
    while refused.len() < 3 {
        assert!(!deadline.has_passed(), "not refused{}", group.report());
        for id in disks.now.keys() {
            last += 1;
            let (store, set) = (group.store(*id).clone(), changeset(last, vec![put("a", last)]));
            let mut one = tokio::spawn(async move { store.propose(set).await });
            tokio::select! {
                done = &mut one => match done.unwrap() {
                    Ok(_) => _ = refused.remove(id),
                    Err(Error::NoSpace(_)) => _ = refused.insert(*id),
                    Err(other) => panic!("{other}"),
                },
                () = tokio::time::sleep(Duration::from_millis(500)) => unsure.push(one),
            }
        }
    }
    let leader = group.leader().await;
    let read = group.store(leader).read().await.unwrap();
    assert!(value(&read, "a").is_some());
    let full = disks.now.keys().filter(|id| disks.refuses(**id)).count();
    assert!(full >= 2, "a majority");
    disks.well_again().await;
    // The waiting writes complete without a restart, and without another write.
    for one in unsure {
        wait::within("it gets through", one).await.unwrap().unwrap();
    }
    for id in disks.now.keys() {
        last += 1;
        disks.write(*id, last).await.unwrap();
    }
    group.level().await;
}
