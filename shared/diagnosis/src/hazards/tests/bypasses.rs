//! Tests the policies that proxies run, and that still stop nothing.

use super::*;

/// Connects the transparent sidecar of the workload `vm`.
fn machine(mesh: &Mesh, more: &[(&str, &str)], metadata: Value) {
    let own = labels("east", &[&[("kuma.io/workload", "vm")], more].concat());
    mesh.proxy(
        "vm-1",
        own,
        json!({"address": "192.0.2.8", "transparentProxying": {"redirectPortOutbound": 15001}}),
    );
    let insight = json!({"subscriptions": [{"connectTime": "2026-01-01T00:00:00Z"}], "metadata": {"dynamicMetadata": metadata}});
    mesh.observe(Kind::DataplaneInsight, "vm-1", Labels::new(), insight);
}

fn reports() -> Value {
    json!({"ursa.reportsCapture": "true"})
}

fn limit(mesh: &mut Mesh, workload: &str, mode: &str) -> Vec<String> {
    let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": workload}}, "default": {"passthroughMode": mode}});
    write(mesh, Kind::MeshPassthrough, workload, Labels::new(), spec)
}

#[test]
fn passthrough_is_reported_where_calls_to_the_outside_are_not_redirected() {
    let mut mesh = mesh(&[]);
    machine(&mesh, &[], reports());
    let open = ["Failed: ", "blocks nothing at vm in east", "--capture-all"];
    one(&limit(&mut mesh, "vm", "None"), &open);
    one(&checked(&mesh, "guards"), &open);
    for label in [("ursa.io/redirected", "all"), ("kuma.io/env", "kubernetes")] {
        machine(&mesh, &[label], reports());
        none(&checked(&mesh, "guards"));
    }
    machine(&mesh, &[], json!({}));
    one(&checked(&mesh, "guards"), &["Warning: ", "may block nothing"]);
    one(&limit(&mut mesh, "backend", "Matched"), &["Failed: ", "not transparent proxies"]);

    mesh.store(
        Kind::MeshPassthrough,
        "all",
        Labels::new(),
        json!({"default": {"passthroughMode": "None"}}),
    );
    for workload in ["vm", "backend", "frontend"] {
        none(&limit(&mut mesh, workload, "All"));
    }
    none(&checked(&mesh, "guards"));
}

#[test]
fn closed_mesh_warns_of_machines_that_reach_the_outside() {
    let mut mesh = mesh(&[("ursa.io/outbound", "closed")]);
    machine(&mesh, &[], reports());
    one(&checked(&mesh, "guards"), &["Warning: ", "blocks nothing at vm in east"]);
    none(&limit(&mut mesh, "vm", "All"));
    none(&checked(&mesh, "guards"));
}

#[test]
fn fail_open_without_access_to_the_authorizer_fails_the_check() {
    let mut mesh = mesh(&[]);
    mesh.add_authorizer(true);
    none(&checked(&mesh, "authorization"));
    mesh.delete(Kind::MeshTrafficPermission, "opa");
    let open = "every request passes unchecked: No MeshTrafficPermission lets";
    one(&checked(&mesh, "authorization"), &["Failed: ", "MeshTrafficPermission ask", open]);
    let steps = format!("{:?}", mesh.why("frontend", "backend").steps);
    assert!(steps.contains(open) && !steps.contains("Only some requests"), "{steps}");

    mesh.add_authorizer(false);
    mesh.delete(Kind::MeshTrafficPermission, "opa");
    none(&checked(&mesh, "authorization"));
}

#[test]
fn denial_that_selects_only_an_ingress_is_reported() {
    for (workload, listener, sni, is_reported) in [
        ("edge", "ZoneIngress", "sni.msvc.default.east.db.tcp", true),
        ("edge", "ZoneEgress", "sni.msvc.default.east.db.tcp", true),
        ("edge", "ZoneEgress", "sni.extsvc.default.bank.443", false),
        ("backend", "ZoneIngress", "sni.msvc.default.east.db.tcp", false),
    ] {
        let mut mesh = mesh(&[]);
        let networking = json!({"address": "192.0.2.8", "listeners": [{"type": listener, "port": 10001}]});
        mesh.proxy("edge-1", labels("east", &[("kuma.io/workload", "edge")]), networking);
        let spec = of_workload(workload, json!({"deny": [{"sni": {"type": "Exact", "value": sni}}]}));
        let found = write(&mut mesh, Kind::MeshTrafficPermission, "denial", Labels::new(), spec);
        for found in [found, checked(&mesh, "guards")] {
            assert_eq!(
                found.iter().any(|line| line.contains("applies no permissions")),
                is_reported,
                "{workload} {listener} {sni}"
            );
        }
    }
}

#[test]
fn stored_jwt_provider_without_audiences_fails_the_check() {
    let mut mesh = mesh(&[]);
    let mut conf = tokens();
    conf["providers"][0]["audiences"] = json!([]);
    mesh.store(Kind::MeshJWT, "users", Labels::new(), of_workload("backend", conf.clone()));
    one(&checked(&mesh, "guards"), &["Failed: ", "providers[0].audiences is missing"]);
    conf["providers"][0]["audiences"] = json!(["*"]);
    mesh.store(Kind::MeshJWT, "users", Labels::new(), of_workload("backend", conf));
    none(&checked(&mesh, "guards"));
}
