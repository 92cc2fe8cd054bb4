//! Call rates, results and latency between workloads and services, their history, and their alarms.
//!
//! The filters `mesh`, `zone` and `service` match either side of a call. A global control plane asks its zones for the data. The response
//! field `missing` names the zones that did not respond.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde::de::{IntoDeserializer, value};
use ursa_diagnosis::{
    incident,
    why::{
        MeshDiagnosisState,
        ways::{self, EdgePathList},
    },
};
use ursa_model::{Kri, Timestamp, duration::GoDuration, kind::access_role::AccessVerb};
use ursa_traffic::{
    CalledServicePort, TrafficQuery, TrafficSummary,
    history::TrafficHistoryResolution,
    picture::{BaselineAcceptanceResponse, ListOptions, MissingZone, TrafficSortOrder},
    timeline::{self, History, TrafficStep},
};

use super::evidence::{ask_traffic, gather, judge, no_proxies};
use crate::base::{Error, HandlerResult, ok, parameters};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

const TITLE: &str = "Could not read the traffic";

pub(super) fn routes() -> Vec<ApiRoute> {
    let service = parameters::text("service", "To or from this service, as `[ZONE/]NAME[.NAMESPACE][:PORT]`");
    let from = parameters::text("from", "Calls from this workload");
    let to = parameters::text("to", "Calls to the service with this name or KRI");
    routes! { [tag: "Inspect"]
        /// Call rates, results and latency between workloads and services
        GET "/traffic" => get, Reader, query: [MESH, ZONE, service, from, to, WINDOW, text("sort", "`worst`, `calls` or `slowest`"), SIZE];
        /// Calls over time, step by step
        GET "/traffic/history" => history, Reader,
            query: [MESH, ZONE, service, from, to, WINDOW, text("step", "Length of one step, in whole minutes, such as 10m")];
        /// The protocol, mutual TLS, relays, egresses and authorization services of the last minute's calls
        GET "/traffic/ways" => ways, Reader, query: [MESH, ZONE, service, SIZE];
        /// Calls that got worse, since when, and the change that probably caused it
        GET "/traffic/alarms" => alarms, Reader, query: [MESH, ZONE, service];
        /// End the alarms of a service, and take its present calls as usual
        POST "/meshes/{mesh}/_accept-calls/{name}" => accept, OnService(AccessVerb::Update);
    }
}

async fn get(call: RequestContext) -> HandlerResult<TrafficSummary> {
    let wanted = query(&call, TrafficQuery::default().window)?;
    let options = ListOptions {
        sort: sort(call.query.first("sort"))?,
        size: call.query.size()?,
    };
    let (windows, missing) = ask_traffic(&call, wanted).await?;
    ok(&TrafficSummary::of(&windows, missing, options))
}

async fn ways(call: RequestContext) -> HandlerResult<EdgePathList> {
    let options = ListOptions {
        size: call.query.size()?,
        ..ListOptions::default()
    };
    let (windows, missing) = ask_traffic(&call, query(&call, TrafficQuery::default().window)?).await?;
    let (catalog, here) = (call.catalog.clone(), call.api().site.zone_name().map(str::to_owned));
    let found = judge(move || {
        let TrafficSummary { edges, missing, .. } = TrafficSummary::of(&windows, missing, options);
        let of_mesh = |mesh: &String| {
            let state = MeshDiagnosisState::new(&catalog, mesh, here.as_deref(), Timestamp::now());
            ways::of(&state, edges.iter().filter(|one| one.edge.mesh == *mesh))
        };
        let meshes = BTreeSet::from_iter(edges.iter().map(|one| &one.edge.mesh));
        EdgePathList {
            items: meshes.into_iter().flat_map(of_mesh).collect(),
            missing,
        }
    });
    ok(&found.await?)
}

async fn history(call: RequestContext) -> HandlerResult<History> {
    let mut wanted = query(&call, TrafficHistoryResolution::Hours.length())?;
    let (window, step) = (wanted.window, step(call.query.first("step"), wanted.window)?);
    wanted.step = Some(step);
    let now = Timestamp::now().0 / 1000;
    let (windows, missing) = ask_traffic(&call, wanted).await?;
    let steps = timeline::of(&windows, now, window, step)
        .into_iter()
        .map(|(begin, figures)| TrafficStep {
            at: Timestamp(begin.saturating_mul(1000)).rfc3339(),
            figures,
        });
    let steps = steps.collect();
    ok(&History { step, steps, missing })
}

/// Parses the `step` parameter of `/traffic/history`, which is the interval between data points, into seconds. The default depends on the
/// length of the time window, and gives at most 170 data points.
fn step(text: &str, window: u64) -> Result<u64, Error> {
    let (minute, hour) = (TrafficHistoryResolution::Minutes.length(), TrafficHistoryResolution::Hours.length());
    let step = match text {
        "" if window > TrafficHistoryResolution::Minutes.kept() => hour,
        "" if window > 2 * hour => 10 * minute,
        "" => minute,
        text => seconds(text).unwrap_or(0),
    };
    let wrong = match step {
        _ if !(minute..=TrafficQuery::MAX_WINDOW).contains(&step) || !step.is_multiple_of(minute) => {
            "must be whole minutes, such as 1m, 10m or 1h"
        }
        _ if window > TrafficHistoryResolution::Minutes.kept() && !step.is_multiple_of(hour) => {
            "must be whole hours: minutes are kept for 24h"
        }
        _ => return Ok(step),
    };
    Err(Error::invalid_field(TITLE, "step", wrong))
}

/// Parses a duration such as `90s`, `24h` or `7d` into seconds.
fn seconds(text: &str) -> Option<u64> {
    match text.strip_suffix('d') {
        Some(days) => days.parse::<u64>().ok()?.checked_mul(24 * 3600),
        None => text.parse::<GoDuration>().ok().map(|time| time.0.as_secs()),
    }
}

async fn alarms(call: RequestContext) -> HandlerResult<incident::IncidentList> {
    let wanted = query(&call, TrafficQuery::default().window)?;
    call.api().backend.respondent().ok_or_else(no_proxies)?;
    // Gather the evidence for the whole mesh, and filter the alarms afterwards. The cause of an alarm may be in traffic that the filter
    // excludes.
    let evidence = gather(&call, wanted.mesh.as_deref(), None).await?;
    let wanted = ursa_diagnosis::with_accounts(&wanted, call.catalog.list(ursa_model::Kind::Dataplane).iter().map(AsRef::as_ref));
    let mut incidents = judge(move || incident::of(&evidence)).await?;
    incidents
        .alarms
        .retain(|incident| incident.alarm.edges.iter().any(|edge| wanted.wants(edge)));
    ok(&incidents)
}

async fn accept(call: RequestContext) -> HandlerResult<BaselineAcceptanceResponse> {
    let (mesh, name) = (call.mesh()?, call.param("name").to_owned());
    let wanted = TrafficQuery {
        mesh: Some(mesh.to_owned()),
        to: Some(
            CalledServicePort {
                name: name.clone(),
                ..CalledServicePort::default()
            }
            .into(),
        ),
        alarms: true,
        accept: true,
        ..TrafficQuery::default()
    };
    let ((windows, mut missing), mut zones) = (ask_traffic(&call, wanted).await?, Vec::new());
    for window in windows {
        let mut accepted = window.findings.iter().flat_map(|findings| &findings.accepted);
        match accepted.any(|one| one.service == name) {
            true => zones.push(window.zone),
            false => missing.push(MissingZone::new(window.zone, "its control plane has not confirmed it")),
        }
    }
    ok(&BaselineAcceptanceResponse { zones, missing })
}

/// Parses the filters and the time window of a traffic request. `window` is the default length of the time window, in seconds.
pub(super) fn query(call: &RequestContext, window: u64) -> Result<TrafficQuery, Error> {
    let text = |name: &str| Some(call.query.first(name).to_owned()).filter(|text| !text.is_empty());
    let window = text("window").map_or(Some(window), |text| seconds(&text));
    let window = window.filter(|seconds| (1..=TrafficQuery::MAX_WINDOW).contains(seconds));
    Ok(TrafficQuery {
        mesh: text("mesh"),
        zone: text("zone"),
        service: text("service"),
        from: text("from"),
        to: text("to").map(|text| callee(text).into()),
        window: window.ok_or_else(|| Error::invalid_field(TITLE, "window", "must be a time from 1s to 7d, such as 5m"))?,
        ..TrafficQuery::default()
    })
}

/// Parses the `to` filter, which is a service's KRI or only its name.
fn callee(text: String) -> CalledServicePort {
    match text.parse::<Kri>().ok().and_then(|kri| Some((kri.kind()?, kri))) {
        Some((kind, kri)) => CalledServicePort {
            kind: kind.name().to_owned(),
            zone: kri.zone,
            namespace: kri.namespace,
            name: kri.name,
            port: kri.section,
        },
        None => CalledServicePort {
            name: text,
            ..CalledServicePort::default()
        },
    }
}

pub(super) fn sort(text: &str) -> Result<TrafficSortOrder, Error> {
    if text.is_empty() {
        return Ok(TrafficSortOrder::default());
    }
    let text: value::StrDeserializer<'_, value::Error> = text.into_deserializer();
    TrafficSortOrder::deserialize(text).map_err(|_| Error::invalid_field(TITLE, "sort", "must be worst, calls or slowest"))
}
