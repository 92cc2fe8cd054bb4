//! Measures how well trouble and its cause are found, on quiet days and in incidents of a simulated mesh.
//!
//! `cargo test --release -p ursa-traffic --test detection -- --ignored --nocapture` prints the table for 1,000 edges.
#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    clippy::similar_names,
    reason = "made-up numbers are small, and there are callers and called services"
)]
mod edge;
mod incident;
mod mesh;
mod plain;
mod random;
mod rules;
mod run;

use std::fmt;

use crate::incident::KINDS;
use crate::rules::RULES;
use crate::run::{outcome, quiet_day};

/// Which meshes a measurement simulates, and how many edges they have.
struct Size {
    /// The seeds of the meshes that are simulated for a quiet day.
    days: std::ops::Range<u64>,
    edges: usize,
    /// The seeds of the meshes in which each kind of incident is simulated.
    incidents: std::ops::Range<u64>,
    edges_of_incidents: usize,
}

#[derive(Default)]
struct Table {
    /// The mean number of false reports of each rule on a day without incidents.
    falsely: [f64; 4],
    incidents: usize,
    /// Seconds until each rule found an incident.
    found: [Vec<u64>; 4],
    /// Seconds until the last notice ended after an incident.
    ended: Vec<u64>,
    /// Number of notices that ended too early, so that the same edge got a second notice in the same incident.
    again: usize,
    /// How often the cause was identified correctly, as pairs of correct and total. The first pair counts incidents that no change caused,
    /// and the second counts incidents that a change caused.
    causes: [(usize, usize); 2],
}

fn measure(size: Size) -> Table {
    let mut table = Table::default();
    let days = size.days.end - size.days.start;
    for seed in size.days {
        for (sum, found) in table.falsely.iter_mut().zip(quiet_day(seed, size.edges)) {
            *sum += found as f64 / days as f64;
        }
    }
    for (kind, seed) in KINDS
        .into_iter()
        .flat_map(|kind| size.incidents.clone().map(move |seed| (kind, seed)))
    {
        let outcome = outcome(seed * 8 + kind as u64, kind, size.edges_of_incidents);
        table.incidents += 1;
        for (times, found) in table.found.iter_mut().zip(outcome.found) {
            times.extend(found);
        }
        table.ended.extend(outcome.ended);
        table.again += outcome.again;
        if let Some(is_right) = outcome.is_right {
            let (right, all) = &mut table.causes[usize::from(kind.is_caused_by_change())];
            *right += usize::from(is_right);
            *all += 1;
        }
    }
    table
        .found
        .iter_mut()
        .chain([&mut table.ended])
        .for_each(|times| times.sort_unstable());
    table
}

fn median(sorted: &[u64]) -> u64 {
    sorted.get(sorted.len() / 2).copied().unwrap_or(0)
}

impl Table {
    /// Returns the share of incidents whose cause was identified correctly. It is computed separately for incidents with and without a
    /// causing change, and the lower share is returned.
    fn right(&self) -> f64 {
        self.causes
            .map(|(right, all)| right as f64 / all as f64)
            .into_iter()
            .fold(1.0, f64::min)
    }

    /// Share of the incidents that a rule found.
    fn share_found(&self, rule: usize) -> f64 {
        self.found[rule].len() as f64 / self.incidents as f64
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| | found | median time | false a day |\n|---|---|---|---|")?;
        for (rule, name) in RULES.iter().enumerate() {
            let (found, time, falsely) = (100.0 * self.share_found(rule), median(&self.found[rule]), self.falsely[rule]);
            writeln!(f, "| {name} | {found:.0} % | {time} s | {falsely:.1} |")?;
        }
        let [(none, of_none), (change, of_change)] = self.causes;
        writeln!(
            f,
            "\nright change first: {change} of {of_change}; rightly none: {none} of {of_none}"
        )?;
        let soon = self.ended.iter().filter(|seconds| **seconds <= 120).count();
        let (ended, median, again) = (self.ended.len(), median(&self.ended), self.again);
        writeln!(
            f,
            "notices ended within 2 minutes: {soon} of {ended}, median {median} s; too early: {again}"
        )
    }
}

#[test]
fn detection_meets_its_accuracy_targets_in_a_small_mesh() {
    let table = measure(Size {
        days: 1..2,
        edges: 100,
        incidents: 1..4,
        edges_of_incidents: 100,
    });
    println!("{table}");
    let [notices, alarms, fixed, sigma] = table.falsely;
    assert!(notices <= 2.0 && alarms <= 1.0, "false notices and alarms");
    assert!(fixed > 10.0 * notices && sigma > 10.0 * notices, "plain rules are no better");
    assert!(
        table.share_found(0) >= 0.85 && table.share_found(1) >= 0.75,
        "incidents that were found"
    );
    assert!(
        median(&table.found[0]) <= 90 && median(&table.found[1]) <= 180,
        "time until they were"
    );
    assert!(table.right() >= 0.7, "causes");
    assert!(median(&table.ended) <= 120 && table.again <= 2, "ends");
}

#[test]
#[ignore = "takes a minute with optimisation"]
fn detection_meets_its_accuracy_targets_in_a_large_mesh() {
    let table = measure(Size {
        days: 1..3,
        edges: 1000,
        incidents: 1..13,
        edges_of_incidents: 400,
    });
    println!("{table}");
    let [notices, alarms, ..] = table.falsely;
    assert!(notices <= 10.0 && alarms <= 1.0, "false notices and alarms");
    assert!(
        table.share_found(0) >= 0.9 && table.share_found(1) >= 0.9,
        "incidents that were found"
    );
    assert!(
        median(&table.found[0]) <= 70 && median(&table.found[1]) <= 150,
        "time until they were"
    );
    assert!(table.right() >= 0.9, "causes");
    assert!(median(&table.ended) <= 120, "ends");
}
