//! Rollouts and a CA rotation while the leader, a zone's control plane or the network to a zone fails.
//!
//! Each rollout changes two policies. It must either end as requested or pause. A zone must never have the new version of one policy
//! together with the old version of the other. The background traffic checks that no call fails.
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use ursa_harness::client::TestHttpClient;
use ursa_harness::faults::{LinkFaults, kill};
use ursa_harness::mesh::{START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::processes::wait::RateSchedule;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::rollout::{ROLLOUTS, settled};

use crate::scenarios::outage::{self, ProcessStopMethod};
use crate::scenarios::stage::ScenarioContext;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The API path that lists the two policies that each rollout changes. It filters by the common prefix of their names.
const POLICIES: &str = "/meshes/default/meshtimeouts?name=a-rolled";
const ROTATION: &str = "/meshes/default/meshidentities/identity/_rotation";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Leader,
    Zone,
    Network,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Delivering,
    Baking,
    Paused,
    LastWave,
}

const FAULTS: [Fault; 3] = [Fault::Leader, Fault::Zone, Fault::Network];
const PHASES: [Phase; 4] = [Phase::Delivering, Phase::Baking, Phase::Paused, Phase::LastWave];

/// Injects the fault, ends it, and waits until the cluster has recovered.
async fn inject_fault(stage: &mut ScenarioContext<'_>, fault: Fault, zone: &str) -> anyhow::Result<()> {
    match fault {
        Fault::Leader => {
            let name = stage.leader().await?.0.name();
            stage.demo.report.injected("kill", &format!("{name}, the leader"));
            kill::begin(&stage.demo.fleet, &name, WAIT_TIMEOUT).await?;
            stage.background.until_further(20).await?;
            kill::end(&stage.demo.fleet, &name)?;
            stage.demo.fleet.wait_ready(&name, START_TIMEOUT).await?;
        }
        Fault::Zone => outage::restart_zone(stage.demo, zone, ProcessStopMethod::Killed).await?,
        Fault::Network => {
            stage.demo.report.injected("partition", &format!("zone {zone} is cut off"));
            stage.links.of_zone(zone, LinkFaults::CUT);
            // Keep the zone cut off for longer than the rollout's bake time.
            stage.last(Duration::from_secs(7)).await;
        }
    }
    stage.whole(&format!("{fault:?}")).await.map(drop)
}

/// Builds the two MeshTimeout policies that the rollout of `round` applies. Their timeout value depends on `round`, so it shows which
/// rollout a zone has received.
fn policies(round: u32) -> Value {
    let conf = json!({"http": {"requestTimeout": format!("{}s", 20 + round % 40)}});
    let outbound = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
    let inbound = json!({"rules": [{"default": conf}]});
    json!([{"type": "MeshTimeout", "name": "a-rolled-in", "spec": inbound}, {"type": "MeshTimeout", "name": "a-rolled-out", "spec": outbound}])
}

/// Extracts the request timeouts from an API response that lists the rolled-out MeshTimeout policies.
fn timeouts(policies: &Value) -> Vec<Value> {
    let timeout = |policy: &Value| {
        ["/spec/to/0", "/spec/rules/0"]
            .iter()
            .find_map(|item| policy.pointer(item)?.pointer("/default/http/requestTimeout").cloned())
    };
    policies.as_array().into_iter().flatten().filter_map(timeout).collect()
}

/// Polls the zones until the future is dropped. Returns an error if a zone has applied only half of a rollout: one policy in the new
/// version and the other in the old version.
async fn watch(zones: &[TestHttpClient], looks: &mut u64) -> anyhow::Result<Infallible> {
    let mut pace = RateSchedule::every(Duration::from_millis(10));
    loop {
        pace.slot().await;
        for zone in zones {
            // Skip a zone that does not respond, because a fault may have stopped it.
            let Ok(list) = zone.get_json(POLICIES).await else { continue };
            let found = timeouts(&list["items"]);
            anyhow::ensure!(matches!(found.as_slice(), [a, b] if a == b), "a zone has half of a rollout: {list}");
            *looks += 1;
        }
    }
}

async fn all_have(planes: &[TestHttpClient], round: u32) -> anyhow::Result<()> {
    for plane in planes {
        wait_through(
            &format!("the policies of round {round} are in force"),
            START_TIMEOUT,
            POLL_INTERVAL,
            async || {
                let found = timeouts(&plane.get_json(POLICIES).await?["items"]);
                Ok(PollOutcome::when(found == timeouts(&policies(round)), (), || format!("{found:?}")))
            },
        )
        .await?;
    }
    Ok(())
}

/// Runs one rollout with one fault per round. Twelve rounds cover every fault in every phase.
///
/// # Errors
/// If a zone has only one of the two changes of a rollout, or does not get the policies that it should have.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    let global = stage.demo.global()?;
    let zones = stage
        .demo
        .topology
        .zones
        .iter()
        .map(|zone| stage.demo.zone(zone))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let planes: Vec<TestHttpClient> = zones.iter().chain([&global]).map(TestHttpClient::fork).collect();
    global.post("/changesets", &policies(0)).await?.success()?;
    all_have(&planes, 0).await?;
    let all = async {
        let mut in_force = 0;
        for (round, at) in (1..=rounds).zip(0..) {
            let (fault, phase, aborts) = (FAULTS[at % FAULTS.len()], PHASES[at % PHASES.len()], at % 5 == 4);
            let status = one(stage, &global, round, (fault, phase), aborts).await?;
            let is_as_told = status["phase"] == "Succeeded" || (aborts && status["phase"] == "Aborted");
            let name = format!("fault {fault:?} in phase {phase:?}: the rollout ends as it was told");
            stage.demo.report.check(&name, is_as_told, status["message"].to_string());
            in_force = if status["phase"] == "Succeeded" { round } else { in_force };
            all_have(&planes, in_force).await?;
        }
        anyhow::Ok(())
    };
    let mut looks = 0;
    tokio::select! {
        done = all => done?,
        Err(half) = watch(&zones, &mut looks) => return Err(half),
    }
    stage
        .demo
        .report
        .check("no zone ever had half of a rollout", looks > 0, format!("{looks} looks"));
    Ok(())
}

/// Runs one rollout with one fault. Returns the rollout's last status.
async fn one(
    stage: &mut ScenarioContext<'_>,
    global: &TestHttpClient,
    round: u32,
    (fault, phase): (Fault, Phase),
    aborts: bool,
) -> anyhow::Result<Value> {
    let steer = async |action: &str| anyhow::Ok(global.post(&format!("{ROLLOUTS}/r/{action}"), &Value::Null).await?);
    // Tell the rollout to ignore its checks of latency and call volume. On two shared cores, a fault alone slows calls down and delays the
    // call statistics.
    let request =
        json!({"name": "r", "waves": "east; west", "bake": "5s", "minCalls": 10, "ignore": ["slow", "volume"], "put": policies(round)});
    global.post(ROLLOUTS, &request).await?.success()?;
    wait_through(&format!("the phase {phase:?}"), START_TIMEOUT, POLL_INTERVAL, async || {
        let status = global.get_json(&format!("{ROLLOUTS}/r")).await?["status"].take();
        if status["phase"] == "Paused" {
            steer("_resume").await?;
        }
        let is_there = match phase {
            Phase::Delivering | Phase::Paused => true,
            Phase::Baking => status["watchedSince"].is_string(),
            Phase::LastWave => status["wave"] == 2,
        };
        Ok(PollOutcome::when(is_there, (), || status.to_string()))
    })
    .await?;
    if matches!(phase, Phase::Paused) {
        steer("_pause").await?.success()?;
    }
    inject_fault(stage, fault, if matches!(phase, Phase::LastWave) { "west" } else { "east" }).await?;
    if aborts {
        // Do not check the status of the response, because the rollout may already have ended.
        steer("_abort").await?;
    }
    for _ in 0..5 {
        let status = settled(global, "r", START_TIMEOUT).await?;
        if status["phase"] != "Paused" {
            return Ok(status);
        }
        stage.demo.report.note(&format!("{}; it is resumed", status["message"]));
        steer("_resume").await?.success()?;
    }
    anyhow::bail!("the rollout pauses again and again without a fault")
}

/// Returns the zones' root certificates as the global control plane knows them.
async fn roots(global: &TestHttpClient) -> anyhow::Result<Vec<Value>> {
    let trusts = global.get_json("/meshes/default/meshtrusts").await?;
    let bundles = trusts["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|trust| trust["spec"]["caBundles"].as_array());
    Ok(bundles.flatten().cloned().collect())
}

async fn rotation_is(global: &TestHttpClient, what: &str, is: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    let look = async || {
        let rotation = global.get_json("/meshes/default/_authorities").await?["rotations"][0].take();
        Ok(PollOutcome::when(is(&rotation), rotation.clone(), || rotation.to_string()))
    };
    Ok(wait_through(what, START_TIMEOUT, POLL_INTERVAL * 5, look).await?.0)
}

/// Rotates the CAs of both zones. Each rotation begins while zone west is cut off from the global control plane. Another fault is injected
/// while zone east switches to its new CA.
///
/// # Errors
/// If a rotation does not wait for west, or does not finish.
pub async fn rotate(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    let global = stage.demo.global()?;
    // Limit the age of connections, because an open connection never presents a new certificate.
    let renewing = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"maxConnectionDuration": "1s"}}}]});
    let renewing = json!({"type": "MeshTimeout", "name": "a-new-connection-each-second", "spec": renewing});
    global.post("/changesets?wait=30s", &renewing).await?.success()?;
    for fault in FAULTS.into_iter().cycle().take(usize::try_from(rounds)?) {
        let before = roots(&global).await?;
        stage.links.of_zone("west", LinkFaults::CUT);
        global
            .post(ROTATION, &json!({}))
            .await?
            .success()
            .context("the start of a rotation")?;
        stage.last(Duration::from_secs(5)).await;
        let waits = rotation_is(&global, "it waits for west", |rotation| {
            rotation["waitsFor"].to_string().contains("--without west")
        })
        .await?;
        stage.demo.report.check(
            "no zone changes over while west is offline",
            waits["step"] == "Trust",
            waits.to_string(),
        );
        stage.whole("west is back").await?;
        rotation_is(&global, "east changes over", |rotation| rotation["step"] != "Trust").await?;
        inject_fault(stage, fault, "east").await?;
        rotation_is(&global, "the rotation is done", |rotation| rotation["step"] == "Done").await?;
        let (after, _) = wait_through("each zone has one root", WAIT_TIMEOUT, POLL_INTERVAL, async || {
            let now = roots(&global).await?;
            Ok(PollOutcome::when(now.len() == before.len(), now.clone(), || {
                format!("{} roots", now.len())
            }))
        })
        .await?;
        let is_new = !after.is_empty() && after.iter().all(|root| !before.contains(root));
        stage.demo.report.check(
            &format!("with fault {fault:?}, all roots are replaced"),
            is_new,
            format!("{} roots", after.len()),
        );
        // Keep the traffic running, so that it opens new connections now that only the new roots are trusted.
        stage.last(Duration::from_secs(3)).await;
    }
    Ok(())
}
