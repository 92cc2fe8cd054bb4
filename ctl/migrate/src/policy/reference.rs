//! Reads the references in the policies of Kuma 2, and finds those that mean something else in Ursa.
//! Source: Kuma 2.14, `pkg/plugins/policies/core/rules/resolve`.
use serde_json::{Value, json};
use ursa_model::{
    Labels,
    labels::{self, DISPLAY_NAME, K8S_NAMESPACE, ZONE},
};

use crate::{
    conversion::Conversion,
    fields::{Result, finish, take_labels, take_list, take_text},
    mesh::{KubernetesTag, SERVICE},
    model::KumaResource,
};

/// A `targetRef` or a `backendRef` of Kuma 2.
#[derive(Clone, Debug)]
pub(super) struct Reference {
    pub kind: String,
    pub name: Option<String>,
    pub namespace: Option<String>,
    pub labels: Labels,
    pub tags: Labels,
    pub section: Option<String>,
    pub proxy_types: Vec<Value>,
}

impl Reference {
    pub(super) fn read(mut value: Value, old: &KumaResource) -> Result<Self> {
        let kind = take_text(&mut value, "kind").or_else(|| value["name"].is_null().then(|| "Mesh".into()));
        let kind = kind.ok_or("A reference has a name, but no `kind`: add it.")?;
        // A field that the kind does not use stays in the value, and is reported.
        let is_resource = kind != "Mesh" && !kind.ends_with("Subset");
        let found = Self {
            name: if kind == "MeshSubset" {
                None
            } else {
                take_text(&mut value, "name")
            },
            namespace: if is_resource { take_text(&mut value, "namespace") } else { None },
            labels: if is_resource {
                take_labels(&mut value, "labels")
            } else {
                Labels::new()
            },
            tags: if kind.ends_with("Subset") || kind == "MeshGateway" {
                take_labels(&mut value, "tags")
            } else {
                Labels::new()
            },
            section: if is_resource { take_text(&mut value, "sectionName") } else { None },
            proxy_types: take_list(&mut value, "proxyTypes"),
            kind,
        };
        if take_text(&mut value, "mesh").is_some_and(|mesh| mesh != old.mesh) {
            return Err("It refers to another mesh, and Ursa has no calls between meshes.".into());
        }
        finish(&value, &found.kind).map(|()| found)
    }

    /// Returns the tags of the proxies that the reference selects.
    pub(super) fn all_tags(&self) -> Result<Labels> {
        let mut tags = self.tags.clone();
        match (self.kind.as_str(), &self.name) {
            ("Mesh" | "MeshSubset", _) => {}
            ("MeshService" | "MeshServiceSubset", Some(name)) => {
                tags.entry(SERVICE.into()).or_insert_with(|| name.clone());
            }
            (kind, _) => {
                return Err(format!(
                    "Kuma selects no proxies by this reference to a {kind}: write `kind: Dataplane` with labels."
                ));
            }
        }
        Ok(tags)
    }

    /// Returns the labels of the resource that the reference means. A name means the namespace and the zone of the policy.
    pub(super) fn resource_labels(&self, old: &KumaResource, has_zones: bool) -> Labels {
        let mut labels = self.labels.clone();
        if let Some(name) = self.name.as_ref().filter(|_| labels.is_empty()) {
            labels.insert(DISPLAY_NAME.into(), name.clone());
            labels.extend(
                self.namespace
                    .clone()
                    .or(old.namespace.clone())
                    .map(|namespace| (K8S_NAMESPACE.to_owned(), namespace)),
            );
            labels.extend(old.zone.clone().filter(|_| has_zones).map(|zone| (ZONE.to_owned(), zone)));
        }
        // These kinds were in the namespace of Kuma's control plane.
        if ["MeshExternalService", "MeshMultiZoneService"].contains(&self.kind.as_str()) && labels.len() > 1 {
            labels.remove(K8S_NAMESPACE);
        }
        labels
    }

    pub(super) fn to_resource(&self, old: &KumaResource) -> Value {
        json!({"kind": self.kind, "labels": self.resource_labels(old, self.kind == "MeshService"), "sectionName": self.section})
    }

    /// Returns the service tag, if the reference names one and not a MeshService.
    pub(super) fn tag(&self, old: &KumaResource, conversion: &Conversion<'_>) -> Option<&str> {
        let name = self
            .name
            .as_deref()
            .filter(|_| self.kind == "MeshService" && self.labels.is_empty() && self.section.is_none())?;
        let is_plain = self.namespace.is_none() && old.namespace.is_none();
        (is_plain || KubernetesTag::parse(name).is_some() || conversion.services.is_external(name)).then_some(name)
    }

    /// Whether Kuma finds nothing by the name, because it looks only in the policy's own zone and namespace.
    pub(super) fn is_out_of_reach(&self, old: &KumaResource) -> bool {
        let misses = match self.kind.as_str() {
            "Dataplane" | "MeshService" => {
                let is_of_system = old.is_object && old.namespace.is_none() && self.namespace.is_none();
                is_of_system || old.label(labels::ORIGIN) == Some("global")
            }
            "MeshExternalService" => old.namespace.is_some() && self.namespace.is_none(),
            _ => false,
        };
        self.labels.is_empty() && if self.name.is_some() { misses } else { self.namespace.is_some() }
    }

    /// Converts a reference to a service, and reports if it may now find other services.
    pub(super) fn to_service(&self, old: &KumaResource, conversion: &mut Conversion<'_>) -> Result<Value> {
        if let Some(name) = self.name.as_ref().filter(|_| self.labels.is_empty()) {
            conversion.services.check_name(name)?;
        }
        let kind = &self.kind;
        if self.is_out_of_reach(old) {
            conversion.changed(
                old,
                format!("Kuma looks for a {kind} by name only in the policy's own zone and namespace. Ursa also finds it elsewhere."),
            );
        }
        let changes = |key: &&String| match key.as_str() {
            labels::MANAGED_BY => true,
            labels::ORIGIN | labels::ENV | ZONE => kind != "MeshService",
            K8S_NAMESPACE => kind != "MeshService" && self.labels.len() == 1,
            _ => false,
        };
        for key in self.labels.keys().filter(changes) {
            conversion.changed(
                old,
                format!("It selects a {kind} by `{key}`, which may have another value in Ursa."),
            );
        }
        Ok(self.to_resource(old))
    }
}
