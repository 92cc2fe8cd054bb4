//! Tests which instances get calls when some are sick, and the settings that detect a sick instance, without Envoy.

use envoy_types::pb::envoy::{config::cluster::v3::Cluster, extensions::transport_sockets::tls::v3::UpstreamTlsContext};
use prost::Message;
use serde_json::json;
use ursa_model::{Kind, labels, proxy_faults::DISCONNECTED};
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_xds::snapshot::XdsType;

use crate::{
    build_remote::add_labels,
    demo::BACKEND_EAST,
    support::{DemoAddresses, ZoneFixture, east, labels as label_map},
};

const STOPPED: (&str, &str) = ("faults.ursa.io/port-8080", "not-listening");
pub const WELL: (&str, &str) = ("faults.ursa.io/port-9", "not-listening");
pub const ALL_ZONES: &str = "kri_mzsvc_default___backend_http";

/// Returns a zone with two backends that have these labels. Its frontend calls them alone, and as part of a service of two zones.
pub fn zone(faults: [(&str, &str); 2]) -> ZoneFixture {
    let mut zone = east(&DemoAddresses::default());
    for (number, fault) in (1..).zip(faults) {
        let (name, inbound) = (
            format!("backend-{number}"),
            json!([{"port": 8080, "name": "http", "protocol": "http"}]),
        );
        zone.put_dataplane(&name, "backend", json!({"address": format!("10.0.0.{number}"), "inbound": inbound}));
        add_labels(&mut zone, Kind::Dataplane, &name, label_map([fault]));
    }
    let selector = json!({"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}});
    let service = json!({"selector": selector, "ports": [{"name": "http", "port": 8080, "appProtocol": "http"}]});
    zone.put_policy(Kind::MeshMultiZoneService, "backend", service);
    let own = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": 8080});
    let all = json!({"kind": "MeshMultiZoneService", "name": "backend", "port": 8080});
    let outbound = json!([{"port": 20001, "backendRef": own}, {"port": 20002, "backendRef": all}]);
    zone.put_dataplane("frontend-1", "frontend", json!({"address": "127.0.1.10", "outbound": outbound}));
    zone
}

pub fn cluster(zone: &mut ZoneFixture) -> Cluster {
    let snapshot = zone.snapshot("frontend-1", &ProxyConfigEncoder::default());
    Cluster::decode(&snapshot.of(XdsType::Cluster)[BACKEND_EAST].bytes[..]).unwrap()
}

#[test]
fn unhealthy_instance_gets_calls_only_as_a_last_resort() {
    for (faults, alone, with_other_zone) in [
        ([WELL, WELL], "12", "12"),
        ([STOPPED, WELL], "2", "2"),
        ([WELL, DISCONNECTED], "1", "1"),
        ([STOPPED, DISCONNECTED], "2", "2"),
        ([DISCONNECTED, DISCONNECTED], "12", "12"),
        ([STOPPED, STOPPED], "12", ""),
    ] {
        let plan = zone(faults).plan("frontend-1");
        let called = |cluster: &str| -> String {
            let hosts = plan.endpoints[cluster].groups[..1].iter().flat_map(|group| &group.endpoints);
            hosts
                .filter_map(|host| host.socket.ip.to_string().strip_prefix("10.0.0.").map(str::to_owned))
                .collect()
        };
        assert_eq!([BACKEND_EAST, ALL_ZONES].map(called), [alone, with_other_zone], "{faults:?}");
    }
}

#[test]
fn unhealthy_instance_is_a_fallback_only_for_callers_that_retry() {
    let mut zone = zone([STOPPED, WELL]);
    for (kind, name, spec) in ursa_policy::defaults::initial_policies("default", &[]) {
        zone.put_policy(kind, &name, spec);
    }
    let plan = zone.plan("frontend-1");
    let reserve = plan.endpoints[BACKEND_EAST].groups[1].endpoints.iter();
    let reserve = Vec::from_iter(reserve.map(|host| host.socket.ip.to_string()));
    assert_eq!(
        reserve,
        ["10.0.0.1", "10.0.0.2"],
        "an ejection must not leave only the stopped instance"
    );
    let off = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"numRetries": 0}}}]});
    zone.put_policy(Kind::MeshRetry, "a", off);
    assert_eq!(zone.plan("frontend-1").endpoints[BACKEND_EAST].groups.len(), 1);
}

#[test]
fn reported_fault_changes_no_listener_of_its_proxy() {
    let listeners = |fault| zone([fault, WELL]).plan("backend-1").listeners;
    assert_eq!(listeners(STOPPED), listeners(DISCONNECTED));
}

#[test]
fn local_endpoints_get_failure_detection_unless_a_policy_overrides_it() {
    let mut zone = zone([WELL, WELL]);
    let sent = cluster(&mut zone);
    assert!(sent.upstream_connection_options.unwrap().tcp_keepalive.is_some());
    assert_eq!(sent.outlier_detection.unwrap().enforcing_consecutive_5xx.unwrap().value, 0);
    assert!(
        zone.plan("frontend-1").clusters[BACKEND_EAST]
            .http
            .as_ref()
            .unwrap()
            .pings
            .is_some()
    );
    let off = json!({"disabled": true, "detectors": {"totalFailures": {"consecutive": 5}}});
    let off = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"outlierDetection": off}}]});
    zone.put_policy(Kind::MeshCircuitBreaker, "off", off);
    assert_eq!(cluster(&mut zone).outlier_detection, None);
}

#[test]
fn tcp_check_gets_a_certificate_only_if_it_has_a_payload() {
    use envoy_types::pb::envoy::config::core::v3::transport_socket::ConfigType;
    let mut zone = zone([WELL, WELL]);
    let mut checked = |tcp| {
        let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"disabled": true}, "tcp": tcp}}]});
        zone.put_policy(Kind::MeshHealthCheck, "check", spec);
        cluster(&mut zone)
    };
    assert_eq!(checked(json!({"send": "Zm9v"})).transport_socket_matches, []);
    let mut bare = checked(json!({}));
    let socket = bare.transport_socket_matches.remove(0);
    assert_eq!(bare.health_checks[0].transport_socket_match_criteria, socket.r#match);
    let ConfigType::TypedConfig(tls) = socket.transport_socket.unwrap().config_type.unwrap() else {
        panic!("the socket has no typed configuration")
    };
    let tls = UpstreamTlsContext::decode(&tls.value[..]).unwrap().common_tls_context.unwrap();
    assert!(tls.tls_certificate_sds_secret_configs.is_empty() && tls.validation_context_type.is_some());
}

#[test]
fn only_pings_close_a_silent_connection_and_they_outlast_a_short_gap() {
    let mut zone = zone([WELL, WELL]);
    let pings = zone.plan("frontend-1").clusters[BACKEND_EAST].http.as_ref().unwrap().pings.unwrap();
    assert!(pings.timeout.as_secs_f64() > 7.0, "{pings:?}");
    assert!((pings.interval.mul_f64(1.15) + pings.timeout).as_secs_f64() < 10.0, "{pings:?}");
    let cluster = cluster(&mut zone);
    assert_eq!(cluster.upstream_bind_config.unwrap_or_default().socket_options, []);
}
