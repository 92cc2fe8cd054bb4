//! The comparisons that follow a step. [`ConsistencyCheck`] says what each one compares.
use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, stream};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::Value;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_test_kit::patience;

use super::Tester;
use super::calls::{self, BackgroundLoad, CallObservation, LongLivedConnection};
use super::dump::{ENDPOINTS, EnvoyConfigDump};
use super::model::{ExpectedCallOutcomes, MeshModel, list, text};
use super::policies::pick;
use super::tally::{ConsistencyCheck, ConsistencyMismatch, ConvergenceDeadline};
use super::topology::{
    self, EDGE, GLOBAL, ModelCall, ModelCallOutcome, ModelPort, ModelProxy, ModelRequest, REQUESTS, ROAM, SERVERS, ZONES,
};

/// Maximum number of calls, after one step, whose outcomes the step has changed.
const CHANGED_CALLS: usize = 24;
const RANDOM_CALLS: usize = 24;
const OPEN_CONNECTIONS: usize = 8;
const WHY_CALLS: usize = 8;
const CALLS_AT_ONCE: usize = 8;
/// After a wrong result, this many calls in a row must be right. So a fault that hits a quarter of the calls does not pass by chance.
const CONFIRMATIONS: usize = 20;
const POLL: Duration = Duration::from_millis(50);

/// The guarantee that a step gives to the calls that run during it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficGuarantee {
    /// No call fails that works before and after the step, and no connection closes.
    KeepsConnections,
    /// No call fails that works before and after the step.
    KeepsCalls,
    /// Calls may fail during the step.
    Nothing,
}

/// The state before a step, with the calls that go on during it.
pub struct RandomStepMonitor {
    before: MeshModel,
    load: BackgroundLoad,
    /// The open connections, each with the instance that has answered on it.
    connections: Vec<(LongLivedConnection, Option<ModelProxy>)>,
}

/// The configurations of some Envoys before a step.
pub struct BaselineConfigDumps {
    /// The zones that the open rollout had reached. If it skips a wave during the step, the dumps prove nothing.
    reached: Vec<&'static str>,
    of_proxies: Vec<(ModelProxy, EnvoyConfigDump)>,
}

impl Tester {
    /// Opens connections and starts the load, with the calls that work now and that `include` accepts.
    pub async fn watch(&mut self, include: impl Fn(ModelCall) -> bool) -> RandomStepMonitor {
        // On a busy machine, a short timeout also ends requests that the application answers at once.
        let is_steady = |call: &ModelCall| include(*call) && self.model.works(*call) && !self.model.has_short_timeout(*call);
        let working: Vec<ModelCall> = ModelCall::quick().filter(is_steady).collect();
        let (tcp, http): (Vec<ModelCall>, Vec<ModelCall>) = working.iter().partition(|call| call.request.port == ModelPort::Tcp);
        let calls = [tcp, http].map(|calls| calls.sample(&mut self.samples, OPEN_CONNECTIONS / 2).copied().collect::<Vec<_>>());
        let open = async |call| {
            let connection = LongLivedConnection::to(call).await;
            let outcome = connection.call().await.outcome;
            let answered = |server: &ModelProxy| matches!(&outcome, ModelCallOutcome::Answer(instance, _) if instance == server.name);
            (connection, SERVERS.into_iter().find(answered))
        };
        RandomStepMonitor {
            before: self.model.clone(),
            connections: futures::future::join_all(calls.concat().into_iter().map(open)).await,
            load: BackgroundLoad::start(working, self.samples.random()),
        }
    }

    /// Waits until the step is in effect, and asks the judges that follow every step.
    pub async fn judge(&mut self, watch: RandomStepMonitor, promise: TrafficGuarantee) -> anyhow::Result<()> {
        let RandomStepMonitor { before, load, connections } = watch;
        self.settle().await?;
        self.follow().await?;
        let calls = self.judge_calls(&before).await?;
        self.judge_plain_text().await?;
        let results = load.stop().await;
        self.judge_connections(connections, promise).await?;
        for (call, seen) in results.into_iter().filter(|_| promise != TrafficGuarantee::Nothing) {
            let must_work = || self.model.works(call) && !self.model.has_short_timeout(call);
            let problem = (!seen.outcome.is_answer() && must_work()).then_some(seen.description);
            self.tally.record(ConsistencyCheck::Load, call, problem);
        }
        self.judge_why(&calls).await?;
        self.judge_refusals().await?;
        if self.model.stopped.is_empty()
            && self.model.uncertified.is_none()
            && self.model.outdated.is_empty()
            && self.model.unreachable.is_none()
        {
            let failures = async |tester: &mut Self| {
                let mut findings = tester.findings(&["failed"]).await?;
                // The random policies make calls fail, so alarms are right.
                findings.retain(|finding| !finding.starts_with("calls"));
                // The mode Permissive in a hidden zone is a fault that `check` must report. If only the zone has the policy, the zone reports it.
                let is_plain_text = |finding: &str| finding.trim_start_matches("zone-checks/").starts_with("plain-text");
                findings.retain(|finding| !(is_plain_text(finding) && tester.model.has_permissive_policy()));
                Ok((!findings.is_empty()).then(|| findings.join("; ")))
            };
            self.insist(ConsistencyCheck::Check, "`ursactl check`", &ConvergenceDeadline::new(), failures)
                .await?;
        }
        Ok(())
    }

    /// Counts one comparison. If `problem` finds one, it is asked again while `patience` remains.
    pub async fn insist(
        &mut self,
        judge: ConsistencyCheck,
        subject: impl Display,
        patience: &ConvergenceDeadline,
        mut problem: impl AsyncFnMut(&mut Self) -> anyhow::Result<ConsistencyMismatch>,
    ) -> anyhow::Result<()> {
        let first = problem(self).await?;
        let mut last = first.clone();
        while last.is_some() && patience.remains().await {
            // The control plane moves a rollout by itself too.
            self.follow().await?;
            last = problem(self).await?;
        }
        match (first, last) {
            (Some(first), None) => self.tally.record_late(judge, subject, &first, patience.began.elapsed()),
            (_, last) => self.tally.record(judge, subject, last),
        }
        Ok(())
    }

    /// Waits until every running proxy is connected and runs its configuration, and no control plane has written meanwhile.
    pub async fn settle(&mut self) -> anyhow::Result<()> {
        let revisions =
            async || futures::future::try_join_all([GLOBAL].into_iter().chain(ZONES).map(|name| self.mesh.revision(name))).await;
        let is_settled = async || {
            let before = revisions().await?;
            let answer = self.mesh.get("/_in-effect?wait=2s").await?;
            for zone in ZONES {
                let report = match self.cut_off {
                    Some(cut_off) if cut_off == zone => self.mesh.api(zone)?.get_json("/_in-effect?wait=2s").await?,
                    _ => answer.clone(),
                };
                let proxies = list(&report["zones"]).iter().find(|proxies| proxies["zone"] == zone);
                let proxies = proxies.with_context(|| format!("zone {zone} is missing from {report}"))?;
                let running = self.running().filter(|proxy| proxy.zone == zone).count();
                ensure!(
                    proxies["connected"] == running && proxies["laggingCount"] == 0,
                    "{running} proxies run: {proxies}"
                );
            }
            ensure!(answer["inEffect"] == true || self.cut_off.is_some(), "{answer}");
            let after = revisions().await?;
            Ok(PollOutcome::when(before == after, (), || {
                format!("the revisions went from {before:?} to {after:?}")
            }))
        };
        let settled = Box::pin(wait_through("the change is in effect", patience::deadline(), POLL, is_settled)).await;
        let problem = settled.err().map(|error| format!("{error:#}"));
        self.tally.record(ConsistencyCheck::InEffect, "`GET /_in-effect`", problem);
        Ok(())
    }

    /// Returns the proxies that are not stopped.
    pub fn running(&self) -> impl Iterator<Item = ModelProxy> {
        topology::proxies().filter(|proxy| !self.model.stopped.contains(proxy))
    }

    /// Returns the findings of `ursactl check` at the global control plane that have one of `verdicts`.
    pub async fn findings(&self, verdicts: &[&str]) -> anyhow::Result<Vec<String>> {
        let output = self.mesh.ursactl(GLOBAL, "check -o json", &[]).await?;
        let report: Value = serde_json::from_str(&output.stdout).with_context(|| format!("`ursactl check` failed: {}", output.stderr))?;
        ensure!(!list(&report["checks"]).is_empty(), "`ursactl check` has no checks: {report}");
        let found = list(&report["checks"])
            .iter()
            .filter(|check| verdicts.contains(&text(&check["verdict"])));
        Ok(found
            .map(|check| format!("{}: {}", text(&check["check"]), text(&check["message"])))
            .collect())
    }

    /// Compares real calls with the model, first those whose outcomes have changed. Returns the calls.
    async fn judge_calls(&mut self, before: &MeshModel) -> anyhow::Result<Vec<ModelCall>> {
        let has_changed = |call: &ModelCall| {
            let outcomes = self.model.outcomes(*call);
            outcomes != before.outcomes(*call) && (!call.is_slow() || outcomes == [ModelCallOutcome::Timeout].into())
        };
        let changed: Vec<ModelCall> = ModelCall::all().filter(has_changed).collect();
        let mut calls: Vec<ModelCall> = changed.sample(&mut self.samples, CHANGED_CALLS).copied().collect();
        // Several timeouts in a row would make the caller eject the instance, and send the other calls elsewhere.
        let slow = calls.iter().copied().find(|call| call.is_slow());
        calls.retain(|call| !call.is_slow() || Some(*call) == slow);
        calls.extend(ModelCall::quick().collect::<Vec<_>>().sample(&mut self.samples, RANDOM_CALLS));
        let results: Vec<CallObservation> = stream::iter(calls.clone()).map(calls::make).buffered(CALLS_AT_ONCE).collect().await;
        let patience = ConvergenceDeadline::new();
        for (&call, seen) in calls.iter().zip(results) {
            let kind = format!("{:?}", seen.outcome);
            self.tally.count(format!("calls: {}", kind.split('(').next().unwrap_or_default()));
            let again = async || calls::make(call).await;
            let expected = |model: &MeshModel| model.outcomes(call);
            self.compare(ConsistencyCheck::Model, call, &patience, seen, again, expected)
                .await?;
        }
        Ok(calls)
    }

    /// Compares calls without a sidecar with the model and with `why`: one to each port of an instance.
    async fn judge_plain_text(&mut self) -> anyhow::Result<()> {
        let (server, patience) = (
            self.model.uncertified.unwrap_or(pick(&mut self.samples, &SERVERS)),
            ConvergenceDeadline::new(),
        );
        for request in [&REQUESTS[..5], &REQUESTS[5..7], &REQUESTS[7..8]].map(|requests| pick(&mut self.samples, requests)) {
            let again = async || calls::make_in_plain_text(server, request).await;
            let subject = format!(
                "plain text -> {} ({} {} {})",
                server.name,
                request.port.name(),
                request.method,
                request.path
            );
            let expected = |model: &MeshModel| model.plain_text_outcomes(server, request);
            self.compare(ConsistencyCheck::Model, &subject, &patience, again().await, again, expected)
                .await?;
            let outcomes = expected(&self.model);
            let works = outcomes.iter().all(ModelCallOutcome::is_answer);
            if self.model.stopped.contains(&server) || (!works && outcomes.iter().any(ModelCallOutcome::is_answer)) {
                continue;
            }
            let host = format!("{}.svc.{}.mesh.local", server.workload, server.zone);
            let problem = async |tester: &mut Self| {
                let (outcome, headline) = tester.why("outside", (host.clone(), request.port.number()), request, false).await?;
                let is_wrong = outcome == if works { "fails" } else { "works" };
                Ok(is_wrong.then(|| format!("why: {headline}; real: {outcomes:?}")))
            };
            self.insist(ConsistencyCheck::Why, subject, &patience, problem).await?;
        }
        Ok(())
    }

    /// Returns the outcome and the headline of `why` for a request.
    async fn why(
        &mut self,
        caller: &str,
        (host, port): (String, u16),
        request: ModelRequest,
        statistics: bool,
    ) -> anyhow::Result<(String, String)> {
        let scheme = if request.port == ModelPort::Tcp { "tcp" } else { "http" };
        let address = format!("{scheme}://{host}:{port}{}", request.path).replace('/', "%2F");
        let path = format!("/meshes/default/_why/{caller}/{address}?statistics={statistics}");
        let answer = self.mesh.get(&path).await?;
        let outcome = text(&answer["outcome"]);
        ensure!(
            ["works", "fails", "mayFail", "unknown"].contains(&outcome),
            "GET {path} has no outcome: {answer}"
        );
        self.tally.count(format!("answers of why: {outcome}"));
        Ok((outcome.to_owned(), answer["headline"].to_string()))
    }

    /// Compares the result `first` of a call with the `expected` outcomes. If it is wrong, [`CONFIRMATIONS`] calls must be right.
    async fn compare(
        &mut self,
        judge: ConsistencyCheck,
        subject: impl Display,
        patience: &ConvergenceDeadline,
        first: CallObservation,
        again: impl AsyncFn() -> CallObservation,
        expected: impl Fn(&MeshModel) -> ExpectedCallOutcomes,
    ) -> anyhow::Result<()> {
        let unexpected = |seen: CallObservation, expected: &ExpectedCallOutcomes| {
            (!expected.contains(&seen.outcome)).then(|| format!("real: {}; model: {expected:?}", seen.description))
        };
        let Some(first) = unexpected(first, &expected(&self.model)) else {
            self.tally.record(judge, subject, None);
            return Ok(());
        };
        loop {
            self.follow().await?;
            let expected = expected(&self.model);
            let results = stream::iter(0..CONFIRMATIONS).map(|_| again());
            // Calls at the same time would open further connections.
            let results = results.buffered(if judge == ConsistencyCheck::Connections { 1 } else { CALLS_AT_ONCE });
            let results: Vec<CallObservation> = results.collect().await;
            match results.into_iter().find_map(|seen| unexpected(seen, &expected)) {
                None => self.tally.record_late(judge, subject, &first, patience.began.elapsed()),
                Some(_) if patience.remains().await => continue,
                problem => self.tally.record(judge, subject, problem),
            }
            return Ok(());
        }
    }

    async fn judge_connections(
        &mut self,
        connections: Vec<(LongLivedConnection, Option<ModelProxy>)>,
        promise: TrafficGuarantee,
    ) -> anyhow::Result<()> {
        let patience = ConvergenceDeadline::new();
        for (connection, server) in connections {
            let (call, first) = (connection.call, connection.call().await);
            let subject = format!("an open connection of {call}");
            if promise == TrafficGuarantee::KeepsConnections && server.is_some() {
                let problem = (!connection.is_first()).then(|| "the step has closed it".to_owned());
                self.tally.record(ConsistencyCheck::Connections, &subject, problem);
            }
            let expected = |model: &MeshModel| {
                let mut outcomes = model.outcomes(call);
                outcomes.extend(server.into_iter().flat_map(|server| model.kept_outcomes(call, server)));
                outcomes
            };
            let again = async || connection.call().await;
            self.compare(ConsistencyCheck::Connections, subject, &patience, first, again, expected)
                .await?;
        }
        Ok(())
    }

    /// Asks `why` about the first and the last of `calls` that either always work or never work.
    async fn judge_why(&mut self, calls: &[ModelCall]) -> anyhow::Result<()> {
        let is_clear = |call: &ModelCall| {
            let outcomes = self.model.outcomes(*call);
            // `why` does not follow the listeners and routes of a gateway, and cannot know that an application is slow.
            call.caller != EDGE
                && !call.is_slow()
                && (outcomes.iter().all(ModelCallOutcome::is_answer) || !outcomes.iter().any(ModelCallOutcome::is_answer))
        };
        let mut clear: Vec<ModelCall> = calls.iter().copied().filter(is_clear).collect();
        if clear.len() > WHY_CALLS {
            clear.drain(WHY_CALLS / 2..clear.len() - WHY_CALLS / 2);
        }
        for call in clear {
            // Each call gets the whole time, because `why` may need the proxy's report of just these calls.
            self.insist(ConsistencyCheck::Why, call, &ConvergenceDeadline::new(), async |tester| {
                tester.why_problem(call).await
            })
            .await?;
        }
        Ok(())
    }

    /// Compares `why` with three real calls. The outcomes `mayFail` and `unknown` promise nothing.
    async fn why_problem(&mut self, call: ModelCall) -> anyhow::Result<ConsistencyMismatch> {
        let results = futures::future::join_all([call; 3].map(calls::make)).await;
        let answered = results.iter().filter(|seen| seen.outcome.is_answer()).count();
        // Only failed calls can show a cut link to `why`. Otherwise it must be right without the statistics of earlier calls.
        let statistics = self.model.unreachable.is_some() && answered == 0;
        let (outcome, headline) = self.why(call.caller.name, call.authority(), call.request, statistics).await?;
        let is_wrong = (outcome == "works" && answered == 0) || (outcome == "fails" && answered == results.len());
        Ok(is_wrong.then(|| format!("why: {headline}; real: {}", results[0].description)))
    }

    async fn judge_refusals(&mut self) -> anyhow::Result<()> {
        let events = self
            .mesh
            .ursactl(GLOBAL, "events --reason ConfigRefused --json -n 1000", &[])
            .await?
            .success()?;
        let new: Vec<&str> = events.lines().filter(|event| self.refusals.insert((*event).to_owned())).collect();
        self.tally.record(
            ConsistencyCheck::InEffect,
            "refused configurations",
            (!new.is_empty()).then(|| new.join("; ")),
        );
        Ok(())
    }

    /// Reads the configurations of `proxies`.
    pub async fn dumps(&self, proxies: impl IntoIterator<Item = ModelProxy>) -> anyhow::Result<BaselineConfigDumps> {
        let dump = async |proxy| anyhow::Ok((proxy, EnvoyConfigDump::of(&self.mesh.admin(proxy)).await?));
        Ok(BaselineConfigDumps {
            reached: self.model.reached.clone(),
            of_proxies: futures::future::try_join_all(proxies.into_iter().map(dump)).await?,
        })
    }

    /// Compares the plan of a change with what has changed in the Envoys since the dumps `before`.
    pub async fn judge_plan(
        &mut self,
        plan: &Value,
        BaselineConfigDumps { reached, of_proxies }: BaselineConfigDumps,
    ) -> anyhow::Result<()> {
        let patience = ConvergenceDeadline::new();
        for (proxy, before) in of_proxies {
            let group = planned_for(plan, proxy).unwrap_or(&Value::Null);
            let name = |resource: &Value| (text(&resource["type"]).to_owned(), text(&resource["name"]).to_owned());
            let planned: BTreeSet<_> = list(&group["resources"]).iter().map(name).collect();
            let is_complete = group["resourceCount"].as_u64().unwrap_or(0) == planned.len() as u64;
            let problem = async |tester: &mut Self| {
                let after = EnvoyConfigDump::of(&tester.mesh.admin(proxy)).await?;
                let mut changed = before.changed(&after);
                changed.retain(|(kind, _)| kind != ENDPOINTS);
                let unplanned = changed.difference(&planned).next().filter(|_| is_complete);
                // The plan of a sidecar with destinations on demand also has the services that it has not loaded.
                let unchanged = planned.difference(&changed).next().filter(|_| proxy != ROAM);
                let unplanned = unplanned.map(|name| format!("not in the plan: {}", before.difference(&after, name)));
                let problem = unplanned.or(unchanged.map(|name| format!("in the plan, but unchanged: {name:?}")));
                Ok(problem.filter(|_| tester.model.reached == reached))
            };
            self.insist(ConsistencyCheck::Plan, proxy.name, &patience, problem).await?;
        }
        Ok(())
    }

    /// Compares the Envoys with their dumps from before a restart.
    pub async fn judge_restart(&mut self, BaselineConfigDumps { reached, of_proxies }: BaselineConfigDumps) -> anyhow::Result<()> {
        let patience = ConvergenceDeadline::new();
        for (proxy, before) in of_proxies {
            let problem = async |tester: &mut Self| {
                let after = EnvoyConfigDump::of(&tester.mesh.admin(proxy)).await?;
                let problem = before.changed(&after).first().map(|name| before.difference(&after, name));
                Ok(problem.filter(|_| tester.model.reached == reached))
            };
            self.insist(ConsistencyCheck::Restart, proxy.name, &patience, problem).await?;
        }
        Ok(())
    }
}

/// Returns the group of a plan that has the changes of `proxy`.
pub fn planned_for(plan: &Value, proxy: ModelProxy) -> Option<&Value> {
    let mut groups = list(&plan["zones"]).iter().flat_map(|zone| list(&zone["groups"]));
    groups.find(|group| list(&group["proxies"]).iter().any(|name| name == proxy.name))
}
