//! The production checklist in `GET /_health`.

use super::*;

/// Returns the messages of the checklist that do not pass.
async fn problems(server: &Server) -> String {
    let report = server.admin_get("/_health?production=true").await.is(200).json();
    let checks = report["checks"].as_array().unwrap().iter();
    let problems = checks.filter(|check| check["check"] == "production" && check["verdict"] != "ok");
    Vec::from_iter(problems.map(|check| check["message"].as_str().unwrap())).join("\n")
}

#[tokio::test]
async fn production_check_reports_each_hazard_until_it_is_fixed() {
    let server = Server::zone().await;
    server.get("/_health?production=true").await.is(403);
    assert!(!server.admin_get("/_health").await.text().contains("production"));
    let inbound = json!({"networking": {"address": "10.0.0.1", "inbound": [{"port": 80}]}});
    let ingress = [("kuma.io/listener-zoneingress", "enabled"), ("kuma.io/zone", "west")];
    let rule = |conf: Value| json!({"rules": [{"default": conf}]});
    let allow = |prefix: &str| rule(json!({"allow": [{"spiffeID": {"type": "Prefix", "value": prefix}}]}));
    server.store(Kind::Dataplane, "default", "web", &ingress, inbound.clone());
    server.store(Kind::MeshTLS, "default", "tls", &[], rule(json!({"mode": "Permissive"})));
    server.store(Kind::MeshTrafficPermission, "default", "all", &[], allow("spiffe://default.west/"));
    let mends = [
        (
            "without an identity",
            Kind::MeshIdentity,
            "identity",
            json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}}}),
        ),
        ("Permissive ports", Kind::MeshTLS, "tls", rule(json!({"mode": "Strict"}))),
        (
            "whole trust domain: all",
            Kind::MeshTrafficPermission,
            "all",
            allow("spiffe://default.west/workload/web"),
        ),
        (
            "no request has a timeout",
            Kind::MeshTimeout,
            "limit",
            rule(json!({"http": {"requestTimeout": "5s"}})),
        ),
        ("only one ingress in zone west", Kind::Dataplane, "second", inbound),
    ];
    for (problem, kind, name, spec) in mends {
        assert!(problems(&server).await.contains(problem), "{problem}: {}", problems(&server).await);
        server.store(kind, "default", name, if kind == Kind::Dataplane { &ingress } else { &[] }, spec);
        assert!(!problems(&server).await.contains(problem), "{problem}");
    }
    assert_eq!(problems(&server).await, "");
}
