//! `GET /traffic`: call rates, results and latency between workloads and services. The time window is the last minute by default, and at
//! most a week.
//!
//! The filters `mesh`, `zone` and `service` match either side of a call. `from` is a workload, and `to` is a service's name or KRI. `sort`
//! is `worst`, `calls` or `slowest`. `size` limits the number of services and of edges (pairs of caller and service). A global control
//! plane asks its zones for the data. The response field `missing` names the zones that did not respond.
//!
//! `GET /traffic/history`: the total traffic that matches the filters, for each interval of length `step` in the time window.
//!
//! `GET /traffic/alarms`: the services whose incoming calls have degraded, each with the most likely cause.

use futures::future::join_all;
use http::StatusCode;
use serde::Deserialize;
use serde::de::{IntoDeserializer, value};
use ursa_backend::Backend;
use ursa_diagnosis::{Evidence, incident, why::counters::Reading};
use ursa_model::{Kri, Timestamp, duration::GoDuration};
use ursa_traffic::{
    Callee, Query, TrafficSummary, Window,
    history::Tier,
    picture::{ListOptions, Missing, Sort},
    timeline::{self, History, Step},
};

use super::{Answer, health, why};
use crate::{
    call::{Call, json},
    error::Error,
};

const TITLE: &str = "Could not read the traffic";

pub(super) async fn get(call: Call) -> Answer {
    let wanted = query(&call, Query::default().window)?;
    let options = ListOptions {
        sort: sort(call.query.first("sort"))?,
        size: call.query.size()?,
    };
    let (windows, missing) = asked(&call, wanted).await?;
    Ok(json(StatusCode::OK, &TrafficSummary::of(&windows, missing, options)))
}

pub(super) async fn history(call: Call) -> Answer {
    let mut wanted = query(&call, Tier::Hours.length())?;
    let (window, step) = (wanted.window, step(call.query.first("step"), wanted.window)?);
    wanted.step = Some(step);
    let now = Timestamp::now().0 / 1000;
    let (windows, missing) = asked(&call, wanted).await?;
    let steps = timeline::of(&windows, now, window, step).into_iter().map(|(begin, figures)| Step {
        at: Timestamp(begin.saturating_mul(1000)).rfc3339(),
        figures,
    });
    let steps = steps.collect();
    Ok(json(StatusCode::OK, &History { step, steps, missing }))
}

/// Parses the `step` parameter of `/traffic/history`, which is the interval between data points, into seconds. The default depends on the
/// length of the time window, and gives at most 170 data points.
fn step(text: &str, window: u64) -> Result<u64, Error> {
    let (minute, hour) = (Tier::Minutes.length(), Tier::Hours.length());
    let step = match text {
        "" if window > Tier::Minutes.kept() => hour,
        "" if window > 2 * hour => 10 * minute,
        "" => minute,
        text => seconds(text).unwrap_or(0),
    };
    let wrong = match step {
        _ if !(minute..=Query::MAX_WINDOW).contains(&step) || !step.is_multiple_of(minute) => {
            "must be whole minutes, such as 1m, 10m or 1h"
        }
        _ if window > Tier::Minutes.kept() && !step.is_multiple_of(hour) => "must be whole hours: minutes are kept for 24h",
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

pub(super) async fn alarms(call: Call) -> Answer {
    let wanted = query(&call, Query::default().window)?;
    call.api().backend.respondent().ok_or_else(no_proxies)?;
    // Gather the evidence for the whole mesh, and filter the alarms afterwards. The cause of an alarm may be in traffic that the filter
    // excludes.
    let evidence = health::gather(&call, wanted.mesh.as_deref(), None).await?;
    let mut incidents = health::judge(move || incident::of(&evidence)).await?;
    incidents
        .alarms
        .retain(|incident| incident.alarm.edges.iter().any(|edge| wanted.wants(edge)));
    Ok(json(StatusCode::OK, &incidents))
}

/// Returns the authorization services that give no decisions right now. Asks proxies only if an alarm's calls suggest such a failure.
pub(super) async fn unanswering_authorizers(backend: &dyn Backend, evidence: &Evidence) -> Result<Vec<Kri>, Error> {
    if evidence
        .findings
        .iter()
        .flat_map(|zone| &zone.findings)
        .all(|zone| zone.edges.is_empty())
    {
        return Ok(Vec::new());
    }
    let evidence = evidence.clone();
    let probes = health::judge(move || incident::authorization_probes(&evidence)).await?;
    let has_errors = |counters: &Reading, inbound: &str| counters.authorization_errors(inbound) > 0;
    let answers = join_all(probes.iter().map(|called| why::growth(backend, called, has_errors))).await;
    let failing = probes.into_iter().zip(answers);
    let failing = failing.filter(|(called, growth)| growth.as_ref().is_ok_and(|growth| has_errors(growth, &called.inbound)));
    Ok(failing.flat_map(|(called, _)| called.authorizers).collect())
}

fn no_proxies() -> Error {
    Error::no_kind("this control plane has no proxies to ask".to_owned())
}

/// Asks the zones for their traffic statistics. Returns the statistics of each zone that responded, and a list of the zones that did not.
pub(super) async fn asked(call: &Call, wanted: Query) -> Result<(Vec<Window>, Vec<Missing>), Error> {
    asked_at(&*call.api().backend, wanted).await
}

/// Like [`asked`], but without a request.
pub(super) async fn asked_at(backend: &dyn Backend, wanted: Query) -> Result<(Vec<Window>, Vec<Missing>), Error> {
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

/// Parses the filters and the time window of a traffic request. `window` is the default length of the time window, in seconds.
pub(super) fn query(call: &Call, window: u64) -> Result<Query, Error> {
    let text = |name: &str| Some(call.query.first(name).to_owned()).filter(|text| !text.is_empty());
    let window = text("window").map_or(Some(window), |text| seconds(&text));
    let window = window.filter(|seconds| (1..=Query::MAX_WINDOW).contains(seconds));
    Ok(Query {
        mesh: text("mesh"),
        zone: text("zone"),
        service: text("service"),
        from: text("from"),
        to: text("to").map(|text| callee(text).into()),
        window: window.ok_or_else(|| Error::invalid_field(TITLE, "window", "must be a time from 1s to 7d, such as 5m"))?,
        ..Query::default()
    })
}

/// Parses the `to` filter, which is a service's KRI or only its name.
fn callee(text: String) -> Callee {
    match text.parse::<Kri>().ok().and_then(|kri| Some((kri.kind()?, kri))) {
        Some((kind, kri)) => Callee {
            kind: kind.name().to_owned(),
            zone: kri.zone,
            namespace: kri.namespace,
            name: kri.name,
            port: kri.section,
        },
        None => Callee {
            name: text,
            ..Callee::default()
        },
    }
}

fn sort(text: &str) -> Result<Sort, Error> {
    if text.is_empty() {
        return Ok(Sort::default());
    }
    let text: value::StrDeserializer<'_, value::Error> = text.into_deserializer();
    Sort::deserialize(text).map_err(|_| Error::invalid_field(TITLE, "sort", "must be worst, calls or slowest"))
}
