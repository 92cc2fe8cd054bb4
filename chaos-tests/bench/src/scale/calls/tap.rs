//! Measures what a tap costs the calls to a service of 1,000 instances, under full load.
//!
//! One instance is real. The others are Dataplanes without a proxy, which the zones must handle but which get no calls.
use std::time::Duration;

use serde_json::{Value, json};
use ursa_harness::processes::wait::RateSchedule;
use ursa_harness::report::{MeasurementBound, ScenarioReport};
use ursa_traffic::tap::LEASE_SECONDS;

use super::path::CallPath;
use super::{CALLERS, Measured};
use crate::scale::process::{MESH, put};
use crate::scale::topology::{dataplane, service_name};

const INSTANCES: usize = 1000;
/// The ratio of the time of a call with a tap to its time without one. The aim applies to the median, the limit to the lower quartile.
const SLOWDOWN: MeasurementBound = MeasurementBound::strict(1.1);

/// Measures `rounds` pairs of periods without and with a tap. Single pairs differ by a third on a shared machine, so the check
/// fails only if three quarters of them exceed the limit.
pub(super) async fn run(path: &CallPath, rounds: usize, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step(&format!("A tap on a service of {INSTANCES} instances"));
    let add = async |api: &_, number| {
        let name = format!("idle-{number}");
        let mut idle = dataplane("west", &name, number + 1, 0, Some(&[]));
        idle["networking"]["inbound"][0]["state"] = json!("NotReady");
        put(api, &format!("/meshes/{MESH}/dataplanes/{name}"), &idle).await
    };
    path.west.each(INSTANCES - 1, add).await?;
    let rates = async || {
        let mut all = CALLERS.map(|_| Measured::default());
        for (measured, callers) in all.iter_mut().zip(CALLERS) {
            measured.add(path, &path.through_proxies, callers).await?;
        }
        anyhow::Ok(all.map(|measured| measured.rate()))
    };
    let (mut ratios, mut update) = (CALLERS.map(|_| Vec::new()), Value::Null);
    // A round has two seconds without a tap and three with one. Then the tap must expire.
    let mut pace = RateSchedule::every(Duration::from_secs(5 + LEASE_SECONDS + 2));
    let tap = format!("/meshes/{MESH}/_tap/{}?by=path", service_name(0));
    pace.slot().await;
    for _ in 0..rounds {
        pace.slot().await;
        let without = rates().await?;
        let (with, answer) = tokio::join!(rates(), path.federation.global.api().get_json(&tap));
        update = answer?;
        for ((ratios, without), with) in ratios.iter_mut().zip(without).zip(with?) {
            ratios.push(without / with);
        }
    }
    for (callers, mut ratios) in CALLERS.into_iter().zip(ratios) {
        ratios.sort_by(f64::total_cmp);
        let [quartile, median] = [4, 2].map(|part| ratios.get(ratios.len() / part).copied().unwrap_or(f64::NAN));
        let name = format!("{callers} at a time: time of a call with a tap against without, median");
        report.judge_noisy(
            &name,
            [median, quartile],
            SLOWDOWN,
            &format!("the limit applies to the lower quartile, {quartile:.2}, of {ratios:.2?}"),
        );
    }
    let notes = update["notes"].to_string();
    report.check("the tap says that it samples", notes.contains("This is a sample"), notes);
    Ok(())
}
