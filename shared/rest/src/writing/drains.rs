//! Drains and undrains zones, at the global control plane. These requests also resume a paused drain or undrain.

use std::sync::Arc;

use serde::Serialize;
use ursa_model::{Kind, Resource, ResourceKey, Timestamp};
use ursa_rollout::drain::{self, DrainDirection, DrainPlan, DrainRequest, DrainStartError, DrainStatus, ZoneDrain};
use ursa_state::{
    ApplyOutcome, ResourceCatalog, WriteOp, WritePrecondition,
    records::{self, InternalRecordKind},
};

use super::held;
use super::write::{NO_VERSION, Write, commit_with};
use crate::base::{Error, HandlerResult, ok};
use crate::routing::{ApiRoute, RequestContext, TypedBody};
use crate::{reading::wait, routes};

const START: &str = "Could not change the zone's drain";

pub(super) fn routes() -> Vec<ApiRoute> {
    let may_change = "The role must allow changing the Zone.";
    routes! { [tag: "Changes", global_only: true]
        /// The newest drain of each zone that has had one
        GET "/zones/_drains" => list, Reader;
        /// The state of a zone's drain, with its report
        GET "/zones/{name}/_drain" => status, Reader, query: [text("wait", "Has no effect"), text("waitForProxies", "Has no effect")];
        /// Move a zone's calls to other zones in steps, and move them back if they get worse
        POST "/zones/{name}/_drain" => (DrainDirection::Drain, change), AnyRole("drains"), condition: may_change, query: [WAIT, WAIT_FOR_PROXIES],
            example: r#"{"dryRun": true, "bake": "1m", "extraLatency": "200ms", "ignore": [], "for": "10m", "now": false, "force": false}"#;
        /// Bring a drained zone's calls back in steps
        POST "/zones/{name}/_undrain" => (DrainDirection::Undrain, change), AnyRole("drains"), condition: may_change, query: [WAIT, WAIT_FOR_PROXIES],
            example: r#"{"bake": "1m", "now": false, "force": false}"#;
    }
}

fn zone(call: &RequestContext) -> Result<Arc<Resource>, Error> {
    let key = ResourceKey::new(Kind::Zone, "", call.param("name")).ok();
    let stored = key.and_then(|key| call.catalog.get(&key).cloned());
    stored.ok_or(Error::not_found("Could not find the zone"))
}

#[derive(Serialize, schemars::JsonSchema)]
struct Drains {
    items: Vec<DrainStatus>,
}

async fn list(call: RequestContext) -> HandlerResult<Drains> {
    let items: Vec<DrainStatus> = ZoneDrain::all(&call.catalog.durable)
        .map(|drain| DrainStatus::of(&drain.zone, &call.catalog))
        .collect();
    ok(&Drains { items })
}

async fn status(call: RequestContext) -> HandlerResult<DrainStatus> {
    let mut status = DrainStatus::of(zone(&call)?.name(), &call.catalog);
    if let Some(lost) = held::lost_drain(&call, &status.zone)
        .await
        .filter(|lost| !lost.followers.is_empty())
    {
        status.record.message = format!(
            "this control plane has no drain of it, but zones {} still follow one: `ursactl zone undrain {}` ends it",
            ursa_diagnosis::listed(&lost.followers),
            status.zone
        );
    }
    ok(&status)
}

fn refused(refusal: DrainStartError) -> Error {
    match refusal {
        DrainStartError::Invalid(found) => Error::invalid(START, found),
        DrainStartError::Conflict(why) => Error::conflict(why),
    }
}

async fn change(goal: DrainDirection, call: RequestContext, body: TypedBody<DrainRequest>) -> HandlerResult<drain::DrainResult> {
    let stored = zone(&call)?;
    call.require_change(&stored.key, Some(&stored.spec.to_value()))?;
    let hint = ", such as {\"bake\": \"1m\"}";
    let (request, id) = body.write_request(&call, Some(DrainRequest::default()), hint).await?;
    request.validate(goal).map_err(refused)?;
    // If zones still follow a drain that this control plane lacks, continue from their step. Storing any record replaces that drain.
    let (zone, mut catalog) = (stored.name(), call.catalog.clone());
    let lost = held::lost_drain(&call, zone).await.map(|lost| lost.record);
    if let Some(op) = lost.as_ref().and_then(|record| record.put(zone, &catalog.durable)) {
        (catalog.durable, _) = catalog.durable.preview(vec![op]).map_err(|(_, why)| Error::conflict(why))?;
    }
    let catalog = &catalog;
    let (plan, next) = match goal {
        DrainDirection::Drain => {
            let plan = DrainPlan::of(zone, catalog, call.api().backend.respondent().as_deref()).await;
            let next = request.drain(zone, &plan, catalog, Timestamp::now());
            (Some(plan), next)
        }
        DrainDirection::Undrain => (None, request.undrain(zone, catalog, Timestamp::now())),
    };
    let success = |catalog: &ResourceCatalog, warnings| {
        let (plan, status) = (plan.clone(), DrainStatus::of(zone, catalog));
        ok(&drain::DrainResult { plan, status, warnings })
    };
    if request.dry_run {
        return success(catalog, Vec::new());
    }
    if call.api().read_only {
        return Err(Error::read_only("this control plane takes no writes by its API"));
    }
    let (op, conflict) = match next.map(|next| next.or(lost)) {
        Ok(None) => return success(catalog, Vec::new()),
        Ok(Some(record)) => (record.put(zone, &call.catalog.durable), None),
        // An earlier attempt of this request may have caused the conflict. So propose an operation whose precondition always fails. If the
        // store knows the request id, it returns the earlier attempt's result. Otherwise it rejects the operation.
        Err(DrainStartError::Conflict(why)) if id.chosen => {
            let expect = WritePrecondition::Version(NO_VERSION);
            let key = records::key(&InternalRecordKind::Drain.named(zone));
            (key.map(|key| WriteOp::Delete { key, expect }), Some(why))
        }
        Err(refusal) => return Err(refused(refusal)),
    };
    let ops = vec![op.ok_or_else(|| Error::internal(START))?];
    let write = Write::new(format!("the drain of zone {zone}"), ops, Vec::new(), id, wait::asked(&call)?);
    let answer = |applied: &ApplyOutcome, after: Option<&ResourceCatalog>, warnings| match applied.rejected {
        None => success(after.unwrap_or(catalog), warnings),
        Some(_) => {
            let why = conflict.as_deref().unwrap_or("the drain has just taken a step: try again");
            Err(Error::conflict(why))
        }
    };
    commit_with(&call, write, answer).await
}
