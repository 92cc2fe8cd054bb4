//! Tests the findings about outlier detection that can eject nothing.

use super::*;

/// Returns a mesh whose service `web` has this many instances.
fn mesh_with_web(instances: u32) -> Mesh {
    let mut mesh = mesh(&[]);
    mesh.apply(WriteOp::Put(PutOp {
        key: ResourceKey::new(Kind::MeshService, "default", "web").unwrap(),
        labels: labels("east", &[("kuma.io/display-name", "web")]),
        spec: json!({"ports": [{"port": 80, "appProtocol": "http"}]}),
        status: Some(json!({"dataplaneProxies": {"total": instances}})),
        owner: None,
        expect: Default::default(),
    }));
    mesh
}

fn write_breaker(mesh: &mut Mesh, name: &str, detection: Value) -> Vec<String> {
    let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "web"}});
    let spec = json!({"to": [{"targetRef": target, "default": {"outlierDetection": detection}}]});
    write(mesh, Kind::MeshCircuitBreaker, name, Labels::new(), spec)
}

fn after_five_errors(percent: Option<u32>) -> Value {
    let mut detection = json!({"detectors": {"totalFailures": {"consecutive": 5}}});
    if let Some(percent) = percent {
        detection["maxEjectionPercent"] = percent.into();
    }
    detection
}

#[test]
fn ejection_limit_below_one_instance_is_reported_by_the_write_and_by_check() {
    for (instances, percent, needed) in [(9, 10, 10), (3, 33, 4), (1, 50, 2)] {
        let mut mesh = mesh_with_web(instances);
        let parts: [&str; 2] = [
            &format!("fewer than {needed} instances, such as web in east with {instances}"),
            &format!("`maxEjectionPercent` from {percent}"),
        ];
        one(&write_breaker(&mut mesh, "a", after_five_errors(Some(percent))), &parts);
        one(&checked(&mesh, "no-effect"), &parts);
    }
}

#[test]
fn ejection_that_works_or_is_off_on_purpose_is_not_reported() {
    for (instances, percent) in [
        (0, None),
        (1, None),
        (3, None),
        (2, Some(50)),
        (1, Some(100)),
        (0, Some(50)),
        (3, Some(0)),
    ] {
        none(&write_breaker(&mut mesh_with_web(instances), "a", after_five_errors(percent)));
    }
    let mut off = after_five_errors(None);
    off["disabled"] = true.into();
    none(&write_breaker(&mut mesh_with_web(3), "a", off));

    let mut mesh = mesh_with_web(3);
    none(&write_breaker(&mut mesh, "limit", after_five_errors(Some(50))));
    none(&write_breaker(&mut mesh, "without-limit", after_five_errors(None)));
}

#[test]
fn detector_that_cannot_fire_is_reported() {
    for (detectors, advice) in [
        (json!({"totalFailures": {}}), "`consecutive`"),
        (json!({"localOriginFailures": {"consecutive": 2}}), "splitExternalAndLocalErrors"),
        (json!({"successRate": {}}), "Lower `minimumHosts`"),
    ] {
        let detection = json!({"maxEjectionPercent": 50, "detectors": detectors});
        one(&write_breaker(&mut mesh_with_web(3), "a", detection), &[advice]);
    }
}
