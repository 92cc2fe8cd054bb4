//! `POST /_rollback`: restores resources to their state at a revision, in one new changeset. For administrators.
//!
//! Body: `{"to": revision or time, "type", "mesh", "name", "history", "dryRun"}`. Only `to` is required; `type`, `mesh` and `name` narrow
//! the rollback. The response lists what was changed and what was skipped. A rollback runs through the same code as other writes
//! ([`crate::write`]). So it has request ids, preconditions, audit logging and latency measurements, and it can wait for zones.

use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use http::StatusCode;
use serde::Deserialize;
use ursa_api::history::{ChangeSummary, RolledBack, SkippedResource};
use ursa_model::{Kind, ResourceKey};
use ursa_rollout::Active;
use ursa_state::{Applied, Catalog, Change, KeyFilter, LogEntry, Op, OpResult};

use super::{Answer, history::valued};
use crate::{
    body,
    call::{Call, json},
    error::Error,
    past::{self, Point, PointText, Selection},
    rollback::{self, Plan, Skipped},
    rollout_guard::{Aborts, keep},
    wait,
    write::{Write, WriteId, commit_with, now_ns, rejected},
};

const TITLE: &str = "Could not roll back";

/// The body of a rollback request. Unknown fields are rejected, so that a misspelt `dryRun` cannot cause a real rollback.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    to: PointText,
    #[serde(rename = "type", default)]
    kind: String,
    #[serde(default)]
    mesh: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    history: String,
    #[serde(default)]
    dry_run: bool,
}

/// `POST /_rollback`.
pub(super) async fn post(call: Call, body: Body) -> Answer {
    call.require_admin("the roll-back of resources")?;
    let format = body::format(&call.headers)?;
    let wait = wait::asked(&call)?;
    let bytes = body::read(&call.headers, body, &call.api().limits).await?;
    let id = WriteId::of(&call, &bytes)?;
    let value = body::parse(format, bytes).await.map_err(Error::bad_request)?;
    // Require a JSON object. Otherwise serde would also accept an array, and read its first element as `to`.
    if !value.is_object() {
        return Err(Error::bad_request("expected an object"));
    }
    let request: Request = serde_path_to_error::deserialize(value).map_err(Error::bad_request)?;
    let received_ns = now_ns();

    past::require_history(&call, &request.history)?;
    let selection = Selection::of(&call, &request.kind, &request.mesh, &request.name)?;
    let point = request.to.point("to")?;
    let subject = subject(&request.kind, &request.mesh, &request.name);
    let (shared, catalog) = (call.shared.clone(), call.catalog.clone());
    let (to, plan) = past::read_blocking(&call, move |view| {
        let to = point.resolve(view, "to")?;
        let named = selection.key().is_some();
        if to == 0 && !named && matches!(point, Point::Time(_)) {
            let reason = "there was nothing at that time, so that everything would be deleted; if that is meant, name revision 0";
            return Err(Error::invalid_field(TITLE, "to", reason));
        }
        let differences = differences(&catalog, &selection, to)?;
        let unknown = shared.api.backend.unknown_zones();
        let mut plan = rollback::plan(&shared.api, &catalog, &unknown, differences, named);
        undo_rollouts(&mut plan, &catalog, &selection, to);
        Ok((to, plan))
    })
    .await?;
    let Plan {
        ops,
        changes,
        skipped,
        found,
    } = plan;
    if !found.is_empty() {
        return Err(Error::invalid(TITLE, found));
    }
    let newest = call.catalog.durable.revision();
    if request.dry_run {
        let values = changes.iter().map(|change| valued(change, true)).collect();
        crate::ownership::check(&call, &ops)?;
        let aborts = Aborts::of(&call, &ops)?;
        let mut warnings = crate::warnings::of_changes(&ops, &call.catalog);
        warnings.extend(aborts.warnings(true));
        let answer = RolledBack {
            aborts_rollouts: aborts.names(),
            ..done(&call, to, newest, true, values, &skipped, warnings)
        };
        return Ok(json(StatusCode::OK, &answer));
    }
    let write = Write {
        subject: format!("{subject} to revision {to}"),
        ops,
        warnings: Vec::new(),
        received_ns,
        id,
        wait,
    };
    // Propose the write even if it changes nothing. The request may be a retry, and only the store can detect that and return the first
    // attempt's result.
    let answer = |applied: &Applied, after: Option<&Catalog>, warnings| answer(&call, to, applied, after, &skipped, warnings);
    Ok(commit_with(&call, write, answer).await)
}

/// Makes the rollback conflict with each active rollout that began after revision `to` and changes a selected resource. If the plan has no
/// operation on the rollout's resources, this adds one that changes nothing. The stored resource may be unchanged, but the zones already
/// have the rollout's version, so it needs a rollback too.
fn undo_rollouts(plan: &mut Plan, catalog: &Catalog, selection: &Selection, to: u64) {
    for rollout in Active::all(&catalog.durable).filter(|rollout| rollout.resource.create_revision > to) {
        let Some(key) = rollout.keys().find(|key| selection.has(key)) else {
            continue;
        };
        // Do not list the Rollout resource as skipped. Either the rollback aborts the rollout, or the rollback is rejected.
        plan.skipped.retain(|skipped| skipped.key != rollout.resource.key);
        if !plan.ops.iter().map(Op::key).any(|key| rollout.changes(key)) {
            plan.ops.insert(0, keep(catalog, key));
        }
    }
}

/// Returns the differences between revision `to` and the newest revision, for the resources in `selection`.
fn differences(catalog: &Catalog, selection: &Selection, to: u64) -> Result<Vec<Change>, Error> {
    let (has, one) = (|key: &ResourceKey| selection.has(key), selection.key());
    let wanted = one.as_ref().map_or(KeyFilter::Matching(&has), KeyFilter::Key);
    let view = &catalog.durable;
    let found = view.past().diff(to, view.revision(), wanted);
    found.map_err(|error| past::failed("to", error))
}

fn answer(call: &Call, to: u64, applied: &Applied, after: Option<&Catalog>, skipped: &[Skipped], warnings: Vec<String>) -> Response {
    if let Some((_, reason)) = &applied.rejected {
        let nothing = ResourceKey::first(Kind::Mesh, "");
        return rejected(reason, &nothing, TITLE).into_response();
    }
    let entry = after.and_then(|after| recorded(after, applied));
    let changes = entry.iter().flat_map(|entry| &entry.changes);
    let named = changes.map(|(key, operation)| ChangeSummary::of(key, *operation)).collect();
    json(StatusCode::OK, &done(call, to, applied.revision, false, named, skipped, warnings))
}

/// What the changeset changed, including resources that were deleted with their owners. A retry gets the result of the first request.
pub(super) fn recorded(after: &Catalog, applied: &Applied) -> Option<LogEntry> {
    if applied.results.iter().all(|result| *result == OpResult::Unchanged) {
        return None;
    }
    let shown = |key: &ResourceKey| !key.kind().descriptor().internal;
    let before = applied.revision.saturating_sub(1);
    let log = after
        .durable
        .past()
        .log(before, applied.revision, KeyFilter::Matching(&shown), false, 1);
    log.ok()?.pop()
}

fn done<T>(
    call: &Call,
    to: u64,
    revision: u64,
    dry_run: bool,
    changes: Vec<T>,
    skipped: &[Skipped],
    warnings: Vec<String>,
) -> RolledBack<T> {
    RolledBack {
        history: call.catalog.durable.history_id().to_string(),
        to,
        revision,
        dry_run,
        changes,
        skipped: skipped
            .iter()
            .map(|left| SkippedResource {
                resource: (&left.key).into(),
                reason: left.reason.clone(),
            })
            .collect(),
        warnings,
        aborts_rollouts: Vec::new(),
    }
}

/// Describes the scope of a rollback for the audit log.
fn subject(kind: &str, mesh: &str, name: &str) -> String {
    let parts: Vec<&str> = [kind, mesh, name].into_iter().filter(|part| !part.is_empty()).collect();
    match parts.is_empty() {
        true => "everything".to_owned(),
        false => parts.join("/"),
    }
}
