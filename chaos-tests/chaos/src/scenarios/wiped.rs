//! A node loses its data folder and restarts with its old id. The cluster must reject the node with instructions for the operator, and the
//! other nodes must not be affected. The other nodes then compact their logs past the rejected node's last entry. Finally, the scenario
//! restores the node's old data folder.
//!
//! A node that has lost acknowledged log entries must never vote. Once its old data folder is restored, the cluster accepts the node again,
//! and sends it a snapshot.
use ursa_harness::faults::kill;
use ursa_harness::faults::wipe::WipedDataFolder;
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::mesh::{START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::oracles;
use ursa_harness::processes::logs::{self, AllowedLogLine};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

use crate::scenarios::stage::ScenarioContext;
use crate::scenarios::{compaction, leader, outage};

/// The warning that nodes may log when the cluster rejects a node that has lost its data folder.
const REFUSED: [AllowedLogLine; 1] = [AllowedLogLine {
    process: "global-",
    text: WAY_OUT,
    reason: "the scenario took the folder away",
}];
/// Part of the operator instructions that a node must log when the cluster rejects it for having lost its data.
const WAY_OUT: &str = "or remove node";

/// Wipes and restores the data folder of a node, `rounds` times.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    stage.demo.allowed.extend(REFUSED);
    stage.demo.allowed.extend(leader::ALLOWED);
    stage.demo.allowed.extend(outage::GONE);
    for round in 0..rounds {
        let (leading, _) = stage.leader().await?;
        // Alternate between a follower, which may lack the newest writes, and the leader, which certainly has them.
        let node = if round % 2 == 0 { stage.another(leading.id)? } else { leading };
        let name = node.name();
        stage.demo.report.injected("wipe", &format!("{name} loses its data folder"));
        kill::begin(&stage.demo.fleet, &name, WAIT_TIMEOUT).await?;
        let others: Vec<DemoGlobalNode> = stage.demo.topology.globals.iter().filter(|g| g.id != node.id).cloned().collect();
        // Use the newest log index of the other nodes as the upper bound for the log of the killed node.
        let has = newest(stage, &others).await?;
        let length = stage.demo.fleet.log_length(&name);
        let wiped = WipedDataFolder::begin(&stage.demo.places.data.join(&name))?;
        kill::end(&stage.demo.fleet, &name)?;
        stage.demo.fleet.may_end(&name)?;
        let ended = wait_through("the wiped node is refused and ends", START_TIMEOUT, POLL, async || {
            Ok(match stage.demo.fleet.ended(&name)? {
                Some(how) => PollOutcome::Ready(how),
                None => PollOutcome::NotYet("it runs".into()),
            })
        })
        .await;
        let told = logs::since(&stage.demo.fleet.log(&name), length);
        let why = told.lines().find(|line| line.contains(WAY_OUT));
        let (how, refused) = match &ended {
            Ok((how, _)) => (how.clone(), how == "exit code 1" && why.is_some()),
            Err(error) => (format!("{error:#}"), false),
        };
        stage.demo.report.verdict(
            oracles::CRASHES,
            &format!("{name} without its data folder is refused and says why"),
            refused,
            format!("{how}: {}", why.unwrap_or("it does not say why")),
        );
        let writes = stage.background.until_further(20).await;
        let purged = compaction::purged_beyond(stage.demo, &others, has).await;
        let length = stage.demo.fleet.log_length(&name);
        if ended.is_err() {
            kill::begin(&stage.demo.fleet, &name, WAIT_TIMEOUT).await?;
        }
        wiped.end()?;
        kill::end(&stage.demo.fleet, &name)?;
        writes?;
        purged?;
        stage.demo.fleet.wait_ready(&name, START_TIMEOUT).await?;
        stage.whole("the wiped node has its folder back").await?;
        let told = logs::since(&stage.demo.fleet.log(&name), length);
        let installs = told.lines().find(|line| line.contains(compaction::INSTALLS));
        stage.demo.report.verdict(
            oracles::COMPACTION,
            &format!("{name} missed what the others' logs no longer have: it is sent a snapshot"),
            installs.is_some(),
            installs.unwrap_or("it was sent none").to_owned(),
        );
    }
    Ok(())
}

/// Returns the highest Raft log index that any of `nodes` has.
async fn newest(stage: &ScenarioContext<'_>, nodes: &[DemoGlobalNode]) -> anyhow::Result<u64> {
    let mut newest = 0;
    for node in nodes {
        newest = newest.max(compaction::kept(stage.demo, &node.name(), node.ip).await?.last);
    }
    Ok(newest)
}
