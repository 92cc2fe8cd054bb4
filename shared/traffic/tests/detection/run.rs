//! Simulates a mesh for a day or through an incident, and scores the rules' reports.
use std::collections::HashMap;

use ursa_traffic::cause::{self, AffectedEdge, ChangeId, ChangedEdgeCounts, ConfigChange};
use ursa_traffic::detector::AnomalyDetector;

use crate::incident::{IncidentKind, SimulatedCommit, SimulatedIncident, commits};
use crate::mesh::{DAY, HOUR, LAG, SimulatedMesh};
use crate::rules::{BEGIN, DetectionRules, SECONDS};

/// The number of steps until an edge has a baseline.
const WARM: u64 = HOUR + LAG;
/// If a rule reports the same problem of a service again after a pause of this many steps, that counts as a new report.
const GAP: u64 = 30;
/// The number of steps from an incident's first notice until its cause is looked for.
const ASKED: u64 = 2;
/// The number of steps for which the simulation continues after an incident has ended.
const AFTER: u64 = 60;

/// Counts the false alarms of each detection rule on a simulated day without incidents. Edges with the same called service and kind of
/// problem count as one alarm, as they do for users.
pub fn quiet_day(seed: u64, edges: usize) -> [usize; 4] {
    let mut mesh = SimulatedMesh::new(seed, edges, edges * 3 / 10);
    let mut rules = DetectionRules::new(edges);
    let mut last: HashMap<(usize, usize, usize), u64> = HashMap::new();
    let (mut counts, mut found) = (Vec::new(), [0; 4]);
    for step in 0..WARM + DAY {
        mesh.step(None, &mut counts);
        rules.step(&counts, |edge, verdict| {
            for (rule, kinds) in verdict.iter().enumerate() {
                for kind in (0..3).filter(|kind| kinds[*kind] && step >= WARM) {
                    let seen = last.insert((rule, kind, mesh.edges[edge].called), step);
                    found[rule] += usize::from(seen.is_none_or(|seen| step - seen > GAP));
                }
            }
        });
    }
    found
}

/// The results for one incident.
#[derive(Default)]
pub struct DetectionOutcome {
    /// Seconds until each rule found the incident at an affected edge.
    pub found: [Option<u64>; 4],
    /// Whether the cause was identified correctly. For an incident that no change caused, it is correct to name no change. `None` if there
    /// was no notice.
    pub is_right: Option<bool>,
    /// Seconds from the incident's end to the end of the last notice.
    pub ended: Option<u64>,
    /// Edges that got another notice after the first had ended.
    pub again: usize,
}

pub fn outcome(seed: u64, kind: IncidentKind, edges: usize) -> DetectionOutcome {
    let mut mesh = SimulatedMesh::new(seed, edges, edges * 3 / 10);
    let incident = SimulatedIncident::new(&mut mesh, kind);
    let mut rules = DetectionRules::new(edges);
    let begin = WARM + 60;
    let end = begin + 60 + kind.ramp();
    let commits = commits(&mut mesh, &incident, begin, end);
    let mut outcome = DetectionOutcome::default();
    let (mut counts, mut before, mut asked) = (Vec::new(), vec![(false, false); edges], None);
    for step in 0..end + AFTER {
        let lasts = (begin..end).contains(&step);
        let grown = ((step + 1).saturating_sub(begin) as f64 / kind.ramp() as f64).min(1.0);
        mesh.step(lasts.then_some((&incident.harm, grown)), &mut counts);
        let mut hit = [false; 4];
        rules.step(&counts, |edge, verdict| {
            let wrong = verdict.map(|kinds| kinds.contains(&true) && incident.direct[edge]);
            let (is_noticed, was_noticed) = &mut before[edge];
            outcome.again += usize::from(lasts && wrong[0] && !*is_noticed && *was_noticed);
            *is_noticed = wrong[0];
            *was_noticed |= lasts && wrong[0];
            hit.iter_mut().zip(wrong).for_each(|(hit, wrong)| *hit |= wrong);
        });
        for (found, _) in outcome.found.iter_mut().zip(hit).filter(|(_, hit)| *hit && lasts) {
            found.get_or_insert((step + 1 - begin) * SECONDS);
        }
        if lasts && hit[0] && *asked.get_or_insert((step + ASKED).min(end - 1)) == step {
            outcome.is_right = Some(is_right(&mesh, &rules.watches, &incident, &commits, step));
        }
        if step >= end && hit[0] {
            outcome.ended = Some((step + 2 - end) * SECONDS);
        }
    }
    outcome
}

/// Whether the cause that is found at this step is the right one.
fn is_right(
    mesh: &SimulatedMesh,
    watches: &[AnomalyDetector],
    incident: &SimulatedIncident,
    commits: &[SimulatedCommit],
    now: u64,
) -> bool {
    let troubled = watches.iter().zip(&mesh.edges).enumerate();
    let troubled = troubled.filter(|(_, (watch, _))| watch.troubles().next().is_some());
    // An alarm is about one service. Use the first service that the incident hit.
    let hit = troubled.clone().find(|(edge, _)| incident.direct[*edge]);
    let service = hit.map(|(_, (_, ends))| ends.called);
    let affected = troubled.filter(|(_, (_, ends))| Some(ends.called) == service);
    let affected: Vec<_> = affected
        .map(|(edge, (_, ends))| AffectedEdge {
            edge,
            caller: ends.caller,
            callee: ends.called,
        })
        .collect();
    let known = commits
        .iter()
        .enumerate()
        .filter(|(_, commit)| commit.at < ((now + 1) * SECONDS) as f64);
    let changes: Vec<_> = known
        .map(|(revision, commit)| {
            let touched = (0..watches.len()).filter(|edge| commit.touched[*edge]);
            ConfigChange {
                revision: ChangeId {
                    revision: revision as u64,
                    ..ChangeId::default()
                },
                others: ChangedEdgeCounts::default(),
                touched: touched.map(|edge| (edge, BEGIN + commit.at as u64)).collect(),
            }
        })
        .collect();
    let found = cause::find(&affected, &changes, |edge| watches.get(*edge).map(AnomalyDetector::health));
    match found.causes.first() {
        Some(cause) => commits[cause.revision.revision as usize].guilty,
        None => !incident.kind.is_caused_by_change(),
    }
}
