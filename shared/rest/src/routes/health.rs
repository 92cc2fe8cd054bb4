//! `GET /_health` returns the health checks of zones, proxies, traffic and rollouts. `GET /_health/services` returns the state of each
//! service. Both accept the parameter `mesh`. This module gathers the input data, and [`ursa_diagnosis`] evaluates it.

use futures::future::join;
use http::StatusCode;
use ursa_backend::Backend;
use ursa_diagnosis::{Evidence, incident, service_calls};
use ursa_model::Timestamp;
use ursa_state::{Catalog, events::Reason};
use ursa_traffic::Query;

use super::{Answer, checks, lost, traffic};
use crate::{
    call::{Call, json},
    error::Error,
};

/// The health check ignores `ClockDiffers` events that are older than this, in milliseconds. A zone whose clock is still wrong repeats the
/// event within this time.
const CLOCK_EVENTS: u64 = 5 * 60 * 1000;
/// Maximum number of `ClockDiffers` events that are read.
const MAX_CLOCK_EVENTS: usize = 100;

pub(super) async fn get(call: Call) -> Answer {
    Ok(json(StatusCode::OK, &checks::report(&call, mesh(&call)).await?))
}

pub(super) async fn of_services(call: Call) -> Answer {
    let evidence = gather(&call, mesh(&call), Some(Query::default())).await?;
    let services = judge(move || service_calls::of(&evidence, &incident::of(&evidence).alarms));
    Ok(json(StatusCode::OK, &services.await?))
}

fn mesh(call: &Call) -> Option<&str> {
    Some(call.query.first("mesh")).filter(|mesh| !mesh.is_empty())
}

/// Runs a diagnosis on a thread of its own, because it reads every proxy of a mesh.
pub(super) async fn judge<T: Send + 'static>(diagnosis: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    let verdict = tokio::task::spawn_blocking(diagnosis).await;
    verdict.map_err(|_| Error::internal("Could not judge the health"))
}

/// Collects the input data for a health diagnosis. It asks the zones for their traffic alarms and, if `calls` is set, for the traffic data
/// that matches this query. It also reads the events that explain failures.
pub(super) async fn gather(call: &Call, mesh: Option<&str>, calls: Option<Query>) -> Result<Evidence, Error> {
    collect(&*call.api().backend, &call.catalog, call.api().site.zone_name(), mesh, calls).await
}

/// Like [`gather`], but without a request. `here` is the zone of this control plane.
pub(super) async fn collect(
    backend: &dyn Backend,
    catalog: &Catalog,
    here: Option<&str>,
    mesh: Option<&str>,
    calls: Option<Query>,
) -> Result<Evidence, Error> {
    let mut evidence = Evidence::new(catalog.clone(), here, mesh, Timestamp::now());
    if backend.respondent().is_some() {
        let ask = |query: Query| {
            let mesh = mesh.map(str::to_owned);
            traffic::asked_at(backend, Query { mesh, ..query })
        };
        let findings = ask(Query {
            alarms: true,
            ..Query::default()
        });
        let (findings, calls) = join(findings, futures::future::OptionFuture::from(calls.map(ask))).await;
        (evidence.findings, evidence.missing) = findings?;
        let (calls, missing) = calls.transpose()?.unwrap_or_default();
        evidence.calls = calls;
        evidence.missing.extend(missing);
        evidence.missing.sort_by(|a, b| a.zone.cmp(&b.zone));
        evidence.missing.dedup_by(|a, b| a.zone == b.zone);
        evidence.unanswering = traffic::unanswering_authorizers(backend, &evidence).await?;
    }
    if let Some(events) = backend.events() {
        evidence.lost = lost::find(backend, catalog, mesh.unwrap_or_default()).await?;
        let since = Timestamp(evidence.now.0.saturating_sub(CLOCK_EVENTS));
        evidence.wrong_clocks = lost::read(&*events, "", Reason::ClockDiffers, since, MAX_CLOCK_EVENTS).await?;
    }
    Ok(evidence)
}
