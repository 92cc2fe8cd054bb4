//! Builders of resources, for the tests of this crate and of the crates that use its results.
#![allow(dead_code, reason = "not every crate uses all of them")]

use std::sync::Arc;

use serde_json::{Value, json};
use ursa_model::{
    Kind, Kri, Labels, Resource, ResourceKey, ResourceSpec, Timestamp,
    kind::{dataplane::Dataplane, mesh_identity::MeshIdentity, mesh_service::MeshService},
};
use ursa_policy::{DestinationIndex, ParsedPolicy, ParsedResource, PolicyIndex, ProxyPolicies, match_proxy};

pub(crate) const MESH: &str = "default";

pub(crate) fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
}

pub(crate) fn resource(kind: Kind, name: &str, of: &[(&str, &str)], spec: Value) -> Resource {
    Resource {
        created: Timestamp(1),
        modified: Timestamp(1),
        ..Resource::unstored(ResourceKey::new(kind, MESH, name).unwrap(), labels(of), spec)
    }
}

fn parsed<T: ResourceSpec>(kind: Kind, name: &str, of: &[(&str, &str)], spec: Value) -> Arc<ParsedResource<T>> {
    Arc::new(ParsedResource::parse(Arc::new(resource(kind, name, of, spec))).unwrap())
}

pub(crate) fn policy(kind: Kind, name: &str, of: &[(&str, &str)], spec: Value) -> Arc<ParsedPolicy> {
    Arc::new(ParsedPolicy::parse(Arc::new(resource(kind, name, of, spec))).unwrap())
}

/// Policies of one kind, without labels.
pub(crate) fn policies<const N: usize>(kind: Kind, all: [(&str, Value); N]) -> PolicyIndex {
    all.into_iter().map(|(name, spec)| policy(kind, name, &[], spec)).collect()
}

pub(crate) fn identity(name: &str, of: &[(&str, &str)], spec: Value) -> Arc<ParsedResource<MeshIdentity>> {
    parsed(Kind::MeshIdentity, name, of, spec)
}

/// Builds the Dataplane of a proxy in zone east. It has two inbounds: one named `http`, and an unnamed one on port 9090.
pub(crate) fn frontend() -> ParsedResource<Dataplane> {
    dataplane(
        &[
            ("kuma.io/workload", "frontend"),
            ("kuma.io/origin", "zone"),
            ("kuma.io/zone", "east"),
            ("kuma.io/display-name", "frontend-1"),
        ],
        json!({"address": "127.0.1.10", "inbound": [{"port": 8080, "name": "http", "protocol": "http"}, {"port": 9090}]}),
    )
}

pub(crate) fn dataplane(of: &[(&str, &str)], networking: Value) -> ParsedResource<Dataplane> {
    ParsedResource::parse(Arc::new(resource(Kind::Dataplane, "dp", of, json!({"networking": networking})))).unwrap()
}

/// Builds a MeshService as it looks after it was synced to a zone. `age` is its creation time.
pub(crate) fn service(name: &str, zone: &str, age: u64, ports: Value) -> Arc<ParsedResource<MeshService>> {
    service_with(name, &[("kuma.io/display-name", name), ("kuma.io/zone", zone)], zone, age, ports)
}

pub(crate) fn service_with(name: &str, of: &[(&str, &str)], suffix: &str, age: u64, ports: Value) -> Arc<ParsedResource<MeshService>> {
    let mut resource = resource(Kind::MeshService, &format!("{name}-{suffix}"), of, json!({"ports": ports}));
    resource.created = Timestamp(age);
    Arc::new(ParsedResource::parse(Arc::new(resource)).unwrap())
}

/// Builds three services. `backend` is in west (the older one) and east, with the ports `http` 8080 and unnamed TCP 9000. `redis` is in west, with one TCP
/// port.
pub(crate) fn destinations() -> DestinationIndex {
    let ports = json!([{"name": "http", "port": 8080, "appProtocol": "http"}, {"port": 9000}]);
    let services = [
        service("backend", "east", 20, ports.clone()),
        service("backend", "west", 10, ports),
        service("redis", "west", 30, json!([{"name": "tcp", "port": 6379, "appProtocol": "tcp"}])),
    ];
    DestinationIndex::new(services, [])
}

pub(crate) fn kri(text: &str) -> Kri {
    text.parse().unwrap()
}

/// The port `http` of the backend in west.
pub(crate) fn west() -> Kri {
    kri("kri_msvc_default_west__backend_http")
}

pub(crate) fn matched(policies: &PolicyIndex) -> ProxyPolicies {
    match_proxy(policies, &destinations(), &frontend(), MESH)
}
