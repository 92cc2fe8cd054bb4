//! The generic resource type that the store, the REST API and KDS use. A spec is canonical JSON, validated when it is written. Parse it into its kind's type
//! with [`Resource::spec`].

use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{
    json::CompactJson,
    kind::{Kind, KindScope, ResourceSpec},
    labels::{self, Labels, ResourceOrigin},
    name::{self, InvalidNameError},
    read,
};

/// The key of a resource: its kind, mesh and name. The mesh is empty for kinds of global scope. Keys sort by kind and then by mesh, so a range query can list
/// either.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(try_from = "RawKey", into = "RawKey")]
pub struct ResourceKey {
    kind: Kind,
    mesh: Arc<str>,
    name: Arc<str>,
}

#[derive(Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
struct RawKey {
    #[schemars(with = "String")]
    kind: Kind,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    mesh: String,
    name: String,
}

/// Why a kind, mesh and name do not form a valid key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidResourceKey {
    #[error("name {0}")]
    Name(InvalidNameError),
    #[error("mesh {0}")]
    Mesh(InvalidNameError),
    #[error("{0} is not in a mesh")]
    NotInMesh(Kind),
}

impl ResourceKey {
    /// Creates a key. Checks that `mesh` fits the kind's scope, and that the names are valid as stored names. A write has stricter rules for names.
    pub fn new(kind: Kind, mesh: &str, name: &str) -> Result<Self, InvalidResourceKey> {
        name::check_stored_name(name).map_err(InvalidResourceKey::Name)?;
        match kind.descriptor().scope {
            KindScope::Mesh => name::check_stored_name(mesh).map_err(InvalidResourceKey::Mesh)?,
            KindScope::Global if mesh.is_empty() => {}
            KindScope::Global => return Err(InvalidResourceKey::NotInMesh(kind)),
        }
        Ok(Self {
            kind,
            mesh: mesh.into(),
            name: name.into(),
        })
    }

    /// The key of the Mesh resource itself.
    pub fn mesh_itself(mesh: &str) -> Result<Self, InvalidResourceKey> {
        Self::new(Kind::Mesh, "", mesh)
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the name of the mesh. It is empty for kinds of global scope.
    pub fn mesh(&self) -> &str {
        &self.mesh
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the smallest key of a kind and mesh, for use as the start of a range. No resource has this key.
    pub fn first(kind: Kind, mesh: &str) -> Self {
        Self {
            kind,
            mesh: mesh.into(),
            name: "".into(),
        }
    }

    /// Returns a key with the same kind and mesh and another name. Fails like [`ResourceKey::new`].
    pub fn renamed(&self, name: &str) -> Result<Self, InvalidResourceKey> {
        Self::new(self.kind, &self.mesh, name)
    }
}

impl TryFrom<RawKey> for ResourceKey {
    type Error = InvalidResourceKey;

    fn try_from(raw: RawKey) -> Result<Self, InvalidResourceKey> {
        Self::new(raw.kind, &raw.mesh, &raw.name)
    }
}

impl From<ResourceKey> for RawKey {
    fn from(key: ResourceKey) -> Self {
        Self {
            kind: key.kind,
            mesh: key.mesh.as_ref().into(),
            name: key.name.as_ref().into(),
        }
    }
}

impl fmt::Display for ResourceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.mesh.is_empty() {
            write!(f, "{}/{}", self.kind, self.name)
        } else {
            write!(f, "{}/{}/{}", self.kind, self.mesh, self.name)
        }
    }
}

impl fmt::Debug for ResourceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A time in milliseconds since the Unix epoch, in UTC. For a write, the Raft node that proposes it reads the clock. The state machine's
/// `apply` never reads the clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The wall clock of this machine.
    pub fn now() -> Self {
        let since = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        Self(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// Formats the time as RFC 3339. The value 0 becomes Go's zero time.
    pub fn rfc3339(self) -> String {
        const GO_ZERO: &str = "0001-01-01T00:00:00Z";
        if self.0 == 0 {
            return GO_ZERO.into();
        }
        OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.0) * 1_000_000)
            .ok()
            .and_then(|t| t.format(&Rfc3339).ok())
            .unwrap_or_else(|| GO_ZERO.into())
    }

    /// Parses an RFC 3339 time. Returns `None` if the text is invalid, or if the time is before the Unix epoch, as Go's zero time is.
    pub fn parse_rfc3339(text: &str) -> Option<Self> {
        let t = OffsetDateTime::parse(text, &Rfc3339).ok()?;
        u64::try_from(t.unix_timestamp_nanos() / 1_000_000).ok().map(Self)
    }
}

/// A stored resource.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Resource {
    pub key: ResourceKey,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Canonical JSON of the kind's spec, always an object.
    pub spec: CompactJson,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<CompactJson>,
    /// The owner. Deleting the owner also deletes this resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<ResourceKey>,
    pub created: Timestamp,
    pub modified: Timestamp,
    /// Kuma's integer version: 1 at creation, +1 per update.
    pub version: u64,
    /// The store revision at which the resource was created.
    pub create_revision: u64,
    /// The store revision at which the resource was last changed.
    pub mod_revision: u64,
}

impl Resource {
    /// Creates a resource that is not stored: it has no status, owner, times or revisions.
    pub fn unstored(key: ResourceKey, labels: Labels, spec: Value) -> Self {
        Self {
            key,
            labels,
            spec: spec.into(),
            status: None,
            owner: None,
            created: Timestamp::default(),
            modified: Timestamp::default(),
            version: 0,
            create_revision: 0,
            mod_revision: 0,
        }
    }

    pub fn kind(&self) -> Kind {
        self.key.kind()
    }

    /// The name of the mesh. Empty for kinds of global scope.
    pub fn mesh(&self) -> &str {
        self.key.mesh()
    }

    /// The name under which the resource is stored. Unlike the display name, it may end with a hash suffix.
    pub fn name(&self) -> &str {
        self.key.name()
    }

    /// The name the user gave: label `kuma.io/display-name`, else the stored name.
    pub fn display_name(&self) -> &str {
        self.label(labels::DISPLAY_NAME)
            .filter(|n| !n.is_empty())
            .unwrap_or_else(|| self.name())
    }

    /// The workload of a Dataplane: label `kuma.io/workload`, else the display name.
    pub fn workload(&self) -> &str {
        let named = self.label(labels::WORKLOAD).filter(|workload| !workload.is_empty());
        named.unwrap_or_else(|| self.display_name())
    }

    /// The name of a Dataplane's workload in traffic, alarms and other reports. For a Pod, it differs from [`Self::workload`], so never use
    /// it for an identity. A machine cannot choose it, because its token does not bind that label.
    pub fn reported_workload(&self) -> &str {
        let of_pod = self
            .label(labels::WORKLOAD_NAME)
            .filter(|_| self.labels.contains_key(labels::K8S_SERVICE_ACCOUNT));
        of_pod.unwrap_or_else(|| self.workload())
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    /// Zone the resource belongs to, by its label.
    pub fn zone(&self) -> Option<&str> {
        self.label(labels::ZONE)
    }

    pub fn origin(&self) -> Option<ResourceOrigin> {
        ResourceOrigin::of(&self.labels)
    }

    /// Whether the resource has all `wanted` labels. `kuma.io/display-name` is compared with the display name, even if the resource lacks that label.
    pub fn matches_labels(&self, wanted: &Labels) -> bool {
        labels::matches(&self.labels, self.display_name(), wanted)
    }

    /// Parses the spec into its type. An error means that the stored spec does not match the kind's schema, because of a bug or a damaged store.
    pub fn spec<T: ResourceSpec>(&self) -> Result<T, serde_json::Error> {
        read::stored(&self.spec.value())
    }

    /// Parses the status into its type. Returns the default if the resource has no status.
    pub fn status<T: serde::de::DeserializeOwned + Default>(&self) -> Result<T, serde_json::Error> {
        self.status.as_ref().map_or_else(|| Ok(T::default()), CompactJson::read)
    }

    /// Returns a copy of the status as a tree.
    pub fn status_value(&self) -> Option<Value> {
        self.status.as_ref().map(CompactJson::to_value)
    }

    /// Whether labels, spec and status are equal. Ignores versions and times.
    pub fn same_content(&self, other: &Self) -> bool {
        self.spec == other.spec && self.labels == other.labels && self.status == other.status
    }
}
