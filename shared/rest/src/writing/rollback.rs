//! `POST /_rollback`: restores resources to their state at a revision, in one new changeset. For administrators.
//!
//! The response lists what was changed and what was skipped. A rollback runs through the same code as other writes
//! ([`super::write`]). So it has request ids, preconditions, audit logging and latency measurements, and it can wait for zones.

use serde::Deserialize;
use ursa_api::history::{ChangeSummary, ChangeWithValues, RollbackResult, SkippedResource};
use ursa_model::{Kind, ResourceKey};
use ursa_rollout::ActiveRollout;
use ursa_state::{ApplyOutcome, KeyFilter, LogEntry, ResourceCatalog, ResourceChange, WriteOp, WriteOpResult};

use super::ownership;
use super::rollback_plan::{self, Plan, Skipped};
use super::rollout_guard::{Aborts, keep};
use super::write::{Write, commit_with, now_ns, rejected};
use crate::base::{Envelope, Error, HandlerResult, body, ok};
use crate::reading::{
    history::valued,
    past::{self, Point, PointText, Selection},
    wait,
};
use crate::routing::{ApiRoute, RequestContext, TypedBody};
use crate::{routes, warnings};

const TITLE: &str = "Could not roll back";

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Changes"]
        /// Roll resources back to an earlier revision
        POST "/_rollback" => post, Admin("the roll-back of resources"), query: [WAIT, WAIT_FOR_PROXIES, FORCE],
            example: r#"{"to": 41, "type": "MeshTimeout", "mesh": "default", "name": "slow", "history": "", "dryRun": true}"#;
    }
}

/// A rollback. `type`, `mesh` and `name` narrow it. Unknown fields are rejected, so that a misspelt `dryRun` cannot cause a write.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RollbackRequest")]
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

async fn post(call: RequestContext, body: TypedBody<Request>) -> HandlerResult<RollbackResult<ChangeWithValues<Envelope<'static>>>> {
    body::format(&call.headers)?;
    let wait = wait::asked(&call)?;
    let (request, id) = body.write_request(&call, None, "").await?;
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
        let mut plan = rollback_plan::plan(&shared.api, &catalog, &unknown, differences, named);
        undo_rollouts(&mut plan, &catalog, &selection, to);
        Ok((to, plan))
    })
    .await?;
    let Plan {
        ops,
        changes,
        skipped,
        mut warnings,
        found,
    } = plan;
    if !found.is_empty() {
        return Err(Error::invalid(TITLE, found));
    }
    let newest = call.catalog.durable.revision();
    if request.dry_run {
        let values = changes.iter().map(|change| valued(change, true)).collect();
        ownership::check(&call, &ops)?;
        let aborts = Aborts::of(&call, &ops)?;
        warnings.extend(warnings::of_changes(&ops, &call.catalog));
        warnings.extend(aborts.warnings(true));
        let answer = RollbackResult {
            aborts_rollouts: aborts.names(),
            ..done(&call, to, newest, true, values, &skipped, warnings)
        };
        return ok(&answer);
    }
    let write = Write {
        subject: format!("{subject} to revision {to}"),
        ops,
        warnings,
        received_ns,
        id,
        wait,
    };
    // Propose the write even if it changes nothing. The request may be a retry, and only the store can detect that and return the first
    // attempt's result.
    let answer = |applied: &ApplyOutcome, after: Option<&ResourceCatalog>, warnings| {
        let changes = committed(applied, after, TITLE)?;
        ok(&done(&call, to, applied.revision, false, changes, &skipped, warnings))
    };
    commit_with(&call, write, answer).await
}

/// Makes the rollback conflict with each active rollout that began after revision `to` and changes a selected resource. If the plan has no
/// operation on the rollout's resources, this adds one that changes nothing. The stored resource may be unchanged, but the zones already
/// have the rollout's version, so it needs a rollback too.
fn undo_rollouts(plan: &mut Plan, catalog: &ResourceCatalog, selection: &Selection, to: u64) {
    for rollout in ActiveRollout::all(&catalog.durable).filter(|rollout| rollout.resource.create_revision > to) {
        let Some(key) = rollout.keys().find(|key| selection.has(key)) else {
            continue;
        };
        // Do not list the Rollout resource as skipped. Either the rollback aborts the rollout, or the rollback is rejected.
        plan.skipped.retain(|skipped| skipped.key != rollout.resource.key);
        if !plan.ops.iter().map(WriteOp::key).any(|key| rollout.changes(key)) {
            plan.ops.insert(0, keep(catalog, key));
        }
    }
}

/// Returns the differences between revision `to` and the newest revision, for the resources in `selection`.
fn differences(catalog: &ResourceCatalog, selection: &Selection, to: u64) -> Result<Vec<ResourceChange>, Error> {
    let (has, one) = (|key: &ResourceKey| selection.has(key), selection.key());
    let wanted = one.as_ref().map_or(KeyFilter::Matching(&has), KeyFilter::Key);
    let view = &catalog.durable;
    let found = view.past().diff(to, view.revision(), wanted);
    found.map_err(|error| past::failed("to", error))
}

/// Lists the changes of a changeset without their content. Fails if the store has rejected it.
pub(super) fn committed<R>(
    applied: &ApplyOutcome,
    after: Option<&ResourceCatalog>,
    title: &'static str,
) -> Result<Vec<ChangeWithValues<R>>, Error> {
    if let Some((_, reason)) = &applied.rejected {
        return Err(rejected(reason, &ResourceKey::first(Kind::Mesh, ""), title));
    }
    let entry = after.and_then(|after| recorded(after, applied));
    let changes = entry.iter().flat_map(|entry| &entry.changes);
    Ok(Vec::from_iter(changes.map(|(key, operation)| ChangeWithValues {
        named: ChangeSummary::of(key, *operation),
        before: None,
        after: None,
    })))
}

/// What the changeset changed, including resources that were deleted with their owners. A retry gets the result of the first request.
fn recorded(after: &ResourceCatalog, applied: &ApplyOutcome) -> Option<LogEntry> {
    if applied.results.iter().all(|result| *result == WriteOpResult::Unchanged) {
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
    call: &RequestContext,
    to: u64,
    revision: u64,
    dry_run: bool,
    changes: Vec<T>,
    skipped: &[Skipped],
    warnings: Vec<String>,
) -> RollbackResult<T> {
    RollbackResult {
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
