//! Types of the Gateway API's objects, with the fields that Ursa reads.
//!
//! The cluster's CRDs may be newer than this program, or may lack validation. So each parent, rule and listener is read by itself ([`Part`]): one that
//! cannot be read gets a status, and the rest of its object keeps working.
//! Source: <https://gateway-api.sigs.k8s.io/reference/spec/>.

pub(crate) mod gateway;
mod part;
pub(crate) mod route;

use kube::api::DynamicObject;
use serde::{Deserialize, de::DeserializeOwned};

pub(crate) use self::part::{List, Part};

/// The API group of all kinds of the Gateway API.
pub(crate) const GATEWAY_API: &str = "gateway.networking.k8s.io";

/// Parses the spec of an object, and returns an empty spec if parsing fails. To report an invalid field in the object's status instead,
/// wrap that field of `T` in a [`Part`] or [`List`].
pub(crate) fn spec<T: DeserializeOwned + Default>(object: &DynamicObject) -> T {
    T::deserialize(&object.data["spec"]).unwrap_or_default()
}

/// Parses the status of an object, and returns an empty status if parsing fails.
pub(crate) fn status<T: DeserializeOwned + Default>(object: &DynamicObject) -> T {
    T::deserialize(&object.data["status"]).unwrap_or_default()
}

/// A reference to another object: a parent, a backend, a certificate or a kind of route. The default group and kind depend on where the reference is used.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Reference {
    pub(crate) group: Option<String>,
    pub(crate) kind: Option<String>,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
    pub(crate) port: Option<u32>,
    pub(crate) section_name: Option<String>,
}

impl Reference {
    /// Whether the reference names this group and kind. A missing group is the core group.
    pub(crate) fn is(&self, group: &str, kind: &str) -> bool {
        self.group.as_deref().unwrap_or_default() == group && self.kind.as_deref() == Some(kind)
    }

    /// Whether the reference's kind is Service, which is the default for a backend.
    pub(crate) fn is_service(&self) -> bool {
        self.kind.as_deref().unwrap_or("Service") == "Service"
    }
}

/// The spec of a ReferenceGrant: objects in `from` may refer to objects in `to`, which are in the grant's namespace.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GrantSpec {
    pub(crate) from: Vec<Reference>,
    /// An empty name stands for all objects of the kind.
    pub(crate) to: Vec<Reference>,
}
