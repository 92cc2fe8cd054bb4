//! Single resources: GET, PUT, DELETE, with checks in the order of Kuma's `pkg/api-server/resource_crud_endpoints.go`. Unlike in Kuma, the caller's permission
//! to write is checked first, before the body is read.

use axum::body::Body;
use http::{HeaderName, StatusCode, header};
use ursa_model::{
    Kind, Origin, Resource, ResourceKey, Scope, Violations,
    kind::mesh::{Mesh, complete_labels},
    labels, ownership,
};
use ursa_state::{Catalog, Expect, Op, Put};

use super::{Answer, watch};
use crate::{
    Api, body,
    call::{Call, ProvisionalCall, json, set_revision, shown, tag},
    check,
    envelope::Overview,
    error::Error,
    past::{self, Point},
    rollout_guard::{is_in_rollout, keep},
    rules::{self, Document},
    wait::{self, Wait},
    warnings,
    write::{Decision, NO_VERSION, PlanWrite, Write, WriteId, decide_and_commit, now_ns},
};
use ursa_backend::{
    Site, defaults,
    validation::{self, Findings},
};
use ursa_diagnosis::connected::Connections;

const RETRIEVE: &str = "Could not retrieve a resource";
const DELETE: &str = "Could not delete a resource";

/// Responds with a resource or its overview. If the request names a revision, it reads the resource at that revision.
pub(super) async fn get(kind: Kind, overview: bool, call: Call) -> Answer {
    watch::refuse(&call.query, "goes with lists: watch the list, with name=... for this resource")?;
    match past::asked(&call, kind, overview)? {
        Some(point) => get_past(kind, point, call).await,
        None => get_now(kind, overview, &call),
    }
}

async fn get_past(kind: Kind, point: Point, call: Call) -> Answer {
    call.require_read(kind)?;
    let mesh = call.param("mesh").to_owned();
    let subject = key(kind, &mesh, call.param("name"));
    let (revision, resource) = past::read_blocking(&call, move |view| {
        let revision = point.resolve(view, "revision")?;
        let get = |key: Option<ResourceKey>| {
            let found = key.map(|key| view.past().get(&key, revision)).transpose();
            found.map(Option::flatten).map_err(|error| past::failed("revision", error))
        };
        if !mesh.is_empty() {
            get(ResourceKey::mesh_itself(&mesh).ok())?.ok_or(Error::not_found("Failed to retrieve Mesh"))?;
        }
        Ok((revision, get(subject)?.ok_or(Error::not_found(RETRIEVE))?))
    })
    .await?;
    let mut response = shown(&call, &resource)?;
    set_revision(response.headers_mut(), &call.catalog, revision);
    Ok(response)
}

fn get_now(kind: Kind, overview: bool, call: &Call) -> Answer {
    let mesh = call.mesh()?;
    call.require_read(kind)?;
    let resource = key(kind, mesh, call.param("name"))
        .and_then(|k| call.catalog.get(&k).cloned())
        .ok_or(Error::not_found(RETRIEVE))?;
    if !overview {
        return alone(call, &resource);
    }
    Ok(json(
        StatusCode::OK,
        &Overview::of(&resource, &call.catalog, call.api().site.zone_name()),
    ))
}

/// Responds with one resource of the newest view, including the status fields that are computed on read.
pub(super) fn alone(call: &Call, resource: &Resource) -> Answer {
    let connections = Connections::of([resource], &call.catalog, call.api().site.zone_name());
    let resource = connections.added(call.api().with_status(resource));
    shown(call, &warnings::with_condition(resource, &call.catalog))
}

/// Builds the resource's key. Returns `None` for an invalid name, which no resource can have.
fn key(kind: Kind, mesh: &str, name: &str) -> Option<ResourceKey> {
    ResourceKey::new(kind, mesh, name).ok()
}

/// Creates or replaces a resource.
pub(super) async fn put(kind: Kind, ProvisionalCall(mut call): ProvisionalCall, body: Body) -> Answer {
    call.require_write(kind)?;
    let format = body::format(&call.headers)?;
    let wait = wait::asked(&call)?;
    if call.mesh().is_err() {
        call.refresh().await?;
        call.mesh()?;
    }
    let bytes = body::read(&call.headers, body, &call.api().limits).await?;
    let id = WriteId::of(&call, &bytes)?;
    let value = body::parse(format, bytes).await.map_err(|why| Error::unparsable(kind, why))?;
    let document = Document::read(kind, value)?;
    let request = Request {
        kind,
        wait,
        id,
        received_ns: now_ns(),
    };
    decide_and_commit(&mut call, id, &Replacement { request, document }).await
}

/// The parts of a write request that stay the same if the write must be planned again on a newer store view.
struct Request {
    kind: Kind,
    wait: Option<Wait>,
    id: WriteId,
    /// When the request was received. See [`Write::received_ns`].
    received_ns: u64,
}

impl Request {
    fn write(&self, subject: &ResourceKey, ops: Vec<Op>, warnings: Vec<String>) -> Write {
        Write {
            subject: subject.to_string(),
            ops,
            warnings,
            received_ns: self.received_ns,
            id: self.id,
            wait: self.wait.clone(),
        }
    }
}

struct Replacement {
    request: Request,
    document: Document,
}

impl PlanWrite for Replacement {
    async fn decide(&self, call: &Call, repeat: bool) -> Result<Decision, Error> {
        decide_put(call, &self.request, &self.document, repeat).await
    }
}

struct Removal(Request);

impl PlanWrite for Removal {
    async fn decide(&self, call: &Call, repeat: bool) -> Result<Decision, Error> {
        decide_delete(call, &self.0, repeat)
    }
}

async fn decide_put(call: &Call, request: &Request, document: &Document, repeat: bool) -> Result<Decision, Error> {
    let mesh = call.mesh()?;
    if let Some(subject) = key(request.kind, mesh, call.param("name")) {
        call.require_change(&subject, Some(&document.spec))?;
    }
    let mut plan = plan_put(call.api(), &call.catalog, request.kind, mesh, call.param("name"), document).await?;
    if let Some(expect) = requested_precondition(call, &plan.subject, repeat)?
        && let Some(Op::Put(put)) = plan.ops.first_mut()
    {
        put.expect = expect;
    }
    let write = request.write(&plan.subject, plan.ops, plan.warnings);
    Ok(Decision {
        write,
        subject: plan.subject,
        title: plan.title,
    })
}

/// Checks `If-Match` and `If-None-Match`. Returns `None` if the headers are absent or their conditions are met. A failed condition is an
/// error, unless `repeat` says that the request may be a retry. The first attempt may be the reason why the condition fails now, so this
/// function then returns a store precondition that cannot be met. The store returns the first attempt's result if it knows the request id,
/// and otherwise rejects the write. Source: RFC 9110, section 13.1.
fn requested_precondition(call: &Call, subject: &ResourceKey, repeat: bool) -> Result<Option<Expect>, Error> {
    let present = call.catalog.get(subject).map(|resource| tag(resource));
    let names = |header: HeaderName| {
        let tags = call
            .headers
            .get(header)
            .map(|value| value.to_str().unwrap_or_default().to_owned())?;
        // Accept weak ETags too. An ETag names a version of the resource, and an HTTP proxy that compresses responses may mark it as weak.
        let is_there = |present: &String| tags.trim() == "*" || tags.split(',').any(|tag| tag.trim().trim_start_matches("W/") == present);
        Some(present.as_ref().is_some_and(is_there))
    };
    if names(header::IF_MATCH) != Some(false) && names(header::IF_NONE_MATCH) != Some(true) {
        return Ok(None);
    }
    if repeat {
        return Ok(Some(Expect::Version(NO_VERSION)));
    }
    Err(Error::precondition_failed(match present {
        Some(tag) => format!("the resource has changed: its ETag is {tag}; read it again"),
        None => "the resource does not exist".to_owned(),
    }))
}

/// The ops and warnings for writing one resource.
pub(super) struct Plan {
    pub(super) subject: ResourceKey,
    /// The title for error responses.
    pub(super) title: &'static str,
    /// The store operations. The first one writes the resource `subject` itself.
    pub(super) ops: Vec<Op>,
    pub(super) warnings: Vec<String>,
}

/// Plans the creation or replacement of a resource. The resource's mesh must exist.
pub(super) async fn plan_put(api: &Api, catalog: &Catalog, kind: Kind, mesh: &str, name: &str, document: &Document) -> Result<Plan, Error> {
    let existing = key(kind, mesh, name).and_then(|k| catalog.get(&k).cloned());
    if let Some(stored) = existing.as_ref().filter(|stored| is_zone_export(&api.site, stored, document)) {
        return Ok(unchanged(catalog, stored));
    }
    let title = if existing.is_some() { check::UPDATE } else { check::CREATE };
    let findings = validate(kind, mesh, name, document).await?;
    let mut labels = check::document(&api.site, kind, mesh, name, document, existing.as_deref(), findings)
        .map_err(|refused| Error::invalid(refused.title, refused.found))?;
    ownership::keep_owner(&mut labels, existing.as_ref().map(|stored| &stored.labels));
    if kind == Kind::Mesh {
        complete_labels(&mut labels, existing.as_ref().map(|stored| &stored.labels));
    }
    let mut spec = document.spec.clone();
    if let Some(stored) = existing.as_deref().filter(|_| kind == Kind::MeshService) {
        keep_derived(stored, &mut spec, &mut labels);
    }
    let subject = ResourceKey::new(kind, mesh, name).map_err(|why| Error::invalid_field(rules::PROCESS, "name", why.to_string()))?;

    let owner = (kind.descriptor().scope == Scope::Mesh)
        .then(|| ResourceKey::mesh_itself(mesh))
        .transpose();
    let owner = owner.map_err(|why| Error::invalid_field(title, "mesh", why.to_string()))?;
    let stored = preview(&subject, &document.spec, &labels, existing.as_deref());
    let refused = crate::gateway_certificates::check_renewal(&stored, existing.as_deref(), catalog);
    if !refused.is_empty() {
        return Err(Error::invalid(title, refused));
    }
    let expect = existing.as_ref().map_or(Expect::Absent, |e| Expect::Version(e.version));
    let mut ops = vec![Op::Put(Put {
        key: subject.clone(),
        labels,
        spec,
        status: None,
        owner,
        expect,
    })];
    if kind == Kind::Mesh && existing.is_none() {
        let skip = stored.spec::<Mesh>().map(|m| m.skip_creating_initial_policies).unwrap_or_default();
        let more = defaults::of_mesh(&api.site, catalog, name, &skip).await.map_err(|error| {
            tracing::error!(mesh = name, error = %ursa_runtime::error::Chain(&error), "cannot make the default resources of a mesh");
            Error::internal(title)
        })?;
        ops.extend(more);
    }
    let mut warnings = document.warnings.clone();
    warnings.extend(warnings::about(&stored, catalog));
    Ok(Plan {
        subject,
        title,
        ops,
        warnings,
    })
}

/// Keeps the parts of a MeshService that its zone derives from the proxies, unless the document has identities of its own. Otherwise calls
/// would fail after each write, until the zone has derived these parts again.
fn keep_derived(stored: &Resource, spec: &mut serde_json::Value, labels: &mut ursa_model::Labels) {
    let (Some(spec), before) = (
        spec.as_object_mut().filter(|spec| !spec.contains_key("identities")),
        stored.spec.value(),
    ) else {
        return;
    };
    spec.extend(
        ["state", "identities"]
            .into_iter()
            .filter_map(|field| Some((field.to_owned(), before.get(field)?.clone()))),
    );
    let instances = stored.labels.iter().filter(|(key, _)| ursa_model::instances::is_label(key));
    labels.extend(instances.map(|(key, value)| (key.clone(), value.clone())));
}

/// Whether the document is an unchanged export of a resource that a zone owns. `kumactl export` omits the label `kuma.io/origin`.
fn is_zone_export(site: &Site, stored: &Resource, document: &Document) -> bool {
    let zone = document.labels.get(labels::ZONE).map(String::as_str);
    site.is_global()
        && stored.origin() == Some(Origin::Zone)
        && zone.is_some()
        && zone == stored.zone()
        && !document.labels.contains_key(labels::ORIGIN)
        && document.spec == stored.spec
}

/// Builds a plan that leaves a zone's resource unchanged and only returns a warning. An error would stop `kumactl apply` in the middle of a
/// file.
fn unchanged(catalog: &Catalog, stored: &Resource) -> Plan {
    let zone = stored.zone().unwrap_or_default();
    Plan {
        subject: stored.key.clone(),
        title: check::UPDATE,
        ops: vec![keep(catalog, stored.key.clone())],
        warnings: vec![format!("not changed: zone {zone} owns this resource")],
    }
}

/// Validates a document's resource. Keys and certificates are checked on a blocking thread.
async fn validate(kind: Kind, mesh: &str, name: &str, document: &Document) -> Result<Findings, Error> {
    if !validation::holds_credentials(kind, mesh, name) {
        return Ok(validation::validate(&document.candidate(kind, mesh, name)));
    }
    let (mesh, name, document) = (mesh.to_owned(), name.to_owned(), document.clone());
    let checked = tokio::task::spawn_blocking(move || validation::validate(&document.candidate(kind, &mesh, &name))).await;
    checked.map_err(|error| {
        tracing::error!(error = %ursa_runtime::error::Chain(&error), "the thread that checks keys and certificates failed");
        Error::internal(rules::PROCESS)
    })
}

fn refuse(title: &'static str, found: Violations) -> Result<(), Error> {
    if found.is_empty() {
        Ok(())
    } else {
        Err(Error::invalid(title, found))
    }
}

/// The resource as it will be stored, for values that are derived from it.
fn preview(key: &ResourceKey, spec: &serde_json::Value, labels: &ursa_model::Labels, existing: Option<&Resource>) -> Resource {
    Resource {
        status: existing.and_then(|e| e.status.clone()),
        ..Resource::unstored(key.clone(), labels.clone(), spec.clone())
    }
}

/// Deletes a resource and what it owns.
pub(super) async fn delete(kind: Kind, ProvisionalCall(mut call): ProvisionalCall) -> Answer {
    call.require_write(kind)?;
    if call.mesh().is_err() {
        call.refresh().await?;
        call.mesh()?;
    }
    let id = WriteId::of(&call, &[])?;
    let request = Request {
        kind,
        wait: wait::asked(&call)?,
        id,
        received_ns: now_ns(),
    };
    decide_and_commit(&mut call, id, &Removal(request)).await
}

/// Fails if the resource may not be deleted, because another control plane owns it or because it is in use.
pub(super) fn may_delete(api: &Api, catalog: &Catalog, existing: &Resource) -> Result<(), Error> {
    refuse(DELETE, rules::check_owned(&api.site, existing))?;
    refuse(DELETE, check::unused(catalog, &api.backend.unknown_zones(), &existing.key))
}

fn decide_delete(call: &Call, request: &Request, repeat: bool) -> Result<Decision, Error> {
    let kind = request.kind;
    let mesh = call.mesh()?.to_owned();
    let subject = key(kind, &mesh, call.param("name")).ok_or(Error::not_found(DELETE))?;
    call.require_change(&subject, None)?;
    let expect = match call.catalog.get(&subject) {
        Some(existing) => may_delete(call.api(), &call.catalog, existing).map(|()| Expect::Present)?,
        // The resource is not in the store, but an active rollout creates it, so zones already have it. Do not respond with 404.
        None if is_in_rollout(&call.catalog, &subject) => Expect::Absent,
        // The request may be a retry whose first attempt already deleted the resource. Propose the delete anyway, so that the store can
        // return the first attempt's result.
        None if repeat => Expect::Present,
        None => return Err(Error::not_found(DELETE)),
    };
    let ops = vec![Op::Delete {
        key: subject.clone(),
        expect: requested_precondition(call, &subject, repeat)?.unwrap_or(expect),
    }];
    let write = request.write(&subject, ops, Vec::new());
    Ok(Decision {
        write,
        subject,
        title: DELETE,
    })
}
