//! Drains and undrains zones, at the global control plane.
//!
//! - `POST /zones/{name}/_drain` and `_undrain`, with a [`Request`]. These requests also resume a paused drain or undrain.
//! - `GET /zones/{name}/_drain`: the state of the zone's newest drain, with its report. `GET /zones/_drains` lists them.
//!
//! Whoever may change the Zone may drain it.

use std::sync::Arc;

use axum::{
    body::Body,
    response::IntoResponse,
    routing::{get, post},
};
use http::StatusCode;
use serde_json::json;
use ursa_model::{Kind, Resource, ResourceKey, Timestamp};
use ursa_rollout::drain::{self, Drain, Goal, Plan, Refusal, Request, Status};
use ursa_state::{Applied, Catalog, Expect, Op};

use super::{Answer, Routes, held};
use crate::{
    body,
    call::{Call, json},
    error::Error,
    wait,
    write::{NO_VERSION, Write, WriteId, commit_with, now_ns},
};

const START: &str = "Could not change the zone's drain";

pub(super) fn routes(router: Routes) -> Routes {
    let drain = async |call, body| change(call, body, Goal::Drain).await;
    let undrain = async |call, body| change(call, body, Goal::Undrain).await;
    router
        .route("/zones/_drains", get(list))
        .route("/zones/{name}/_drain", get(status).post(drain))
        .route("/zones/{name}/_undrain", post(undrain))
}

fn zone(call: &Call) -> Result<Arc<Resource>, Error> {
    let key = ResourceKey::new(Kind::Zone, "", call.param("name")).ok();
    let stored = key.and_then(|key| call.catalog.get(&key).cloned());
    stored.ok_or(Error::not_found("Could not find the zone"))
}

async fn list(call: Call) -> Answer {
    let items: Vec<Status> = Drain::all(&call.catalog.durable)
        .map(|drain| Status::of(&drain.zone, &call.catalog))
        .collect();
    Ok(json(StatusCode::OK, &json!({"items": items})))
}

async fn status(call: Call) -> Answer {
    let mut status = Status::of(zone(&call)?.name(), &call.catalog);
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
    Ok(json(StatusCode::OK, &status))
}

fn refused(refusal: Refusal) -> Error {
    match refusal {
        Refusal::Invalid(found) => Error::invalid(START, found),
        Refusal::Conflict(why) => Error::conflict(why),
    }
}

/// Reads the request. An empty body asks for the defaults.
async fn read(call: &Call, body: Body) -> Result<(Request, WriteId), Error> {
    let bytes = body::read(&call.headers, body, &call.api().limits).await?;
    let id = WriteId::of(call, &bytes)?;
    if bytes.is_empty() {
        return Ok((Request::default(), id));
    }
    let value = body::parse(body::format(&call.headers)?, bytes).await.map_err(Error::bad_request)?;
    if !value.is_object() {
        return Err(Error::bad_request("expected an object, such as {\"bake\": \"1m\"}"));
    }
    Ok((serde_path_to_error::deserialize(value).map_err(Error::bad_request)?, id))
}

async fn change(call: Call, body: Body, goal: Goal) -> Answer {
    call.require_role("drains")?;
    let stored = zone(&call)?;
    call.require_change(&stored.key, Some(&stored.spec.to_value()))?;
    let (request, id) = read(&call, body).await?;
    request.validate(goal).map_err(refused)?;
    // If zones still follow a drain that this control plane lacks, continue from their step. Storing any record replaces that drain.
    let (zone, mut catalog) = (stored.name(), call.catalog.clone());
    let lost = held::lost_drain(&call, zone).await.map(|lost| lost.record);
    if let Some(op) = lost.as_ref().and_then(|record| record.put(zone, &catalog.durable)) {
        (catalog.durable, _) = catalog.durable.preview(vec![op]).map_err(|(_, why)| Error::conflict(why))?;
    }
    let catalog = &catalog;
    let (plan, next) = match goal {
        Goal::Drain => {
            let plan = Plan::of(zone, catalog, call.api().backend.respondent().as_deref()).await;
            let next = request.drain(zone, &plan, catalog, Timestamp::now());
            (Some(plan), next)
        }
        Goal::Undrain => (None, request.undrain(zone, catalog, Timestamp::now())),
    };
    let success = |catalog: &Catalog, warnings| {
        let (plan, status) = (plan.clone(), Status::of(zone, catalog));
        json(StatusCode::OK, &drain::Answer { plan, status, warnings })
    };
    if request.dry_run {
        return Ok(success(catalog, Vec::new()));
    }
    if call.api().read_only {
        return Err(Error::read_only("this control plane takes no writes by its API"));
    }
    let (op, conflict) = match next.map(|next| next.or(lost)) {
        Ok(None) => return Ok(success(catalog, Vec::new())),
        Ok(Some(record)) => (record.put(zone, &call.catalog.durable), None),
        // An earlier attempt of this request may have caused the conflict. So propose an operation whose precondition always fails. If the
        // store knows the request id, it returns the earlier attempt's result. Otherwise it rejects the operation.
        Err(Refusal::Conflict(why)) if id.chosen => {
            let expect = Expect::Version(NO_VERSION);
            (ursa_model::drain::key(zone).map(|key| Op::Delete { key, expect }), Some(why))
        }
        Err(refusal) => return Err(refused(refusal)),
    };
    let write = Write {
        subject: format!("the drain of zone {zone}"),
        ops: vec![op.ok_or_else(|| Error::internal(START))?],
        warnings: Vec::new(),
        received_ns: now_ns(),
        id,
        wait: wait::asked(&call)?,
    };
    let answer = |applied: &Applied, after: Option<&Catalog>, warnings| match applied.rejected {
        None => success(after.unwrap_or(catalog), warnings),
        Some(_) => {
            let why = conflict.as_deref().unwrap_or("the drain has just taken a step: try again");
            Error::conflict(why).into_response()
        }
    };
    Ok(commit_with(&call, write, answer).await)
}
