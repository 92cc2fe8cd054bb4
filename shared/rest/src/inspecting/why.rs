//! Explains whether a call from a proxy to a service works, or at which step it fails ([`ursa_diagnosis::why`]).

use std::time::Duration;

use futures::future::{OptionFuture, join, join3};
use ursa_diagnosis::{
    Assessment, LostProxy, call_results,
    why::{
        self, CallDiagnosisInput, CallExplanation, CallFinding, CallProxyPair, ZoneDiagnosisFacts,
        counters::{EnvoyCounters, refusals},
        pair::{CallerServicePair, CallerServicePermissions},
    },
};
use ursa_model::{
    Kind, Resource, Timestamp,
    kind::access_role::{AccessVerb, RequestedAction},
    on_demand::LoadedServices,
};
use ursa_questions::question::{self, DiagnosticReply, PendingDeletionAction};
use ursa_traffic::{CallCounts, TrafficQuery};

use super::evidence::{ask_traffic, gather, growth, judge, statistics};
use crate::base::{Error, HandlerResult, ok};
use crate::reading::{
    in_effect::{self, Changes},
    lost,
};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

const NOT_RUNNING: &str = "Accept a caller that has no proxy now";
const ACCOUNT: &str = "With `notRunning`: the ServiceAccount of the caller, which is then a workload";
const LIFT: &str = "Name the stored policies of the denial, and make none";

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect"]
        /// Whether a call works, and if not, at which step it fails and what to do
        GET "/meshes/{mesh}/_why/{caller}/{service}" => get, Reader, condition: "Envoy's counters need the access VIEW_STATS.",
            query: [flag("statistics", "`false`: omit the calls of the last minute, and Envoy's counters")];
        /// The policies that would allow or deny the calls of one caller to one service
        GET "/meshes/{mesh}/_permission/{caller}/{service}" => permission, Reader,
            query: [flag("deny", "Deny the calls"), flag("notRunning", NOT_RUNNING), text("account", ACCOUNT), flag("lift", LIFT),
                text("path", "For the caller `outside`: open only GET requests for this path")];
        /// The policy that would deny all calls of one caller
        GET "/meshes/{mesh}/_permission/{caller}" => denial, Reader,
            query: [flag("notRunning", NOT_RUNNING), text("account", ACCOUNT), flag("lift", LIFT)];
    }
}

async fn permission(call: RequestContext) -> HandlerResult<CallerServicePermissions> {
    let denies = call.query.flag("deny")?;
    decide(&call, call.param("service"), denies).await
}

async fn denial(call: RequestContext) -> HandlerResult<CallerServicePermissions> {
    decide(&call, "", true).await
}

async fn decide(call: &RequestContext, service: &str, denies: bool) -> HandlerResult<CallerServicePermissions> {
    let lifts = call.query.flag("lift")?;
    let pair = CallerServicePair {
        caller: call.param("caller").to_owned(),
        service: service.to_owned(),
        denies: denies || lifts,
        lifts,
        not_running: call.query.flag("notRunning")?,
        account: call.query.first("account").to_owned(),
        path: call.query.first("path").to_owned(),
    };
    let (catalog, mesh, here) = (
        call.catalog.clone(),
        call.mesh()?.to_owned(),
        call.api().site.zone_name().map(str::to_owned),
    );
    let lost = lost_callers(call, &mesh).await;
    let found = judge(move || {
        let state = why::MeshDiagnosisState::new(&catalog, &mesh, here.as_deref(), Timestamp::now()).with_lost(&lost);
        ursa_diagnosis::suggest::for_pair(&pair, &state)
    });
    ok(&found.await?.map_err(Error::bad_request)?)
}

/// Returns the lost proxies. If the events cannot be read, a lost caller is refused as unknown, and every other caller still works.
async fn lost_callers(call: &RequestContext, mesh: &str) -> Vec<LostProxy> {
    lost::find(&*call.api().backend, &call.catalog, mesh).await.unwrap_or_default()
}

async fn get(call: RequestContext) -> HandlerResult<why::ExplanationBody> {
    let has_statistics = call.query.first("statistics").is_empty() || call.query.flag("statistics")?;
    let mut explanation = explain(&call, ZoneDiagnosisFacts::default()).await?;
    let Some(first) = explanation.ends.as_ref().filter(|_| has_statistics) else {
        return ok(&with_zone_copies(&call, explanation).await?.answer());
    };
    let mesh = first.edge.mesh.clone();
    let minute = TrafficQuery {
        mesh: Some(mesh.clone()),
        from: Some(first.edge.from.workload.clone()),
        ..TrafficQuery::default()
    };
    let latest = TrafficQuery {
        window: call_results::LATEST_SECONDS,
        ..minute.clone()
    };
    let all_changes = Changes::UpTo(call.catalog.durable.at_global());
    let (evidence, latest, proxies) = join3(
        gather(&call, Some(&mesh), Some(minute)),
        ask_traffic(&call, latest),
        Box::pin(in_effect::until_run(&call, all_changes, Duration::ZERO)),
    )
    .await;
    // The request for the newest calls fails only at a control plane without proxies, which has no calls.
    let (evidence, (latest, _)) = (evidence?, latest.unwrap_or_default());
    let reports = ZoneDiagnosisFacts::of(&evidence, &proxies.zones);
    if reports != ZoneDiagnosisFacts::default() {
        explanation = explain(&call, reports).await?;
    }
    if let Some(ends) = explanation.ends.clone() {
        if let Some(loaded) = loaded(&call, &ends.caller).await {
            why::add_loading(&mut explanation.steps, &ends, &loaded);
        }
        let minute = call_results::counted(&ends, &evidence.calls);
        explanation.apply_call_evidence(&Assessment::of_calls(&call_results::counted(&ends, &latest)));
        if minute.failed() + minute.refused() > 0 && !ends.edge.to.is_host() {
            explanation.steps.extend(counted(&call, &ends, &minute).await);
        }
        let findings = judge(move || call_results::findings(&ends, &evidence, &latest));
        explanation.steps.extend(findings.await?);
    }
    ok(&with_zone_copies(&call, explanation).await?.answer())
}

/// Adds to the explanation of a call whether the zones on its path have the resources of the global control plane.
async fn with_zone_copies(call: &RequestContext, mut explanation: CallExplanation) -> Result<CallExplanation, Error> {
    let zones = explanation.ends.as_ref().map(|ends| why::zones_on_path(&call.catalog, ends));
    // After a restore, the caller or the service may be unknown only because the backup lacks it. Then any zone may hold it.
    let is_restored = call.catalog.durable.origin().is_some();
    if !call.api().site.is_global() || zones.as_ref().map_or(!is_restored, Vec::is_empty) {
        return Ok(explanation);
    }
    let (zones, action) = (zones.unwrap_or_default(), PendingDeletionAction::List);
    let held = call
        .survey::<ursa_api::deletions::ZonePendingDeletions>(question::PendingDeletionsQuery { zones, action })
        .await;
    let (catalog, mesh) = (call.catalog.clone(), call.mesh()?.to_owned());
    let added = judge(move || {
        why::add_zone_copies(&mut explanation.steps, &catalog, &mesh, &held, Timestamp::now());
        explanation
    });
    added.await
}

async fn explain(call: &RequestContext, reports: ZoneDiagnosisFacts) -> Result<CallExplanation, Error> {
    let (catalog, here) = (call.catalog.clone(), call.api().site.zone_name().map(str::to_owned));
    let [mesh, caller, service] = [call.mesh()?, call.param("caller"), call.param("service")].map(str::to_owned);
    let lost = lost_callers(call, &mesh).await;
    let explanation = judge(move || {
        why::explain(&CallDiagnosisInput {
            catalog: &catalog,
            mesh: &mesh,
            here: here.as_deref(),
            caller: &caller,
            service: &service,
            reports: &reports,
            lost: &lost,
            now: Timestamp::now(),
        })
    });
    explanation.await
}

/// Asks the proxy's zone which services the proxy has loaded on demand. Returns `None` if the proxy has all services, or if the zone does
/// not provide this information.
async fn loaded(call: &RequestContext, proxy: &Resource) -> Option<LoadedServices> {
    proxy.spec.value().pointer("/networking/transparentProxying")?;
    let question = LoadedServices::QUESTION(question::LoadedServicesQuery {});
    let answer = call.api().backend.respondent()?.ask(proxy, question).await;
    LoadedServices::from_reply(answer).ok().filter(|loaded| loaded.on_demand)
}

async fn counted(call: &RequestContext, ends: &CallProxyPair, minute: &CallCounts) -> Vec<CallFinding> {
    let of_caller = async {
        if ends.edge.from.is_outside() {
            return Ok(EnvoyCounters::default());
        }
        may_see_statistics(call, &ends.caller)?;
        statistics(&*call.api().backend, &ends.caller).await
    };
    let of_called = OptionFuture::from(ends.called.as_ref().map(async |called| {
        may_see_statistics(call, &called.proxy)?;
        growth(&*call.api().backend, called, EnvoyCounters::has_refusals).await
    }));
    let (caller, called) = join(of_caller, of_called).await;
    refusals(ends, minute, &caller, called.as_ref())
}

fn may_see_statistics(call: &RequestContext, proxy: &Resource) -> Result<(), String> {
    let allows = |access| {
        call.roles().allow(&RequestedAction::Resource {
            access,
            kind: Kind::Dataplane,
            mesh: proxy.mesh(),
            name: proxy.name(),
            specs: &[],
        })
    };
    let is_admin = call.is_admin();
    if !is_admin && !allows(AccessVerb::ViewStats) && !allows(AccessVerb::ViewConfigDump) {
        return Err("you may not see its statistics (access VIEW_STATS)".to_owned());
    }
    Ok(())
}
