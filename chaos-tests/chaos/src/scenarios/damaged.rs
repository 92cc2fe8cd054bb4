//! Truncates, corrupts or deletes a file of a stopped node, then starts the node and checks the result ([`ursa_harness::oracles::damage`]).
//!
//! Depending on the damage, the node must either repair it and end up with the same content as the others, or refuse to start and name the file. It
//! must never panic, and the other nodes must not lose or change anything.
use std::time::Duration;

use ursa_harness::faults::damage::{self, CorruptedDataFolder, DataCorruptionCase, ExpectedCorruptionOutcome};
use ursa_harness::faults::kill;
use ursa_harness::mesh::topology::{DemoGlobalNode, port};
use ursa_harness::mesh::{START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::oracles;
use ursa_harness::oracles::damage::{DataCorruptionOutcome, judged, refusal};
use ursa_harness::processes::logs::{self, AllowedLogLine};
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

use crate::scenarios::stage::ScenarioContext;
use crate::scenarios::{compaction, leader, outage};

/// Log lines of a node about its damaged files.
const ALLOWED_LINES: [AllowedLogLine; 5] = [
    AllowedLogLine {
        process: "global-",
        text: "/log",
        reason: "the scenario damaged the log",
    },
    AllowedLogLine {
        process: "global-",
        text: "ursa_store::local",
        reason: "the scenario damaged the node's own database",
    },
    AllowedLogLine {
        process: "global-",
        text: "sled::pagecache::snapshot: unexpected corruption",
        reason: "the scenario damaged the node's own database",
    },
    AllowedLogLine {
        process: "global-",
        text: "moved a damaged snapshot aside",
        reason: "the scenario damaged the snapshot",
    },
    AllowedLogLine {
        process: "global-",
        text: ".json",
        reason: "the scenario damaged a file of the folder",
    },
];

/// Applies each damage and checks how the node reacts.
///
/// # Errors
/// If there is nothing to damage, or the cluster does not recover.
pub async fn run(stage: &mut ScenarioContext<'_>, damages: &[DataCorruptionCase]) -> anyhow::Result<()> {
    stage.demo.allowed.extend(ALLOWED_LINES);
    stage.demo.allowed.extend(leader::ALLOWED);
    stage.demo.allowed.extend(outage::GONE);
    for damage in damages {
        let (leading, _) = stage.leader().await?;
        let node = stage.another(leading.id)?;
        let (name, folder) = (node.name(), stage.demo.places.data.join(node.name()));
        if (damage.part, damage.suffix) == damage::SNAPSHOTS {
            // Wait until the log has been compacted. From then on, a restart needs a snapshot as well as the log.
            compaction::purged_beyond(stage.demo, std::slice::from_ref(&node), 0).await?;
        }
        kill::begin(&stage.demo.fleet, &name, WAIT_TIMEOUT).await?;
        let damaged = damage.begin(&folder)?;
        stage.demo.report.injected("damage", &format!("{name}, {}", damaged.what));
        let what = damaged.what.clone();
        one(stage, &node, damage.expected, damaged).await?;
        stage.whole(&what).await?;
    }
    Ok(())
}

async fn one(
    stage: &mut ScenarioContext<'_>,
    node: &DemoGlobalNode,
    expected: ExpectedCorruptionOutcome,
    damaged: CorruptedDataFolder,
) -> anyhow::Result<()> {
    let (name, what) = (node.name(), damaged.what.clone());
    let outcome = start(stage, node, expected).await?;
    let judged = judged(expected, &outcome);
    stage.demo.report.verdict(
        oracles::DAMAGE,
        &format!("{name}, {what}: {}", in_words(expected)),
        judged.is_ok(),
        judged.unwrap_or_else(|wrong| wrong),
    );
    if outcome == DataCorruptionOutcome::Started {
        return damaged.keep();
    }
    if matches!(outcome, DataCorruptionOutcome::Neither(_)) {
        kill::begin(&stage.demo.fleet, &name, WAIT_TIMEOUT).await?;
    }
    damaged.undo()?;
    kill::end(&stage.demo.fleet, &name)?;
    stage.demo.fleet.wait_ready(&name, START_TIMEOUT).await?;
    Ok(())
}

fn in_words(expected: ExpectedCorruptionOutcome) -> &'static str {
    match expected {
        ExpectedCorruptionOutcome::Repaired => "it repairs it",
        ExpectedCorruptionOutcome::Refused(_) => "it takes no part, and says why",
        ExpectedCorruptionOutcome::Either(_) => "it repairs it, or takes no part and says why",
    }
}

/// Starts the node and waits for the result.
async fn start(
    stage: &mut ScenarioContext<'_>,
    node: &DemoGlobalNode,
    expected: ExpectedCorruptionOutcome,
) -> anyhow::Result<DataCorruptionOutcome> {
    let name = node.name();
    let length = stage.demo.fleet.log_length(&name);
    kill::end(&stage.demo.fleet, &name)?;
    stage.demo.fleet.may_end(&name)?;
    let ready = stage.demo.diagnostics(node.ip).with_deadline(Duration::from_secs(2));
    let started = wait_through("the node is ready, or has ended", START_TIMEOUT, POLL, async || {
        if let Some(how) = stage.demo.fleet.ended(&name)? {
            return Ok(PollOutcome::Ready(Some(how)));
        }
        let answer = ready.get("/ready").await?;
        Ok(PollOutcome::when(answer.status.is_success(), None, || {
            format!("{port}: {}", answer.status, port = port::DIAGNOSTICS)
        }))
    })
    .await;
    let told = logs::since(&stage.demo.fleet.log(&name), length);
    let folder = stage.demo.places.data.join(&name).display().to_string();
    let refused = match expected {
        ExpectedCorruptionOutcome::Refused(says) | ExpectedCorruptionOutcome::Either(says) => refusal(&told, &folder, says),
        // The node is expected to start. If it refuses anyway, accept any error message, so that the report can show it.
        ExpectedCorruptionOutcome::Repaired => refusal(&told, &folder, ""),
    };
    Ok(match (started, refused) {
        (Ok((None, _)), _) => DataCorruptionOutcome::Started,
        (Ok((Some(how), _)), Some(words)) if how == "exit code 1" => DataCorruptionOutcome::Refused(words),
        (Ok((Some(how), _)), _) => DataCorruptionOutcome::Neither(format!("{how}: {}", logs::tail(&stage.demo.fleet.log(&name), 8))),
        (Err(error), _) => DataCorruptionOutcome::Neither(format!("{error:#}")),
    })
}
