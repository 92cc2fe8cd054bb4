//! The demo's two zones, and helpers to query their plans.

#![allow(dead_code, reason = "not every test needs all of it")]

use std::collections::BTreeMap;

use serde_json::{Value, json};
use ursa_model::{Kind, labels};
use ursa_zone_envoy::{
    plan::route::{ForwardAction, RouteActionPlan, RoutePlan},
    snapshot::{ProxySnapshot, XdsType},
};

use crate::support::{DemoAddresses, ZoneFixture, east, west};

pub const BACKEND_WEST: &str = "kri_msvc_default_west__backend_http";
pub const BACKEND_EAST: &str = "kri_msvc_default_east__backend_http";
pub const IDENTITY: &str = "kri_mid_default___identity_";
pub const TRUST: &str = "system_trust_bundle";
pub const INBOUND: &str = "self_inbound_dp_http";

pub fn demo() -> (ZoneFixture, ZoneFixture) {
    (east(&DemoAddresses::default()), west(&DemoAddresses::default()))
}

pub fn names<T>(map: &BTreeMap<String, T>) -> Vec<&str> {
    map.keys().map(String::as_str).collect()
}

pub fn forward(route: &RoutePlan) -> &ForwardAction {
    match &route.action {
        RouteActionPlan::Forward(forward) => forward,
        other => panic!("{other:?}"),
    }
}

pub fn targets(route: &RoutePlan) -> Vec<(&str, u32)> {
    forward(route).targets.iter().map(|t| (t.cluster.as_str(), t.weight)).collect()
}

/// Stores a MeshHTTPRoute for calls to the backend in west.
pub fn put_route(zone: &mut ZoneFixture, rules: Value) {
    let to =
        json!([{"targetRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "west"}}, "rules": rules}]);
    zone.put_policy(Kind::MeshHTTPRoute, "backend-canary", json!({"to": to}));
}

pub fn backend(zone: &str, weight: u32) -> Value {
    json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: zone}, "port": 8080, "weight": weight})
}

pub fn root() -> Value {
    json!([{"path": {"type": "PathPrefix", "value": "/"}}])
}

pub fn versions(snapshot: &ProxySnapshot) -> BTreeMap<(XdsType, String), String> {
    let all = snapshot
        .resources
        .iter()
        .flat_map(|(kind, all)| all.iter().map(|(name, r)| ((*kind, name.to_string()), r.version.to_string())));
    all.collect()
}

/// Returns the type and name of each resource that differs between two snapshots.
pub fn changed(before: &ProxySnapshot, after: &ProxySnapshot) -> Vec<(XdsType, String)> {
    let (before, after) = (versions(before), versions(after));
    let keys = before.keys().chain(after.keys()).filter(|k| before.get(k) != after.get(k));
    keys.cloned().collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}
