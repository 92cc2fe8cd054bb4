//! `GET /meshes/{mesh}/_why/{caller}/{service}`: explains whether a call from a proxy to a service works, or at which step it fails
//! ([`ursa_diagnosis::why`]). Every user may request it. The response includes the traffic of the last minute. It also includes Envoy's
//! counters if the user may see proxy statistics. `statistics=false` omits both.

use std::time::Duration;

use futures::future::{OptionFuture, join, join3};
use http::StatusCode;
use ursa_backend::Backend;
use ursa_diagnosis::call_results;
use ursa_diagnosis::why::{
    self, CallEndpoints, CallQuery, CalledEnd, Explanation, Finding, ZoneReports,
    counters::{Answered, Reading, refusals},
};
use ursa_model::{
    Kind, Resource, Timestamp,
    kind::access_role::{Access, Action},
    on_demand::Loaded,
};
use ursa_questions::question::Question;
use ursa_runtime::lease::Deadline;
use ursa_traffic::{Counts, Query};

use super::{Answer, health, held, traffic};
use crate::{
    call::{Call, json},
    error::Error,
    in_effect::{self, Changes},
};

/// The pauses between the readings of a called proxy's counters. Their growth shows what goes wrong now.
const PAUSES: [Duration; 3] = [Duration::from_millis(250), Duration::from_millis(500), Duration::from_secs(1)];

pub(super) async fn get(call: Call) -> Answer {
    let mut explanation = explain(&call, ZoneReports::default()).await?;
    let Some(first) = explanation.ends.as_ref().filter(|_| call.query.first("statistics") != "false") else {
        return answer(&call, explanation).await;
    };
    let mesh = first.edge.mesh.clone();
    let minute = Query {
        mesh: Some(mesh.clone()),
        from: Some(first.edge.from.workload.clone()),
        ..Query::default()
    };
    let latest = Query {
        window: call_results::LATEST,
        ..minute.clone()
    };
    let all_changes = Changes::UpTo(call.catalog.durable.at_global());
    let (evidence, latest, proxies) = join3(
        health::gather(&call, Some(&mesh), Some(minute)),
        traffic::asked(&call, latest),
        Box::pin(in_effect::until_run(&call, all_changes, Duration::ZERO)),
    )
    .await;
    // The request for the newest calls fails only at a control plane without proxies, which has no calls.
    let (evidence, (latest, _)) = (evidence?, latest.unwrap_or_default());
    let reports = ZoneReports::of(&evidence, &proxies.zones);
    if reports != ZoneReports::default() {
        explanation = explain(&call, reports).await?;
    }
    if let Some(ends) = explanation.ends.clone() {
        if let Some(loaded) = loaded(&call, &ends.caller).await {
            why::add_loading(&mut explanation.steps, &ends, &loaded);
        }
        let minute = call_results::counted(&ends, &evidence.calls);
        if minute.failed() + minute.refused() > 0 {
            explanation.steps.extend(counted(&call, &ends, &minute).await);
        }
        let findings = health::judge(move || call_results::findings(&ends, &evidence, &latest));
        explanation.steps.extend(findings.await?);
    }
    answer(&call, explanation).await
}

async fn answer(call: &Call, explanation: Explanation) -> Answer {
    Ok(json(StatusCode::OK, &held::explain(call, explanation).await?.answer()))
}

async fn explain(call: &Call, reports: ZoneReports) -> Result<Explanation, Error> {
    let (catalog, here) = (call.catalog.clone(), call.api().site.zone_name().map(str::to_owned));
    let [mesh, caller, service] = [call.mesh()?, call.param("caller"), call.param("service")].map(str::to_owned);
    let explanation = health::judge(move || {
        why::explain(&CallQuery {
            catalog: &catalog,
            mesh: &mesh,
            here: here.as_deref(),
            caller: &caller,
            service: &service,
            reports: &reports,
            now: Timestamp::now(),
        })
    });
    explanation.await
}

/// Asks the proxy's zone which services the proxy has loaded on demand. Returns `None` if the proxy has all services, or if the zone does
/// not provide this information.
async fn loaded(call: &Call, proxy: &Resource) -> Option<Loaded> {
    proxy.spec.value().pointer("/networking/transparentProxying")?;
    let answer = call.api().backend.respondent()?.ask(proxy, Question::Destinations).await.ok()?;
    serde_json::from_slice(&answer).ok().filter(|loaded: &Loaded| loaded.on_demand)
}

async fn counted(call: &Call, ends: &CallEndpoints, minute: &Counts) -> Vec<Finding> {
    let of_caller = async {
        may_see_statistics(call, &ends.caller)?;
        statistics(&*call.api().backend, &ends.caller).await
    };
    let of_called = OptionFuture::from(ends.called.as_ref().map(async |called| {
        may_see_statistics(call, &called.proxy)?;
        growth(&*call.api().backend, called, Reading::has_refusals).await
    }));
    let (caller, called) = join(of_caller, of_called).await;
    refusals(ends, minute, &caller, called.as_ref())
}

/// Returns by how much a called proxy's counters grow. Reads them until `is_found` accepts the growth, or until the [`PAUSES`] are over. Does
/// not wait if `is_found` rejects even the totals.
pub(super) async fn growth(backend: &dyn Backend, called: &CalledEnd, is_found: fn(&Reading, &str) -> bool) -> Answered {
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
    Ok(Reading::default())
}

fn may_see_statistics(call: &Call, proxy: &Resource) -> Result<(), String> {
    let allows = |access| {
        call.roles().allow(&Action::Resource {
            access,
            kind: Kind::Dataplane,
            mesh: proxy.mesh(),
            name: proxy.name(),
            specs: &[],
        })
    };
    let is_admin = call.api().access.is_admin(&call.caller.user);
    if !is_admin && !allows(Access::ViewStats) && !allows(Access::ViewConfigDump) {
        return Err("you may not see its statistics (access VIEW_STATS)".to_owned());
    }
    Ok(())
}

async fn statistics(backend: &dyn Backend, proxy: &Resource) -> Answered {
    let Some(respondent) = backend.respondent() else {
        return Err("this control plane cannot ask proxies".to_owned());
    };
    let question = Question::Stats {
        json: true,
        used_only: true,
    };
    let answer = respondent.ask(proxy, question).await;
    Reading::parse(&answer.map_err(|why| why.to_string())?)
}
