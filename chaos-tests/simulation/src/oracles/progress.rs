//! Oracle: a healthy majority elects a leader and keeps it. The oracle reports two failures:
//! - There is no leader for two seconds, although a majority is connected in both directions and its disks work. The limit grows if the
//!   nodes have lengthened their timeouts.
//! - There is an election, although neither the leader nor its majority had a fault.
//!
//! A leader counts only while a majority responds to it. While the voters change, a majority of both the old and the new set is needed. Two
//! elections are allowed, because their cause is older than the leader:
//! - A node granted a vote just before its disk stalled, and sends the vote once the disk works again.
//! - A node got a pre-vote before the leader's first heartbeat arrived. A voter refuses pre-votes only after that heartbeat (openraft's
//!   `Engine::handle_pre_vote_req`).
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use ursa_store::{RaftRole, RaftTimings};

use crate::note;
use crate::world::{RunningStore, SimulatedCluster};
use crate::{ms, pause};

/// Interval between samples.
const PERIOD: Duration = Duration::from_millis(25);
/// Longest allowed time without a leader, with the default timings.
pub const LEADERLESS: Duration = Duration::from_secs(2);
/// Once a majority of nodes has been connected for this long, all of them have heard from the leader. An election among them then counts as
/// an error.
const SETTLED: Duration = Duration::from_secs(1);

/// State of one running node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStateSample {
    /// Number of the node's process.
    pub process: u32,
    pub term: u64,
    /// Whether the node is the leader and a majority responds to it.
    pub leads: bool,
    /// Whether the node knows a leader of its term.
    pub knows_leader: bool,
    pub admitted: bool,
    /// Whether the node's disk fails, is slow or refuses writes, or did so until recently.
    pub ill: bool,
    /// The voters that this node knows. There are two sets while the membership changes.
    pub voters: Vec<BTreeSet<u64>>,
}

/// All running nodes and the links between them at one time.
#[derive(Clone, Debug, Default)]
pub struct ClusterObservation {
    pub nodes: BTreeMap<u64, NodeStateSample>,
    /// Pairs (smaller id first) that are connected in both directions, without faults.
    pub links: Vec<(u64, u64)>,
    /// Whether a change of leader was requested.
    pub handing_over: bool,
    /// The largest factor by which any node has lengthened its Raft timeouts.
    pub scale: u32,
}

/// Checks a sequence of observations for two failures: too long without a leader, and an election without a cause. It does no I/O and reads
/// no clock.
#[derive(Debug)]
pub struct LivenessOracle {
    /// The connected majorities, each with the time at which it became connected. A majority is a list of node ids with process numbers.
    groups: BTreeMap<Vec<(u64, u32)>, Instant>,
    led: Instant,
    /// The connected majority of nodes to which the leader belonged in the last observation. It is `None` if any node had a higher term
    /// than the leader.
    leader_group: Option<Vec<(u64, u32)>>,
    /// Process number and term of each node when it was last seen.
    terms: BTreeMap<u64, (u32, u64)>,
    /// The start time of each current disk fault, by node id and process number.
    ill: BTreeMap<(u64, u32), Instant>,
    /// The last observed leader: its node ID, its term, and the time since which a majority has responded to it.
    leading: Option<(u64, u64, Instant)>,
    /// The nodes that knew no leader in the last observation.
    leaderless: BTreeSet<u64>,
    /// The largest factor by which any node has lengthened its timeouts since the group last had a leader.
    scale: u32,
    reported: bool,
}

impl LivenessOracle {
    pub fn new(now: Instant) -> Self {
        Self {
            groups: BTreeMap::new(),
            led: now,
            leader_group: None,
            terms: BTreeMap::new(),
            ill: BTreeMap::new(),
            leading: None,
            leaderless: BTreeSet::new(),
            scale: 1,
            reported: false,
        }
    }

    fn newest_term(&self) -> Option<u64> {
        self.terms.values().map(|(_, term)| *term).max()
    }

    /// Records each node's Raft term. Among the nodes whose term has increased, returns the ID and term of the one with the highest term.
    /// Restarted nodes are ignored, because their term may have increased before the restart.
    fn rose(&mut self, observation: &ClusterObservation) -> Option<(u64, u64)> {
        let mut furthest: Option<(u64, u64)> = None;
        for (id, sample) in &observation.nodes {
            let before = self.terms.insert(*id, (sample.process, sample.term));
            if before.is_some_and(|(process, term)| process == sample.process && term < sample.term)
                && furthest.is_none_or(|(_, term)| term < sample.term)
            {
                furthest = Some((*id, sample.term));
            }
        }
        furthest
    }

    /// Records which disks have faults.
    fn look_at_disks(&mut self, now: Instant, observation: &ClusterObservation) {
        let ill = observation.nodes.iter().filter(|(_, sample)| sample.ill);
        let ill: BTreeSet<(u64, u32)> = ill.map(|(id, sample)| (*id, sample.process)).collect();
        self.ill.retain(|node, _| ill.contains(node));
        for node in ill {
            self.ill.entry(node).or_insert(now);
        }
    }

    /// Whether this node may still send a vote from an earlier election. That is possible if its disk fault began before the current leader
    /// was elected.
    fn may_come_late(&self, node: u64) -> bool {
        let since = self.ill.iter().find(|((id, _), _)| *id == node).map(|(_, since)| *since);
        since.zip(self.leading).is_some_and(|(since, (_, _, led))| since <= led)
    }

    /// Whether this node may still receive a pre-vote that was granted before the leader's first heartbeat arrived. That is possible for
    /// one round trip, which is shorter than the lease. A node that hears from the leader gives up its pre-vote.
    fn may_have_pre_vote(&self, node: u64, now: Instant) -> bool {
        let lease = RaftTimings::default().election_max * self.scale;
        let is_new = self.leading.is_some_and(|(_, _, led)| now.saturating_duration_since(led) < lease);
        is_new && self.leaderless.contains(&node)
    }

    /// Checks the next observation. Returns a description of the failure, if there is one.
    pub fn next(&mut self, now: Instant, observation: &ClusterObservation) -> Option<String> {
        self.look_at_disks(now, observation);
        let groups = groups(observation);
        self.groups.retain(|group, _| groups.contains(group));
        for group in &groups {
            self.groups.entry(group.clone()).or_insert(now);
        }
        let leader = observation
            .nodes
            .iter()
            .find(|(_, sample)| sample.leads)
            .map(|(id, sample)| (*id, sample.term));
        if leader.is_some() {
            self.led = now;
            (self.reported, self.scale) = (false, 1);
        }
        self.scale = self.scale.max(observation.scale);
        let known = self.newest_term();
        let rose = self.rose(observation).filter(|rose| Some(rose.1) > known);
        let leader_group = self.leader_group.take().filter(|_| !observation.handing_over);
        let disturbed = leader_group
            .filter(|group| self.groups.contains_key(group))
            .zip(rose)
            .filter(|(_, (node, _))| !self.may_come_late(*node) && !self.may_have_pre_vote(*node, now))
            .map(|(group, (node, term))| {
                let ids: Vec<u64> = group.iter().map(|(id, _)| *id).collect();
                format!("node {node} goes to term {term} although a leader and its majority {ids:?} were not disturbed")
            });
        if let Some((id, term)) = leader {
            let settled = self.groups.iter().filter(|(group, since)| {
                group.iter().any(|(member, _)| *member == id) && now.saturating_duration_since(**since) >= SETTLED * self.scale
            });
            // Ignore a leader whose term is not the newest, because it is about to be replaced.
            let group = settled.min_by_key(|(_, since)| **since);
            let group = group.filter(|_| self.newest_term() == Some(term));
            self.leader_group = group.map(|(group, _)| group.clone());
        }
        self.leading = leader.map(|(id, term)| match self.leading {
            Some((last, of, since)) if (last, of) == (id, term) => (id, term, since),
            _ => (id, term, now),
        });
        let leaderless = observation.nodes.iter().filter(|(_, sample)| !sample.knows_leader);
        self.leaderless = leaderless.map(|(id, _)| *id).collect();
        if disturbed.is_some() {
            return disturbed;
        }
        let since = self.groups.values().map(|since| *since.max(&self.led)).min()?;
        let waited = now.saturating_duration_since(since);
        (waited > LEADERLESS * self.scale && !std::mem::replace(&mut self.reported, true))
            .then(|| format!("no leader for {waited:?} although a majority was connected all the time"))
    }
}

/// Returns the connected majorities. In such a set of nodes, all can reach each other, and each node regards the set as a majority of the
/// voters.
fn groups(observation: &ClusterObservation) -> Vec<Vec<(u64, u32)>> {
    let linked = |a: u64, b: u64| a == b || observation.links.contains(&(a.min(b), a.max(b)));
    let votes =
        |id: &u64, sample: &NodeStateSample| sample.admitted && !sample.ill && sample.voters.iter().flatten().any(|voter| voter == id);
    let voters = observation.nodes.iter().filter(|(id, sample)| votes(id, sample));
    let up: Vec<(u64, u32)> = voters.map(|(id, sample)| (*id, sample.process)).collect();
    let decides = |group: &[(u64, u32)]| {
        let known = group.iter().filter_map(|(id, _)| observation.nodes.get(id));
        let mut configs = known.flat_map(|sample| &sample.voters);
        !group.is_empty() && configs.all(|config| group.iter().filter(|(id, _)| config.contains(id)).count() > config.len() / 2)
    };
    (1_u32..1 << up.len())
        .map(|set| {
            up.iter()
                .enumerate()
                .filter(|(nth, _)| set >> nth & 1 == 1)
                .map(|(_, node)| *node)
                .collect::<Vec<_>>()
        })
        .filter(|group| group.iter().all(|a| group.iter().all(|b| linked(a.0, b.0))) && decides(group))
        .collect()
}

fn sample(world: &SimulatedCluster, running: &RunningStore) -> NodeStateSample {
    let status = running.store.status();
    NodeStateSample {
        process: running.process.number,
        term: status.term,
        leads: status.role == RaftRole::Leader && status.quorum,
        knows_leader: status.leader.is_some(),
        admitted: status.admitted,
        ill: !world.is_disk_well(running.process.node),
        voters: status.voters,
    }
}

fn scale(running: &RunningStore) -> u32 {
    let factor = running.store.timings().heartbeat.as_millis() / RaftTimings::default().heartbeat.as_millis();
    u32::try_from(factor).unwrap_or(u32::MAX)
}

fn observation(world: &SimulatedCluster) -> ClusterObservation {
    let up = world.all_running();
    let nodes: BTreeMap<u64, NodeStateSample> = up.iter().map(|running| (running.process.node, sample(world, running))).collect();
    let pairs = nodes
        .keys()
        .flat_map(|a| nodes.keys().map(move |b| (*a, *b)))
        .filter(|(a, b)| a < b);
    let links = pairs.filter(|(a, b)| world.network.is_usual(*a, *b)).collect();
    ClusterObservation {
        nodes,
        links,
        handing_over: world.is_handing_over(),
        scale: up.iter().map(scale).max().unwrap_or(1),
    }
}

/// Samples the nodes for as long as the run lasts.
pub async fn watch(world: SimulatedCluster) {
    pause(ms(1)).await;
    let mut rules = LivenessOracle::new(Instant::now());
    let (mut known, mut last) = (None, None);
    loop {
        let observation = observation(&world);
        let leader = observation.nodes.iter().find(|(_, s)| s.leads).map(|(id, s)| (*id, s.term));
        if leader != known {
            note!(world.trace, "leader: {leader:?}");
            known = leader;
            if leader.is_some() && last != leader {
                world.effects.count(|effects| effects.new_leaders += u64::from(last.is_some()));
                last = leader;
            }
        }
        if let Some(wrong) = rules.next(Instant::now(), &observation) {
            world.judge.report("progress", wrong);
        }
        pause(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node outside the majority starts an election.
    #[test]
    fn oracle_detects_election_by_node_outside_a_healthy_majority() {
        let calm = std::iter::repeat_n(shot(Some(1), 1, &[(1, 2)]), 30);
        let mut lonely = shot(Some(1), 1, &[(1, 2)]);
        lonely.nodes.get_mut(&3).unwrap().term = 2;
        assert_eq!(judge(calm.clone().chain([lonely.clone()])).len(), 1);
        // If the node already had the higher term when it restarted, neither that term nor the following election is an error.
        lonely.nodes.get_mut(&3).unwrap().process = 2;
        let mut after = shot(None, 3, &[(1, 2)]);
        after.nodes.get_mut(&3).unwrap().process = 2;
        assert_eq!(judge(calm.chain([lonely, after])), Vec::<String>::new());
    }

    #[test]
    fn election_after_a_disk_delayed_vote_is_allowed() {
        let ill = |mut shot: ClusterObservation| {
            shot.nodes.get_mut(&3).unwrap().ill = true;
            shot
        };
        let calm = || std::iter::repeat_n(shot(Some(1), 1, &[(1, 2)]), 30);
        let mut late = ill(shot(Some(1), 1, &[(1, 2)]));
        late.nodes.get_mut(&3).unwrap().term = 2;
        let before = || std::iter::once(ill(shot(None, 1, &[(1, 2)])));
        assert_eq!(judge(before().chain(calm().map(ill)).chain([late.clone()])), Vec::<String>::new());
        // In these two cases, the disk fault began after the current leader was elected, or is already over. So the higher term cannot come
        // from a delayed vote of an earlier election, and the oracle must report it.
        assert_eq!(judge(calm().chain(calm().map(ill)).chain([late.clone()])).len(), 1);
        assert_eq!(judge(before().chain(calm()).chain([late])).len(), 1);
    }

    #[test]
    fn oracle_allows_reelection_only_by_a_node_unaware_of_the_new_leader() {
        // Node 1 leads term 2 for `led` observations, and then node 2 goes to term 3.
        let findings = |led, knows_leader| {
            let mut new = shot(Some(1), 2, &ALL);
            new.nodes.get_mut(&2).unwrap().knows_leader = knows_leader;
            let mut replaced = new.clone();
            replaced.nodes.get_mut(&2).unwrap().term = 3;
            let before = std::iter::repeat_n(shot(None, 1, &ALL), 15);
            judge(before.chain(std::iter::repeat_n(new, led)).chain([replaced])).len()
        };
        assert_eq!(findings(4, false), 0);
        assert_eq!(findings(4, true), 1, "it has heard of the leader");
        assert_eq!(findings(5, false), 1, "the leader is older than a lease");
    }

    fn shot(leader: Option<u64>, term: u64, links: &[(u64, u64)]) -> ClusterObservation {
        let nodes = (1..=3).map(|id| {
            let sample = NodeStateSample {
                process: 1,
                term,
                leads: leader == Some(id),
                knows_leader: leader.is_some(),
                admitted: true,
                ill: false,
                voters: vec![BTreeSet::from([1, 2, 3])],
            };
            (id, sample)
        });
        ClusterObservation {
            nodes: nodes.collect(),
            links: links.to_vec(),
            handing_over: false,
            scale: 1,
        }
    }

    const ALL: [(u64, u64); 3] = [(1, 2), (1, 3), (2, 3)];

    /// Applies the rules to observations that are 100 ms apart.
    fn judge(observations: impl IntoIterator<Item = ClusterObservation>) -> Vec<String> {
        let start = Instant::now();
        let mut rules = LivenessOracle::new(start);
        let times = (0..).map(|n| start + Duration::from_millis(100) * n);
        times
            .zip(observations)
            .filter_map(|(at, observation)| rules.next(at, &observation))
            .collect()
    }

    #[test]
    fn leaderless_majority_is_reported_once() {
        let none = |n| std::iter::repeat_n(shot(None, 1, &ALL), n);
        assert_eq!(judge(none(20)), Vec::<String>::new());
        assert_eq!(judge(none(60)).len(), 1);
        // Two connected nodes of three are a majority. Without links there is no majority.
        assert_eq!(judge(std::iter::repeat_n(shot(None, 1, &[(2, 3)]), 60)).len(), 1);
        assert_eq!(judge(std::iter::repeat_n(shot(None, 1, &[]), 60)), Vec::<String>::new());
        // The time without a leader is counted from zero again after each observation that has a leader.
        let led = none(15).chain([shot(Some(1), 1, &ALL)]).chain(none(15));
        assert_eq!(judge(led), Vec::<String>::new());
    }

    #[test]
    fn majority_counts_only_if_all_its_members_agree_on_voters() {
        let with = |voters: &[&[u64]]| {
            let mut shot = shot(None, 1, &[(1, 2)]);
            let sets = voters.iter().map(|set| set.iter().copied().collect());
            shot.nodes.get_mut(&2).unwrap().voters = sets.collect();
            judge(std::iter::repeat_n(shot, 60)).len()
        };
        assert_eq!(with(&[&[1, 2, 3]]), 1);
        assert_eq!(with(&[&[1, 2, 3], &[1, 2, 3, 4]]), 0, "two of four do not decide");
        assert_eq!(with(&[&[1, 2, 3], &[1, 2, 4]]), 1, "both do");
        assert_eq!(with(&[&[1, 3, 4]]), 0, "it has no vote itself");
        assert_eq!(with(&[]), 0, "it knows of no group");
    }

    #[test]
    fn oracle_detects_election_within_a_healthy_majority() {
        let calm = std::iter::repeat_n(shot(Some(1), 1, &[(1, 2)]), 30);
        assert_eq!(judge(calm.clone()), Vec::<String>::new());
        assert_eq!(judge(calm.clone().chain([shot(None, 2, &[(1, 2)])])).len(), 1);
        // The link between leader and follower was cut, so the election is allowed.
        assert_eq!(judge(calm.chain([shot(None, 2, &[(2, 3)])])), Vec::<String>::new());
    }
}
