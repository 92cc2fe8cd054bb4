//! Writes one resource: PUT and DELETE, with checks in the order of Kuma's `pkg/api-server/resource_crud_endpoints.go`. Unlike in Kuma, the caller's permission
//! to write is checked first, before the body is read.

use std::borrow::Cow;

use http::{HeaderName, header};
use ursa_api::writes::WriteResult;
use ursa_backend::{
    ControlPlaneMode, defaults,
    validation::{self, ValidationFindings},
};
use ursa_model::{
    FieldViolations, Kind, KindScope, Resource, ResourceKey, ResourceOrigin,
    kind::mesh::{Mesh, complete_labels},
    labels, ownership,
};
use ursa_state::{PutOp, ResourceCatalog, WriteOp, WritePrecondition};

use super::check;
use super::rollout_guard::{is_in_rollout, keep};
use super::rules::{self, Document};
use super::write::{Decision, NO_VERSION, PlanWrite, Write, WriteId, decide_and_commit, names_version, now_ns};
use crate::base::{Envelope, Error, HandlerResult, RawHandlerResult, body, etag};
use crate::reading::{
    resource::key,
    wait::{self, Wait},
};
use crate::routing::{ApiRoute, BodySchema, RequestContext, TypedBody, collections};
use crate::warnings::{self, gateway_certificates};
use crate::{ApiContext, routes};

const DELETE: &str = "Could not delete a resource";

pub(super) fn routes(api: &ApiContext) -> Vec<ApiRoute> {
    let of_kind = |(kind, list, is_alias): (Kind, String, bool)| {
        let (item, one) = (format!("{list}/{{name}}"), kind.descriptor().singular_display);
        if api.is_read_only(kind) {
            return routes! { [lenient: true, hidden: true]
                PUT item => (kind, read_only), Reader;
                DELETE item => (kind, read_only), Reader;
            };
        }
        routes! { [tag: kind.name(), lenient: true, hidden: is_alias, query: [WAIT, WAIT_FOR_PROXIES, FORCE]]
            PUT item => (kind, put), WriteKind(kind), id: format!("put{kind}"), summary: format!("Create or replace a {one}"),
                request: BodySchema::Named(kind.to_string()), status: [200, 201];
            DELETE item => (kind, delete), WriteKind(kind), id: format!("delete{kind}"), summary: format!("Delete a {one}");
        }
    };
    collections().flat_map(of_kind).collect()
}

async fn read_only(kind: Kind, call: RequestContext) -> RawHandlerResult {
    Err(Error::read_only(why_read_only(call.api(), kind)))
}

/// Why a kind is read-only.
pub(super) fn why_read_only(api: &ApiContext, kind: Kind) -> &'static str {
    if kind == Kind::Rollout {
        "start a rollout with `ursactl apply --rollout` or POST /meshes/MESH/rollouts, and end it with `ursactl rollout abort`"
    } else if kind == Kind::CaRotation {
        "start a rotation with `ursactl ca rotate`, and end it with `ursactl ca abort`"
    } else if kind.descriptor().read_only {
        "control planes generate resources of this kind: they can only be read"
    } else if api.site.is_global() {
        "resources of this kind belong to the zones: they are made and changed at the zone control plane, and can only be read at the global control plane"
    } else {
        "resources of this kind belong to the global control plane: they are made and changed there, and can only be read at the zone control plane"
    }
}

/// Creates or replaces a resource.
async fn put(kind: Kind, mut call: RequestContext, body: TypedBody<Envelope<'static>>) -> HandlerResult<WriteResult> {
    let format = body::format(&call.headers)?;
    let wait = wait::asked(&call)?;
    if call.mesh().is_err() {
        call.refresh().await?;
        call.mesh()?;
    }
    let bytes = body.bytes(&call).await?;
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
    fn write(&self, subject: &ResourceKey, ops: Vec<WriteOp>, warnings: Vec<String>) -> Write {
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
    async fn decide(&self, call: &RequestContext, repeat: bool) -> Result<Decision, Error> {
        decide_put(call, &self.request, &self.document, repeat).await
    }
}

struct Removal(Request);

impl PlanWrite for Removal {
    async fn decide(&self, call: &RequestContext, repeat: bool) -> Result<Decision, Error> {
        decide_delete(call, &self.0, repeat)
    }
}

async fn decide_put(call: &RequestContext, request: &Request, document: &Document, repeat: bool) -> Result<Decision, Error> {
    let mesh = call.mesh()?;
    if let Some(subject) = key(request.kind, mesh, call.param("name")) {
        call.require_change(&subject, Some(&document.spec))?;
        call.require_grants(&subject, &document.spec, &document.labels)?;
    }
    let mut plan = plan_put(call.api(), &call.catalog, request.kind, mesh, call.param("name"), document).await?;
    if let Some(expect) = requested_precondition(call, &plan.subject, repeat)?
        && let Some(WriteOp::Put(put)) = plan.ops.first_mut()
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

/// Checks `If-Match` and `If-None-Match`. If they are met, returns the store precondition that keeps them true until the write is
/// committed, or `None` if the write needs none of its own. A failed condition is an error, unless `repeat` says that the request may be a
/// retry. The first attempt may be the reason why the condition fails now, so this function then returns a store precondition that cannot
/// be met. The store returns the first attempt's result if it knows the request id, and otherwise rejects the write. Source: RFC 9110,
/// section 13.1.
fn requested_precondition(call: &RequestContext, subject: &ResourceKey, repeat: bool) -> Result<Option<WritePrecondition>, Error> {
    let stored = call.catalog.get(subject);
    let present = stored.map(|resource| etag(resource));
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
        return Ok(stored
            .filter(|_| names_version(call))
            .map(|stored| WritePrecondition::Version(stored.version)));
    }
    if repeat {
        return Ok(Some(WritePrecondition::Version(NO_VERSION)));
    }
    Err(Error::not_as_expected(present))
}

/// The ops and warnings for writing one resource.
pub(super) struct Plan {
    pub(super) subject: ResourceKey,
    /// The title for error responses.
    pub(super) title: &'static str,
    /// The store operations. The first one writes the resource `subject` itself.
    pub(super) ops: Vec<WriteOp>,
    pub(super) warnings: Vec<String>,
}

/// Plans the creation or replacement of a resource. The resource's mesh must exist.
pub(super) async fn plan_put(
    api: &ApiContext,
    catalog: &ResourceCatalog,
    kind: Kind,
    mesh: &str,
    name: &str,
    document: &Document,
) -> Result<Plan, Error> {
    let existing = key(kind, mesh, name).and_then(|k| catalog.get(&k).cloned());
    if let Some(stored) = existing.as_ref().filter(|stored| is_zone_export(&api.site, stored, document)) {
        return Ok(unchanged(catalog, stored));
    }
    let title = if existing.is_some() { check::UPDATE } else { check::CREATE };
    let mut findings = validate(kind, mesh, name, document).await?;
    let (mut document, mut warnings) = (Cow::Borrowed(document), document.warnings.clone());
    if let Some(stored) = &existing {
        warnings.extend(check::tolerate(stored, &mut document, &mut findings));
    }
    if kind == Kind::Mesh {
        let Document { labels, found, .. } = document.to_mut();
        found
            .0
            .retain(|one| !validation::earlier::is_replaced(&one.field, name, labels, &catalog.durable));
    }
    let widenings = check::widenings(&api.site, kind, &document, existing.as_deref());
    findings.harmful.0.extend(widenings.refused.0);
    warnings.extend(widenings.warnings);
    let mut labels = check::document(&api.site, kind, mesh, name, &document, existing.as_deref(), findings)
        .map_err(|refused| Error::invalid(refused.title, refused.found))?;
    ownership::keep_owner(&mut labels, existing.as_ref().map(|stored| &stored.labels));
    if let Some(stored) = &existing {
        labels::table::keep_omitted(kind, &stored.labels, &mut labels);
    } else if kind == Kind::Mesh {
        complete_labels(&mut labels);
    }
    let mut spec = document.spec.clone();
    if let Some(stored) = existing.as_deref().filter(|_| kind == Kind::MeshService) {
        keep_derived(stored, &mut spec, &mut labels);
    }
    let subject = ResourceKey::new(kind, mesh, name).map_err(|why| Error::invalid_field(rules::PROCESS, "name", why.to_string()))?;
    if api.site.is_global() && !document.labels.contains_key(ursa_model::kind::secret::PRIVATE_KEY) {
        ursa_backend::proxy_key::complete_labels(&catalog.durable, &subject, &spec, &mut labels);
    }
    let too_many = check::label_count(&api.site, kind, &labels, existing.as_deref());
    warnings.extend(too_many.map_err(|found| Error::invalid(rules::PROCESS, found))?);

    let owner = (kind.descriptor().scope == KindScope::Mesh)
        .then(|| ResourceKey::mesh_itself(mesh))
        .transpose();
    let owner = owner.map_err(|why| Error::invalid_field(title, "mesh", why.to_string()))?;
    let stored = preview(&subject, &document.spec, &labels, existing.as_deref());
    let mut refused = gateway_certificates::check_renewal(&stored, existing.as_deref(), catalog);
    refused
        .0
        .extend(check::gateway_allowance(&stored, &document, existing.as_deref(), catalog).0);
    let outdated = validation::moved::check(&document.candidate(kind, mesh, name), existing.as_deref(), &catalog.durable);
    refused.0.extend(outdated.0);
    let uses_identities = || {
        let [identities, trusts] = [Kind::MeshIdentity, Kind::MeshTrust].map(|kind| catalog.list_in(kind, mesh));
        ursa_policy::identity::are_used(!identities.is_empty(), &trusts)
    };
    if !document.is_restored && validation::denials::names_new_caller(&stored, existing.as_deref()) && !uses_identities() {
        refused.0.extend(validation::denials::without_identity(mesh).0);
    }
    if !refused.is_empty() {
        return Err(Error::invalid(title, refused));
    }
    let expect = existing
        .as_ref()
        .map_or(WritePrecondition::Absent, |e| WritePrecondition::Version(e.version));
    let mut ops = vec![WriteOp::Put(PutOp {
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
            tracing::error!(mesh = name, error = %ursa_runtime::error::ErrorChain(&error), "cannot create the default resources of a mesh");
            Error::internal(title)
        })?;
        ops.extend(more);
    }
    if let Some(before) = &existing {
        warnings.extend(labels::table::removals(kind, &before.labels, &stored.labels));
    }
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
fn is_zone_export(site: &ControlPlaneMode, stored: &Resource, document: &Document) -> bool {
    let zone = document.labels.get(labels::ZONE).map(String::as_str);
    site.is_global()
        && stored.origin() == Some(ResourceOrigin::Zone)
        && zone.is_some()
        && zone == stored.zone()
        && !document.labels.contains_key(labels::ORIGIN)
        && document.spec == stored.spec
}

/// Builds a plan that leaves a zone's resource unchanged and only returns a warning. An error would stop `kumactl apply` in the middle of a
/// file.
fn unchanged(catalog: &ResourceCatalog, stored: &Resource) -> Plan {
    let zone = stored.zone().unwrap_or_default();
    Plan {
        subject: stored.key.clone(),
        title: check::UPDATE,
        ops: vec![keep(catalog, stored.key.clone())],
        warnings: vec![format!("not changed: zone {zone} owns this resource")],
    }
}

/// Validates a document's resource. Keys and certificates are checked on a blocking thread.
async fn validate(kind: Kind, mesh: &str, name: &str, document: &Document) -> Result<ValidationFindings, Error> {
    if !validation::holds_credentials(kind, mesh, name) {
        return Ok(validation::validate(&document.candidate(kind, mesh, name)));
    }
    let (mesh, name, document) = (mesh.to_owned(), name.to_owned(), document.clone());
    let checked = tokio::task::spawn_blocking(move || validation::validate(&document.candidate(kind, &mesh, &name))).await;
    checked.map_err(|error| {
        tracing::error!(error = %ursa_runtime::error::ErrorChain(&error), "the thread that checks keys and certificates failed");
        Error::internal(rules::PROCESS)
    })
}

fn refuse(title: &'static str, found: FieldViolations) -> Result<(), Error> {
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
async fn delete(kind: Kind, mut call: RequestContext) -> HandlerResult<WriteResult> {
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
pub(super) fn may_delete(api: &ApiContext, catalog: &ResourceCatalog, existing: &Resource) -> Result<(), Error> {
    refuse(DELETE, rules::check_owned(&api.site, existing))?;
    refuse(DELETE, check::unused(catalog, &api.backend.unknown_zones(), &existing.key))
}

fn decide_delete(call: &RequestContext, request: &Request, repeat: bool) -> Result<Decision, Error> {
    let kind = request.kind;
    let mesh = call.mesh()?.to_owned();
    let subject = key(kind, &mesh, call.param("name")).ok_or(Error::not_found(DELETE))?;
    call.require_change(&subject, None)?;
    let expect = match call.catalog.get(&subject) {
        Some(existing) => may_delete(call.api(), &call.catalog, existing).map(|()| WritePrecondition::Present)?,
        // The resource is not in the store, but an active rollout creates it, so zones already have it. Do not respond with 404.
        None if is_in_rollout(&call.catalog, &subject) => WritePrecondition::Absent,
        // The request may be a retry whose first attempt already deleted the resource. Propose the delete anyway, so that the store can
        // return the first attempt's result.
        None if repeat => WritePrecondition::Present,
        None => return Err(Error::not_found(DELETE)),
    };
    let ops = vec![WriteOp::Delete {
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
