//! Tests how a MeshMetric changes a proxy's configuration and the settings of its sidecar process.

use serde_json::{Value, json};
use ursa_model::{Kind, labels};
use ursa_zone_envoy::{
    ProxyConfigPlan,
    plan::{cluster::ClusterDiscovery, metrics::MetricsListener},
};
use ursa_zone_world::proxy::SidecarFiles;

use crate::support::{DemoAddresses, ZoneFixture, east};

/// Builds a zone with a frontend whose work directory is `/run/a`. `conf` applies to the whole mesh.
fn zone(conf: Value) -> ZoneFixture {
    let mut zone = east(&DemoAddresses::default());
    zone.put_policy(Kind::MeshMetric, "all", json!({"default": conf}));
    connect(&mut zone, None);
    zone
}

fn connect(zone: &mut ZoneFixture, certificate: Option<&str>) {
    let files = SidecarFiles {
        workdir: "/run/a/".into(),
        metrics_certificate: certificate.map(|name| (format!("/{name}.crt"), format!("/{name}.key"))),
    };
    zone.connect("frontend-1", files);
}

fn prometheus(more: Value) -> Value {
    json!({"type": "Prometheus", "prometheus": more})
}

fn told(plan: &ProxyConfigPlan) -> Value {
    plan.metrics.as_ref().unwrap().settings.json()["observability"]["metrics"].take()
}

fn names(plan: &ProxyConfigPlan) -> Vec<&str> {
    plan.metrics
        .iter()
        .flat_map(|metrics| metrics.listeners.keys())
        .map(String::as_str)
        .collect()
}

fn left_out(plan: &ProxyConfigPlan) -> Vec<&String> {
    plan.warnings.iter().filter(|warning| warning.contains("meshmetric")).collect()
}

#[test]
fn prometheus_backend_adds_an_envoy_listener_for_metrics() {
    let sidecar = json!({"includeUnused": true});
    let applications = json!([{"name": "web", "port": 8080}, {"port": 1, "address": "10.0.0.1", "path": "/m"}]);
    let backends = json!([
        prometheus(json!({})),
        prometheus(json!({"clientId": "Main.One", "port": 5671, "path": "/p"}))
    ]);
    let mut zone = zone(json!({"sidecar": sidecar, "applications": applications, "backends": backends}));
    let plan = zone.plan("frontend-1");
    assert_eq!(left_out(&plan), Vec::<&String>::new());
    let (first, second) = (
        "system_meshmetric_prometheus_default-backend",
        "system_meshmetric_prometheus_main-one",
    );
    assert_eq!(names(&plan), [first, second]);
    let MetricsListener::Scraped { socket, path, tls } = &plan.metrics.as_ref().unwrap().listeners[second] else {
        panic!("it is asked")
    };
    assert_eq!((socket.to_string().as_str(), path.as_str(), tls), ("127.0.1.10:5671", "/p", &None));
    assert_eq!(
        plan.clusters[second].members,
        ClusterDiscovery::Pipe("/run/a/kuma-mh-frontend-1-default.sock".into())
    );
    let labels = json!({"mesh": "default", "zone": "east", "kuma.proxy_role": "sidecar", "kuma.workload": "frontend"});
    let want = json!({
        "applications": [{"name": "web", "port": 8080, "address": "127.0.1.10", "path": "/metrics"}, {"port": 1, "address": "10.0.0.1", "path": "/m"}],
        "backends": [{"type": "Prometheus", "name": null}], "sidecar": sidecar, "extraLabels": labels});
    assert_eq!(told(&plan), want);
    // Without a backend, the policy adds nothing.
    zone.put_policy(Kind::MeshMetric, "all", json!({"default": {"backends": []}}));
    assert_eq!(zone.plan("frontend-1").metrics, None);
}

#[test]
fn metrics_that_need_tls_are_never_served_in_plain_text() {
    let with = |mode: &str| json!({"backends": [prometheus(json!({"tls": {"mode": mode}}))]});
    let mut zone = zone(with("ProvidedTLS"));
    let plan = zone.plan("frontend-1");
    assert!(
        names(&plan).is_empty() && left_out(&plan)[0].contains("was given none"),
        "{:?}",
        plan.warnings
    );
    connect(&mut zone, Some("own"));
    let plan = zone.plan("frontend-1");
    assert_eq!((names(&plan).len(), left_out(&plan).len()), (1, 0));
    assert!(format!("{:?}", plan.secrets["system_meshmetric_certificate"]).contains("/own.crt"));
    zone.put_policy(Kind::MeshMetric, "all", json!({"default": with("ActiveMTLSBackend")}));
    assert_eq!(names(&zone.plan("frontend-1")).len(), 1);
    zone.svids = Default::default();
    let plan = zone.plan("frontend-1");
    assert!(
        names(&plan).is_empty() && left_out(&plan)[0].contains("no identity"),
        "{:?}",
        plan.warnings
    );
}

#[test]
fn metrics_listener_does_not_take_an_application_port() {
    let mut zone = zone(json!({"backends": [prometheus(json!({"port": 8080})), prometheus(json!({}))]}));
    let plan = zone.plan("frontend-1");
    assert_eq!(names(&plan), ["system_meshmetric_prometheus_default-backend"]);
    assert!(
        left_out(&plan).iter().any(|why| why.contains("its port is taken")),
        "{:?}",
        plan.warnings
    );
}

#[test]
fn collectors_are_reached_through_envoy() {
    let to = |name: &str| {
        let reference = json!({"kind": "MeshOpenTelemetryBackend", "labels": {labels::DISPLAY_NAME: name}});
        json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": reference, "refreshInterval": "1500ms"}})
    };
    let mut zone = zone(json!({"backends": [to("main"), to("other"), to("none")]}));
    let named = |name: &str| crate::support::labels([(labels::DISPLAY_NAME, name)]);
    zone.put(
        Kind::MeshOpenTelemetryBackend,
        "main",
        named("main"),
        json!({"endpoint": {"address": "10.0.0.9"}}),
    );
    let http = json!({"endpoint": {"address": "otel.test", "port": 4318, "path": "/a/"}, "protocol": "http"});
    zone.put(Kind::MeshOpenTelemetryBackend, "other", named("other"), http);
    let plan = zone.plan("frontend-1");
    assert_eq!(names(&plan), ["system_meshmetric_otel_main", "system_meshmetric_otel_other"]);
    let told = told(&plan);
    let of = |name: &str, path: Option<&str>| {
        let mut otel = json!({"endpoint": format!("/run/a/kuma-otel-{name}.sock"), "refreshInterval": "2s"});
        if let Some(path) = path {
            otel["httpPath"] = json!(path);
        }
        json!({"type": "OpenTelemetry", "name": name, "openTelemetry": otel})
    };
    assert_eq!(told["backends"], json!([of("main", None), of("other", Some("/a/v1/metrics"))]));
    assert!(
        left_out(&plan)[0].contains("there is no such MeshOpenTelemetryBackend"),
        "{:?}",
        plan.warnings
    );
}
