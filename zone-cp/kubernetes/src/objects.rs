//! Converts between resources and Kubernetes objects. This module does no I/O. Kinds, scopes and names are Kuma's (`pkg/plugins/resources/k8s`).
//!
//! A user's object `slow` in namespace `shop` becomes the resource `slow.shop`. Objects that this control plane writes are in its own
//! namespace. Their annotation [`STORED`] holds the resource's data that fits no field of a Kubernetes object.

use std::hash::{DefaultHasher, Hash, Hasher};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    ResourceExt,
    api::{ApiResource, DynamicObject},
    core::GroupVersionKind,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ursa_backend::validation::{self, ResourceToValidate, ValidationFindings};
use ursa_model::labels::K8S_CONTROLLER;
use ursa_model::{
    FieldViolations, Kind, Labels, Resource, ResourceKey, Timestamp,
    hash::hashed,
    kind::{self, KindScope, SpecEncoding, StorageTier, mesh_jwt::MeshJwt},
    labels::{self, KUBERNETES, WritingControlPlane, computed, is_label_value},
    name::is_dns1123_subdomain,
    ownership::{self, SCOPE, can_be_owned},
    role,
};
use ursa_state::{PutOp, WritePrecondition};
use ursa_zone_world::phase;

/// Name of the ConfigMap in which the zone records its sync progress and its global objects.
pub(super) const STATE: &str = "ursa-zone-state";
/// Annotation of objects that this control plane writes.
pub(super) const STORED: &str = "ursa.io/stored";
/// Annotations that stop Argo CD from deleting a generated object. Such an object inherits Argo CD's tracking label from its Service or
/// Pod. That label cannot be removed, because policies may select by it. Source:
/// <https://argo-cd.readthedocs.io/en/stable/user-guide/compare-options/>.
const NOT_TRACKED: [(&str, &str); 2] = [
    ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
    ("argocd.argoproj.io/sync-options", "Prune=false"),
];
const VERSION: &str = "v1alpha1";
const DEFAULT_MESH: &str = "default";

/// The namespace and zone of this control plane.
#[derive(Clone, Debug)]
pub(super) struct Installation {
    /// The namespace of the installation.
    pub(super) namespace: String,
    pub(super) zone: String,
    pub(super) group: Group,
}

/// The API group of the zone's CRDs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Group {
    #[default]
    Usual,
    /// The zone's group while Kuma owns the usual one. Its name sorts after `kuma.io`, so `kubectl get meshes` still means Kuma's.
    BesideKuma,
}

impl Group {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Usual => "kuma.io",
            Self::BesideKuma => "move.ursa.io",
        }
    }

    pub(super) fn api_version(self) -> String {
        format!("{}/{VERSION}", self.name())
    }

    /// Returns the type of a CRD's objects.
    pub(super) fn custom(self, kind: &str, plural: &str) -> ApiResource {
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(self.name(), VERSION, kind), plural)
    }

    /// Returns the type of the objects that store a kind.
    pub(super) fn resource(self, kind: Kind) -> ApiResource {
        match kind {
            Kind::Secret | Kind::GlobalSecret => ApiResource::erase::<Secret>(&()),
            Kind::Config => ApiResource::erase::<ConfigMap>(&()),
            kind => self.custom(kind.name(), &plural(kind)),
        }
    }
}

/// The namespace and name of an object. A cluster-scoped object has no namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    /// Whether a user wrote the object. If so, its other fields must be preserved.
    pub(super) is_users: bool,
}

/// A resource that was read from a Kubernetes object.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ClusterResource {
    pub(super) put: PutOp,
    pub(super) address: Address,
    /// The object's `resourceVersion`. It grows with each change: Kubernetes 1.35 promises that, and earlier versions behave the same
    /// (<https://kubernetes.io/docs/reference/using-api/api-concepts/#resource-versions>).
    pub(super) version: u64,
    /// The object's `creationTimestamp`, for the kinds of which a reference means the oldest match.
    pub(super) created: Option<Timestamp>,
    /// The [`ValidationFindings::defects`] of an object that a user wrote. With defects, the resource must not replace a valid version.
    pub(super) defects: FieldViolations,
}

/// The content of the annotation [`STORED`]: the parts of a resource that fit no field of its Kubernetes object.
#[derive(Default, Serialize, Deserialize)]
struct Stored {
    name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    mesh: String,
    /// Labels that cannot be set on the object itself: those whose values Kubernetes would reject, and [`SCOPE`], which would turn the
    /// object into a global object.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    labels: Labels,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    owner: Option<ResourceKey>,
}

/// Returns the resource kinds that a zone stores as Kubernetes objects. Two kinds are left out: enrolments, whose tokens are valid for only
/// an hour, and rollouts, which belong to the global control plane.
pub(super) fn kinds() -> impl Iterator<Item = Kind> {
    kind::ALL
        .iter()
        .copied()
        .filter(|kind| kind.descriptor().tier_zone == StorageTier::Durable && !matches!(kind, Kind::Enrolment | Kind::Rollout))
}

/// Returns the `type` of the Kubernetes Secret that stores this kind, or `None` if the kind is not a secret.
pub(super) fn secret_type(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::Secret => Some("system.kuma.io/secret"),
        Kind::GlobalSecret => Some("system.kuma.io/global-secret"),
        _ => None,
    }
}

/// Whether the kind has its own CRD ([`super::crds`]).
pub(super) fn is_custom(kind: Kind) -> bool {
    secret_type(kind).is_none() && kind != Kind::Config
}

/// Whether the kind is cluster-scoped.
pub(super) fn is_cluster_wide(kind: Kind) -> bool {
    matches!(kind, Kind::Mesh | Kind::Zone)
}

pub(super) fn plural(kind: Kind) -> String {
    kind.descriptor().path.replace('-', "")
}

/// Hashes a resource's content. Resources with equal hashes are treated as equal.
pub(super) fn content(labels: &Labels, spec: &Value, status: Option<&Value>) -> u64 {
    let mut hasher = DefaultHasher::new();
    labels.hash(&mut hasher);
    spec.to_string().hash(&mut hasher);
    status.map(Value::to_string).hash(&mut hasher);
    hasher.finish()
}

/// Whether these labels belong to a resource that this control plane generated from a Pod or Service. Such a resource is stored in the
/// namespace of that Pod or Service.
pub(super) fn is_made(labels: &Labels) -> bool {
    labels.get(labels::MANAGED_BY).is_some_and(|by| by == K8S_CONTROLLER)
}

/// Returns the namespace and name of a resource's object.
pub(super) fn address(resource: &Resource, place: &Installation) -> Address {
    let (kind, name) = (resource.kind(), resource.name());
    let written_in = resource.label(labels::K8S_NAMESPACE).filter(|_| {
        resource.zone() == Some(&place.zone) && resource.origin() == Some(ursa_model::ResourceOrigin::Zone) && !phase::is_by_proxy(resource)
    });
    if let Some(namespace) = written_in
        && let Some(name) = name.strip_suffix(namespace).and_then(|rest| rest.strip_suffix('.'))
    {
        return Address {
            namespace: Some(namespace.to_owned()),
            name: name.to_owned(),
            is_users: !is_made(&resource.labels),
        };
    }
    // If a user created this Mesh through an object with `ursa.io/scope: global` in this cluster, that object already has the Mesh's name.
    // The object for the zone's synced copy of the Mesh then needs another name.
    let has_object = kind == Kind::Mesh && resource.label(ownership::CLUSTER) == Some(&place.zone);
    let plain = is_dns1123_subdomain(name) && matches!(resource.key.mesh(), "" | DEFAULT_MESH) && !has_object;
    let name = match plain {
        true => name.to_owned(),
        // Replace invalid characters and append a hash. A resource name may contain characters that Kubernetes does not allow, and two
        // meshes may have resources of the same name.
        false => {
            let (clean, hash) = (name.replace(['_', '.'], "-"), hashed(resource.key.mesh(), name, &[]));
            let clean = clean.trim_matches('-');
            let full = format!("{}{}", &clean[..clean.len().min(200)], &hash[hash.len() - 17..]);
            full.trim_start_matches('-').to_owned()
        }
    };
    Address {
        namespace: (!is_cluster_wide(kind)).then(|| place.namespace.clone()),
        name,
        is_users: false,
    }
}

/// Builds the object for a resource that this control plane stores.
pub(super) fn object(resource: &Resource, place: &Installation) -> DynamicObject {
    let (kind, at) = (resource.kind(), address(resource, place));
    let (plain, other): (Labels, Labels) = resource
        .labels
        .clone()
        .into_iter()
        .partition(|(key, value)| is_label_value(value) && key != SCOPE);
    let stored = Stored {
        name: resource.name().to_owned(),
        mesh: resource.key.mesh().to_owned(),
        labels: other,
        owner: resource.owner.clone(),
    };
    let mut object = DynamicObject::new(&at.name, &place.group.resource(kind)).data(data(resource));
    object.metadata.namespace = at.namespace;
    object.metadata.labels = Some(plain);
    let stored = serde_json::to_string(&stored).unwrap_or_default();
    let not_tracked = NOT_TRACKED.map(|(key, value)| (key.to_owned(), value.to_owned()));
    object.metadata.annotations = Some(not_tracked.into_iter().chain([(STORED.to_owned(), stored)]).collect());
    object
}

/// Returns an object's fields other than its metadata.
pub(super) fn data(resource: &Resource) -> Value {
    let kind = resource.kind();
    if let Some(secret_type) = secret_type(kind) {
        return json!({"type": secret_type, "data": {"value": resource.spec.get("data").unwrap_or(&Value::Null)}});
    }
    if kind == Kind::Config {
        return json!({"data": {"config": resource.spec.get("config").and_then(Value::as_str).unwrap_or_default()}});
    }
    let mut data = json!({"spec": resource.spec});
    if let Some(status) = &resource.status {
        data["status"] = status.to_value();
    }
    if has_mesh_field(kind) {
        data["mesh"] = resource.key.mesh().into();
    }
    data
}

/// Whether objects of the kind have a `mesh` field in addition to the label.
pub(super) fn has_mesh_field(kind: Kind) -> bool {
    kind.descriptor().scope == KindScope::Mesh && matches!(kind.descriptor().encoding, SpecEncoding::Proto(_)) && is_custom(kind)
}

/// Reads the annotation [`STORED`] of an object that this control plane wrote. Returns `None` for an object outside of the control plane's
/// namespace: such an object is a copy that a user made.
fn stored(kind: Kind, object: &DynamicObject, place: &Installation) -> Option<Stored> {
    let metadata = &object.metadata;
    let is_ours = is_cluster_wide(kind) || metadata.namespace.as_ref() == Some(&place.namespace);
    let text = metadata.annotations.as_ref()?.get(STORED).filter(|_| is_ours)?;
    serde_json::from_str(text).ok()
}

/// Returns the label with Kuma's tags of a Pod's Dataplane. Its value fits only into the annotation [`STORED`]. Without it, a control plane
/// that starts would give the Pod another identity until it has read the Pods.
fn generated_tags(kind: Kind, object: &DynamicObject) -> Option<(String, String)> {
    let text = object
        .annotations()
        .get(STORED)
        .filter(|_| kind == Kind::Dataplane && is_made(object.labels()))?;
    serde_json::from_str::<Stored>(text)
        .ok()?
        .labels
        .remove_entry(ursa_model::kuma_tags::LABEL)
}

/// Returns the object's namespace, if the namespace is part of the resource's name.
fn named_namespace(kind: Kind, object: &DynamicObject) -> Option<&str> {
    let namespace = object.metadata.namespace.as_deref();
    namespace.filter(|_| is_custom(kind) && !is_cluster_wide(kind))
}

/// Returns the object's `resourceVersion` as a number. See [`ClusterResource::version`].
pub(super) fn version(object: &DynamicObject) -> u64 {
    object
        .metadata
        .resource_version
        .as_deref()
        .and_then(|v| v.parse().ok())
        .unwrap_or(0)
}

/// Returns an object's name for messages: `namespace/name`, or only the name if it is cluster-scoped.
pub(super) fn path(object: &DynamicObject) -> String {
    let name = object.name_any();
    object.namespace().map(|namespace| format!("{namespace}/{name}")).unwrap_or(name)
}

/// Whether an object has the label `ursa.io/scope: global`.
pub(super) fn is_global(object: &DynamicObject) -> bool {
    object.labels().get(SCOPE).is_some_and(|scope| scope == "global")
}

/// Whether this control plane wrote the object, as a copy of a stored or generated resource.
pub(super) fn is_copy(kind: Kind, object: &DynamicObject, place: &Installation) -> bool {
    !is_global(object) && (stored(kind, object, place).is_some() || is_made(object.labels()))
}

/// Checks the label [`SCOPE`]. An object with an invalid scope has no effect in any zone.
pub(super) fn check_scope(kind: Kind, object: &DynamicObject, place: &Installation) -> Result<(), FieldViolations> {
    let field = format!("metadata.labels[\"{SCOPE}\"]");
    match object.labels().get(SCOPE).map(String::as_str) {
        None | Some("zone") => Ok(()),
        Some("global") if !can_be_owned(kind) => Err(wrong(&field, &format!("a {kind} cannot be a global object: write it with ursactl"))),
        Some("global") if object.namespace().is_some_and(|namespace| namespace != place.namespace) => Err(wrong(
            "metadata.namespace",
            &format!("a global object affects all zones: write it in namespace {}", place.namespace),
        )),
        Some("global") => Ok(()),
        Some(_) => Err(wrong(&field, "must be global or zone")),
    }
}

/// Returns the mesh that a user's object names; empty for a kind that is in no mesh.
pub(super) fn mesh(kind: Kind, object: &DynamicObject) -> &str {
    let field = object.data.get("mesh").and_then(Value::as_str).filter(|mesh| !mesh.is_empty());
    let label = object.labels().get(labels::MESH).map(String::as_str);
    match kind.descriptor().scope {
        KindScope::Global => "",
        KindScope::Mesh => field.or(label).unwrap_or(DEFAULT_MESH),
    }
}

/// Returns the key of the zone's resource that an object describes, even if its content is invalid. Returns `None` if the object describes no zone
/// resource, such as a global object or a Secret of another type.
///
/// # Errors
/// The object's name is not a valid resource name.
pub(super) fn key(kind: Kind, object: &DynamicObject, place: &Installation) -> Result<Option<ResourceKey>, FieldViolations> {
    match is_global(object) && check_scope(kind, object, place).is_ok() {
        true => Ok(None),
        false => key_in_zone(kind, object, place),
    }
}

/// Returns the [`key`] that an object would have without the label [`SCOPE`].
pub(super) fn key_in_zone(kind: Kind, object: &DynamicObject, place: &Installation) -> Result<Option<ResourceKey>, FieldViolations> {
    let stored = stored(kind, object, place);
    let is_of_others = match secret_type(kind) {
        Some(wanted) => object.data.get("type").and_then(Value::as_str) != Some(wanted),
        None => kind == Kind::Config && stored.is_none(),
    };
    if is_of_others {
        return Ok(None);
    }
    let (field, key) = match stored {
        Some(stored) => ("metadata.annotations", ResourceKey::new(kind, &stored.mesh, &stored.name)),
        None => {
            let name = object.metadata.name.as_deref().unwrap_or_default();
            let full = named_namespace(kind, object).map_or_else(|| name.to_owned(), |namespace| format!("{name}.{namespace}"));
            ("metadata.name", ResourceKey::new(kind, mesh(kind, object), &full))
        }
    };
    key.map(Some).map_err(|why| wrong(field, &why.to_string()))
}

/// Returns the violation of an object that was moved to a mesh that the zone does not have.
pub(super) fn missing_mesh(mesh: &str) -> String {
    format!("metadata.labels[\"kuma.io/mesh\"]: mesh {mesh:?} does not exist")
}

/// Builds the violation of one field.
pub(super) fn wrong(field: &str, why: &str) -> FieldViolations {
    let mut found = FieldViolations::default();
    found.add(field, why);
    found
}

/// Whether a resource is allowed only in the control plane's namespace. As in Kuma, a user with write access to another namespace must not
/// be able to change the mesh's trust or host names. Such a user must also not be able to send the mesh's Secrets to a proxy, which a
/// MeshGateway or a MeshJWT with a login would do.
fn is_of_whole_mesh(kind: Kind, spec: &Value) -> bool {
    match kind {
        Kind::MeshIdentity
        | Kind::MeshTrust
        | Kind::HostnameGenerator
        | Kind::MeshExternalService
        | Kind::MeshMultiZoneService
        | Kind::MeshGateway => true,
        Kind::MeshJWT => MeshJwt::deserialize(spec).is_ok_and(|jwt| jwt.rules.iter().any(|rule| rule.default.logins().next().is_some())),
        _ => false,
    }
}

/// Runs the validation that all writes share on a user's object, whose parsed spec is `spec`. Fields are named by their paths in the object.
pub(super) fn validate(kind: Kind, object: &DynamicObject, spec: &Value) -> ValidationFindings {
    let mut findings = validation::validate(&ResourceToValidate {
        kind,
        mesh: mesh(kind, object),
        name: &object.name_any(),
        labels: object.labels(),
        spec,
    });
    let ValidationFindings {
        defects,
        harmful,
        workload,
        name,
    } = &mut findings;
    for violation in [defects, harmful, workload, name].into_iter().flat_map(|found| &mut found.0) {
        if violation.field == "name" || violation.field.starts_with("labels") {
            violation.field.insert_str(0, "metadata.");
        }
    }
    findings
}

/// Parses an object. Returns `None` if it describes no resource of the zone.
///
/// # Errors
/// Lists the object's invalid fields.
pub(super) fn read(kind: Kind, object: &DynamicObject, place: &Installation) -> Result<Option<ClusterResource>, FieldViolations> {
    let Some(key) = key(kind, object, place)? else { return Ok(None) };
    let metadata = &object.metadata;
    let name = metadata.name.clone().unwrap_or_default();
    let spec = match kind {
        Kind::Secret | Kind::GlobalSecret => json!({"data": object.data.pointer("/data/value").cloned().unwrap_or_default()}),
        Kind::Config => json!({"config": object.data.pointer("/data/config").cloned().unwrap_or_default()}),
        _ => object.data.get("spec").cloned().unwrap_or_else(|| json!({})),
    };
    let plain = metadata.labels.clone().unwrap_or_default();
    let mut defects = FieldViolations::default();
    let (labels, spec, owner, is_users) = match stored(kind, object, place) {
        Some(stored) => {
            let spec = (kind.descriptor().canonical)(spec).map_err(in_spec)?;
            (
                stored.labels.into_iter().chain(plain).collect::<Labels>(),
                spec,
                stored.owner,
                false,
            )
        }
        None => {
            // Do not check the `ursa.io/scope` label of generated objects. They may have it by accident, because an earlier release copied
            // all labels of Pods and Services to them.
            if !is_made(&plain) {
                check_scope(kind, object, place)?;
            }
            let namespace = named_namespace(kind, object);
            let written = kind.written(&spec).map_err(in_spec)?;
            defects = validate(kind, object, &written.spec).defects;
            let mut given = plain;
            given.extend(generated_tags(kind, object));
            given.insert(labels::ENV.into(), KUBERNETES.into());
            given.insert(labels::ZONE.into(), place.zone.clone());
            if let Some(namespace) = namespace {
                given.insert(labels::K8S_NAMESPACE.into(), namespace.to_owned());
            }
            let of_users = namespace.filter(|namespace| *namespace != place.namespace);
            if of_users.is_some() && is_of_whole_mesh(kind, &written.spec) {
                return Err(wrong(
                    "metadata.namespace",
                    &format!(
                        "it affects the whole mesh, or names its Secrets: write it in namespace {}",
                        place.namespace
                    ),
                ));
            }
            if kind.descriptor().policy.is_some() {
                let role = of_users.map_or(Ok(role::SYSTEM), |namespace| role::in_namespace(&written.spec, namespace));
                given.insert(labels::POLICY_ROLE.into(), role.map_err(|why| wrong("spec", why))?.into());
            }
            let all = computed(WritingControlPlane::Zone(&place.zone), kind, key.mesh(), &name, given, None);
            // Set no owner: the object may exist before its mesh, and the store rejects a resource whose owner is missing.
            let is_users = namespace.is_some() && !is_made(&all);
            (all, written.spec, None, is_users)
        }
    };
    let put = PutOp {
        key,
        labels,
        spec,
        status: object
            .data
            .get("status")
            .filter(|status| kind.descriptor().has_status && !is_progress(status))
            .cloned(),
        owner,
        expect: WritePrecondition::Any,
    };
    let address = Address {
        namespace: metadata.namespace.clone(),
        name,
        is_users,
    };
    let version = version(object);
    Ok(Some(ClusterResource {
        put,
        address,
        version,
        created: created(kind, object),
        defects,
    }))
}

/// Returns [`ClusterResource::created`].
fn created(kind: Kind, object: &DynamicObject) -> Option<Timestamp> {
    let is_chosen_by_age = kind.descriptor().destination || kind == Kind::MeshOpenTelemetryBackend;
    let time = object.creation_timestamp().filter(|_| is_chosen_by_age)?;
    u64::try_from(time.0.as_millisecond()).ok().map(Timestamp)
}

/// Whether a status is a progress report, which says whether the object is in effect. Any other status is part of the resource.
pub(super) fn is_progress(status: &Value) -> bool {
    status.get("observedGeneration").is_some()
}

/// Makes the paths of violations relative to the object, by prefixing `spec`.
pub(super) fn in_spec(mut found: FieldViolations) -> FieldViolations {
    for violation in &mut found.0 {
        violation.field = match violation.field.as_str() {
            "" => "spec".to_owned(),
            field => format!("spec.{field}"),
        };
    }
    found
}

#[cfg(test)]
pub(super) mod tests;
