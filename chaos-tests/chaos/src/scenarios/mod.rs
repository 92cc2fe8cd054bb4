//! Scenarios: faults of nodes, zones, disks, clocks and networks under constant traffic, writes and reads.
//!
//! Each scenario writes its report to `target/chaos/<name>/{report.json,summary.txt}`. All scenarios start with the demo's setup,
//! and end with the same checks:
//! - No process panicked, exited unexpectedly or was left running.
//! - No resource was rejected, and no unchanged configuration was sent again.
//! - Every WARN and ERROR line is allowed by a rule.
//! - The replicas are identical, and their logs are short.
//!
//! Processes are in [`ursa_harness::processes`], single faults in [`ursa_harness::faults`].
pub mod all_partitions;
pub mod background;
pub mod clocks;
pub mod cluster;
pub mod compaction;
pub mod damaged;
mod disasters;
pub mod disks;
pub mod distance;
pub mod flapping;
pub mod graceful;
pub mod leader;
pub mod links;
pub mod outage;
pub mod partition;
pub mod pauses;
pub mod power;
pub mod restored;
pub mod rollouts;
pub mod soak;
pub mod stage;
pub mod wiped;
pub mod zone_nodes;

use std::time::Duration;

use anyhow::Context as _;
use background::{BackgroundTraffic, open_the_way};
use links::ScenarioNetworkLinks;
use outage::{JOIN_LIMIT, ProcessStopMethod};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use stage::ScenarioContext;
use ursa_harness::faults::damage;
use ursa_harness::faults::shim::FaultShim;
use ursa_harness::mesh::topology::DemoTopology;
use ursa_harness::mesh::{DemoMesh, DemoOptions, bring_up, conduct, identity};
use ursa_harness::oracles::resource_limits::UsageSampler;

/// Duration of the global control plane's outage, measured in requests of each background traffic flow. This many requests take 30 s. That
/// is longer than any timeout that the programs use when they talk to the global control plane.
const OUTAGE: u32 = 6_000;
/// Pause between two faults, measured in requests of each background traffic flow.
const BETWEEN: u32 = 400;

/// The environment that a scenario needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScenarioRequirement {
    /// A global control plane with one node is enough.
    Any,
    /// A global control plane with several nodes.
    Cluster,
    /// A global control plane with several nodes, whose connections pass through fault proxies.
    Links,
    /// A global control plane with several nodes, with fault proxies, and with the fault injection library in every node.
    Shim,
}

/// A scenario that can be run.
#[derive(Clone, Copy, Debug)]
pub struct ChaosScenario {
    /// The scenario's name, which is also the name of its folder.
    pub name: &'static str,
    /// Description in one line.
    pub about: &'static str,
    /// The environment that the scenario needs.
    pub needs: ScenarioRequirement,
    /// Default number of rounds.
    pub rounds: u32,
    /// Duration in seconds with the default number of rounds, on an idle machine with two cores. All scenarios together should take less than
    /// half an hour.
    pub takes: u32,
}

const fn scenario(name: &'static str, needs: ScenarioRequirement, (rounds, takes): (u32, u32), about: &'static str) -> ChaosScenario {
    ChaosScenario {
        name,
        about,
        needs,
        rounds,
        takes,
    }
}

/// All scenarios.
pub const SCENARIOS: [ChaosScenario; 22] = [
    scenario(
        "leader-kill",
        ScenarioRequirement::Cluster,
        (5, 40),
        "kill -9 of the leader under writes and traffic, again and again",
    ),
    scenario(
        "global-down",
        ScenarioRequirement::Any,
        (1, 60),
        "kill -9 of every global node; a zone keeps working and admits a new sidecar; the global returns",
    ),
    scenario(
        "zone-cp-restart",
        ScenarioRequirement::Any,
        (5, 70),
        "kill -9 of a zone's control plane with no global reachable, again and again",
    ),
    scenario(
        "zone-nodes",
        ScenarioRequirement::Any,
        (4, 60),
        "three nodes share a zone's store: the active one is killed, frozen, and shut down",
    ),
    scenario(
        "rolling-restart",
        ScenarioRequirement::Any,
        (1, 20),
        "SIGTERM to every program in turn, each started again before the next",
    ),
    scenario(
        "restore",
        ScenarioRequirement::Cluster,
        (1, 10),
        "every node of the global is lost with its disk, and restored from a backup",
    ),
    scenario(
        "old-backup",
        ScenarioRequirement::Cluster,
        (1, 30),
        "the global is restored from before a CA rotation and policy changes; one zone returns late",
    ),
    scenario(
        "zone-lost",
        ScenarioRequirement::Any,
        (1, 170),
        "a zone loses its data folder, and comes back by enrolling again, and from two backups",
    ),
    scenario(
        "leaked-token",
        ScenarioRequirement::Any,
        (1, 25),
        "the tokens of an administrator, a proxy and a zone are revoked and replaced",
    ),
    scenario(
        "partition",
        ScenarioRequirement::Links,
        (1, 105),
        "links between nodes, and between zones and nodes, are silent, one-way, slow or cut",
    ),
    scenario(
        "partitions",
        ScenarioRequirement::Links,
        (64, 160),
        "all 64 directed partitions of three nodes; rounds: how many of them",
    ),
    scenario(
        "flapping",
        ScenarioRequirement::Links,
        (1, 45),
        "flapping links: a follower's, the leader's, all",
    ),
    scenario(
        "distance",
        ScenarioRequirement::Links,
        (2, 70),
        "the round trip between the nodes jumps to 280 or 80 ms; the leader dies, and is cut off",
    ),
    scenario(
        "pause",
        ScenarioRequirement::Links,
        (2, 50),
        "SIGSTOP and SIGCONT: the leader, a follower, all nodes, a zone's control plane",
    ),
    scenario(
        "wiped",
        ScenarioRequirement::Links,
        (2, 30),
        "a node restarts without its data folder, then with its old one, and gets a snapshot",
    ),
    scenario(
        "damaged",
        ScenarioRequirement::Links,
        (13, 40),
        "a node comes back with a file cut short, changed or gone; rounds: how many damages",
    ),
    scenario(
        "rollout",
        ScenarioRequirement::Links,
        (12, 185),
        "the leader, a zone's control plane and its network fail in each phase of a rollout",
    ),
    scenario(
        "ca-rotation",
        ScenarioRequirement::Links,
        (3, 95),
        "the faults of `rollout` while the CAs of both zones are rotated; no call may fail",
    ),
    scenario(
        "disks",
        ScenarioRequirement::Shim,
        (1, 70),
        "disks are full, slow, or fail to sync: a follower's, the leader's, all",
    ),
    scenario(
        "power",
        ScenarioRequirement::Shim,
        (3, 45),
        "one, two or all nodes lose power at once, and with it their unsynced data",
    ),
    scenario("clocks", ScenarioRequirement::Shim, (1, 30), "the time of day jumps at one node"),
    scenario(
        "soak",
        ScenarioRequirement::Shim,
        (20, 130),
        "random faults, one after another or two at once; rounds: how many",
    ),
];

impl ChaosScenario {
    /// Estimated duration with this number of rounds, including the set-up.
    #[must_use]
    pub fn takes(&self, rounds: u32) -> Duration {
        let round = self.takes.saturating_sub(SET_UP).saturating_mul(rounds) / self.rounds.max(1);
        Duration::from_secs(u64::from(SET_UP) + u64::from(round))
    }
}

/// The seconds that a scenario needs to start and stop the programs.
const SET_UP: u32 = 5;

/// Settings for running a scenario.
#[derive(Clone, Copy, Debug)]
pub struct ScenarioSettings {
    /// Number of rounds or faults.
    pub rounds: u32,
    /// Seed of the random choices: the same seed leads to the same faults in the same order.
    pub seed: u64,
    /// Multiplier for the scenarios' time limits, for machines that are busy or slow. It does not apply to the time limits of the demo.
    pub slack: u32,
    /// If set, the scenario `soak` runs for this long and ignores `rounds`.
    pub lasts: Option<Duration>,
}

impl ScenarioSettings {
    /// The command that repeats this run.
    fn command(&self, name: &str) -> String {
        let what = match self.lasts {
            Some(time) => format!("PROFILE={name} DURATION={}s", time.as_secs()),
            None => format!("SCENARIO={name} ROUNDS={}", self.rounds),
        };
        let slack = if self.slack > 1 {
            format!(" SLACK={}", self.slack)
        } else {
            String::new()
        };
        format!("make chaos {what} SEED={}{slack}", self.seed)
    }
}

/// Runs one scenario to its end. Returns whether every check passed.
///
/// # Errors
/// If the scenario cannot start, or its report cannot be written.
pub async fn run(scenario: &ChaosScenario, settings: &ScenarioSettings, options: &DemoOptions) -> anyhow::Result<bool> {
    let rounds = settings.rounds;
    anyhow::ensure!(
        scenario.needs == ScenarioRequirement::Any || options.nodes > 1,
        "{} needs a global of three nodes",
        scenario.name
    );
    let mut topology = DemoTopology::with_globals(options.nodes);
    if scenario.name == "zone-nodes" {
        topology.zones[1].further_nodes = vec![[127, 0, 2, 4].into(), [127, 0, 2, 5].into()];
    }
    // The links must live until the end of the run, because they carry the connections between the programs.
    let links = match scenario.needs {
        ScenarioRequirement::Links | ScenarioRequirement::Shim => Some(ScenarioNetworkLinks::between(&mut topology).await?),
        ScenarioRequirement::Any | ScenarioRequirement::Cluster => None,
    };
    let mut demo = DemoMesh::prepare(scenario.name, topology, options)?;
    demo.judges_times = true;
    demo.places.store = Some(compaction::SIZES);
    if scenario.needs == ScenarioRequirement::Shim {
        demo.places.shim = Some(FaultShim::build(&demo.places.data)?);
    }
    let name = scenario.name;
    demo.report.about("rounds", rounds);
    demo.report.about("seed", settings.seed);
    demo.report.about("scenario", format!("{name}: {}", scenario.about));
    demo.report.about("command", settings.command(name));
    let done = conduct(demo, options, async |demo: &mut DemoMesh| {
        let watch = UsageSampler::start(&demo.fleet);
        bring_up::run(demo).await.context("bring-up")?;
        identity::run(demo).await.context("identities")?;
        demo.report.step(&format!("{name}: {}", scenario.about));
        open_the_way(demo).await?;
        match (name, &links) {
            ("leader-kill", _) => leader_kill(demo, rounds).await,
            ("global-down", _) => global_down(demo, rounds).await,
            ("zone-cp-restart", _) => zone_cp_restart(demo, rounds).await,
            ("zone-nodes", _) => zone_nodes(demo, rounds).await,
            ("rolling-restart", _) => rolling_restart(demo, rounds, settings.slack).await,
            ("restore", _) => restore(demo, rounds).await,
            ("old-backup" | "zone-lost" | "leaked-token", _) => Box::pin(disasters::run(demo, name, rounds)).await,
            (_, Some(links)) => staged(demo, links, name, settings).await,
            _ => anyhow::bail!("there is no scenario {name}"),
        }?;
        if demo.topology.is_cluster() {
            stage::equal_replicas(demo).await?;
        }
        compaction::judge(demo).await?;
        stage::within_caps(demo, &watch);
        Ok(())
    })
    .await;
    drop(links);
    done
}

/// Runs a scenario that uses a [`ScenarioContext`].
async fn staged(demo: &mut DemoMesh, links: &ScenarioNetworkLinks, name: &str, settings: &ScenarioSettings) -> anyhow::Result<()> {
    let rounds = settings.rounds;
    demo.allowed.extend(leader::ALLOWED);
    demo.allowed.extend(outage::GONE);
    let background = BackgroundTraffic::start(demo, Some(name)).await?;
    let mut stage = ScenarioContext {
        demo,
        links,
        background: &background,
        rng: StdRng::seed_from_u64(settings.seed),
        slack: settings.slack,
        returns: Vec::new(),
    };
    let many = usize::try_from(rounds)?;
    let done = match name {
        "partition" => partition::run(&mut stage, rounds).await,
        "partitions" => all_partitions::run(&mut stage, many).await,
        "flapping" => flapping::run(&mut stage, rounds).await,
        "distance" => Box::pin(distance::run(&mut stage, rounds)).await,
        "pause" => pauses::run(&mut stage, rounds).await,
        "wiped" => wiped::run(&mut stage, rounds).await,
        "damaged" => damaged::run(&mut stage, &damage::ALL[..many.min(damage::ALL.len())]).await,
        "rollout" => Box::pin(rollouts::run(&mut stage, rounds)).await,
        "ca-rotation" => Box::pin(rollouts::rotate(&mut stage, rounds)).await,
        "disks" => disks::run(&mut stage, rounds).await,
        "power" => power::run(&mut stage, rounds).await,
        "clocks" => clocks::run(&mut stage, rounds).await,
        "soak" => soak::run(&mut stage, rounds, settings.lasts).await,
        _ => Err(anyhow::anyhow!("there is no scenario {name}")),
    };
    let returns = stage.returns;
    links.heal();
    stage::returns_in_time(demo, &returns, settings.slack);
    background.finish(demo, name).await;
    done
}

async fn leader_kill(demo: &mut DemoMesh, rounds: u32) -> anyhow::Result<()> {
    let background = BackgroundTraffic::start(demo, Some("kills")).await?;
    let done = leader::kill(demo, &background, rounds).await;
    background.finish(demo, "leaders die").await;
    done
}

async fn global_down(demo: &mut DemoMesh, rounds: u32) -> anyhow::Result<()> {
    let background = BackgroundTraffic::start(demo, None).await?;
    let done = async {
        for round in 0..rounds {
            outage::kill_globals(demo).await?;
            background.pass(OUTAGE).await;
            if round == 0 {
                outage::join_sidecar(demo, "backend-west-2", Some(JOIN_LIMIT)).await?;
            }
            outage::globals_return(demo).await?;
        }
        Ok(())
    }
    .await;
    background.finish(demo, "the global is down and returns").await;
    done
}

async fn restore(demo: &mut DemoMesh, rounds: u32) -> anyhow::Result<()> {
    anyhow::ensure!(rounds == 1, "restore has one round: the old global is lost once");
    let background = BackgroundTraffic::start(demo, None).await?;
    let done = restored::run(demo).await;
    background.finish(demo, "the global is lost and restored").await;
    done
}

async fn zone_cp_restart(demo: &mut DemoMesh, rounds: u32) -> anyhow::Result<()> {
    let background = BackgroundTraffic::start(demo, None).await?;
    let done = async {
        outage::kill_globals(demo).await?;
        for _ in 0..rounds {
            background.pass(BETWEEN).await;
            outage::restart_zone(demo, "west", ProcessStopMethod::Killed).await?;
        }
        outage::join_sidecar(demo, "backend-west-2", Some(JOIN_LIMIT)).await?;
        outage::globals_return(demo).await
    }
    .await;
    background.finish(demo, "zone west restarts without a global").await;
    done
}

async fn zone_nodes(demo: &mut DemoMesh, rounds: u32) -> anyhow::Result<()> {
    let background = BackgroundTraffic::start(demo, None).await?;
    let done = zone_nodes::run(demo, &background, "west", rounds).await;
    background.finish(demo, "a zone's active node is lost").await;
    done
}

async fn rolling_restart(demo: &mut DemoMesh, rounds: u32, slack: u32) -> anyhow::Result<()> {
    let cluster = demo.topology.is_cluster();
    let background = BackgroundTraffic::start(demo, cluster.then_some("rolling")).await?;
    let done = async {
        for round in 0..rounds {
            if cluster {
                graceful::globals(demo, &background, slack).await?;
            }
            graceful::zones(demo).await?;
            if round == 0 {
                graceful::ingress(demo, "west", true).await?;
            }
            graceful::sidecars(demo).await?;
        }
        Ok(())
    }
    .await;
    background.finish(demo, "every program restarts in turn").await;
    done
}

/// Returns the named scenarios in the order of the scenario list, or all scenarios if `names` is empty.
///
/// # Errors
/// If a name matches no scenario.
pub fn chosen(names: &[String]) -> anyhow::Result<Vec<&'static ChaosScenario>> {
    for name in names {
        anyhow::ensure!(
            SCENARIOS.iter().any(|s| s.name == *name),
            "there is no scenario {name}: `chaos list` names them"
        );
    }
    Ok(SCENARIOS
        .iter()
        .filter(|s| names.is_empty() || names.iter().any(|n| n == s.name))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_make_command_reproduces_the_run() {
        let settings = ScenarioSettings {
            rounds: 3,
            seed: 7,
            slack: 1,
            lasts: None,
        };
        assert_eq!(settings.command("pause"), "make chaos SCENARIO=pause ROUNDS=3 SEED=7");
        let settings = ScenarioSettings {
            slack: 3,
            lasts: Some(Duration::from_secs(7200)),
            ..settings
        };
        assert_eq!(settings.command("soak"), "make chaos PROFILE=soak DURATION=7200s SEED=7 SLACK=3");
    }

    #[test]
    fn all_scenarios_take_about_25_minutes() {
        let all: Duration = SCENARIOS.iter().map(|s| s.takes(s.rounds)).sum();
        let minutes = all.as_secs() / 60;
        assert!((22..=28).contains(&minutes), "{all:?}");
        let leader_kill = &SCENARIOS[0];
        assert!(leader_kill.takes(20) > leader_kill.takes(5) * 3 && leader_kill.takes(0) < leader_kill.takes(1));
    }

    #[test]
    fn unknown_scenario_name_is_rejected() {
        assert_eq!(chosen(&[]).unwrap().len(), SCENARIOS.len());
        assert_eq!(chosen(&["soak".into(), "pause".into()]).unwrap()[0].name, "pause");
        let refused = chosen(&["nonsense".into()]).unwrap_err();
        assert!(refused.to_string().contains("`chaos list` names them"));
    }
}
