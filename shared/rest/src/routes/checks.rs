//! Runs the health checks of a control plane: for `GET /_health`, and in a zone for the global control plane. Both get their findings from
//! the same functions, so the global control plane shows what the zone shows.

use std::sync::Arc;

use futures::future::{OptionFuture, join, join3};
use ursa_backend::{Backend, BoxFuture, Freshness};
use ursa_diagnosis::{
    Finding, Verdict,
    check::{
        self, Check, Report, ZoneChecks,
        plane::{self, PlaneState},
    },
};
use ursa_model::Timestamp;
use ursa_questions::{question::Question, survey::Survey};
use ursa_state::Catalog;
use ursa_traffic::Query;

use super::{health, lost};
use crate::{call::Call, error::Error};

/// Maximum number of events about objects that are read for each reason.
const MAX_OBJECT_EVENTS: usize = 5000;

/// A function that returns what the control plane knows about itself.
pub type PlaneSource = Arc<dyn Fn() -> BoxFuture<'static, PlaneState> + Send + Sync>;

/// Runs the checks of the mesh. `here` is the zone of this control plane.
async fn of_mesh(backend: &dyn Backend, catalog: &Catalog, here: Option<&str>, mesh: Option<&str>) -> Result<Report, Error> {
    let mut evidence = health::collect(backend, catalog, here, mesh, Some(Query::default())).await?;
    if let Some(events) = backend.events() {
        for (reason, age) in ursa_diagnosis::OBJECT_EVENTS {
            let since = Timestamp(evidence.now.0.saturating_sub(age));
            let found = lost::read(&*events, "", reason, since, MAX_OBJECT_EVENTS).await?;
            evidence.object_events.extend(found);
        }
    }
    health::judge(move || check::of(&evidence)).await
}

/// Runs all checks. A global control plane also asks its zones for their checks.
pub(super) async fn report(call: &Call, mesh: Option<&str>) -> Result<Report, Error> {
    let api = call.api();
    let zones = api.backend.respondent().filter(|_| api.site.is_global()).map(async |zones| {
        let mesh = mesh.map(str::to_owned);
        Survey::<ZoneChecks>::ask(&*zones, Question::Checks { mesh }).await
    });
    let (report, own, zones) = join3(
        of_mesh(&*api.backend, &call.catalog, api.site.zone_name(), mesh),
        OptionFuture::from(api.plane.as_ref().map(|state| state())),
        OptionFuture::from(zones),
    )
    .await;
    let mut report = report?;
    if let Some(own) = own {
        report.add_own(plane::of(&own, Timestamp::now()));
    }
    if let Some(zones) = zones {
        report.add_zones(&zones);
    }
    Ok(report)
}

/// Runs all checks of a zone, for the global control plane. It works without a quorum and with a full disk, because it must report both.
pub async fn zone_checks(backend: &dyn Backend, state: &PlaneSource, zone: &str, mesh: Option<&str>) -> ZoneChecks {
    let checked = async {
        let catalog = backend.catalog(Freshness::Stale).await.map_err(|why| Error::unavailable(&why))?;
        of_mesh(backend, &catalog, Some(zone), mesh).await
    };
    let (report, own) = join(checked, state()).await;
    let mut checks = ZoneChecks {
        zone: zone.to_owned(),
        of_mesh: Vec::new(),
        own: plane::of(&own, Timestamp::now()),
        held: own.held.as_ref().filter(|held| held.count > 0).map(plane::held_titles),
    };
    match report {
        Ok(report) => checks.of_mesh = report.checks,
        Err(error) => {
            let message = format!("The proxies and policies could not be checked: {}", error.title());
            let unknown = Finding::new(Verdict::Unknown, message, "The log of the zone control plane says why");
            checks.own.extend(Check::all("mesh", vec![unknown]));
        }
    }
    checks
}
