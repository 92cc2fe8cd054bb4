//! The JSON form of resources in the API: flat for protobuf kinds, with `spec` and `status` for the others. Source: Kuma,
//! `pkg/core/resources/model/rest`. Keys are written in Kuma's order.

use std::borrow::Cow;

use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::{Value, json};
use ursa_diagnosis::health::{self, HealthStatus};
use ursa_model::{
    Kind, KindScope, Kri, Resource, ResourceKey, Timestamp,
    kind::{SpecEncoding, mesh_external_service::MeshExternalService, mesh_service::MeshService},
    sni::sni,
};
use ursa_state::ResourceCatalog;

/// Serializes a resource in the API's JSON form.
pub(crate) struct Envelope<'a>(pub(crate) &'a Resource);

/// A Dataplane or Zone together with its insight.
pub(crate) struct Overview<'a> {
    pub(crate) resource: &'a Resource,
    pub(crate) insight: Option<&'a Resource>,
    pub(crate) health: HealthStatus,
}

impl<'a> Overview<'a> {
    /// Finds the insight of a Dataplane or Zone, and determines its health. `here` is the zone of this control plane.
    pub(crate) fn of(resource: &'a Resource, catalog: &'a ResourceCatalog, here: Option<&str>) -> Self {
        let key = insight_of(resource.kind()).and_then(|(kind, ..)| ResourceKey::new(kind, resource.mesh(), resource.name()).ok());
        let health = match resource.kind() {
            Kind::Zone => health::of_zone(catalog, here, resource),
            _ => health::of_proxy(catalog, here, resource, Timestamp::now()),
        };
        let insight = key.and_then(|key| catalog.get(&key)).map(AsRef::as_ref);
        Self { resource, insight, health }
    }
}

/// For Zone and Dataplane, returns four things: the matching insight kind, the type name of the overview, the overview's field for the
/// resource, and the overview's field for the insight. `None` for other kinds.
pub(crate) fn insight_of(kind: Kind) -> Option<(Kind, &'static str, &'static str, &'static str)> {
    match kind {
        Kind::Zone => Some((Kind::ZoneInsight, "ZoneOverview", "zone", "zoneInsight")),
        Kind::Dataplane => Some((Kind::DataplaneInsight, "DataplaneOverview", "dataplane", "dataplaneInsight")),
        _ => None,
    }
}

/// Writes the fields that identify a resource. If `has_labels` is set, the `labels` field is written even if it is empty. Set it for
/// responses in which Kuma's OpenAPI schema requires that field.
fn meta<M: SerializeMap>(map: &mut M, kind: &str, resource: &Resource, has_labels: bool) -> Result<(), M::Error> {
    map.serialize_entry("type", kind)?;
    if resource.kind().descriptor().scope == KindScope::Mesh {
        map.serialize_entry("mesh", resource.mesh())?;
    }
    map.serialize_entry("name", resource.name())?;
    map.serialize_entry("creationTime", &resource.created.rfc3339())?;
    map.serialize_entry("modificationTime", &resource.modified.rfc3339())?;
    if has_labels || !resource.labels.is_empty() {
        map.serialize_entry("labels", &resource.labels)?;
    }
    if let Some(kri) = Kri::of(resource) {
        map.serialize_entry("kri", &kri.to_string())?;
    }
    Ok(())
}

impl Serialize for Envelope<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let resource = self.0;
        let descriptor = resource.kind().descriptor();
        let mut map = s.serialize_map(None)?;
        meta(&mut map, descriptor.name, resource, false)?;
        match descriptor.encoding {
            SpecEncoding::Proto(_) => {
                for (key, value) in resource.spec.value().as_object().into_iter().flatten() {
                    map.serialize_entry(key, value)?;
                }
            }
            SpecEncoding::Json => {
                let snis = snis(resource);
                if !snis.is_empty() {
                    map.serialize_entry("snis", &snis)?;
                }
                map.serialize_entry("spec", &resource.spec)?;
                match &resource.status {
                    Some(status) => map.serialize_entry("status", &whole(&status.value()))?,
                    None if descriptor.has_status => map.serialize_entry("status", &empty_status(resource.kind()))?,
                    None => {}
                }
            }
        }
        map.end()
    }
}

impl Serialize for Overview<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let Some((_, kind, spec, insight)) = insight_of(self.resource.kind()) else {
            return Envelope(self.resource).serialize(s);
        };
        let mut map = s.serialize_map(None)?;
        meta(&mut map, kind, self.resource, true)?;
        map.serialize_entry(spec, &self.resource.spec)?;
        if let Some(found) = self.insight {
            map.serialize_entry(insight, &found.spec)?;
        }
        map.serialize_entry("health", &self.health)?;
        map.end()
    }
}

#[derive(Serialize, schemars::JsonSchema)]
pub(crate) struct Sni {
    port: u32,
    sni: String,
}

/// Returns the SNI of each port of a destination, sorted by port. Ports without a valid SNI are left out.
fn snis(resource: &Resource) -> Vec<Sni> {
    if !resource.kind().descriptor().destination {
        return Vec::new();
    }
    let ports = if resource.kind() == Kind::MeshExternalService {
        resource.spec::<MeshExternalService>().map(|service| vec![service.port()])
    } else {
        resource.spec::<MeshService>().map(|service| service.ports)
    };
    let mut snis: Vec<Sni> = ports
        .iter()
        .flatten()
        .filter_map(|p| {
            Some(Sni {
                port: p.port,
                sni: sni(resource, &p.section())?,
            })
        })
        .collect();
    snis.sort_by(|a, b| (a.port, &a.sni).cmp(&(b.port, &b.sni)));
    snis
}

/// Adds the fields that Kuma's OpenAPI requires in a status: every condition has a message, which may be empty. Stored conditions may lack it.
fn whole(status: &Value) -> Cow<'_, Value> {
    let lacks = |condition: &Value| condition.get("message").is_none();
    if !status["conditions"].as_array().is_some_and(|all| all.iter().any(lacks)) {
        return Cow::Borrowed(status);
    }
    let mut status = status.clone();
    for condition in status["conditions"].as_array_mut().into_iter().flatten() {
        if let Some(condition) = condition.as_object_mut() {
            condition.entry("message").or_insert_with(|| "".into());
        }
    }
    Cow::Owned(status)
}

/// Returns the status to show for a resource that has none yet. It has empty nested objects, because Kuma writes those too.
fn empty_status(kind: Kind) -> Value {
    match kind {
        Kind::MeshService => json!({"tls": {}, "dataplaneProxies": {}}),
        Kind::MeshExternalService => json!({"vip": {}}),
        _ => json!({}),
    }
}

/// The `ETag` of a resource: the revision that changed it last.
pub(crate) fn etag(resource: &Resource) -> String {
    format!("\"{}\"", resource.mod_revision)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ursa_model::{Labels, ResourceKey, labels};

    fn resource(kind: Kind, mesh: &str, name: &str, labels: &[(&str, &str)], spec: Value) -> Resource {
        Resource::unstored(
            ResourceKey::new(kind, mesh, name).unwrap(),
            labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect::<Labels>(),
            spec,
        )
    }

    /// The expected JSON matches the responses of Kuma's API after a PUT of a Mesh and of a MeshService.
    #[test]
    fn resource_envelopes_match_kumas_json() {
        let mesh = serde_json::to_string(&Envelope(&resource(Kind::Mesh, "", "default", &[], json!({})))).unwrap();
        assert_eq!(
            mesh,
            r#"{"type":"Mesh","name":"default","creationTime":"0001-01-01T00:00:00Z","modificationTime":"0001-01-01T00:00:00Z","kri":"kri_m____default_"}"#
        );
        let spec = json!({"state": "Unavailable", "selector": {}, "ports": [{"port": 6379, "targetPort": 6379, "appProtocol": "tcp"}]});
        let service = resource(Kind::MeshService, "default", "redis", &[(labels::ZONE, "default")], spec.clone());
        assert_eq!(
            serde_json::to_value(Envelope(&service)).unwrap(),
            json!({
                "type": "MeshService", "mesh": "default", "name": "redis",
                "creationTime": "0001-01-01T00:00:00Z", "modificationTime": "0001-01-01T00:00:00Z",
                "labels": {"kuma.io/zone": "default"}, "kri": "kri_msvc_default_default__redis_",
                "snis": [{"port": 6379, "sni": "sni.msvc.default.default.redis.6379"}],
                "spec": spec, "status": {"tls": {}, "dataplaneProxies": {}},
            })
        );
        let secret = serde_json::to_value(Envelope(&resource(Kind::Secret, "m", "s", &[], json!({"data": "dGVzdAo="})))).unwrap();
        assert_eq!((secret["data"].as_str(), secret.get("kri")), (Some("dGVzdAo="), None));
    }

    /// An overview has the name, mesh and KRI of its resource, as in Kuma.
    #[test]
    fn overview_keeps_the_identity_of_its_resource() {
        let dataplane = resource(Kind::Dataplane, "mesh1", "dp", &[], json!({"networking": {"address": "127.0.0.1"}}));
        let alone = serde_json::to_value(Overview {
            resource: &dataplane,
            insight: None,
            health: HealthStatus::default(),
        })
        .unwrap();
        serde_json::to_value(Envelope(&dataplane)).unwrap();
        assert!(!dataplane.spec.has_tree(), "a list of all proxies would keep a tree for each");
        assert_eq!(
            (alone["type"].as_str(), alone["kri"].as_str(), &alone["dataplane"]),
            (Some("DataplaneOverview"), Some("kri_dp_mesh1___dp_"), &*dataplane.spec)
        );
        assert!(alone.get("dataplaneInsight").is_none() && alone["labels"] == json!({}));
    }
}
