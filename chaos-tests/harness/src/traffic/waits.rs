//! Sends writes with `?wait`. When a response says that all zones have stored a write, checks that this is true
//! ([`crate::oracles::applied`]). The check immediately queries the node that sent the response. The results also record whether there was
//! any zone to check.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::client::{TestHttpClient, TimedResponse};
use crate::oracles;
use crate::oracles::applied::{self, ZoneSyncSample, ZonesAppliedWrite, ZonesAppliedWriteCounts};
use crate::processes::wait::RateSchedule;
use crate::report::ScenarioReport;
use crate::traffic::registers;
use crate::zone_streams;

/// Interval of the writes.
const PERIOD: Duration = Duration::from_secs(1);
/// The value of the `?wait` parameter: the longest time for which a write waits for the zones.
const WAIT: &str = "5s";
const CALL: Duration = Duration::from_secs(20);
/// The response header in which a write with `?wait` reports whether the zones have stored it.
const APPLIED_HEADER: &str = "ursa-applied";

/// Name of the resource that is written.
const NAME: &str = "waiting";

/// The results of the writes with `?wait` so far.
#[derive(Debug, Default)]
pub struct ZoneWaitWriteResults {
    /// The results of checking the responses that said that all zones had stored the write.
    said: ZonesAppliedWriteCounts,
    /// Number of writes for which the response did not confirm that every zone has stored the write.
    without: u64,
}

/// A background task that repeatedly sends writes with `?wait`. Dropping this value stops it.
#[derive(Debug)]
pub struct ZoneWaitWriter {
    seen: Arc<Mutex<ZoneWaitWriteResults>>,
    task: JoinSet<()>,
}

impl ZoneWaitWriter {
    /// Starts writing, at each node in turn.
    #[must_use]
    pub fn start(nodes: &[TestHttpClient], mesh: &str) -> Self {
        let (seen, mut task) = (Arc::<Mutex<ZoneWaitWriteResults>>::default(), JoinSet::new());
        let (nodes, mesh, to) = (nodes.to_vec(), mesh.to_owned(), seen.clone());
        task.spawn(async move {
            let (mut pace, mut turn) = (RateSchedule::every(PERIOD), 0_u64);
            loop {
                pace.slot().await;
                turn += 1;
                let Some(node) = usize::try_from(turn).ok().and_then(|n| nodes.get(n % nodes.len().max(1))) else {
                    return;
                };
                match once(&node.fork().with_deadline(CALL), &mesh, turn, &to).await {
                    Ok(Some(claim)) => to.lock().said.look_into(&claim),
                    Ok(None) | Err(_) => {
                        to.lock().without += 1;
                        pace = RateSchedule::every(PERIOD);
                    }
                }
            }
        });
        Self { seen, task }
    }

    /// Stops and returns the results.
    pub async fn stop(mut self) -> ZoneWaitWriteResults {
        self.task.shutdown().await;
        std::mem::take(&mut *self.seen.lock())
    }
}

impl ZoneWaitWriteResults {
    /// Adds a verdict to `report`: whether the zones had really stored each `?wait` write whose response said so.
    pub fn judge(&self, report: &mut ScenarioReport, during: &str) {
        let Self { said, without } = self;
        let name = format!("{during}what ?wait says is stored in every zone is stored there");
        let looked = format!(
            "{} claims, {} looks into a zone, {without} writes without a claim",
            said.claims, said.looks
        );
        match said.holds() {
            None => report.fact(&name, format!("not judged: no zone was online and reported; {looked}")),
            Some(holds) => drop(report.verdict(
                oracles::APPLIED,
                &name,
                holds,
                match said.wrong.first() {
                    Some(first) => format!("{} findings, the first: {first}", said.wrong.len()),
                    None if !holds => format!("zones were online, and nothing was looked into: {looked}"),
                    None => looked,
                },
            )),
        }
    }
}

/// Path of the resource that is written.
#[must_use]
pub fn path(mesh: &str) -> String {
    registers::path(mesh, NAME)
}

async fn once(
    api: &TestHttpClient,
    mesh: &str,
    turn: u64,
    seen: &Mutex<ZoneWaitWriteResults>,
) -> anyhow::Result<Option<ZonesAppliedWrite>> {
    let streams = async || -> anyhow::Result<BTreeMap<String, String>> {
        let open = zone_streams::streams(api).await?;
        Ok(open.into_iter().map(|(zone, stream)| (zone, stream.id)).collect())
    };
    let stored = async |revision: u64| -> anyhow::Result<BTreeMap<String, u64>> {
        Ok(applied::stored_in(
            &api.get_json(&format!("/zones/_applied?revision={revision}")).await?,
        ))
    };
    let before = streams().await?;
    let online = !stored(1).await?.is_empty();
    seen.lock().said.online |= online;
    let question = format!("{}?wait={WAIT}", path(mesh));
    let answer: TimedResponse = api.put(&question, &registers::resource(mesh, NAME, turn)).await?.success()?;
    if answer.headers.get(APPLIED_HEADER).is_none_or(|value| value != "true") {
        return Ok(None);
    }
    let revision = answer.revision().context("an answer without a revision")?;
    let stored = stored(revision).await?;
    let after = streams().await?.into_iter().map(|(zone, stream)| {
        let stored = stored.get(&zone).copied();
        (zone, ZoneSyncSample { stream, stored })
    });
    Ok(Some(ZonesAppliedWrite {
        revision,
        before,
        after: after.collect(),
    }))
}
