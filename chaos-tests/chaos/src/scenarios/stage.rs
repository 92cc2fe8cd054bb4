//! The common environment of scenarios with single faults: a running cluster whose programs are connected through [`ScenarioNetworkLinks`], a random
//! generator, and the checks after every fault.
//!
//! Before the next fault begins, all nodes must agree on a leader, answer reads and accept writes.
use std::time::Duration;

use anyhow::Context as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::oracles;
use ursa_harness::oracles::leadership::{self, ClusterRecovery, ExpectedLeadership, FaultInjectionAttempts, PartitionObservation};
use ursa_harness::oracles::replicas;
use ursa_harness::oracles::resource_limits::{self, UsageSampler};
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::milliseconds;
use ursa_harness::traffic::probe::WriteProbe;

use crate::scenarios::background::BackgroundTraffic;
use crate::scenarios::cluster::{self, RaftNodeView};
use crate::scenarios::links::ScenarioNetworkLinks;

/// Number of writes that must succeed after each fault.
const AFTER: usize = 20;

/// The environment of a scenario.
#[derive(Debug)]
pub struct ScenarioContext<'a> {
    /// The running mesh, with all its processes.
    pub demo: &'a mut DemoMesh,
    /// The network links between the programs.
    pub links: &'a ScenarioNetworkLinks,
    /// The background load that runs during the faults: traffic between workloads, and writes and reads at the global control plane.
    pub background: &'a BackgroundTraffic,
    /// Random generator, seeded for the run.
    pub rng: StdRng,
    /// Factor for all time limits, for busy machines.
    pub slack: u32,
    /// How soon writes were accepted again after each fault, see [`returns_in_time`].
    pub returns: Vec<ClusterRecovery>,
}

/// Derives a separate generator from `rng`. Drawing numbers from the new generator does not affect the later numbers of `rng`.
pub fn split(rng: &mut StdRng) -> StdRng {
    StdRng::seed_from_u64(rng.random())
}

impl ScenarioContext<'_> {
    /// Sleeps for `time`, to let a fault last that long.
    pub async fn last(&self, time: Duration) {
        pause_until(Instant::now() + time).await;
    }

    /// Returns the leader, and its view of the Raft group.
    ///
    /// # Errors
    /// If the nodes do not agree on a leader in time.
    pub async fn leader(&self) -> anyhow::Result<(DemoGlobalNode, RaftNodeView)> {
        let standing = cluster::whole(self.demo).await?;
        let leader = self.node(standing.leader.context("a whole group has a leader")?)?;
        Ok((leader, standing))
    }

    /// The node with this id.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn node(&self, id: u64) -> anyhow::Result<DemoGlobalNode> {
        let node = self.demo.topology.globals.iter().find(|g| g.id == id);
        node.cloned().with_context(|| format!("no node {id}"))
    }

    /// Returns a random node other than node `than`.
    ///
    /// # Errors
    /// If there is no other node.
    pub fn another(&mut self, than: u64) -> anyhow::Result<DemoGlobalNode> {
        let others: Vec<&DemoGlobalNode> = self.demo.topology.globals.iter().filter(|g| g.id != than).collect();
        others.choose(&mut self.rng).copied().cloned().context("no other node")
    }

    /// Returns a separate random generator. Use it where the number of random choices depends on the machine's speed.
    pub fn chance(&mut self) -> StdRng {
        split(&mut self.rng)
    }

    /// Waits until all nodes agree on a leader, then transfers leadership to node `id`.
    ///
    /// # Errors
    /// If the node does not become the leader in time.
    pub async fn lead(&mut self, id: u64) -> anyhow::Result<()> {
        wait_through(&format!("node {id} leads"), START_TIMEOUT, POLL, async || {
            let standing = cluster::whole(self.demo).await?;
            if standing.leader == Some(id) {
                return Ok(PollOutcome::Ready(()));
            }
            let asked = self.demo.global()?.post("/cluster/leader", &json!({ "id": id })).await?;
            Ok(PollOutcome::NotYet(format!("{standing:?}; asked to hand over: {}", asked.status)))
        })
        .await?;
        Ok(())
    }

    /// Heals all links, and waits until all nodes agree on a leader and accept writes. The time until the first accepted write is
    /// recorded, and checked at the end of the scenario. Returns the leader and term.
    ///
    /// # Errors
    /// If the group does not recover in time.
    pub async fn whole(&mut self, after: &str) -> anyhow::Result<RaftNodeView> {
        let probe = self.background.probe_at_once();
        let start = Instant::now();
        self.links.heal();
        // Wait much longer than the time limit, so that the report shows the real recovery time even if the check fails.
        let accepted = probe.accepted_after(start, "a write is accepted", START_TIMEOUT).await;
        probe.stop();
        self.returns.push(ClusterRecovery {
            after: after.to_owned(),
            accepted: accepted.ok(),
        });
        let standing = cluster::whole(self.demo).await.with_context(|| format!("after: {after}"))?;
        self.background.until_further(AFTER).await?;
        self.demo.report.did(&format!("whole again after: {after}"), start.elapsed());
        Ok(standing)
    }

    /// Checks that a write is accepted within the time limit, measured from the instant `from`. Call it only if a majority of the
    /// nodes has stayed connected during the fault.
    pub async fn check_writes_resume(&mut self, probe: WriteProbe, from: Instant, after: &str) {
        let limit = leadership::LIMIT * self.slack;
        // Wait much longer than the time limit, so that the report shows the real recovery time even if the check fails.
        let took = probe.accepted_after(from, "a write is accepted", limit.max(START_TIMEOUT)).await;
        probe.stop();
        self.demo.report.verdict(
            oracles::LEADERSHIP,
            &format!("{after}: a majority is connected, writes go on within {}", milliseconds(limit)),
            took.as_ref().is_ok_and(|took| *took <= limit),
            took.map_or_else(|error| format!("{error:#}"), milliseconds),
        );
    }

    /// Checks that the leader and the term have not changed ([`leadership`]). A change on the first attempt does not fail the check: it is
    /// reported, and `tries` then tells the caller to repeat the fault.
    pub fn same_leader(&mut self, tries: &mut FaultInjectionAttempts, before: RaftNodeView, after: RaftNodeView, during: &str) {
        let of = |standing: RaftNodeView| (standing.leader.unwrap_or_default(), standing.term);
        let seen = PartitionObservation {
            before: of(before),
            after: of(after),
            accepted: Some(Duration::ZERO),
        };
        let wrong = leadership::wrong(ExpectedLeadership::Stays, &seen, self.slack);
        if !tries.counts(wrong.as_ref()) {
            self.tried_again(during, &wrong.map(|wrong| wrong.to_string()).unwrap_or_default());
            return;
        }
        let told = |s: RaftNodeView| format!("{} in term {}", s.leader.unwrap_or_default(), s.term);
        self.demo.report.verdict(
            oracles::LEADERSHIP,
            &format!("{during}: the leader stays and so does its term"),
            wrong.is_none(),
            format!("{} leads, then {}{}", told(before), told(after), tries.told()),
        );
    }

    /// Notes in the report that the first attempt at a fault had an unexpected result, and that the fault will be repeated.
    pub fn tried_again(&mut self, during: &str, why: &str) {
        self.demo
            .report
            .fact(&format!("{during}: the first try failed, it is tried once more"), why.to_owned());
    }
}

/// Checks that a write was accepted within the time limit after each fault ended. A fault has ended when a majority of the nodes is
/// connected in both directions.
pub fn returns_in_time(demo: &mut DemoMesh, returns: &[ClusterRecovery], slack: u32) {
    let limit = leadership::LIMIT * slack;
    let late = leadership::late(returns, limit);
    let longest = returns.iter().filter_map(|one| one.accepted).max().unwrap_or_default();
    demo.report.verdict(
        oracles::LEADERSHIP,
        &format!("whenever a fault is over, a write is accepted within {}", milliseconds(limit)),
        late.is_empty() && !returns.is_empty(),
        match late.first() {
            Some(first) => format!("{} of {} were not, the first {first}", late.len(), returns.len()),
            None => format!("{} times; longest {}", returns.len(), milliseconds(longest)),
        },
    );
}

/// Checks that all nodes have the same content at the same revision. Must be called when nothing is being written.
///
/// # Errors
/// If the nodes do not reach the same revision in time.
pub async fn equal_replicas(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let nodes = demo.nodes()?;
    let names: Vec<String> = demo.topology.globals.iter().map(DemoGlobalNode::name).collect();
    let (copies, _) = wait_through("a copy of every node at the same revision", WAIT_TIMEOUT, POLL, async || {
        let mut copies = Vec::new();
        for (node, name) in nodes.iter().zip(&names) {
            match replicas::copy(node).await.with_context(|| name.clone())? {
                Some(copy) => copies.push((name.clone(), copy)),
                None => return Ok(PollOutcome::NotYet(format!("somebody writes while {name} is read"))),
            }
        }
        let revisions: Vec<u64> = copies.iter().map(|(_, copy)| copy.revision).collect();
        Ok(PollOutcome::when(replicas::comparable(&copies), copies, || {
            format!("revisions {revisions:?}")
        }))
    })
    .await?;
    let found = replicas::differences(&copies);
    let size = copies.first().map_or((0, 0), |(_, copy)| (copy.resources.len(), copy.revision));
    demo.report.verdict(
        oracles::REPLICAS,
        "all nodes hold the same at the same revision",
        found.is_empty() && size.0 > 0,
        match found.first() {
            Some(first) => format!("{} differences, the first: {first}", found.len()),
            None => format!("{} resources of {} nodes at revision {}", size.0, copies.len(), size.1),
        },
    );
    Ok(())
}

/// Checks that memory and disk usage of every process stayed below the limits.
pub fn within_caps(demo: &mut DemoMesh, watch: &UsageSampler) {
    let most = watch.most();
    let over = resource_limits::over(&most);
    let mib = |bytes: u64| bytes >> 20;
    let top = most.iter().max_by_key(|(_, used)| used.memory);
    let detail = match (over.first(), top) {
        (Some(first), _) => first.clone(),
        (None, Some((name, used))) => format!(
            "most memory: {name}, {} MiB; its folder {} MiB; the longest closed log {} KiB",
            mib(used.memory),
            mib(used.disk),
            most.values().map(|used| used.log).max().unwrap_or_default() >> 10
        ),
        (None, None) => "nothing was seen".to_owned(),
    };
    demo.report.verdict(
        oracles::CAPS,
        "memory and disk of every process stay below their caps",
        over.is_empty() && top.is_some(),
        detail,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_rng_does_not_affect_its_parent() {
        let next = |drawn: u32| {
            let mut rng = StdRng::seed_from_u64(7);
            let mut beside = split(&mut rng);
            let _drawn: Vec<u64> = (0..drawn).map(|_| beside.random()).collect();
            rng.random::<u64>()
        };
        assert_eq!(next(0), next(100));
        let mut rng = StdRng::seed_from_u64(7);
        assert_ne!(split(&mut rng).random::<u64>(), split(&mut rng).random::<u64>());
    }
}
