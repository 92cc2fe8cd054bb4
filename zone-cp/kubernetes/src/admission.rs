//! Admission webhooks. They validate Ursa's objects and report errors field by field, as the REST API does. They also inject the sidecar into new
//! Pods ([`super::inject`]). Every replica serves them, so they read only the cluster, and never the zone's store.
//!
//! If the webhooks are unreachable, the API server still accepts Ursa's objects, so that installations and restores work. The control plane
//! then keeps the last valid version of an invalid object, and reports it ([`super::mirror`]). However, the API server creates no Pod in a
//! namespace of the mesh, because that Pod would have no sidecar.
//!
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/>.

mod meshes;
mod pods;
mod registration;
mod server;
mod widening;

use std::{fmt::Display, sync::Arc};

use axum::{Json, Router, extract::State, http::StatusCode, routing::post};
use base64::{Engine, engine::general_purpose::STANDARD};
use json_patch::Patch;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Client, Resource, ResourceExt,
    api::DynamicObject,
    core::admission::{AdmissionRequest, AdmissionResponse, AdmissionReview, Operation},
};
use serde_json::{Value, json};
use ursa_backend::validation::earlier::StoredResourceVersion;
use ursa_model::labels::table::{self, LabelOrAnnotation};
use ursa_model::{
    FieldViolations, Kind, ResourceOrigin,
    kind::mesh::{DESTINATIONS, INITIAL_LABELS},
    labels, role,
};

use self::{meshes::Meshes, pods::Injector};
pub(super) use self::{registration::registrations, server::Server};
use super::{
    global_objects::{
        NO_ACCESS,
        desired::{Desired, ROLLOUT},
    },
    inject::{
        Injection, Sidecar,
        changes::{Changes, LABELS},
    },
    objects::{self, Installation},
};
use crate::Config;

const VALIDATE: &str = "/validate";
const INJECT: &str = "/inject-sidecar";
const LABEL: &str = "/label";
const PROBE: &str = "/probe";
/// Name of the webhook that answers the control plane's own dry runs, and of the label with which it marks their objects.
pub(super) const PROBE_NAME: &str = "probe.ursa.io";
/// Labels of OpenShift's build and deployer Pods, whose accounts lack the privileges that a sidecar needs. Kuma skips them too
/// (`pkg/config/plugins/runtime/k8s/config.go`, `Exceptions`).
pub(super) const OF_OPENSHIFT: [&str; 2] = ["openshift.io/build.name", "openshift.io/deployer-pod-for.name"];
/// Prefix of the user names of Kubernetes' controllers, which delete dependent objects. Each controller has its own account, unless
/// `kube-controller-manager` runs without `--use-service-account-credentials`.
const CONTROLLERS: &str = "system:serviceaccount:kube-system:";
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

struct Webhooks {
    place: Installation,
    /// Whether the zone is connected to a global control plane, which then owns the meshes.
    is_federated: bool,
    /// Whether the zone is configured to send objects with the label `ursa.io/scope: global` to the REST API of the global control plane.
    has_global_api: bool,
    client: Client,
    injector: Injector,
}

/// A request about one of Ursa's objects.
type Request = AdmissionRequest<DynamicObject>;

/// The HTTP status and the message with which a webhook refuses a write.
#[derive(Debug, PartialEq)]
struct Refusal {
    code: u16,
    message: String,
}

impl Refusal {
    fn new(code: u16, why: impl Display) -> Self {
        let message = why.to_string();
        Self { code, message }
    }

    fn forbidden(why: &str) -> Self {
        Self::new(403, why)
    }

    fn invalid(why: impl Display) -> Self {
        Self::new(422, why)
    }

    fn unavailable(why: impl Display) -> Self {
        Self::new(503, why)
    }
}

/// Builds the routes of the webhooks. [`super::webhooks`] registers them.
pub(super) fn router(client: &Client, config: &Config, sidecar: Sidecar, place: Installation, is_federated: bool) -> Router {
    let webhooks = Webhooks {
        place,
        is_federated,
        has_global_api: config.global_api.is_set(),
        client: client.clone(),
        injector: Injector::new(client, config, sidecar),
    };
    Router::new()
        .route(VALIDATE, post(validate))
        .route(INJECT, post(inject_sidecar))
        .route(LABEL, post(label))
        .route(PROBE, post(probe))
        .with_state(Arc::new(webhooks))
}

/// The patch for an admitted object, and the warnings about it.
type Admitted = (Option<Patch>, Vec<String>);

/// Builds the AdmissionReview that answers `request`.
fn answer<T: Resource>(request: &AdmissionRequest<T>, decision: Result<Admitted, Refusal>) -> Json<Value> {
    let mut response = AdmissionResponse::from(request);
    let mut patch = None;
    match decision {
        Ok((changes, warnings)) => (patch, response.warnings) = (changes, Some(warnings)),
        Err(Refusal { code, message }) => {
            response = response.deny(message);
            response.result.code = code;
        }
    }
    let mut review = json!(response.into_review());
    // Kubernetes documents the patch as base64. kube's `with_patch` would write a list of numbers.
    if let Some(patch) = patch {
        review["response"]["patchType"] = "JSONPatch".into();
        review["response"]["patch"] = STANDARD.encode(json!(patch).to_string()).into();
    }
    Json(review)
}

/// An AdmissionReview, or the HTTP status for a body that has no request.
type Answer = Result<Json<Value>, StatusCode>;

fn request_of<T: Resource>(review: AdmissionReview<T>) -> Result<AdmissionRequest<T>, StatusCode> {
    review.try_into().map_err(|_| StatusCode::BAD_REQUEST)
}

async fn validate(State(webhooks): State<Arc<Webhooks>>, Json(review): Json<AdmissionReview<DynamicObject>>) -> Answer {
    let request = request_of(review)?;
    let meshes = Box::pin(Meshes::read(&webhooks.client, &request, &webhooks.place)).await;
    let of_global = judge_global(&request, &webhooks.place, webhooks.has_global_api);
    let verdict = of_global.unwrap_or_else(|| judge(&request, &webhooks.place, webhooks.is_federated, &meshes?));
    Ok(answer(&request, verdict.map(|warnings| (None, warnings))))
}

async fn label(State(webhooks): State<Arc<Webhooks>>, Json(review): Json<AdmissionReview<DynamicObject>>) -> Answer {
    let request = request_of(review)?;
    Ok(answer(&request, Ok((missing_labels(&request, &webhooks.place), Vec::new()))))
}

async fn probe(Json(review): Json<AdmissionReview<DynamicObject>>) -> Answer {
    let mut changes = Changes::default();
    changes.add(LABELS, json!({PROBE_NAME: "answered"}));
    Ok(answer(&request_of(review)?, Ok((changes.into_patch(), Vec::new()))))
}

async fn inject_sidecar(State(webhooks): State<Arc<Webhooks>>, Json(review): Json<AdmissionReview<Pod>>) -> Answer {
    let request = request_of(review)?;
    let (pod, namespace) = request
        .object
        .as_ref()
        .zip(request.namespace.as_deref())
        .ok_or(StatusCode::BAD_REQUEST)?;
    let injection = Box::pin(webhooks.injector.admit(pod, namespace)).await;
    let admitted = |injection: Injection| (Some(injection.patch), injection.warnings);
    Ok(answer(
        &request,
        injection.map(|injection| injection.map(admitted).unwrap_or_default()),
    ))
}

/// Returns a patch that labels an object with its mesh and origin, so that `kubectl get` can show them and select by them. A new Mesh
/// also gets the labels that protect it, as it does in the REST API. A Mesh that is replaced keeps the labels that it omits.
fn missing_labels(request: &Request, place: &Installation) -> Option<Patch> {
    let (kind, object): (Kind, _) = (request.kind.kind.parse().ok()?, request.object.as_ref()?);
    let put = objects::read(kind, object, place).ok()??.put;
    let mut all = object.metadata.labels.clone().unwrap_or_default();
    let count = all.len();
    if kind == Kind::Mesh && !objects::is_copy(kind, object, place) {
        if let Some(old) = &request.old_object {
            table::keep_omitted(kind, old.labels(), &mut all);
        } else if request.operation == Operation::Create {
            for (key, initial) in INITIAL_LABELS.into_iter().filter(|(key, _)| *key != DESTINATIONS) {
                all.entry(key.to_owned()).or_insert_with(|| initial.to_owned());
            }
        }
    }
    for key in [labels::MESH, labels::ORIGIN] {
        if let Some(value) = put.labels.get(key) {
            all.entry(key.to_owned()).or_insert_with(|| value.clone());
        }
    }
    let mut changes = Changes::default();
    if all.len() > count {
        changes.add(LABELS, all);
    }
    changes.into_patch()
}

/// The warnings about an accepted object, or the refusal.
type Verdict = Result<Vec<String>, Refusal>;

/// Validates an object that has the label `ursa.io/scope: global`, or had it before this change. Returns `None` for an object that belongs
/// only to this zone.
fn judge_global(request: &Request, place: &Installation, has_global_api: bool) -> Option<Verdict> {
    let (kind, new): (Kind, _) = (request.kind.kind.parse().ok()?, request.object.as_ref()?);
    let (is_global, was_global) = (objects::is_global(new), request.old_object.as_ref().map(objects::is_global));
    let refused = |why: &str| Some(Err(Refusal::forbidden(why)));
    // Reject a change of the `ursa.io/scope` label. The only exception is a Mesh that becomes global. That is safe, because the global Mesh
    // takes over the zone's Mesh of the same name.
    if was_global.is_some_and(|was| was != is_global) && !(kind == Kind::Mesh && is_global) {
        return refused(
            "the label ursa.io/scope cannot change, because neither version would apply for a moment: create an object with another name",
        );
    }
    if !is_global {
        let asks_for_waves = new.metadata.annotations.as_ref()?.contains_key(ROLLOUT);
        return refused("the annotation ursa.io/rollout needs the label ursa.io/scope: global").filter(|_| asks_for_waves);
    }
    let old = request.old_object.as_ref().filter(|old| objects::is_global(old));
    let is_known = |found: &FieldViolations| {
        old.is_some_and(|old| old.annotations() == new.annotations() && Desired::read(kind, old, place).err().as_ref() == Some(found))
    };
    Some(match Desired::read(kind, new, place) {
        Err(found) if !is_known(&found) => Err(Refusal::invalid(found)),
        _ if !has_global_api => Err(Refusal::forbidden(NO_ACCESS)),
        _ => judge_content(kind, new, old, place),
    })
}

/// Returns the warnings about a user's object, and the violations for which the REST API would refuse it.
fn examine(kind: Kind, object: &DynamicObject, place: &Installation) -> (Vec<String>, FieldViolations) {
    let written = match kind.written(object.data.get("spec").unwrap_or(&json!({}))) {
        Ok(written) => written,
        Err(found) => return (Vec::new(), objects::in_spec(found)),
    };
    let mut findings = objects::validate(kind, object, &written.spec);
    // The object of a stored resource has a generated name.
    if objects::is_copy(kind, object, place) {
        findings.name = FieldViolations::default();
    }
    let mut warnings = written.warnings;
    if let Some(namespace) = object
        .namespace()
        .filter(|namespace| kind == Kind::MeshAccessLog && *namespace != place.namespace)
        && role::in_namespace(&written.spec, &namespace) == Ok(role::PRODUCER)
        && role::creates_files(&written.spec)
    {
        warnings.push(format!(
            "it writes a file, so it applies only to callers in namespace {namespace}: use `rules` to log all callers"
        ));
    }
    let of_labels = table::mistakes(kind, LabelOrAnnotation::Label, object.labels());
    warnings.extend(of_labels.iter().filter(|one| one.is_warning()).map(|one| format!("metadata.{one}")));
    // Kuma keeps the display name in an annotation. An annotation that repeats a label loses nothing.
    let mut annotations = object.annotations().clone();
    annotations.retain(|key, value| key != labels::DISPLAY_NAME && object.labels().get(key) != Some(&*value));
    for mistake in table::mistakes(kind, LabelOrAnnotation::Annotation, &annotations) {
        match mistake.is_warning() {
            true => warnings.push(format!("metadata.{mistake}")),
            false => findings.harmful.add(format!("metadata.{}", mistake.field), mistake.reason),
        }
    }
    let all = [
        objects::in_spec(written.harmful),
        findings.defects,
        findings.harmful,
        findings.workload,
        findings.name,
    ];
    (warnings, FieldViolations(all.into_iter().flat_map(|found| found.0).collect()))
}

/// Judges the content of a user's write. A violation that `old` has too is a warning, so that an object of an earlier release can still be
/// changed. But a spec that changes must become valid.
fn judge_content(kind: Kind, new: &DynamicObject, old: Option<&DynamicObject>, place: &Installation) -> Verdict {
    let (mut warnings, mut found) = examine(kind, new, place);
    warnings.extend(old.into_iter().flat_map(|old| table::removals(kind, old.labels(), new.labels())));
    if let Some(old) = old.filter(|_| !found.is_empty()) {
        let stored = StoredResourceVersion {
            violations: examine(kind, old, place).1,
            labels: old.labels(),
            has_same_spec: old.data.get("spec") == new.data.get("spec"),
        };
        warnings.extend(stored.tolerate(new.labels(), &mut found));
    }
    let widenings = widening::find(kind, new, old, place);
    warnings.extend(widenings.warnings);
    found.0.extend(widenings.refused.0);
    found.into_result().map(|()| warnings).map_err(Refusal::invalid)
}

/// Validates an object of the zone.
fn judge(request: &Request, place: &Installation, is_federated: bool, meshes: &Meshes) -> Verdict {
    // Accept an object whose kind this control plane does not know. The kind may come from a newer version of Ursa.
    let Ok(kind) = request.kind.kind.parse::<Kind>() else {
        return Ok(Vec::new());
    };
    let (new, old) = (request.object.as_ref(), request.old_object.as_ref());
    // Controllers must be able to delete the objects of a deleted namespace or owner.
    let user = request.user_info.username.as_deref().unwrap_or_default();
    let is_person = user != CONTROLLER_MANAGER && !user.starts_with(CONTROLLERS);
    let refused = |why: &str| Err(Refusal::forbidden(why));
    // Protect only objects that were really synced from the global control plane. A copy that a user made of such an object belongs to the
    // user, whatever its labels say.
    let known = old.and_then(|old| objects::read(kind, old, place).ok().flatten());
    if is_person && known.is_some_and(|known| ResourceOrigin::of(&known.put.labels) == Some(ResourceOrigin::Global)) {
        return refused("it comes from the global control plane, which would restore it: change it there");
    }
    let Some(new) = new else {
        return match is_person && meshes.deletes_used {
            true => refused("proxies are in this mesh: take them out of it first (kubectl get dataplanes --all-namespaces)"),
            false => Ok(Vec::new()),
        };
    };
    if is_person && is_federated && old.is_none() && !kind.descriptor().flags.provided_by_zone() {
        return refused(
            "resources of this kind belong to the global control plane: create it there, or give the object the label ursa.io/scope: global",
        );
    }
    let marked = |object: &DynamicObject| object.metadata.labels.as_ref().is_some_and(objects::is_made);
    if is_person && marked(new) && !old.is_some_and(marked) {
        return refused("label kuma.io/managed-by is reserved for resources generated from Services and Pods: remove it");
    }
    // A new object may come before its mesh, as GitOps tools apply them. An object that applies must not leave its mesh by a typing error.
    let has_mesh = |mesh: &str| meshes.existing.contains(mesh);
    let mesh = objects::mesh(kind, new);
    if is_person && !has_mesh(mesh) && old.is_some_and(|old| has_mesh(objects::mesh(kind, old))) {
        return Err(Refusal::invalid(objects::missing_mesh(mesh)));
    }
    if is_person && meshes.denies_without_identity {
        return Err(Refusal::invalid(ursa_backend::validation::denials::without_identity(mesh)));
    }
    match objects::read(kind, new, place) {
        Ok(_) if is_person => judge_content(kind, new, old, place),
        Ok(_) => Ok(examine(kind, new, place).0),
        Err(found) => Err(Refusal::invalid(found)),
    }
}

#[cfg(test)]
mod tests;
