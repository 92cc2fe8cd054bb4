//! Configures the nodes ([`SIZES`]) to write snapshots and compact their logs every few seconds.
//! [`ursa_harness::oracles::compaction`] checks that they do.
use anyhow::Context as _;
use ursa_harness::mesh::programs::StoreCompactionSettings;
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT};
use ursa_harness::oracles;
use ursa_harness::oracles::compaction::{self, RaftCompactionIndexes};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

/// Store sizes that cause a snapshot about every three seconds, and a new log file every one or two. A scenario's clients write
/// about 75 entries per second, each smaller than a KiB.
pub const SIZES: StoreCompactionSettings = StoreCompactionSettings {
    snapshot_every: 200,
    segment_bytes: 64 << 10,
};
/// The log message of a node that receives a snapshot instead of log entries.
pub const INSTALLS: &str = "installing a snapshot from the leader";

/// Reads the Raft log indexes of one control plane from its diagnostics port.
///
/// # Errors
/// If the control plane does not answer as expected.
pub async fn kept(demo: &DemoMesh, name: &str, ip: std::net::Ipv4Addr) -> anyhow::Result<RaftCompactionIndexes> {
    let seen = demo.diagnostics(ip).get_json("/cluster").await?;
    RaftCompactionIndexes::of(name, &seen).with_context(|| format!("/cluster of {name} answers {seen}"))
}

/// Waits until each node in `nodes` has purged its Raft log beyond the index `entry`.
///
/// # Errors
/// If that does not happen in time.
pub async fn purged_beyond(demo: &DemoMesh, nodes: &[DemoGlobalNode], entry: u64) -> anyhow::Result<()> {
    wait_through(
        &format!("the logs go up to beyond entry {entry}"),
        START_TIMEOUT,
        POLL,
        async || {
            for node in nodes {
                let kept = kept(demo, &node.name(), node.ip).await?;
                if kept.purged.is_none_or(|purged| purged <= entry) {
                    return Ok(PollOutcome::NotYet(format!("{kept:?}")));
                }
            }
            Ok(PollOutcome::Ready(()))
        },
    )
    .await?;
    Ok(())
}

/// Checks that every control plane with enough writes has written snapshots, and that logs were compacted.
///
/// # Errors
/// If a control plane does not answer.
pub async fn judge(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let globals = demo.topology.globals.iter().map(|global| (global.name(), global.ip));
    let zones = demo.topology.zones.iter().map(|zone| (zone.control_plane(), zone.ip));
    let mut seen = Vec::new();
    for (name, ip) in globals.chain(zones) {
        seen.push(kept(demo, &name, ip).await?);
    }
    let told: Vec<String> = seen
        .iter()
        .map(|one| {
            let index = |index: Option<u64>| index.map_or_else(|| "none".to_owned(), |index| index.to_string());
            format!(
                "{}: {} entries, state at {}, cut up to {}",
                one.node,
                one.last,
                index(one.snapshot),
                index(one.purged)
            )
        })
        .collect();
    let name = "the state is written again and again, and the log before it goes";
    match compaction::wrong(&seen, SIZES.snapshot_every) {
        None => demo
            .report
            .fact(name, format!("not judged, there is too little: {}", told.join("; "))),
        Some(found) => drop(demo.report.verdict(
            oracles::COMPACTION,
            name,
            found.is_empty(),
            found.first().cloned().unwrap_or_else(|| told.join("; ")),
        )),
    }
    Ok(())
}
