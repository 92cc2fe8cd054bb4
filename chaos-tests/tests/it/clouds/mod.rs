//! Tests Ursa with default settings over links like those between clouds. The tests check results only; `make bench-clouds` measures times.
mod adaptive;
mod calls;
mod control_plane;
mod endings;
mod health;
mod hidden;
mod lost_end;
mod options;
mod overload;
mod recovery;
mod zone_checks;

use std::time::Duration;

use axum::http::Method;
use serde_json::json;
use ursa_harness::builder::{MeshBuilder, TestMeshPaths};
use ursa_harness::clouds::TestMesh;
use ursa_model::kind::mesh::LOAD_BALANCER;
use ursa_test_kit::links::NetworkLinkProfile;

pub fn link(round_trip_ms: u64) -> NetworkLinkProfile {
    NetworkLinkProfile::new(Duration::from_millis(round_trip_ms))
}

/// Creates the hosts. Skips the test if a program is missing.
pub fn clouds(data: &tempfile::TempDir, nodes: usize) -> Option<TestMesh> {
    Some(builder(data)?.nodes(nodes).hosts())
}

/// Returns the builder of a mesh. Skips the test if a program is missing.
pub fn builder(data: &tempfile::TempDir) -> Option<MeshBuilder> {
    ursa_test_kit::network::isolate();
    let paths = TestMeshPaths {
        bin: crate::programs(&["global-cp", "zone-cp", "dataplane", "zone-ingress", "ursactl"])?.to_owned(),
        envoy: ursa_test_kit::envoy::find()?,
        data: data.path().to_owned(),
    };
    Some(MeshBuilder::new(paths))
}

/// Replaces the adaptive balancer of a new mesh by plain round robin.
pub async fn use_round_robin(mesh: &TestMesh) {
    let plain = json!({"type": "Mesh", "name": "default", "labels": {LOAD_BALANCER: "round-robin"}});
    mesh.node(1)
        .unwrap()
        .call(Method::PUT, "/meshes/default", Some(plain))
        .await
        .unwrap();
}
