//! `GET /meshes/{mesh}/_why/{caller}/{service}`: explains whether a call from a proxy to a service works, or at which step it fails
//! ([`ursa_diagnosis::why`]). Every user may request it. The response includes the traffic of the last minute. It also includes Envoy's
//! counters if the user may see proxy statistics. `statistics=false` omits both.

use futures::future::{OptionFuture, join};
use http::StatusCode;
use ursa_model::{
    Kind, Resource, Timestamp,
    kind::access_role::{Access, Action},
    on_demand::Loaded,
};
use ursa_state::question::Question;
use ursa_traffic::Query;

use super::{Answer, health};
use crate::call::{Call, json};
use ursa_diagnosis::why::{
    self, CallEndpoints, CallQuery, Finding, calls,
    counters::{Answered, refusals},
};

pub(super) async fn get(call: Call) -> Answer {
    let mut explanation = why::explain(&CallQuery {
        catalog: &call.catalog,
        mesh: call.mesh()?,
        here: call.api().site.zone_name(),
        caller: call.param("caller"),
        service: call.param("service"),
        now: Timestamp::now(),
    });
    if let Some(ends) = explanation.ends.take().filter(|_| call.query.first("statistics") != "false") {
        let calls = Query {
            from: Some(ends.edge.from.workload.clone()),
            to: Some(ends.edge.to.clone().into()),
            ..Query::default()
        };
        if let Some(loaded) = loaded(&call, &ends.caller).await {
            why::add_loading(&mut explanation.steps, &ends, &loaded);
        }
        let evidence = health::gather(&call, Some(&ends.edge.mesh), Some(calls)).await?;
        // Skip Envoy's counters if the last minute's calls all succeeded. The counters are totals since Envoy started, so they would show only old failures.
        if calls::last_minute(&ends, &evidence).is_none_or(|minute| minute.failed + minute.refused > 0) {
            explanation.steps.extend(counted(&call, &ends).await);
        }
        explanation
            .steps
            .extend(health::judge(move || calls::findings(&ends, &evidence)).await?);
    }
    Ok(json(StatusCode::OK, &explanation.answer()))
}

/// Asks the proxy's zone which services the proxy has loaded on demand. Returns `None` if the proxy has all services, or if the zone does
/// not provide this information.
async fn loaded(call: &Call, proxy: &Resource) -> Option<Loaded> {
    proxy.spec.value().pointer("/networking/transparentProxying")?;
    let answer = call.api().backend.respondent()?.ask(proxy, Question::Destinations).await.ok()?;
    serde_json::from_slice(&answer).ok().filter(|loaded: &Loaded| loaded.on_demand)
}

async fn counted(call: &Call, ends: &CallEndpoints) -> Vec<Finding> {
    let called: OptionFuture<_> = ends.called.as_ref().map(|called| statistics(call, &called.proxy)).into();
    let (caller, called) = join(statistics(call, &ends.caller), called).await;
    refusals(ends, &caller, called.as_ref())
}

async fn statistics(call: &Call, proxy: &Resource) -> Answered {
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
    let Some(respondent) = call.api().backend.respondent() else {
        return Err("this control plane cannot ask proxies".to_owned());
    };
    let question = Question::Stats {
        json: true,
        used_only: true,
    };
    let answer = respondent.ask(proxy, question).await;
    answer.map(Into::into).map_err(|why| why.to_string())
}
