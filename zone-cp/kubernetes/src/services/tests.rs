//! Tests the translation of single Services.

use serde_json::{Value, json};
use ursa_state::StoreState;

use super::{headless::POD_NAME, *};

fn of_service(service: &Service, pods: &[&Pod], view: &StoreView, place: &Installation) -> Vec<Translation> {
    let namespace = Namespace {
        members: pods.iter().map(|pod| (*pod, Inbounds::new())).collect(),
        others: Vec::new(),
        headless: vec![service],
        nodes: &BTreeMap::new(),
        view,
        place,
        strictness: Strictness::default(),
    };
    namespace.translate(service, None, &Listed::default()).0
}

#[test]
fn service_joins_other_zones_only_in_its_own_namespace() {
    let place = Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    };
    let service = |address: &str| -> Service {
        let metadata = json!({"name": "web", "namespace": "shop", "labels": {MULTI_ZONE: "true", MULTI_ZONE_NAMESPACE: "bank"}});
        let spec = json!({"clusterIP": address, "selector": {"app": "web"}, "ports": [{"port": 80}], "trafficDistribution": "PreferClose"});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    let made = of_service(&service("10.96.0.9"), &[], StoreState::default().view(), &place);
    let made = Vec::from_iter(made.into_iter().map(Result::unwrap));
    let label = |key: &str| made[0].labels[key].as_str();
    assert_eq!((label(MULTI_ZONE_NAMESPACE), label(TRAFFIC_DISTRIBUTION)), ("shop", "PreferClose"));
    assert_eq!(problems(&service("10.96.0.9")).len(), 1);
}

#[test]
fn selector_for_another_release_of_the_same_application_is_recognised() {
    let pod: Pod = serde_json::from_value(json!({"metadata": {"labels": {"app": "web", "rollouts-pod-template-hash": "new"}}})).unwrap();
    let may = |selector: Value| switch::is_other_version(&serde_json::from_value(json!({"spec": {"selector": selector}})).unwrap(), &pod);
    assert!(may(json!({"app": "web", "rollouts-pod-template-hash": "old"})));
    assert!(!may(json!({"app": "db", "rollouts-pod-template-hash": "old"})));
    assert!(!may(json!({"rollouts-pod-template-hash": "old"})) && !may(json!({"app": "web", "version": "v1"})));
}

#[test]
fn pod_behind_a_headless_service_is_called_at_its_own_address() {
    let place = Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    };
    let service: Service = serde_json::from_value(json!({
        "metadata": {"name": "db", "namespace": "shop", "labels": {MULTI_ZONE: "true"}},
        "spec": {"clusterIP": "None", "selector": {"app": "db"}, "ports": [
            {"port": 80, "targetPort": "sql"}, {"port": 9000}, {"port": 91, "targetPort": "metrics"}, {"port": 92, "targetPort": "missing"},
        ]},
    }))
    .unwrap();
    let pod = |name: &str, address: &str| -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "shop", "labels": {"app": "db", "kuma.io/mesh": "default"}},
            "spec": {
                "containers": [{"name": "db", "ports": [{"name": "metrics", "containerPort": 9, "protocol": "UDP"}, {"name": "sql", "containerPort": 5432}]}],
                "initContainers": [
                    {"name": "migrate", "ports": [{"name": "metrics", "containerPort": 1}]},
                    {"name": "exporter", "restartPolicy": "Always", "ports": [{"name": "metrics", "containerPort": 9187}]},
                ],
            },
            "status": {"podIP": address},
        }))
        .unwrap()
    };
    let (first, second) = (pod("db-0", "10.0.0.7"), pod(&"d".repeat(63), "10.0.0.8"));
    let made = of_service(&service, &[&first, &second], StoreState::default().view(), &place);
    let made = Vec::from_iter(made.into_iter().map(Result::unwrap));
    let joins = made.iter().map(|put| put.labels.contains_key(MULTI_ZONE));
    assert_eq!(Vec::from_iter(joins), [false, false, true], "the last one is the whole Service");
    assert_eq!((made[2].key.name(), made[2].labels[WHOLE_HEADLESS].as_str()), ("db.shop", "true"));
    let ports: Vec<_> = made[0].spec["ports"]
        .as_array()
        .unwrap()
        .iter()
        .map(|port| (&port["port"], &port["targetPort"]))
        .collect();
    // A Service port that the Pod does not have is left out. One of the expected ports belongs to a native sidecar container.
    let expected = [(80, 5432), (9000, 9000), (91, 9187), (5432, 5432), (9187, 9187)].map(|(port, target)| (json!(port), json!(target)));
    assert_eq!(ports, expected.iter().map(|(port, target)| (port, target)).collect::<Vec<_>>());
    assert_eq!(made[0].spec["selector"], json!({"dataplaneRef": {"name": "db-0.shop"}}));
    assert_eq!(made[0].status.as_ref().unwrap()["vips"], json!([{"ip": "10.0.0.7"}]));
    assert_eq!(
        (made[0].labels[POD_NAME].as_str(), made[0].labels[HEADLESS].as_str()),
        ("db-0", "true")
    );
    let name = made[1].key.name().strip_suffix(".shop").unwrap();
    assert_eq!(name.len(), 63, "a DNS label: {name}");
}
