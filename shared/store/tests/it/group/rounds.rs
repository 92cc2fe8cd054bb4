//! Random test: nodes die and return while clients write. Nothing acknowledged is lost, and all nodes end with the same state.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ursa_store::testing::InjectedLinkFault;
use ursa_store::{RaftTimings, Store};

use crate::support::nodes::RaftTestGroup;
use crate::support::{set, value};

const ROUNDS: u64 = 12;

/// Returns the number in the environment variable `name`, or `usual` if it is not set. Use the variables to run other seeds or more rounds.
fn given(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |text| text.parse().unwrap())
}

/// Writes increasing values to one key through the nodes in `through`, until `stop` is set. Records the newest acknowledged value in
/// `acknowledged`.
async fn writer(name: String, through: Arc<Mutex<Vec<Store>>>, acknowledged: Arc<Mutex<BTreeMap<String, u64>>>, stop: Arc<AtomicBool>) {
    for n in 1.. {
        // Build the changeset once, and retry it through one node after another until it is accepted.
        let set = set(&name, n);
        for turn in n.. {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let store = {
                let stores = through.lock();
                stores[usize::try_from(turn).unwrap() % stores.len()].clone()
            };
            let done = store.propose(set.clone()).await;
            drop(store);
            match done {
                Ok(_) => break,
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
        acknowledged.lock().insert(name.clone(), n);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_repeated_node_kills() {
    let (seed, rounds, heartbeat) = (
        given("ROUNDS_SEED", 0x5eed),
        given("ROUNDS", ROUNDS),
        given("ROUNDS_HEARTBEAT_MS", 80),
    );
    let mut rng = StdRng::seed_from_u64(seed);
    let heartbeat = Duration::from_millis(heartbeat);
    let timings = RaftTimings {
        heartbeat,
        election_min: heartbeat * 3,
        election_max: heartbeat * 11 / 2,
        adaptive: true,
        snapshot_every: 300,
    };
    let mut group = RaftTestGroup::new(3, timings);
    for node in group.nodes.values_mut() {
        node.config.propose_timeout = Duration::from_millis(800);
    }
    group.start_all().await;
    group.leader().await;
    let through = Arc::new(Mutex::new(
        group.nodes.values().map(|node| node.store().clone()).collect::<Vec<_>>(),
    ));
    let acknowledged = Arc::new(Mutex::new(BTreeMap::new()));
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..4)
        .map(|lane| tokio::spawn(writer(format!("lane{lane}"), through.clone(), acknowledged.clone(), stop.clone())))
        .collect();
    for round in 0..rounds {
        let victim = if rng.random_bool(0.5) {
            group.leader().await
        } else {
            rng.random_range(1..=3)
        };
        let before = acknowledged.lock().values().sum::<u64>();
        let dies = rng.random_bool(0.7);
        if dies {
            *through.lock() = group
                .nodes
                .iter()
                .filter(|(id, _)| **id != victim)
                .map(|(_, node)| node.store().clone())
                .collect();
            group.node(victim).kill().await;
        } else {
            let cut = if rng.random_bool(0.5) {
                InjectedLinkFault::Requests
            } else {
                InjectedLinkFault::Answers
            };
            group.isolate(victim, Some(cut));
        }
        let how = if dies { "dead" } else { "cut off" };
        group
            .wait(
                &format!("seed {seed:#x}, round {round}: writes go on without node {victim}, which is {how}"),
                || (acknowledged.lock().values().sum::<u64>() > before + 8).then_some(()),
            )
            .await;
        if dies {
            group.node(victim).start().await.unwrap();
            *through.lock() = group.nodes.values().map(|node| node.store().clone()).collect();
        } else {
            group.isolate(victim, None);
        }
        // A linearizable read on a restarted node must return every write that was acknowledged before the read began.
        let floor = acknowledged.lock().clone();
        let view = wait_read(group.store(victim)).await;
        for (name, n) in floor {
            let found = value(&view, &name).unwrap_or(0);
            assert!(
                found >= n,
                "round {round}, seed {seed:#x}: {name} is {found} on node {victim}, {n} was acknowledged"
            );
        }
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    through.lock().clear();
    group.level().await;
    let view = group.store(1).view();
    for (name, n) in acknowledged.lock().iter() {
        let found = value(&view, name).unwrap_or(0);
        assert!(
            found == *n || found == n + 1,
            "{name} is {found}, {n} was acknowledged and at most one more proposed"
        );
    }
}

async fn wait_read(store: &Store) -> ursa_state::StoreView {
    loop {
        match store.read().await {
            Ok(view) => return view,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
}
