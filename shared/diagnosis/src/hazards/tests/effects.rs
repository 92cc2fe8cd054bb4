//! Tests the findings about policies without an effect, and that policies with one get none.

use super::*;

#[test]
fn http_rule_has_no_effect_without_a_selected_http_port() {
    let rate = json!({"num": 1, "interval": "1s"});
    for (kind, conf, needs_http) in [
        (
            Kind::MeshFaultInjection,
            json!({"http": [{"abort": {"httpStatus": 500, "percentage": 50}}]}),
            true,
        ),
        (Kind::MeshRateLimit, json!({"local": {"http": {"requestRate": rate}}}), true),
        (
            Kind::MeshRateLimit,
            json!({"local": {"http": {"requestRate": rate}, "tcp": {"connectionRate": rate}}}),
            false,
        ),
    ] {
        let (mut mesh, mut spec) = (mesh(&[]), of_workload("backend", conf));
        tcp_backend(&mesh);
        // The port `admin` has gRPC, and the port `http` has HTTP in the other zone.
        none(&write(&mut mesh, kind, "a", labels("east", &[]), spec.clone()));
        spec["targetRef"]["sectionName"] = "http".into();
        none(&write(&mut mesh, kind, "b", Labels::new(), spec.clone()));
        for found in [write(&mut mesh, kind, "a", labels("east", &[]), spec), checked(&mesh, "no-effect")] {
            match needs_http {
                true => one(
                    &found,
                    &["port 8080 (http) of backend", "name gives no protocol", "appProtocol: http"],
                ),
                false => none(&found),
            }
        }
    }
}

#[test]
fn route_for_a_tcp_service_has_no_effect_unless_it_names_backends() {
    let mut mesh = mesh(&[]);
    add_opa(&mut mesh, "east", "");
    let mut route = |service: &str, conf: Value| {
        let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": service}});
        let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": conf});
        write(
            &mut mesh,
            Kind::MeshHTTPRoute,
            "a",
            Labels::new(),
            json!({"to": [{"targetRef": target, "rules": [rule]}]}),
        )
    };
    one(
        &route("opa", json!({})),
        &["spec.to[0] has no effect", "port 9191 of opa", "If the port speaks HTTP"],
    );
    none(&route("backend", json!({})));
    let backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "port": 8080});
    none(&route("opa", json!({"backendRefs": [backend]})));
}

#[test]
fn check_names_a_denial_that_selects_no_proxy_unless_its_service_is_scaled_to_zero() {
    let mut mesh = mesh(&[]);
    let service = json!({"selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "idle"}}}, "ports": [{"port": 80}]});
    mesh.store(Kind::MeshService, "idle", labels("east", &[]), service);
    for (list, workload, proxies, findings) in [
        ("deny", "bakend", 0, 1),
        ("deny", "backend", 2, 0),
        ("deny", "idle", 0, 0),
        ("allow", "bakend", 0, 0),
    ] {
        let spec = of_workload(workload, json!({list: [{"spiffeID": {"type": "Exact", "value": FRONTEND}}]}));
        none(&write(&mut mesh, Kind::MeshTrafficPermission, "a", Labels::new(), spec));
        let survey = MeshCheckCache::new(&mesh.catalog(), "default");
        let stored = &survey.list(Kind::MeshTrafficPermission)[0];
        assert_eq!(survey.selected_by(stored).unwrap().len(), proxies);
        assert_eq!(
            survey.selects_nothing(stored).is_some_and(|found| found.message.contains(workload)),
            proxies == 0
        );
        assert_eq!(checked(&mesh, "no-effect").len(), findings, "{list} {workload}");
    }
}
