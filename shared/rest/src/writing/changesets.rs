//! `POST /changesets`: writes and deletes several resources atomically. With `?dryRun=true`, it only shows the changes.
//!
//! The body is a stream of YAML documents or a JSON list, each a resource as for a PUT; or `{"put": [resources], "delete": [{"type", "mesh", "name"}]}`.
//! The order does not matter: a Mesh is written before its resources. All violations are reported at once.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;
use ursa_api::{history::ChangeWithValues, writes::ChangesetResult};
use ursa_model::{FieldViolations, Kind, KindScope, ResourceKey};
use ursa_state::{ApplyOutcome, ResourceCatalog, ResourceChange, Revision, WriteOp, WritePrecondition};

use super::resource::{may_delete, plan_put, why_read_only};
use super::rollout_guard::{Aborts, is_in_rollout, keep};
use super::write::{NO_VERSION, Write, WriteId, commit_with, now_ns};
use super::{ownership, plan, rollback::committed, rules::Document};
use crate::base::{Envelope, Error, HandlerResult, body, ok};
use crate::reading::{history::valued, past, wait};
use crate::routing::{ApiRoute, RequestContext, TypedBody};
use crate::{routes, warnings};

const TITLE: &str = "Could not change the resources";
const MAX_RESOURCES: usize = 5_000;
/// Maximum number of new Meshes in one changeset. Each needs a signing key, which takes 0.2 s to generate.
const MAX_MESHES: usize = 20;
const DEFAULT_MESH: &str = "default";

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Changes"]
        /// Write and delete several resources, all or none
        POST "/changesets" => post, AnyRole("several resources at once"), condition: "The role must allow each change.", query: [
            DRY_RUN, text("plan", "`true`: only show what would change at the proxies. A plan's hash: write only if it is still current"),
            text("unchangedSince", "Change nothing if one of the resources has changed after this revision"),
            HISTORY, WAIT, WAIT_FOR_PROXIES, FORCE,
        ], example: r#"{"put": [{"type": "Zone", "name": "east", "enabled": true}], "delete": [{"type": "Zone", "name": "west"}]}"#;
    }
}

/// The resources to write and to delete.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ChangesetRequest")]
pub(super) struct Request {
    #[serde(default)]
    #[schemars(with = "Vec<Envelope<'static>>")]
    put: Vec<Value>,
    #[serde(default)]
    delete: Vec<Reference>,
    #[serde(skip)]
    is_restore: bool,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Reference {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    mesh: String,
    name: String,
}

impl Request {
    fn read(documents: Vec<Value>) -> Result<Self, Error> {
        let mut request = Self::default();
        for document in documents {
            match document {
                Value::Array(all) => request.put.extend(all),
                Value::Object(map) if map.contains_key("put") || map.contains_key("delete") => {
                    let part: Self = serde_path_to_error::deserialize(Value::Object(map)).map_err(Error::bad_request)?;
                    request.put.extend(part.put);
                    request.delete.extend(part.delete);
                }
                one => request.put.push(one),
            }
        }
        Self::new(request.put, request.delete)
    }

    pub(super) fn new(put: Vec<Value>, delete: Vec<Reference>) -> Result<Self, Error> {
        let count = put.len() + delete.len();
        if count == 0 {
            return Err(Error::bad_request("there is no resource in it"));
        }
        if count > MAX_RESOURCES {
            let detail = format!("{count} resources are more than the {MAX_RESOURCES} that are changed at once: split the change");
            return Err(Error::bad_request(detail));
        }
        Ok(Self {
            put,
            delete,
            is_restore: false,
        })
    }

    /// Builds the request that stores a zone's copies of lost resources again.
    pub(super) fn restoring(put: Vec<Value>) -> Result<Self, Error> {
        Self::new(put, Vec::new()).map(|request| Self {
            is_restore: true,
            ..request
        })
    }

    /// Validates the request, and returns its store operations and warnings. `mesh` is the default for resources that name no mesh.
    pub(super) async fn plan(self, call: &RequestContext, mesh: &str, title: &'static str) -> Result<(Vec<WriteOp>, Vec<String>), Error> {
        let mut plan = Plan::default();
        plan.put(call, self.put, mesh, self.is_restore).await?;
        plan.delete(call, self.delete, mesh)?;
        match plan.found.is_empty() {
            true => Ok((plan.ops, plan.warnings)),
            false => Err(Error::invalid(title, plan.found)),
        }
    }
}

/// The ops of a changeset, with the warnings and violations found so far.
#[derive(Default)]
struct Plan {
    ops: Vec<WriteOp>,
    warnings: Vec<String>,
    found: FieldViolations,
}

impl Plan {
    /// Validates the resources to write, and adds their operations to the plan. Each resource is checked as if the previous ones were
    /// already stored.
    async fn put(&mut self, call: &RequestContext, documents: Vec<Value>, default_mesh: &str, is_restored: bool) -> Result<(), Error> {
        let mut all = Vec::with_capacity(documents.len());
        for (n, document) in documents.into_iter().enumerate() {
            match read(call, document, default_mesh) {
                Ok((kind, document)) => all.push((kind, Document { is_restored, ..document })),
                Err((name, error)) => {
                    let of = if name.is_empty() { format!("resource {}", n + 1) } else { name };
                    self.found.0.extend(error.into_violations(&of).0);
                }
            }
        }
        // Order the resources as in the table of kinds. Put policies that have a `to` section last, because they may refer to destinations
        // in the same changeset.
        all.sort_by_key(|(kind, _)| (kind.descriptor().policy.is_some_and(|policy| policy.to), *kind));
        let (mut catalog, mut seen, mut meshes) = (call.catalog.clone(), BTreeSet::new(), 0);
        for (kind, document) in all {
            let (mesh, name) = (document.mesh.clone(), document.name.clone());
            let of = [kind.name(), &mesh, &name]
                .into_iter()
                .filter(|part| !part.is_empty())
                .collect::<Vec<_>>()
                .join("/");
            if !seen.insert(of.clone()) {
                self.found.add(of, "is there twice");
                continue;
            }
            let owner = ResourceKey::mesh_itself(if mesh.is_empty() { &name } else { &mesh }).ok();
            let has_mesh = owner.is_some_and(|owner| catalog.get(&owner).is_some());
            if !mesh.is_empty() && !has_mesh {
                self.found.add(of, format!("mesh {mesh:?} does not exist, and is not made here"));
                continue;
            }
            meshes += usize::from(kind == Kind::Mesh && !has_mesh);
            if meshes > MAX_MESHES {
                self.found.add(of, format!("at most {MAX_MESHES} meshes are made at once"));
                break;
            }
            if let Ok(key) = ResourceKey::new(kind, &mesh, &name) {
                call.require_change(&key, Some(&document.spec))?;
                call.require_grants(&key, &document.spec, &document.labels)?;
            }
            let plan = match plan_put(call.api(), &catalog, kind, &mesh, &name, &document).await {
                Ok(plan) => plan,
                Err(error) => {
                    self.found.0.extend(error.into_violations(&of).0);
                    continue;
                }
            };
            self.warnings.extend(plan.warnings.iter().map(|warning| format!("{of}: {warning}")));
            match catalog.durable.preview(plan.ops.clone()) {
                Ok((next, _)) => catalog.durable = next,
                Err((_, why)) => self.found.add(of, why.to_string()),
            }
            self.ops.extend(plan.ops);
            // Yield, so that a large changeset does not starve other tasks.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Plans the deletes. The resources of a Mesh are deleted before the Mesh.
    fn delete(&mut self, call: &RequestContext, references: Vec<Reference>, default_mesh: &str) -> Result<(), Error> {
        let mut all = BTreeSet::new();
        for Reference { kind, mesh, name } in references {
            let of = [&*kind, &*mesh, &*name]
                .into_iter()
                .filter(|part| !part.is_empty())
                .collect::<Vec<_>>()
                .join("/");
            let kind = match writable(call, &kind) {
                Ok(kind) => kind,
                Err(error) => {
                    self.found.0.extend(error.into_violations(&of).0);
                    continue;
                }
            };
            let mesh = match (kind.descriptor().scope, mesh.as_str()) {
                (KindScope::Mesh, "") => default_mesh,
                (_, mesh) => mesh,
            };
            match ResourceKey::new(kind, mesh, &name) {
                Ok(key) => drop(all.insert(key)),
                Err(why) => self.found.add(of, why.to_string()),
            }
        }
        for key in all.into_iter().rev() {
            call.require_change(&key, None)?;
            let Some(existing) = call.catalog.get(&key) else {
                match is_in_rollout(&call.catalog, &key) {
                    true => self.ops.push(keep(&call.catalog, key)),
                    false => self.warnings.push(format!("{key} is not there: nothing to delete")),
                }
                continue;
            };
            if let Err(error) = may_delete(call.api(), &call.catalog, existing) {
                self.found.0.extend(error.into_violations(&key.to_string()).0);
            }
            self.ops.push(WriteOp::Delete {
                expect: WritePrecondition::Version(existing.version),
                key,
            });
        }
        Ok(())
    }
}

/// Returns the key of a resource in `ops` that has changed since the revision in the query parameter `unchangedSince`. Returns `None` if no
/// such resource has changed, or if the parameter is absent.
fn changed_since(call: &RequestContext, ops: &[WriteOp]) -> Result<Option<ResourceKey>, Error> {
    let asked = call.query.first("unchangedSince");
    if asked.is_empty() {
        return Ok(None);
    }
    past::require_history(call, call.query.first("history"))?;
    let since: Revision = asked
        .parse()
        .map_err(|_| Error::bad_request("unchangedSince must be a revision, as answers name it in the header ursa-revision"))?;
    let changes = call.catalog.durable.changes_since(since).map_err(|_| {
        Error::precondition_failed(format!(
            "the changes since revision {since} are not available any more: read the resources again"
        ))
    })?;
    let changed: BTreeSet<&ResourceKey> = changes.flat_map(|revision| &revision.changes).map(|change| &change.key).collect();
    Ok(ops.iter().map(WriteOp::key).find(|key| changed.contains(key)).cloned())
}

/// Parses a kind's name. Fails if the kind is unknown or cannot be written at this control plane.
fn writable(call: &RequestContext, name: &str) -> Result<Kind, Error> {
    let kind = name.parse::<Kind>().ok().filter(|kind| !kind.descriptor().internal);
    let kind = kind.ok_or_else(|| match name {
        "" => Error::bad_request("`type` is missing: it says what the resource is, such as MeshTimeout"),
        name => Error::bad_request(format_args!("there is no type {name:?}")),
    })?;
    if call.api().is_read_only(kind) {
        return Err(Error::read_only(why_read_only(call.api(), kind)));
    }
    Ok(kind)
}

/// Parses one resource. An error comes with the resource's name, if the document has one.
fn read(call: &RequestContext, document: Value, default_mesh: &str) -> Result<(Kind, Document), (String, Error)> {
    let text = |key: &str| document.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    // A Kubernetes object has `kind` instead of `type`. Accept it here, so that `Document::read` can explain the right format.
    let kind = Some(text("type")).filter(|kind| !kind.is_empty()).unwrap_or_else(|| text("kind"));
    let of = match text("name") {
        name if name.is_empty() => String::new(),
        name => format!("{kind}/{name}"),
    };
    let kind = writable(call, &kind).map_err(|error| (of.clone(), error))?;
    let mut document = Document::read(kind, document).map_err(|error| (of, error))?;
    if kind.descriptor().scope == KindScope::Mesh && document.mesh.is_empty() {
        document.mesh = default_mesh.to_owned();
    }
    Ok((kind, document))
}

async fn post(call: RequestContext, body: TypedBody<Request>) -> HandlerResult<ChangesetResult<ChangeWithValues<Envelope<'static>>>> {
    let format = body::format(&call.headers)?;
    let wait = wait::asked(&call)?;
    let (shows_plan, planned) = match call.query.first("plan") {
        "true" => (true, ""),
        "false" => (false, ""),
        hash => (false, hash),
    };
    let dry_run = call.query.flag("dryRun")? || shows_plan;
    let bytes = body.bytes(&call).await?;
    let id = WriteId::of(&call, &bytes)?;
    let request = Request::read(body::parse_all(format, bytes).await.map_err(Error::bad_request)?)?;
    let received_ns = now_ns();

    let subject = format!("{} resources", request.put.len() + request.delete.len());
    let (mut ops, mut warnings) = request.plan(&call, DEFAULT_MESH, TITLE).await?;
    let aborts = Aborts::of(&call, &ops)?;
    let mut outdated = changed_since(&call, &ops)?.map(|key| format!("{key} has changed since you read it: read it again"));
    if outdated.is_none() && !planned.is_empty() {
        let changes = aborts.at_zones(&call.catalog, preview(&call, ops.clone())?);
        outdated = plan::differs(&call, &changes, planned).await?;
    }
    if let Some(why) = &outdated {
        // The request may be a retry whose first attempt already made the change. Only the store can detect that. So propose an operation
        // whose precondition always fails. If the store knows the request id, it returns the result of the first attempt. Otherwise it
        // rejects the operation.
        let Some(op) = ops.first().filter(|_| id.chosen && !dry_run) else {
            return Err(Error::precondition_failed(why.clone()));
        };
        ops = vec![WriteOp::Delete {
            key: op.key().clone(),
            expect: WritePrecondition::Version(NO_VERSION),
        }];
    }
    if dry_run {
        warnings.extend(ownership::check(&call, &ops)?);
        warnings.extend(warnings::of_changes(&ops, &call.catalog));
        let changes = preview(&call, ops)?;
        let plan = match shows_plan {
            true => Some(plan::of(&call, &aborts.at_zones(&call.catalog, changes.clone())).await?),
            false => None,
        };
        let shown = changes.iter().filter(|change| !change.key.kind().descriptor().internal);
        // Show a resource's content only if the caller may read it. A caller who may delete a mesh or replace a secret may lack permission
        // to read the secret.
        let shown = shown.map(|change| valued(change, call.may_read(&change.key)));
        let revision = call.catalog.durable.revision();
        warnings.extend(aborts.warnings(true));
        return ok(&ChangesetResult {
            plan,
            aborts_rollouts: aborts.names(),
            ..done(&call, revision, true, shown.collect(), warnings)
        });
    }
    let write = Write {
        subject,
        ops,
        warnings,
        received_ns,
        id,
        wait,
    };
    let answer = |applied: &ApplyOutcome, after: Option<&ResourceCatalog>, warnings| match &outdated {
        Some(why) if applied.rejected.is_some() => Err(Error::precondition_failed(why.clone())),
        _ => ok(&done(&call, applied.revision, false, committed(applied, after, TITLE)?, warnings)),
    };
    commit_with(&call, write, answer).await
}

/// Returns the changes that the ops would make.
pub(super) fn preview(call: &RequestContext, ops: Vec<WriteOp>) -> Result<Vec<ResourceChange>, Error> {
    let (_, changes) = call.catalog.durable.preview(ops).map_err(|(_, why)| Error::conflict(why))?;
    Ok(changes)
}

fn done<T>(call: &RequestContext, revision: u64, dry_run: bool, changes: Vec<T>, warnings: Vec<String>) -> ChangesetResult<T> {
    ChangesetResult {
        history: call.catalog.durable.history_id().to_string(),
        revision,
        dry_run,
        changes,
        warnings,
        plan: None,
        aborts_rollouts: Vec::new(),
    }
}
