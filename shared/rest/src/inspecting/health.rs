//! Runs the health checks of a control plane: for `GET /_health`, and in a zone for the global control plane. Both get their findings from
//! the same functions, so the global control plane shows what the zone shows.

use std::time::Duration;

use futures::future::{OptionFuture, join, join4};
use ursa_api::applied::ZoneSyncStateList;
use ursa_backend::{ApiBackend, ReadFreshness};
use ursa_diagnosis::{
    CheckFinding, CheckStatus, FindingCode, IncidentEvidence,
    check::{self, HealthReport, NamedCheckResult, ZoneChecks, of_events, plane, production, up_to_date},
    health::{RECENT_STARTS, note_restarts},
    incident, service_calls,
    services::ServiceHealthList,
    suggest::LockAudit,
};
use ursa_model::{
    Timestamp,
    kind::access_role::{AccessVerb, RequestedAction},
};
use ursa_questions::{question, survey::ZoneReplies};
use ursa_state::{ResourceCatalog, events::EventReason};
use ursa_traffic::TrafficQuery;

use super::evidence::{collect, gather, judge};
use crate::base::{Error, HandlerResult, ok};
use crate::reading::{
    in_effect::{Changes, until_run},
    lost, stored,
};
use crate::routing::{ApiRoute, RequestContext};
use crate::{SelfCheckSource, routes};

/// Maximum number of events about objects that are read for each reason.
const MAX_OBJECT_EVENTS: usize = 5000;

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect", query: [MESH]]
        /// Checks of zones, proxies, calls and rollouts, and the worst verdict
        GET "/_health" => get, Reader, query: [MESH, flag("production", "Also check the production checklist; this needs VIEW_CONTROL_PLANE_METADATA")];
        /// The state of each service, with its reason and its calls
        GET "/_health/services" => of_services, Reader;
    }
}

async fn get(call: RequestContext) -> HandlerResult<HealthReport> {
    ok(&report(&call, mesh(&call)).await?)
}

async fn of_services(call: RequestContext) -> HandlerResult<ServiceHealthList> {
    let evidence = gather(&call, mesh(&call), Some(TrafficQuery::default())).await?;
    let services = judge(move || service_calls::of(&evidence, &incident::of(&evidence).alarms));
    ok(&services.await?)
}

fn mesh(call: &RequestContext) -> Option<&str> {
    Some(call.query.first("mesh")).filter(|mesh| !mesh.is_empty())
}

/// Runs the checks of the mesh. `here` is the zone of this control plane.
async fn of_mesh(
    backend: &dyn ApiBackend,
    catalog: &ResourceCatalog,
    here: Option<&str>,
    mesh: Option<&str>,
) -> Result<HealthReport, Error> {
    let mut evidence = health_evidence(backend, catalog, here, mesh, Some(TrafficQuery::default())).await?;
    if let Some(events) = backend.events() {
        let since = Timestamp(evidence.now.0.saturating_sub(RECENT_STARTS));
        let starts = lost::read(&*events, "", EventReason::NodeStarted, since, MAX_OBJECT_EVENTS).await?;
        note_restarts(&mut evidence, &starts);
    }
    judge(move || check::of(&evidence)).await
}

/// Collects the input for the checks of the mesh. `here` is the zone of this control plane. `calls` selects the traffic statistics.
///
/// # Errors
/// The events cannot be read.
pub async fn health_evidence(
    backend: &dyn ApiBackend,
    catalog: &ResourceCatalog,
    here: Option<&str>,
    mesh: Option<&str>,
    calls: Option<TrafficQuery>,
) -> Result<IncidentEvidence, Error> {
    let mut evidence = collect(backend, catalog, here, mesh, calls).await?;
    if let Some(events) = backend.events() {
        for (reason, age) in ursa_diagnosis::OBJECT_EVENTS.into_iter().chain(of_events::REASONS) {
            let since = Timestamp(evidence.now.0.saturating_sub(age));
            let found = lost::read(&*events, "", reason, since, MAX_OBJECT_EVENTS).await?;
            evidence.object_events.extend(found);
        }
    }
    Ok(evidence)
}

/// Runs all checks. A global control plane also asks its zones for their checks.
async fn report(call: &RequestContext, mesh: Option<&str>) -> Result<HealthReport, Error> {
    let (api, for_production) = (call.api(), call.query.flag("production")?);
    if for_production {
        call.require(
            &[RequestedAction::Other(AccessVerb::ViewControlPlaneMetadata)],
            "the settings of the control plane",
        )?;
    }
    let zones = api.backend.respondent().filter(|_| api.site.is_global()).map(async |zones| {
        let mesh = mesh.map(str::to_owned);
        ZoneReplies::<ZoneChecks>::ask(&*zones, question::HealthFindingsQuery { mesh }).await
    });
    let newest = call.catalog.durable.at_global();
    let (report, own, zones, running) = join4(
        of_mesh(&*api.backend, &call.catalog, api.site.zone_name(), mesh),
        OptionFuture::from(api.plane.as_ref().map(|state| state())),
        OptionFuture::from(zones),
        Box::pin(until_run(call, Changes::UpTo(newest), Duration::ZERO)),
    )
    .await;
    let mut report = report?;
    report.extend(check::wide_scopes::checks(&call.catalog, mesh, &|key| call.may_read(key)));
    report.extend(NamedCheckResult::all("configuration", up_to_date::refusing(&running, mesh)));
    let audits = super::audits::all(call, mesh).await?;
    report.extend(NamedCheckResult::all(
        "audit",
        audits.iter().map(LockAudit::finding).collect::<Vec<_>>(),
    ));
    if api.site.is_global() {
        let applied = ZoneSyncStateList {
            revision: newest.revision,
            zones: stored::until_stored(call, newest, Duration::ZERO).await,
            ..ZoneSyncStateList::default()
        };
        report.extend(NamedCheckResult::all("changes", up_to_date::changes(&applied)));
    }
    if let Some(own) = &own {
        report.add_own(plane::of(own, Timestamp::now()));
    }
    if let Some(zones) = &zones {
        report.add_zones(zones);
    }
    if for_production {
        let (catalog, mesh) = (call.catalog.clone(), mesh.map(str::to_owned));
        let mut found: Vec<CheckFinding> = own.iter().flat_map(|own| production::of_plane(own, Timestamp::now())).collect();
        found.extend(judge(move || production::of_meshes(&catalog, mesh.as_deref())).await?);
        report.add_production(found, zones.as_ref());
    }
    Ok(report)
}

/// Runs all checks of a zone, for the global control plane. It works without a quorum and with a full disk, because it must report both.
pub async fn zone_checks(backend: &dyn ApiBackend, state: &SelfCheckSource, zone: &str, mesh: Option<&str>) -> ZoneChecks {
    let checked = async {
        let catalog = backend
            .catalog(ReadFreshness::Stale)
            .await
            .map_err(|why| Error::unavailable(&why))?;
        let mut report = of_mesh(backend, &catalog, Some(zone), mesh).await?;
        report.extend(check::wide_scopes::checks(&catalog, mesh, &|key| {
            !key.kind().descriptor().admin_only
        }));
        Ok::<_, Error>(report)
    };
    let (report, own) = join(checked, state()).await;
    let mut checks = ZoneChecks {
        zone: zone.to_owned(),
        of_mesh: Vec::new(),
        own: plane::of(&own, Timestamp::now()),
        production: production::of_plane(&own, Timestamp::now()),
        held: own.held.as_ref().filter(|held| held.count > 0).map(plane::held_titles),
    };
    match report {
        Ok(report) => checks.of_mesh = report.checks,
        Err(error) => {
            let message = format!("The proxies and policies could not be checked: {}", error.title());
            let unknown = CheckFinding::new(CheckStatus::Unknown, message, "The log of the zone control plane says why");
            checks
                .own
                .extend(NamedCheckResult::all("mesh", vec![unknown.code(FindingCode::ZoneChecks)]));
        }
    }
    checks
}
