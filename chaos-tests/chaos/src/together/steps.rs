//! The steps. Each one changes the real mesh and the model in the same way, and then asks the judges.
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::clouds::until;
use ursa_harness::faults::proxy::LinkFaults;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::rollout::{self, ROLLOUTS};
use ursa_test_kit::patience;

use super::Tester;
use super::judges::{TrafficGuarantee, planned_for};
use super::mesh::SET;
use super::model::{MeshModel, ModelPolicies, ModelPolicyChanges, ModelPolicyKey, list, text};
use super::policies::{self, pick, pick_weighted, random_change};
use super::tally::{ConsistencyCheck, ConvergenceDeadline};
use super::topology::{EAST, EDGE, FRONT, GLOBAL, ModelCall, ModelCallOutcome, ModelProxy, ROAM, SERVERS, SHOP, TILL, WEST, ZONES};

/// A kind of step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RandomStepKind {
    /// Writes or deletes one policy, at the global control plane or in a zone.
    Write,
    /// Applies the whole set with `--prune`, with several changes.
    Prune,
    /// Rolls back to an earlier revision.
    Rollback,
    /// Starts, promotes or aborts a rollout without gates, which stays open during other steps.
    Rollout,
    /// Runs a whole rollout of a harmful or a harmless change, with its gates.
    Gates,
    /// Drains or undrains a zone.
    Drain,
    /// Stops or starts an instance.
    Instance,
    /// Restarts a control plane or a caller.
    Restart,
    /// Rotates the CA.
    Rotate,
    /// Cuts a zone off from the global control plane, writes a policy, and mends the link.
    CutSync,
    /// Cuts the link from other zones to a zone's ingress, and mends it.
    CutIngress,
    /// Restores the global control plane from the last backup, confirms the deletions in the zones, and takes the next backup.
    Restore,
    /// Takes the certificate from an instance, writes a MeshTLS and another policy, and gives the certificate back.
    Identity,
}

const WEIGHTS: [(RandomStepKind, u32); 13] = [
    (RandomStepKind::Write, 76),
    (RandomStepKind::Prune, 10),
    (RandomStepKind::Rollback, 8),
    (RandomStepKind::Rollout, 26),
    (RandomStepKind::Gates, 4),
    (RandomStepKind::Drain, 22),
    (RandomStepKind::Instance, 22),
    (RandomStepKind::Restart, 18),
    (RandomStepKind::Rotate, 3),
    (RandomStepKind::CutSync, 4),
    (RandomStepKind::CutIngress, 4),
    (RandomStepKind::Restore, 3),
    (RandomStepKind::Identity, 6),
];
/// A rollback goes back by at most this many steps.
const ROLLBACK_STEPS: usize = 12;
/// A plan is compared with this many of the proxies that it names, and with as many others. Reading all configurations takes seconds.
const PLAN_PROXIES: usize = 2;
/// The bake time of a rollout that only commands move.
const LONG_BAKE_SECONDS: u64 = 43_200;
/// A wave that changes no proxy is skipped within this time: `PROXIES_KNOWN` and `LONGEST_PAUSE` in `shared/rollout/src/supervisor.rs`.
const SKIPPED_WITHIN: Duration = Duration::from_secs(9);
/// How long the load runs before a rollout with gates, to give the gates a baseline.
const BASELINE: Duration = Duration::from_secs(5);
/// `ursactl check` must have no warning this long after the last disturbance. Alarms look at the calls of the last minutes.
const RECOVERY: Duration = Duration::from_secs(240);
const POLL: Duration = Duration::from_millis(100);

impl std::str::FromStr for RandomStepKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let steps = WEIGHTS.map(|(step, _)| step);
        let found = steps.into_iter().find(|step| format!("{step:?}").eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("the steps are {steps:?}"))
    }
}

/// A rollout that stays open during other steps.
pub struct OpenRollout {
    name: String,
    /// The zones of the waves before the last one.
    waves: Vec<&'static str>,
}

impl Tester {
    /// Returns `wanted`, or else a random step. While a rollout is open, it takes the place of the steps that would conflict with it.
    pub fn next_step(&mut self, wanted: Option<RandomStepKind>) -> RandomStepKind {
        match wanted.unwrap_or_else(|| pick_weighted(&mut self.rng, &WEIGHTS).0) {
            RandomStepKind::Prune | RandomStepKind::Rollback | RandomStepKind::Gates if self.rollout.is_some() => RandomStepKind::Rollout,
            step => step,
        }
    }

    /// Takes a step, and asks the judges.
    pub async fn take(&mut self, step: RandomStepKind) -> anyhow::Result<()> {
        match step {
            RandomStepKind::Write => Box::pin(self.write()).await?,
            RandomStepKind::Prune => Box::pin(self.prune()).await?,
            RandomStepKind::Rollback => Box::pin(self.rollback()).await?,
            RandomStepKind::Rollout => Box::pin(self.move_rollout()).await?,
            RandomStepKind::Gates => Box::pin(self.gates()).await?,
            RandomStepKind::Drain => Box::pin(self.drain()).await?,
            RandomStepKind::Instance => Box::pin(self.instance()).await?,
            RandomStepKind::Restart => Box::pin(self.restart()).await?,
            RandomStepKind::Rotate => Box::pin(self.rotate()).await?,
            RandomStepKind::CutSync => Box::pin(self.cut_sync()).await?,
            RandomStepKind::CutIngress => Box::pin(self.cut_ingress()).await?,
            RandomStepKind::Restore => Box::pin(self.restore()).await?,
            RandomStepKind::Identity => Box::pin(self.lose_identity()).await?,
        }
        self.history.push((self.mesh.revision(GLOBAL).await?, self.model.global_policies()));
        self.history.drain(..self.history.len().saturating_sub(ROLLBACK_STEPS));
        Ok(())
    }

    /// Reads how far the rollout and the drains have come, and updates the model.
    pub async fn follow(&mut self) -> anyhow::Result<()> {
        let drains = self.mesh.get("/zones/_drains").await?;
        for zone in ZONES {
            // After a restore, a zone keeps a drain of which the global control plane has no record.
            match list(&drains["items"]).iter().find(|drain| drain["zone"] == zone) {
                Some(drain) if drain["percent"] == 100 => self.model.drained.insert(zone),
                None if !self.model.outdated.is_empty() => continue,
                _ => self.model.drained.remove(zone),
            };
        }
        let Some(OpenRollout { name, waves }) = &self.rollout else {
            return Ok(());
        };
        let progress = self.mesh.get(&format!("{ROLLOUTS}/{name}/_progress")).await?;
        let wave = usize::try_from(progress["wave"].as_u64().context("the rollout has no wave")?)?;
        self.model.reached = waves.get(..wave).unwrap_or(&ZONES).to_vec();
        if !["Running", "Paused"].contains(&text(&progress["phase"])) {
            let changes = std::mem::take(&mut self.model.rolling);
            if progress["phase"] == "Succeeded" {
                self.model.store(&changes);
            }
            (self.rollout, self.model.reached) = (None, Vec::new());
        }
        Ok(())
    }

    /// Ends every disturbance, and deletes the random policies. With `recover`, `ursactl check` must then lose all warnings by itself.
    pub async fn calm_down(&mut self, recover: bool) -> anyhow::Result<()> {
        let watch = self.watch(|_| true).await;
        self.command_rollout("abort").await?;
        self.follow().await?;
        for zone in self.model.drained.clone() {
            self.run(GLOBAL, &format!("zone undrain {zone} --now"), &[]).await?;
        }
        for server in std::mem::take(&mut self.model.stopped) {
            self.mesh.start_again(server.name).await?;
        }
        for key in std::mem::take(&mut self.model.policies)
            .into_keys()
            .filter(|key| key.owner != GLOBAL)
        {
            self.send(&key, None, "").await?;
        }
        self.model.policies = policies::base();
        self.apply_set(self.model.global_policies()).await?;
        self.judge(watch, TrafficGuarantee::Nothing).await?;
        if recover {
            let watch = self.watch(|_| true).await;
            let is_green = async || {
                let findings = self.findings(&["failed", "warning"]).await?;
                Ok(PollOutcome::when(findings.is_empty(), (), || findings.join("; ")))
            };
            let waited = wait_through("no warning", patience::scaled(RECOVERY), 20 * POLL, is_green).await;
            self.tally
                .record(ConsistencyCheck::Check, "the recovery", waited.err().map(|error| error.to_string()));
            self.judge(watch, TrafficGuarantee::KeepsConnections).await?;
        }
        Ok(())
    }

    /// Takes the backup that the next restore goes back to.
    pub async fn back_up(&mut self) -> anyhow::Result<()> {
        self.backup = self.model.global_policies();
        self.mesh.back_up().await
    }

    /// Prints and runs a command of `ursactl`. Returns the error message if the command fails.
    async fn attempt(&self, control_plane: &str, arguments: &str, files: &[Value]) -> anyhow::Result<Option<String>> {
        println!("  {control_plane}: ursactl {arguments}");
        Ok(self
            .mesh
            .ursactl(control_plane, arguments, files)
            .await?
            .success()
            .err()
            .map(|error| error.to_string()))
    }

    /// Runs a command that must succeed. Returns whether it has.
    async fn run(&mut self, control_plane: &str, arguments: &str, files: &[Value]) -> anyhow::Result<bool> {
        let problem = self.attempt(control_plane, arguments, files).await?;
        let succeeded = problem.is_none();
        self.tally
            .record(ConsistencyCheck::Programs, format!("`ursactl {arguments}`"), problem);
        Ok(succeeded)
    }

    /// Writes or deletes one policy with these further flags. Returns whether the command has succeeded.
    pub(super) async fn send(&mut self, key: &ModelPolicyKey, policy: Option<Value>, flags: &str) -> anyhow::Result<bool> {
        let set = if key.owner == GLOBAL {
            format!("--set {SET} ")
        } else {
            String::new()
        };
        let arguments = match &policy {
            Some(policy) => {
                println!("    {policy}");
                format!("apply {set}{flags}")
            }
            None => format!("delete {} {} {flags}", key.kind, key.name),
        };
        self.run(key.owner, &arguments, policy.as_slice()).await
    }

    async fn apply_set(&mut self, policies: ModelPolicies) -> anyhow::Result<bool> {
        let files: Vec<Value> = policies.into_values().collect();
        self.run(GLOBAL, &format!("apply --prune --set {SET} -q --wait"), &files).await
    }

    /// Makes `changes` with `write`, and compares their plan with what happens.
    async fn planned(
        &mut self,
        changes: &ModelPolicyChanges,
        promise: TrafficGuarantee,
        write: impl AsyncFnOnce(&mut Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let watch = self.watch(|_| true).await;
        let owner = changes.keys().next().map_or(GLOBAL, |key| key.owner);
        let deleted = changes.iter().filter(|(_, policy)| policy.is_none());
        let delete: Vec<Value> = deleted
            .map(|(key, _)| json!({"type": key.kind, "mesh": "default", "name": key.name}))
            .collect();
        let body = json!({"put": changes.values().flatten().collect::<Vec<_>>(), "delete": delete});
        let answer = self.mesh.api(owner)?.post("/changesets?plan=true", &body).await?.success();
        let plan = answer.with_context(|| format!("no plan for {body}"))?.json::<Value>()?["plan"].take();
        let (named, others): (Vec<ModelProxy>, Vec<ModelProxy>) = self.running().partition(|proxy| planned_for(&plan, *proxy).is_some());
        let sample = [named, others].map(|all| all.sample(&mut self.samples, PLAN_PROXIES).copied().collect::<Vec<_>>());
        let before = self.dumps(sample.concat()).await?;
        ensure!(write(self).await?, "the model cannot follow a write that has failed");
        self.model.store(changes);
        self.judge(watch, promise).await?;
        self.judge_plan(&plan, before).await
    }

    async fn write(&mut self) -> anyhow::Result<()> {
        let (key, policy) = random_change(
            &mut self.rng,
            &self.model,
            &[GLOBAL, GLOBAL, GLOBAL, GLOBAL, GLOBAL, EAST, WEST, SHOP],
        );
        let changes = [(key.clone(), policy.clone())].into();
        let flags = if key.owner == GLOBAL { "--wait" } else { "" };
        self.planned(&changes, TrafficGuarantee::KeepsCalls, async |tester| {
            tester.send(&key, policy, flags).await
        })
        .await
    }

    async fn prune(&mut self) -> anyhow::Result<()> {
        // Policies meet only if there are many.
        let count = if self.model.policies.len() > policies::base().len() {
            3
        } else {
            14
        };
        let changes: ModelPolicyChanges = (0..count).map(|_| random_change(&mut self.rng, &self.model, &[GLOBAL])).collect();
        for (key, policy) in &changes {
            println!(
                "    {}",
                policy
                    .as_ref()
                    .map_or_else(|| format!("without {} {}", key.kind, key.name), Value::to_string)
            );
        }
        let mut after = self.model.clone();
        after.store(&changes);
        // Callers and servers get their parts of several policies at different moments.
        self.planned(&changes, TrafficGuarantee::Nothing, async |tester| {
            tester.apply_set(after.global_policies()).await
        })
        .await
    }

    async fn rollback(&mut self) -> anyhow::Result<()> {
        let (watch, (revision, policies)) = (self.watch(|_| true).await, pick(&mut self.rng, &self.history));
        if self.run(GLOBAL, &format!("rollback {revision} --yes --wait"), &[]).await? {
            self.replace_global_policies(policies);
        }
        self.judge(watch, TrafficGuarantee::Nothing).await
    }

    fn replace_global_policies(&mut self, policies: ModelPolicies) {
        self.model.policies.retain(|key, _| key.owner != GLOBAL);
        self.model.policies.extend(policies);
    }

    async fn move_rollout(&mut self) -> anyhow::Result<()> {
        let watch = self.watch(|_| true).await;
        if self.rollout.is_some() {
            let verb = pick(&mut self.rng, &["promote", "promote", "promote --all", "abort"]);
            self.command_rollout(verb).await?;
        } else {
            let changes = [random_change(&mut self.rng, &self.model, &[GLOBAL])].into();
            let waves = ZONES.sample(&mut self.rng, 2).copied().collect();
            let flags = format!("--bake {LONG_BAKE_SECONDS}s --ignore failed,refused,slow,volume,proxies");
            self.start_rollout(changes, waves, &flags).await?;
        }
        self.let_wave_bake(1).await?;
        self.judge(watch, TrafficGuarantee::KeepsCalls).await
    }

    /// Runs `ursactl rollout VERB` for the open rollout, if there is one.
    async fn command_rollout(&mut self, verb: &str) -> anyhow::Result<()> {
        let Some(OpenRollout { name, .. }) = &self.rollout else {
            return Ok(());
        };
        let command = format!("rollout {verb} {name}");
        // A rollout ends by itself once an earlier step has left its remaining waves nothing to change.
        let problem = self.attempt(GLOBAL, &command, &[]).await?;
        let problem = problem.filter(|problem| !problem.contains("changes no proxy"));
        self.tally
            .record(ConsistencyCheck::Programs, format!("`ursactl {command}`"), problem);
        Ok(())
    }

    /// Waits until a wave of the open rollout has baked for more than `seconds`, or the rollout no longer runs.
    async fn let_wave_bake(&self, seconds: u64) -> anyhow::Result<()> {
        let Some(OpenRollout { name, .. }) = &self.rollout else {
            return Ok(());
        };
        let has_baked = async || {
            let progress = self.mesh.get(&format!("{ROLLOUTS}/{name}/_progress")).await?;
            let bakes = progress["secondsLeft"]
                .as_u64()
                .is_some_and(|left| left < LONG_BAKE_SECONDS - seconds);
            Ok(PollOutcome::when(bakes || progress["phase"] != "Running", (), || {
                progress.to_string()
            }))
        };
        wait_through("a wave of the rollout bakes", patience::deadline(), POLL, has_baked).await?;
        Ok(())
    }

    /// Waits until the open rollout has skipped its empty waves. Call it before zones lose the global control plane, because the model cannot
    /// find out afterwards which wave they had.
    async fn let_rollout_rest(&mut self) -> anyhow::Result<()> {
        if self.rollout.is_some() {
            // The previous step may just have left the wave without a proxy.
            pause_until(Instant::now() + SKIPPED_WITHIN).await;
            self.let_wave_bake(SKIPPED_WITHIN.as_secs()).await?;
        }
        self.settle().await?;
        self.follow().await
    }

    /// Starts the rollout of one change. A policy that is stored already starts none.
    async fn start_rollout(&mut self, changes: ModelPolicyChanges, waves: Vec<&'static str>, flags: &str) -> anyhow::Result<()> {
        let (name, (key, policy)) = (format!("step-{}", self.number), changes.first_key_value().context("no change")?);
        let flags = format!("--rollout {} --rollout-name {name} {flags}", waves.join(";"));
        let is_new = self.model.policies.get(key) != policy.as_ref();
        if is_new && self.send(key, policy.clone(), &flags).await? {
            (self.rollout, self.model.rolling) = (Some(OpenRollout { name, waves }), changes);
        }
        Ok(())
    }

    async fn gates(&mut self) -> anyhow::Result<()> {
        let running: Vec<ModelProxy> = self.running().filter(|proxy| SERVERS.contains(proxy)).collect();
        let (server, is_harmful) = (pick(&mut self.rng, &running), self.rng.random());
        let model = self.model.clone();
        let is_served = |outcome: &ModelCallOutcome| matches!(outcome, ModelCallOutcome::Answer(instance, _) if instance == server.name);
        let watch = self.watch(|call: ModelCall| model.outcomes(call).iter().any(is_served)).await;
        pause_until(Instant::now() + BASELINE).await;
        let changes = policies::denial(server, is_harmful);
        // The load is too small for the gate `volume`, and a busy machine would decide the gate `slow`.
        let flags = "--bake 5s --min-calls 10 --ignore slow,volume";
        self.start_rollout(changes.clone(), vec![server.zone], flags).await?;
        let name = self.rollout.as_ref().context("the rollout has not started")?.name.clone();
        let status = rollout::settled(&self.mesh.api(GLOBAL)?, &name, 2 * patience::deadline()).await?;
        let (kind, phase) = (if is_harmful { "harmful" } else { "harmless" }, text(&status["phase"]));
        println!(
            "  the {kind} rollout is {phase}: {}",
            status["steps"].as_array().and_then(|steps| steps.last()).unwrap_or(&status)
        );
        self.tally.count(format!("{kind} rollouts: {phase}"));
        let is_wrong = phase == if is_harmful { "Succeeded" } else { "TakenBack" };
        self.tally.record(
            ConsistencyCheck::Gates,
            format!("a {kind} rollout"),
            is_wrong.then(|| status.to_string()),
        );
        if phase == "Paused" {
            self.attempt(GLOBAL, &format!("rollout abort {name}"), &[]).await?;
        }
        self.follow().await?;
        for key in changes.into_keys() {
            if self.model.policies.remove(&key).is_some() {
                self.send(&key, None, "--wait").await?;
            }
        }
        self.judge(
            watch,
            if is_harmful {
                TrafficGuarantee::Nothing
            } else {
                TrafficGuarantee::KeepsCalls
            },
        )
        .await
    }

    async fn drain(&mut self) -> anyhow::Result<()> {
        let zones: Vec<&str> = ZONES.into_iter().chain(self.model.drained.iter().copied()).collect();
        let (watch, zone) = (self.watch(|_| true).await, pick(&mut self.rng, &zones));
        let (verb, force) = if self.model.drained.contains(zone) {
            ("undrain", "")
        } else {
            ("drain", " --force")
        };
        let in_steps = format!("zone {verb} {zone} --bake 2s --ignore failed,refused,slow");
        // A drain in steps may be refused, or pause for lack of calls.
        if self.rng.random_bool(0.9) || self.attempt(GLOBAL, &in_steps, &[]).await?.is_some() {
            self.run(GLOBAL, &format!("zone {verb} {zone} --now{force}"), &[]).await?;
        }
        self.follow().await?;
        let is_done = self.model.drained.contains(zone) == (verb == "drain");
        let problem = (!is_done).then(|| "`GET /zones/_drains` does not show it".to_owned());
        self.tally
            .record(ConsistencyCheck::Programs, format!("the {verb} of {zone}"), problem);
        self.judge(watch, TrafficGuarantee::KeepsConnections).await
    }

    async fn instance(&mut self) -> anyhow::Result<()> {
        // Prefer stopped instances, so that most are running.
        let stopped = self.model.stopped.iter().flat_map(|server| [*server; 4]);
        let servers: Vec<ModelProxy> = SERVERS.into_iter().filter(|server| *server != TILL).chain(stopped).collect();
        let (watch, server) = (self.watch(|_| true).await, pick(&mut self.rng, &servers));
        if self.model.stopped.remove(&server) {
            println!("  start {}", server.name);
            self.mesh.start_again(server.name).await?;
        } else {
            println!("  stop {}", server.name);
            self.mesh.stop(server.name).await?;
            self.model.stopped.insert(server);
        }
        self.judge(watch, TrafficGuarantee::KeepsCalls).await
    }

    async fn restart(&mut self) -> anyhow::Result<()> {
        let name = pick(
            &mut self.rng,
            &[EAST, EAST, WEST, WEST, SHOP, SHOP, GLOBAL, FRONT.name, ROAM.name, EDGE.name],
        );
        let watch = self.watch(|call| call.caller.name != name).await;
        let is_affected = |proxy: &ModelProxy| [proxy.name, proxy.zone, GLOBAL].contains(&name);
        let before = self.dumps(self.running().filter(is_affected)).await?;
        println!("  restart {name}");
        self.mesh.stop(name).await?;
        self.mesh.start_again(name).await?;
        self.judge(watch, TrafficGuarantee::KeepsConnections).await?;
        self.judge_restart(before).await
    }

    async fn rotate(&mut self) -> anyhow::Result<()> {
        let watch = self.watch(|_| true).await;
        self.run(GLOBAL, "ca rotate identity --follow --ignore-offline-proxies", &[])
            .await?;
        self.judge(watch, TrafficGuarantee::KeepsConnections).await
    }

    /// Returns the copies of global policies that a zone has.
    fn copies(model: &MeshModel, zone: &'static str) -> ModelPolicies {
        let copies = model.in_zone(zone).filter(|(key, _)| key.owner == GLOBAL);
        copies.map(|(key, policy)| (key.clone(), policy.clone())).collect()
    }

    async fn cut_sync(&mut self) -> anyhow::Result<()> {
        self.let_rollout_rest().await?;
        let (watch, zone) = (self.watch(|_| true).await, pick(&mut self.rng, &ZONES));
        println!("  cut the link from {zone} to the global control plane");
        self.mesh.sync_links[zone].set(LinkFaults::CUT);
        self.model.outdated.insert(zone, Self::copies(&self.model, zone));
        self.cut_off = Some(zone);
        let (key, policy) = random_change(&mut self.rng, &self.model, &[GLOBAL]);
        ensure!(
            self.send(&key, policy.clone(), "").await?,
            "the model cannot follow a write that has failed"
        );
        self.model.store(&[(key, policy)].into());
        let answer = self.mesh.get("/_in-effect").await?;
        let is_unknown = list(&answer["unknown"]).iter().any(|unknown| unknown["zone"] == zone);
        let problem = (!is_unknown).then(|| format!("it does not say that the zone is not known: {answer}"));
        self.tally
            .record(ConsistencyCheck::InEffect, format!("the disconnected zone {zone}"), problem);
        self.judge(watch, TrafficGuarantee::KeepsCalls).await?;

        let watch = self.watch(|_| true).await;
        println!("  mend the link");
        self.mesh.sync_links[zone].set(LinkFaults::HEALTHY);
        self.model.outdated.clear();
        self.cut_off = None;
        self.judge(watch, TrafficGuarantee::KeepsCalls).await
    }

    async fn cut_ingress(&mut self) -> anyhow::Result<()> {
        let (watch, zone) = (self.watch(|_| true).await, pick(&mut self.rng, &[EAST, WEST]));
        println!("  cut the link to the ingress of {zone}");
        self.mesh.ingress_links[zone].set(LinkFaults::CUT);
        self.model.unreachable = Some(zone);
        self.judge(watch, TrafficGuarantee::Nothing).await?;

        let watch = self.watch(|_| true).await;
        println!("  mend the link");
        self.mesh.ingress_links[zone].set(LinkFaults::HEALTHY);
        self.model.unreachable = None;
        self.judge(watch, TrafficGuarantee::Nothing).await
    }

    async fn restore(&mut self) -> anyhow::Result<()> {
        self.let_rollout_rest().await?;
        let watch = self.watch(|_| true).await;
        println!("  restore the global control plane");
        let mut keeping = BTreeSet::new();
        for zone in ZONES {
            // A zone keeps all its copies until the operator decides.
            let copies = Self::copies(&self.model, zone);
            keeping.extend((copies != self.backup).then_some(zone));
            self.model.outdated.insert(zone, copies);
        }
        (self.rollout, self.model.rolling, self.model.reached) = (None, ModelPolicyChanges::new(), Vec::new());
        self.replace_global_policies(self.backup.clone());
        self.history.clear();
        self.mesh.restore().await?;
        until("the zones have connected", async || {
            let answer = self.mesh.get("/_in-effect").await?;
            ensure!(list(&answer["zones"]).len() == ZONES.len(), "{answer}");
            Ok(())
        })
        .await?;
        self.judge(watch, TrafficGuarantee::Nothing).await?;
        let patience = ConvergenceDeadline::new();
        for &zone in &keeping {
            let is_silent = async |tester: &mut Self| {
                let findings = tester.findings(&["failed", "warning"]).await?;
                let names_them = findings
                    .iter()
                    .any(|finding| finding.contains("still apply") && finding.contains(zone));
                Ok((!names_them).then(|| format!("`ursactl check` does not name them: {findings:?}")))
            };
            self.insist(
                ConsistencyCheck::Check,
                format!("the pending deletions of {zone}"),
                &patience,
                is_silent,
            )
            .await?;
        }

        let watch = self.watch(|_| true).await;
        for zone in ZONES {
            // The command fails if the zone holds nothing that the backup lacks.
            if keeping.contains(zone) || self.mesh.api(zone)?.get_json("/held-removals").await?["total"] != 0 {
                self.run(zone, "zone deletions global --confirm", &[]).await?;
            }
        }
        self.model.outdated.clear();
        self.judge(watch, TrafficGuarantee::Nothing).await?;
        // The next restore goes back to other policies than this one.
        self.prune().await?;
        self.back_up().await
    }
}
