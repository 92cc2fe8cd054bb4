//! Gives the nodes of the global control plane slow, failing and full disks. A fault affects a follower, the leader or all nodes.
//!
//! No acknowledged write may be lost, and the group must keep working while a majority has good disks. A node whose fsync failed must stop.
//! A node whose disk is full keeps running, answers writes with 507, and accepts writes again once there is space.
//!
//! A preloaded library (the shim) makes the process's system calls fail, so the scenario needs neither privileges nor a separate file
//! system.
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::Instant;
use ursa_harness::faults::shim::FaultShim;
use ursa_harness::faults::{disk_full, failing_sync, kill, read_only, slow_sync};
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::mesh::{START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::oracles;
use ursa_harness::oracles::leadership::{FaultInjectionAttempts, LIMIT};
use ursa_harness::processes::logs::AllowedLogLine;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::milliseconds;

use crate::scenarios::stage::ScenarioContext;
use crate::scenarios::{leader, outage};

/// How long a fault lasts if there is no event to wait for.
const LASTS: Duration = Duration::from_secs(4);
/// Duration of a sync on a slow disk. It is longer than an election timeout, because a slow disk must not trigger an election.
const SLOW: Duration = Duration::from_millis(200);
/// Size of a write that is meant to fill the disk. A few such writes exceed the space that the log preallocates.
const MUCH: usize = 400 << 10;

/// The warnings that nodes are expected to log about their faulty disks and about stopping.
const ALLOWED_LINES: [AllowedLogLine; 9] = [
    AllowedLogLine {
        process: "global-",
        text: "leadership is not transferred yet",
        reason: "the scenario has its disk take nothing, and another one may have taken over by itself",
    },
    AllowedLogLine {
        process: "global-",
        text: "ursa_sync::storing: cannot store a peer's resources yet",
        reason: "the scenario has its disk take nothing",
    },
    AllowedLogLine {
        process: "global-",
        text: "the disk refuses writes: this node accepts none until it recovers",
        reason: "the scenario has its disk take nothing",
    },
    AllowedLogLine {
        process: "global-",
        text: "the leader's disk refuses writes: transferring leadership",
        reason: "the scenario has its disk take nothing",
    },
    AllowedLogLine {
        process: "global-",
        text: "ursa_plane::group::checkpoint: the observed state could not be saved",
        reason: "the scenario has its disk take nothing",
    },
    AllowedLogLine {
        process: "global-",
        text: "os error",
        reason: "the scenario has writes or syncs of this node fail",
    },
    AllowedLogLine {
        process: "global-",
        text: "ERROR openraft::",
        reason: "the library tells at every layer that the log cannot be written",
    },
    AllowedLogLine {
        process: "global-",
        text: "ERROR sled::",
        reason: "the node's own database cannot be written either; it may be lost",
    },
    AllowedLogLine {
        process: "global-",
        text: "ursa_store::local",
        reason: "the node's own database cannot be written either; it may be lost",
    },
];
/// The only panic that this scenario allows: the embedded database sled panics when an fsync fails. The panic is caught on sled's own
/// thread. The node tolerates the loss of the data in that database.
const CRASHES: [AllowedLogLine; 1] = [AllowedLogLine {
    process: "global-",
    text: "/src/pagecache/logger.rs",
    reason: "sled 0.34 unwraps the result of a sync, on the thread of the node's own database",
}];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disk {
    Full,
    ReadOnly,
    Failing,
}

impl Disk {
    fn name(self) -> &'static str {
        match self {
            Self::Full => "disk full",
            Self::ReadOnly => "read-only disk",
            Self::Failing => "failing sync",
        }
    }

    fn begin(self, shim: &FaultShim, node: &str) -> anyhow::Result<()> {
        match self {
            Self::Full => disk_full::begin(shim, node),
            Self::ReadOnly => read_only::begin(shim, node),
            Self::Failing => failing_sync::begin(shim, node),
        }
    }

    fn end(self, shim: &FaultShim, node: &str) -> anyhow::Result<()> {
        match self {
            Self::Full => disk_full::end(shim, node),
            Self::ReadOnly => read_only::end(shim, node),
            Self::Failing => failing_sync::end(shim, node),
        }
    }
}

/// Runs the disk faults `rounds` times.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    stage.demo.allowed.extend(ALLOWED_LINES);
    stage.demo.known_crashes.extend(CRASHES);
    stage.demo.allowed.extend(leader::ALLOWED);
    stage.demo.allowed.extend(outage::GONE);
    for _ in 0..rounds {
        for disk in [Disk::Failing, Disk::Full, Disk::ReadOnly] {
            for of_leader in [false, true] {
                of_one(stage, disk, of_leader).await?;
            }
        }
        all_full(stage).await?;
        slow(stage).await?;
    }
    Ok(())
}

fn shim(stage: &ScenarioContext<'_>) -> anyhow::Result<FaultShim> {
    stage.demo.places.shim.clone().context("the nodes run without the shim")
}

/// Makes the disk of one node fail or fill up. The other nodes continue. Once the disk works, the node recovers by itself or after a restart.
async fn of_one(stage: &mut ScenarioContext<'_>, disk: Disk, of_leader: bool) -> anyhow::Result<()> {
    let (shim, (leading, _)) = (shim(stage)?, stage.leader().await?);
    let (node, role) = if of_leader {
        (leading, "the leader")
    } else {
        (stage.another(leading.id)?, "the follower")
    };
    let name = node.name();
    let what = format!("{} of {role} {name}", disk.name());
    if disk == Disk::Failing {
        stage.demo.fleet.may_end(&name)?;
    }
    let probe = stage.background.probe().await?;
    stage.demo.report.injected(disk.name(), &format!("{role} {name}"));
    let begin = Instant::now();
    disk.begin(&shim, &name)?;
    // Wait before measuring, so that a write that succeeds by chance at the start of the fault does not count. The measured time still
    // includes this wait.
    stage.last(Duration::from_millis(500)).await;
    let took = probe
        .accepted_after(Instant::now(), "a write is accepted", START_TIMEOUT)
        .await
        .map(|_| begin.elapsed());
    probe.stop();
    stage.last(LASTS).await;
    let ended = stage.demo.fleet.ended(&name)?;
    let (refused, unready) = match disk {
        Disk::Failing => (None, None),
        // Do not expect a node with a full disk to become unready. It still accepts Raft log entries for minutes, until half of its
        // reserved disk space is used up.
        Disk::Full => (Some(refuses(stage, &node).await), None),
        Disk::ReadOnly => (Some(refuses(stage, &node).await), Some(is_unready(stage, &node).await)),
    };
    disk.end(&shim, &name)?;
    let limit = LIMIT * stage.slack;
    stage.demo.report.verdict(
        oracles::LEADERSHIP,
        &format!("{what}: writes go on within {}", milliseconds(limit)),
        took.as_ref().is_ok_and(|took| *took <= limit),
        took.map_or_else(|error| format!("{error:#}"), milliseconds),
    );
    if disk == Disk::Failing {
        stage.demo.report.verdict(
            oracles::CRASHES,
            &format!("{what}: it stops, in order"),
            ended.as_deref() == Some("exit code 1"),
            ended.clone().unwrap_or_else(|| "it runs on".to_owned()),
        );
    }
    if let Some(refused) = refused {
        stage.demo.report.verdict(
            oracles::CRASHES,
            &format!("{what}: it runs on, answers 507 and says what to do"),
            ended.is_none() && refused.is_ok(),
            ended.clone().map_or_else(
                || refused.unwrap_or_else(|error| format!("{error:#}")),
                |how| format!("it ended, {how}"),
            ),
        );
    }
    if let Some(unready) = unready {
        stage.demo.report.verdict(
            oracles::CRASHES,
            &format!("{what}: it says that it cannot answer, for it falls behind"),
            unready.is_ok(),
            unready.unwrap_or_else(|error| format!("{error:#}")),
        );
    }
    if disk != Disk::Failing && ended.is_none() {
        takes_writes_again(stage, &node).await.with_context(|| what.clone())?;
    }
    back(stage, &node, ended.is_some(), &what).await
}

/// Sends writes to `node` until the node reports a full disk. That happens once the node has used up its reserved disk space.
async fn refuses(stage: &ScenarioContext<'_>, node: &DemoGlobalNode) -> anyhow::Result<String> {
    let api = stage.demo.api(&node.name(), node.ip)?.with_deadline(WAIT_TIMEOUT);
    let text = "x".repeat(MUCH);
    let secret = serde_json::json!({ "type": "Secret", "mesh": "default", "name": "filler", "data": text });
    wait_through("a write is refused for want of space", START_TIMEOUT, POLL, async || {
        let answer = api.put("/meshes/default/secrets/filler", &secret).await?;
        Ok(match (answer.status.as_u16(), answer.text()) {
            (507, text) if text.contains("make room") => PollOutcome::Ready(text),
            (status, text) => PollOutcome::NotYet(format!("{status}: {text}")),
        })
    })
    .await
    .map(|(text, _)| text)
}

/// Waits until `node` reports that it is not ready, which makes clients use the other nodes. The other nodes keep accepting writes during
/// the wait.
async fn is_unready(stage: &ScenarioContext<'_>, node: &DemoGlobalNode) -> anyhow::Result<String> {
    let diagnostics = stage.demo.diagnostics(node.ip).with_deadline(WAIT_TIMEOUT);
    wait_through("the node is not ready", START_TIMEOUT, POLL, async || {
        let answer = diagnostics.get("/ready").await?;
        Ok(match answer.status.is_success() {
            true => PollOutcome::NotYet("it is ready".into()),
            false => PollOutcome::Ready(answer.text().trim().replace('\n', ", ")),
        })
    })
    .await
    .map(|(text, _)| text)
}

/// Waits until the node accepts writes again. It must do so without a restart once its disk works.
async fn takes_writes_again(stage: &ScenarioContext<'_>, node: &DemoGlobalNode) -> anyhow::Result<()> {
    let api = stage.demo.api(&node.name(), node.ip)?.with_deadline(WAIT_TIMEOUT);
    let filler = "/meshes/default/secrets/filler";
    wait_through("the node takes writes again", START_TIMEOUT, POLL, async || {
        let answer = api.delete(filler).await?;
        let done = answer.status.is_success() || answer.status.as_u16() == 404;
        Ok(PollOutcome::when(done, (), || answer.text()))
    })
    .await?;
    Ok(())
}

/// Starts the node again if it ended, and waits until it is ready and part of the group.
async fn back(stage: &mut ScenarioContext<'_>, node: &DemoGlobalNode, ended: bool, what: &str) -> anyhow::Result<()> {
    let name = node.name();
    if ended {
        kill::end(&stage.demo.fleet, &name)?;
    }
    // Check in each poll whether the process has exited, because the node may notice the disk failure late and stop only then.
    let ready = stage.demo.diagnostics(node.ip).with_deadline(Duration::from_secs(2));
    wait_through(&format!("{name} is ready"), START_TIMEOUT, POLL, async || {
        if stage.demo.fleet.ended(&name)?.is_some() {
            kill::end(&stage.demo.fleet, &name)?;
        }
        let answer = ready.get("/ready").await?;
        Ok(PollOutcome::when(answer.status.is_success(), (), || answer.text()))
    })
    .await?;
    stage.whole(what).await?;
    Ok(())
}

/// Fills the disks of all nodes. No write may be accepted, nothing may be lost, and reads must continue. Once there is space, the
/// nodes must recover without a restart.
async fn all_full(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let shim = shim(stage)?;
    let globals = stage.demo.topology.globals.clone();
    stage.demo.report.injected("disk full", "every global node");
    let (leader, _) = stage.leader().await?;
    for node in &globals {
        disk_full::begin(&shim, &node.name())?;
    }
    let refused = refuses(stage, &leader).await;
    stage.demo.report.verdict(
        oracles::CRASHES,
        "every disk is full: writes are answered 507 with what to do",
        refused.is_ok(),
        refused.unwrap_or_else(|error| format!("{error:#}")),
    );
    // The current leader must still serve reads.
    let mut read = Vec::new();
    for node in &globals {
        let api = stage.demo.api(&node.name(), node.ip)?.with_deadline(WAIT_TIMEOUT);
        let answer = api.get("/meshes/default").await?;
        read.push(format!("{}: {}", node.name(), answer.status.as_u16()));
    }
    stage.demo.report.verdict(
        oracles::CRASHES,
        "every disk is full: linearizable reads go on",
        read.iter().any(|answer| answer.ends_with(": 200")),
        read.join(", "),
    );
    stage.last(LASTS).await;
    let mut ended = Vec::new();
    for node in &globals {
        disk_full::end(&shim, &node.name())?;
        ended.extend(stage.demo.fleet.ended(&node.name())?);
    }
    stage.demo.report.verdict(
        oracles::CRASHES,
        "every disk is full: all nodes run on",
        ended.is_empty(),
        ended.join("; "),
    );
    for node in &globals {
        takes_writes_again(stage, node).await?;
    }
    for node in &globals {
        stage.demo.fleet.wait_ready(&node.name(), START_TIMEOUT).await?;
    }
    stage.whole("every disk was full").await?;
    Ok(())
}

/// Checks that a slow disk causes no election. A slow follower must have no effect, and a slow leader may only slow writes down.
///
/// # Errors
/// If the cluster does not recover.
pub async fn slow(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let shim = shim(stage)?;
    for of_leader in [false, true] {
        let mut tries = FaultInjectionAttempts::default();
        while tries.due() {
            slow_one(stage, &shim, of_leader, &mut tries).await?;
        }
    }
    Ok(())
}

async fn slow_one(
    stage: &mut ScenarioContext<'_>,
    shim: &FaultShim,
    of_leader: bool,
    tries: &mut FaultInjectionAttempts,
) -> anyhow::Result<()> {
    let (leading, before) = stage.leader().await?;
    let (node, role) = if of_leader {
        (leading, "the leader")
    } else {
        (stage.another(leading.id)?, "the follower")
    };
    let what = format!("{role} {} needs {} more for each sync", node.name(), milliseconds(SLOW));
    stage.demo.report.injected("slow sync", &what);
    slow_sync::begin(shim, &node.name(), SLOW)?;
    stage.last(LASTS).await;
    let writes = stage.background.until_further(5).await;
    slow_sync::end(shim, &node.name())?;
    writes.with_context(|| what.clone())?;
    let after = stage.whole(&what).await?;
    stage.same_leader(tries, before, after, &what);
    Ok(())
}
