//! CI's simulation runs: two hundred seeds, judged by every oracle, and a check that the same seed gives the same trace.
use std::path::PathBuf;
use std::time::Duration;

use ursa_simulation::children::SimulationBatch;
use ursa_simulation::recorder::SimulationCounters;
use ursa_simulation::run::{SimulationOptions, SimulationReport};

fn batch(seeds: std::ops::Range<u64>, seconds: u64, jobs: usize) -> SimulationBatch {
    SimulationBatch {
        program: PathBuf::from(env!("CARGO_BIN_EXE_simulate")),
        seeds,
        jobs,
        options: SimulationOptions {
            faults_for: Duration::from_secs(seconds),
            keep: 80,
            ..SimulationOptions::default()
        },
        defect: None,
    }
}

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, Into::into)
}

fn failure(report: &SimulationReport, seconds: u64) -> String {
    let findings: Vec<String> = report
        .findings
        .iter()
        .map(|found| format!("{}: {}", found.oracle, found.what))
        .collect();
    format!(
        "seed {}:\n{}\nthe last of its trace:\n{}\nagain: simulate one --seed {} --seconds {seconds}",
        report.seed,
        findings.join("\n"),
        report.lines.join("\n"),
        report.seed
    )
}

/// For each effect of the injected faults, the minimum number of times it must occur in the 200 seeds. The usual counts are far higher, so
/// a lower count means that the fault injection is broken.
const FEWEST: [(&str, u64); 18] = [
    ("processes killed", 80),
    ("power losses", 80),
    ("in the middle of a call", 15),
    ("with something lost", 15),
    ("restarts", 200),
    ("syncs failed", 5),
    ("writes refused", 15),
    ("slow syncs", 20),
    ("damaged snapshots met", 4),
    ("snapshots", 200),
    ("new keys", 8),
    ("messages cut off", 1000),
    ("lost", 200),
    ("doubled", 200),
    ("late", 200),
    ("calls broken off", 200),
    ("held up by a pause", 50),
    ("new leaders", 60),
];

#[test]
fn two_hundred_seeds_pass() {
    let (mut runs, mut done) = (0, SimulationCounters::default());
    batch(1..201, 6, processors()).run(|report| {
        assert!(report.is_good(), "{}", failure(&report, 6));
        assert!(report.done.agreed >= 2, "seed {}: nobody was looked at in the end", report.seed);
        runs += 1;
        done += report.done;
        true
    });
    println!("{done}");
    assert_eq!(runs, 200);
    // Check that the clients did enough work. With lower counts, the simulation would have tested almost nothing.
    assert!(done.acknowledged > 20_000 && done.unknown > 100, "{done}");
    assert!(done.early > 500 && done.overtaken > 5, "{done}");
    assert!(done.first > 150 && done.returned > 5, "{done}");
    assert!(done.conditional > 1000 && done.rejected > 50, "{done}");
    let members = done.members;
    let each = [
        members.joined,
        members.promoted,
        members.removed,
        members.replaced,
        members.moved,
        members.wiped,
        members.refused,
    ];
    assert!(each.iter().all(|count| *count > 2), "{members}");
    let counted = done.effects.each();
    assert_eq!(counted.map(|(name, _)| name), FEWEST.map(|(name, _)| name));
    let few: Vec<_> = counted
        .iter()
        .zip(&FEWEST)
        .filter(|((_, count), (_, fewest))| count <= fewest)
        .collect();
    assert!(few.is_empty(), "too few, and more than how many there should be: {few:?}");
}

/// In this seed, a node's disk begins to refuse writes while its store closes.
#[test]
fn store_closes_although_its_disk_begins_to_fail_writes() {
    let report = batch(283..284, 12, 1).one(283);
    assert!(report.is_good(), "{}", failure(&report, 12));
    assert!(report.done.effects.refused_writes > 0, "the seed no longer has this fault");
}

/// In this seed, an isolated leader begins a transfer, is replaced, and leads again before the transfer times out.
#[test]
fn failed_leadership_transfer_does_not_end_a_later_term() {
    let report = batch(2637..2638, 12, 1).one(2637);
    assert!(report.is_good(), "{}", failure(&report, 12));
    assert!(report.done.returned > 0, "the seed no longer has this fault");
}

/// In this seed, a restarted group splits its vote. The loser gets a pre-vote 2 ms before the winner is elected, and replaces the winner.
#[test]
fn pre_vote_that_crosses_the_first_heartbeat_loses_no_write() {
    let report = batch(2947..2948, 12, 1).one(2947);
    assert!(report.is_good(), "{}", failure(&report, 12));
}

#[test]
fn same_seed_gives_the_same_trace() {
    let seeds = 1001..1009;
    let mut together = Vec::new();
    batch(seeds.clone(), 4, 4).run(|report| {
        together.push((report.seed, report.hash, report.events));
        true
    });
    together.sort_unstable();
    let alone = batch(seeds.clone(), 4, 1);
    let alone: Vec<_> = seeds
        .map(|seed| alone.one(seed))
        .map(|report| (report.seed, report.hash, report.events))
        .collect();
    assert_eq!(together, alone);
    assert!(
        alone.iter().all(|(_, _, events)| *events > 500),
        "next to nothing happened: {alone:?}"
    );
    let hashes: std::collections::BTreeSet<u64> = alone.iter().map(|(_, hash, _)| *hash).collect();
    assert_eq!(hashes.len(), alone.len(), "other seeds give other traces");
}

/// Checks that no election happens in a run without faults. Seed 7 adds a round-trip time of 300 ms between the nodes. `make
/// simulate-quiet` runs the same check for an hour.
#[test]
fn no_election_happens_without_faults() {
    for seed in ["3", "7"] {
        let run = std::process::Command::new(env!("CARGO_BIN_EXE_simulate"))
            .args(["quiet", "--seed", seed, "--minutes", "3"])
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&run.stdout);
        assert!(run.status.success() && text.contains("every oracle is content"), "{text}");
    }
}
