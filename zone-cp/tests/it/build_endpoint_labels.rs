//! Tests which proxies get the labels of their endpoints, without Envoy.

use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use prost::Message;
use serde_json::{Value, json};
use ursa_model::{Kind, labels};
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_xds::snapshot::{XdsResource, XdsType};

use crate::{
    build_remote::add_labels,
    build_sick::{WELL, zone},
    demo::BACKEND_EAST,
    support::{ZoneFixture, labels as label_map},
};

/// Returns a zone with two workloads of each kind of caller: with a listed outbound, and with outbounds to all services.
fn callers() -> (ZoneFixture, [[&'static str; 2]; 2]) {
    let mut zone = zone([WELL, WELL]);
    let own = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": 8080});
    let listed = json!({"address": "10.0.1.1", "outbound": [{"port": 20001, "backendRef": own}]});
    let all = json!({"address": "10.0.1.2", "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001}});
    let names = [["reader-listed", "reader-all"], ["other-listed", "other-all"]];
    for (workload, of_workload) in ["reader", "other"].into_iter().zip(names) {
        for (name, networking) in of_workload.into_iter().zip([&listed, &all]) {
            zone.put_dataplane(name, workload, networking.clone());
            zone.issue(name, workload);
        }
    }
    (zone, names)
}

fn endpoints(zone: &mut ZoneFixture, proxy: &str, encoder: &ProxyConfigEncoder) -> XdsResource {
    zone.snapshot(proxy, encoder).of(XdsType::Endpoint)[BACKEND_EAST].clone()
}

/// Returns the metadata namespaces in which the first endpoint names its workload.
fn namespaces(resource: &XdsResource) -> Vec<String> {
    let mut assignment = ClusterLoadAssignment::decode(&resource.bytes[..]).unwrap();
    let metadata = assignment.endpoints.remove(0).lb_endpoints.remove(0).metadata.unwrap_or_default();
    let all = metadata.filter_metadata.into_iter();
    let mut names: Vec<String> = all
        .filter(|(_, tags)| tags.fields.contains_key(labels::WORKLOAD))
        .map(|(name, _)| name)
        .collect();
    names.sort();
    names
}

fn log(format: &str) -> Value {
    let file = json!({"type": "File", "file": {"path": "/tmp/log", "format": {"type": "Plain", "plain": format}}});
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"backends": [file]}}]})
}

#[test]
fn only_a_proxy_whose_policy_reads_labels_gets_them() {
    let omit = json!({"http": {"hostSelection": [{"predicate": "OmitHostsWithTags", "tags": {"version": "old"}}]}});
    let patch = json!([{"cluster": {"operation": "Patch", "value": "lbSubsetConfig: {subsetSelectors: [{keys: [version]}]}"}}]);
    for (kind, mut spec, reads) in [
        (
            Kind::MeshRetry,
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": omit}]}),
            true,
        ),
        (Kind::MeshProxyPatch, json!({"default": {"appendModifications": patch}}), true),
        (Kind::MeshAccessLog, log("%UPSTREAM_METADATA(envoy.lb:version)%"), true),
        (Kind::MeshAccessLog, log("%METADATA(UPSTREAM_HOST:envoy.lb:version)%"), true),
        (Kind::MeshAccessLog, log("%UPSTREAM_HOST%"), false),
    ] {
        let ((mut zone, [readers, others]), encoder) = (callers(), ProxyConfigEncoder::default());
        spec["targetRef"] = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "reader"}});
        zone.put_policy(kind, "reads", spec.clone());
        for (proxy, has_labels) in others
            .map(|name| (name, false))
            .into_iter()
            .chain(readers.map(|name| (name, reads)))
        {
            let expected = ["envoy.lb", "envoy.transport_socket_match"].into_iter().filter(|_| has_labels);
            assert_eq!(
                namespaces(&endpoints(&mut zone, proxy, &encoder)),
                Vec::from_iter(expected),
                "{proxy}: {spec}"
            );
        }
    }
}

#[test]
fn new_label_of_an_instance_sends_nothing_to_its_callers() {
    let ((mut zone, [callers, _]), encoder) = (callers(), ProxyConfigEncoder::default());
    let before = callers.map(|proxy| endpoints(&mut zone, proxy, &encoder).version.clone());
    add_labels(&mut zone, Kind::Dataplane, "backend-1", label_map([("version", "new")]));
    assert_eq!(callers.map(|proxy| endpoints(&mut zone, proxy, &encoder).version.clone()), before);
}
