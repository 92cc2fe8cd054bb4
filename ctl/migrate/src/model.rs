//! The resources of Kuma 2 as they were read, and the resources of Ursa that are made from them. Both are independent of the form of a file.
use serde::Serialize;
use serde_json::{Value, json};
use ursa_model::{Kind, KindScope, Labels, kind::SpecEncoding, labels};

/// The position of a document among all documents of the input.
pub type DocumentId = usize;
/// The [`DocumentId`] of a note that is about no single document.
pub const GENERAL: DocumentId = DocumentId::MAX;

/// A file of the input or of the output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestFile {
    /// A relative path, with `/` between its parts.
    pub path: String,
    pub text: String,
}

/// Facts about the installation that its files do not state.
#[derive(Clone, Debug, Default)]
pub struct MigrationOptions {
    /// Whether Kubernetes objects of Kuma become resources for the global control plane.
    pub global: bool,
    /// The namespace of Kuma's control plane. By default, the usual namespaces of Kuma and Kong Mesh count.
    pub kuma_namespace: Option<String>,
    /// The namespace of objects that name none.
    pub namespace: Option<String>,
    /// The zone of Dataplanes that name none. It is also the zone of the policies that move to the global control plane.
    pub zone: Option<String>,
}

impl MigrationOptions {
    pub(crate) fn is_system(&self, namespace: &str) -> bool {
        match &self.kuma_namespace {
            Some(own) => own == namespace,
            None => ["kuma-system", "kong-mesh-system"].contains(&namespace),
        }
    }
}

/// A resource of Kuma 2.
#[derive(Clone, Debug, Default)]
pub struct KumaResource {
    pub id: DocumentId,
    pub kind: String,
    /// The resource's mesh. A Mesh has its own name here.
    pub mesh: String,
    /// The name that the user chose, without a namespace or a hash.
    pub name: String,
    /// The namespace in Kubernetes. `None` on machines, and in the namespace of Kuma's control plane.
    pub namespace: Option<String>,
    /// The zone in which the resource was created, if its labels name one.
    pub zone: Option<String>,
    /// All labels as they were written.
    pub labels: Labels,
    /// The spec. For the older kinds on machines, it has the fields beside `type` and `name`.
    pub spec: Value,
    /// Whether the document is a Kubernetes object.
    pub is_object: bool,
    /// Whether the converted resource is a Kubernetes object too.
    pub stays_object: bool,
    /// Whether the resource is a Dataplane with variables in its tags or ports.
    pub is_template: bool,
    /// The time of the creation in RFC 3339. Only exports have it.
    pub created: Option<String>,
}

impl KumaResource {
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    /// Returns the labels that no control plane has set.
    pub fn own_labels(&self) -> Labels {
        let mut own = self.labels.clone();
        own.retain(|key, _| !labels::table::is_computed(key) && !key.starts_with(labels::K8S_PREFIX) && key != labels::MANAGED_BY);
        own
    }
}

/// A resource for Ursa.
#[derive(Clone, Debug)]
pub struct ConvertedResource {
    /// The document in whose place, and in whose form, the resource is written.
    pub from: DocumentId,
    pub kind: Kind,
    pub mesh: String,
    pub name: String,
    /// The namespace that limits the resource, as [`KumaResource::namespace`] does.
    pub namespace: Option<String>,
    /// The zone that limits the resource, as [`KumaResource::zone`] does.
    pub zone: Option<String>,
    pub labels: Labels,
    pub spec: Value,
}

impl ConvertedResource {
    /// Creates a resource for the whole mesh of `old`, without labels.
    pub fn beside(old: &KumaResource, kind: Kind, name: &str, spec: Value) -> Self {
        Self {
            from: old.id,
            kind,
            mesh: old.mesh.clone(),
            name: name.to_owned(),
            namespace: None,
            zone: None,
            labels: Labels::new(),
            spec,
        }
    }

    /// Creates a resource with the name, the scope and the labels of `old`.
    pub fn replacing(old: &KumaResource, kind: Kind, spec: Value) -> Self {
        Self {
            namespace: old.namespace.clone(),
            zone: old.zone.clone(),
            labels: old.own_labels(),
            ..Self::beside(old, kind, &old.name, spec)
        }
    }

    /// Returns the resource in the form of the REST API.
    pub fn document(&self) -> Value {
        let mut document = match self.kind.descriptor().encoding {
            SpecEncoding::Json => json!({"spec": self.spec}),
            SpecEncoding::Proto(_) => self.spec.as_object().cloned().unwrap_or_default().into(),
        };
        (document["type"], document["name"]) = (json!(self.kind.name()), json!(self.name));
        if self.kind.descriptor().scope == KindScope::Mesh {
            document["mesh"] = json!(self.mesh);
        }
        if !self.labels.is_empty() {
            document["labels"] = json!(self.labels);
        }
        document
    }
}

/// The result for a document, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ConversionStatus {
    /// The document is not Kuma's, and is copied.
    Copied,
    /// The document has the same effect in Ursa, perhaps in another form.
    Same,
    /// The document is converted, but its effect differs.
    Changed,
    /// The document, or a part of it, is not converted.
    ByHand,
    /// Somebody would gain access, or a protection has no equal. The conversion fails.
    Unsafe,
}

/// The kinds whose loss can let a caller in, or out.
pub(crate) const PROTECTING: [&str; 9] = [
    "Mesh",
    "MeshIdentity",
    "MeshJWT",
    "MeshOPA",
    "MeshPassthrough",
    "MeshTLS",
    "MeshTrafficPermission",
    "OPAPolicy",
    "TrafficPermission",
];

impl ConversionStatus {
    /// Returns the verdict for a resource of this kind that cannot be converted.
    pub(crate) fn of_lost(kind: &str) -> Self {
        let is_misspelt = kind.parse::<Kind>().is_err() && ursa_model::read::nearest(kind, &PROTECTING).is_some();
        if is_misspelt || PROTECTING.contains(&kind) {
            Self::Unsafe
        } else {
            Self::ByHand
        }
    }
}

/// The resources and the notes that the conversions produce.
#[derive(Debug, Default)]
pub struct ConversionOutput {
    pub resources: Vec<ConvertedResource>,
    /// Kubernetes objects that are no resources of Ursa, such as Gateways.
    pub objects: Vec<(DocumentId, Value)>,
    /// Sentences for the report. The worst verdict of a document's notes is its result. Without notes, that is [`ConversionStatus::Same`].
    pub notes: Vec<(DocumentId, ConversionStatus, String)>,
    /// Pairs of a document and the one that is converted in its place. The first shares the results of the second, and its failure.
    pub shared: Vec<(DocumentId, DocumentId)>,
    /// Whether the new permissions refuse calls that Kuma allows, or may allow.
    pub calls_will_fail: bool,
}

impl ConversionOutput {
    pub fn note(&mut self, about: DocumentId, verdict: ConversionStatus, text: impl Into<String>) {
        self.notes.push((about, verdict, text.into()));
    }
}
