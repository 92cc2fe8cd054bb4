//! Collects the input of diagnoses from zones, proxies and events. [`ursa_diagnosis`] evaluates it.
use std::time::Duration;

use futures::future::{join, join_all};
use ursa_backend::ApiBackend;
use ursa_diagnosis::{
    IncidentEvidence, incident,
    why::{
        ReceivingProxy,
        counters::{EnvoyCounters, EnvoyCountersResult},
    },
};
use ursa_model::{Kri, Resource, Timestamp};
use ursa_questions::question::DiagnosticQuery;
use ursa_runtime::lease::Deadline;
use ursa_state::{ResourceCatalog, events::EventReason};
use ursa_traffic::{TrafficQuery, TrafficWindow, picture::MissingZone};

use crate::{base::Error, reading::lost, routing::RequestContext};

/// The health check ignores `ClockDiffers` events that are older than this, in milliseconds. A zone whose clock is still wrong repeats the
/// event within this time.
const CLOCK_EVENTS: u64 = 5 * 60 * 1000;
/// Maximum number of `ClockDiffers` events that are read.
const MAX_CLOCK_EVENTS: usize = 100;
/// The pauses between the readings of a called proxy's counters. Their growth shows what goes wrong now.
const PAUSES: [Duration; 3] = [Duration::from_millis(250), Duration::from_millis(500), Duration::from_secs(1)];

/// Runs a diagnosis on a thread of its own, because it reads every proxy of a mesh.
pub(super) async fn judge<T: Send + 'static>(diagnosis: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    let verdict = tokio::task::spawn_blocking(diagnosis).await;
    verdict.map_err(|_| Error::internal("Could not judge the health"))
}

/// Collects the input data for a health diagnosis. It asks the zones for their traffic alarms and, if `calls` is set, for the traffic data
/// that matches this query. It also reads the events that explain failures.
pub(super) async fn gather(call: &RequestContext, mesh: Option<&str>, calls: Option<TrafficQuery>) -> Result<IncidentEvidence, Error> {
    collect(&*call.api().backend, &call.catalog, call.api().site.zone_name(), mesh, calls).await
}

/// Like [`gather`], but without a request. `here` is the zone of this control plane.
pub(super) async fn collect(
    backend: &dyn ApiBackend,
    catalog: &ResourceCatalog,
    here: Option<&str>,
    mesh: Option<&str>,
    calls: Option<TrafficQuery>,
) -> Result<IncidentEvidence, Error> {
    let mut evidence = IncidentEvidence::new(catalog.clone(), here, mesh, Timestamp::now());
    if backend.respondent().is_some() {
        let ask = |query: TrafficQuery| {
            let mesh = mesh.map(str::to_owned);
            asked_at(backend, TrafficQuery { mesh, ..query })
        };
        let findings = ask(TrafficQuery {
            alarms: true,
            ..TrafficQuery::default()
        });
        let (findings, calls) = join(findings, futures::future::OptionFuture::from(calls.map(ask))).await;
        (evidence.findings, evidence.missing) = findings?;
        let (calls, missing) = calls.transpose()?.unwrap_or_default();
        evidence.calls = calls;
        evidence.missing.extend(missing);
        evidence.missing.sort_by(|a, b| a.zone.cmp(&b.zone));
        evidence.missing.dedup_by(|a, b| a.zone == b.zone);
        evidence.unanswering = unanswering_authorizers(backend, &evidence).await?;
    }
    if let Some(events) = backend.events() {
        evidence.lost = lost::find(backend, catalog, mesh.unwrap_or_default()).await?;
        let since = Timestamp(evidence.now.0.saturating_sub(CLOCK_EVENTS));
        evidence.wrong_clocks = lost::read(&*events, "", EventReason::ClockDiffers, since, MAX_CLOCK_EVENTS).await?;
    }
    Ok(evidence)
}

/// Returns the authorization services that give no decisions right now. Asks proxies only if an alarm's calls suggest such a failure.
async fn unanswering_authorizers(backend: &dyn ApiBackend, evidence: &IncidentEvidence) -> Result<Vec<Kri>, Error> {
    if evidence
        .findings
        .iter()
        .flat_map(|zone| &zone.findings)
        .all(|zone| zone.edges.is_empty())
    {
        return Ok(Vec::new());
    }
    let evidence = evidence.clone();
    let probes = judge(move || incident::authorization_probes(&evidence)).await?;
    let has_errors = |counters: &EnvoyCounters, inbound: &str| counters.authorization_errors(inbound) > 0;
    let answers = join_all(probes.iter().map(|called| growth(backend, called, has_errors))).await;
    let failing = probes.into_iter().zip(answers);
    let failing = failing.filter(|(called, growth)| growth.as_ref().is_ok_and(|growth| has_errors(growth, &called.inbound)));
    Ok(failing.flat_map(|(called, _)| called.authorizers).collect())
}

pub(super) fn no_proxies() -> Error {
    Error::no_kind("this control plane has no proxies to ask".to_owned())
}

/// Asks the zones for their traffic statistics. Returns the statistics of each zone that responded, and a list of the zones that did not.
pub(super) async fn ask_traffic(call: &RequestContext, wanted: TrafficQuery) -> Result<(Vec<TrafficWindow>, Vec<MissingZone>), Error> {
    asked_at(&*call.api().backend, wanted).await
}

/// Like [`ask_traffic`], but without a request.
async fn asked_at(backend: &dyn ApiBackend, wanted: TrafficQuery) -> Result<(Vec<TrafficWindow>, Vec<MissingZone>), Error> {
    let respondent = backend.respondent();
    let respondent = respondent.ok_or_else(no_proxies)?;
    let (mut windows, mut missing) = (Vec::new(), Vec::new());
    for zone in respondent.traffic(wanted).await {
        match zone {
            Ok(window) => windows.push(window),
            Err(why) => missing.push(why),
        }
    }
    Ok((windows, missing))
}

/// Returns by how much a called proxy's counters grow. Reads them until `is_found` accepts the growth, or until the [`PAUSES`] are over. Does
/// not wait if `is_found` rejects even the totals.
pub(super) async fn growth(
    backend: &dyn ApiBackend,
    called: &ReceivingProxy,
    is_found: fn(&EnvoyCounters, &str) -> bool,
) -> EnvoyCountersResult {
    let first = statistics(backend, &called.proxy).await?;
    for pause in PAUSES {
        if !is_found(&first, &called.inbound) {
            break;
        }
        Deadline::after(pause).passed().await;
        let growth = statistics(backend, &called.proxy).await?.since(&first);
        if is_found(&growth, &called.inbound) {
            return Ok(growth);
        }
    }
    Ok(first.unchanged())
}

pub(super) async fn statistics(backend: &dyn ApiBackend, proxy: &Resource) -> EnvoyCountersResult {
    let Some(respondent) = backend.respondent() else {
        return Err("this control plane cannot ask proxies".to_owned());
    };
    let question = DiagnosticQuery::Stats {
        json: true,
        used_only: true,
    };
    let answer = respondent.ask(proxy, question).await;
    EnvoyCounters::parse(&answer.map_err(|why| why.to_string())?)
}
