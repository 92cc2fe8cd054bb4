//! Tests which health check applies to which port.

use serde_json::{Value, json};

use super::{
    super::{made, testing::policies},
    *,
};

fn conf(conf: Value) -> HealthCheckConf {
    serde_json::from_value(conf).unwrap()
}

#[test]
fn health_check_uses_the_protocol_of_the_port() {
    let all = conf(json!({"tcp": {}, "http": {}, "grpc": {"serviceName": "a"}}));
    let tcp = HealthCheckProbe::Tcp {
        send: None,
        receive: Vec::new(),
    };
    assert_eq!(HealthCheckProbe::of(&all, "tcp"), Some(tcp.clone()));
    assert!(matches!(HealthCheckProbe::of(&all, "http"), Some(HealthCheckProbe::Http { path, .. }) if path == "/"));
    assert!(matches!(HealthCheckProbe::of(&all, "http2"), Some(HealthCheckProbe::Http { .. })));
    assert!(matches!(HealthCheckProbe::of(&all, "grpc"), Some(HealthCheckProbe::Grpc { service, .. }) if service == "a"));
    let by_tcp = conf(json!({"tcp": {}, "http": {"disabled": true}}));
    assert_eq!(HealthCheckProbe::of(&by_tcp, "http"), Some(tcp));
    assert_eq!(HealthCheckProbe::of(&by_tcp, "grpc"), None);
    assert_eq!(HealthCheckProbe::of(&conf(json!({"tcp": {"disabled": true}})), "tcp"), None);
}

#[test]
fn tcp_payloads_are_hex_encoded_for_envoy() {
    let tcp = conf(json!({"tcp": {"send": "Zm9v", "receive": ["", "YmFy", "not base64"]}}));
    let want = HealthCheckProbe::Tcp {
        send: Some("666f6f".into()),
        receive: vec!["626172".into(), hexadecimal(b"not base64")],
    };
    assert_eq!(HealthCheckProbe::of(&tcp, "tcp"), Some(want));
}

#[test]
fn only_clusters_selected_by_a_policy_have_health_checks() {
    let checks = |spec: Value| made::outbound(&policies(Kind::MeshHealthCheck, [("h", spec)]), None).0;
    let to = |name: &str| {
        let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}});
        json!({"to": [{"targetRef": target, "default": {"http": {}, "timeout": "1ns", "failTrafficOnPanic": true}}]})
    };
    let other = checks(to("redis"));
    assert_eq!((other.check, other.fails_on_panic), (None, false));
    let cluster = checks(to("backend"));
    assert!(cluster.fails_on_panic);
    let check = cluster.check.unwrap();
    assert_eq!((check.interval, check.timeout, check.unhealthy_threshold), (INTERVAL, SHORTEST, 5));
}
