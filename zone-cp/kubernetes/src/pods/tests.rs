use k8s_openapi::api::core::v1::Node;
use kube::core::PartialObjectMeta;
use serde_json::{Value, json};
use ursa_model::{Timestamp, labels};
use ursa_state::{Changeset, HistoryId, RequestId, StoreCommand, StoreState, WritePrecondition};

use super::{objects::WatchEvent, *};
use crate::{
    inject::{INJECTED, SIDECAR},
    watch::{Availability, Update},
};

pub(super) fn pod(name: &str, ready: bool) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": name, "namespace": "shop", "labels": {"app": "web", "kuma.io/mesh": "default"}, "annotations": {INJECTED: "true"}},
        "spec": {"serviceAccountName": "web", "nodeName": "node-1", "containers": [{"name": "web", "ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"phase": "Running", "podIP": "10.0.0.7",
            "conditions": [{"type": "ContainersReady", "status": "True"}, {"type": "Ready", "status": if ready { "True" } else { "False" }}],
            "containerStatuses": [{"name": "web", "ready": true, "restartCount": 0, "image": "", "imageID": ""}],
            "initContainerStatuses": [{"name": SIDECAR, "ready": true, "restartCount": 0, "image": "", "imageID": ""}]},
    }))
    .unwrap()
}

pub(super) fn place() -> Installation {
    Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    }
}

pub(super) fn service() -> Service {
    serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"clusterIP": "10.96.0.9", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http", "appProtocol": "http"}]},
    }))
    .unwrap()
}

#[test]
fn pod_becomes_a_dataplane_and_its_service_a_mesh_service() {
    let place = place();
    let mut state = StoreState::default();
    state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
    let mesh = PutOp {
        key: ResourceKey::mesh_itself("default").unwrap(),
        labels: Labels::new(),
        spec: json!({}),
        status: None,
        owner: None,
        expect: WritePrecondition::Any,
    };
    let mut index = 1;
    let mut store = |state: &mut StoreState, ops: Vec<WriteOp>| {
        index += 1;
        let set = Changeset::atomic(RequestId(index.into()), Timestamp(index), ops);
        let (mut stored, since) = (Stored::of(state.view(), &place), state.view().revision());
        assert_eq!(state.apply(index, &StoreCommand::Change(set)).rejected, None);
        stored.follow(state.view(), since, &place);
        assert_eq!(stored, Stored::of(state.view(), &place), "the index follows the store");
    };
    store(&mut state, vec![WriteOp::Put(mesh)]);
    let mut cluster = Cluster::default();
    cluster.hear(WatchEvent::Services(Update::Listed(vec![service()], Availability::Served)));
    assert!(
        cluster.wanted("shop", state.view(), &place).ops.is_empty(),
        "no Pod of the mesh is behind it"
    );
    cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod("web-1", false)))));
    let ops = cluster.wanted("shop", state.view(), &place).ops;
    store(&mut state, ops);
    let get = |state: &StoreState, kind, name| state.view().get(&ResourceKey::new(kind, "default", name).unwrap()).cloned();
    let dataplane = get(&state, Kind::Dataplane, "web-1.shop").unwrap();
    let inbound = &dataplane.spec["networking"]["inbound"][0];
    assert_eq!(
        (&inbound["port"], &inbound["state"], &inbound["protocol"]),
        (&json!(8080), &json!("NotReady"), &json!("http")),
        "its containers are ready, but Kubernetes sends it no calls"
    );
    assert_eq!(dataplane.label(labels::WORKLOAD), Some("web"));
    let web = get(&state, Kind::MeshService, "web.shop").unwrap();
    assert_eq!(
        (&web.spec["ports"][0]["port"], &web.status.as_ref().unwrap()["vips"][0]["ip"]),
        (&json!(80), &json!("10.96.0.9"))
    );
    assert!(cluster.wanted("shop", state.view(), &place).ops.is_empty(), "they agree");

    cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod("web-1", true)))));
    let ops = cluster.wanted("shop", state.view(), &place).ops;
    assert_eq!(ops.len(), 1);
    store(&mut state, ops);
    assert!(
        get(&state, Kind::Dataplane, "web-1.shop").unwrap().spec["networking"]["inbound"][0]
            .get("state")
            .is_none()
    );
    cluster.hear(WatchEvent::Pods(Update::Deleted(Box::new(pod("web-1", true)))));
    let ops = cluster.wanted("shop", state.view(), &place).ops;
    store(&mut state, ops);
    assert!(get(&state, Kind::Dataplane, "web-1.shop").is_none() && get(&state, Kind::MeshService, "web.shop").is_some());
    cluster.hear(WatchEvent::Services(Update::Deleted(Box::new(service()))));
    assert_eq!(cluster.wanted("shop", state.view(), &place).ops.len(), 1);
}

/// Returns the write of the Dataplane that is generated for the cluster's Pod when the store is empty.
fn dataplane(cluster: &Cluster) -> PutOp {
    let wanted = cluster.wanted("shop", StoreState::default().view(), &place());
    assert_eq!(wanted.wrong, BTreeMap::new());
    let mut puts = wanted.ops.into_iter().filter_map(|op| match op {
        WriteOp::Put(put) if put.key.kind() == Kind::Dataplane => Some(put),
        _ => None,
    });
    puts.next_back().unwrap()
}

#[test]
fn unknown_port_protocol_defaults_to_tcp() {
    let mut cluster = Cluster::default();
    cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod("web-1", true)))));
    let cases = [
        (json!({"port": 80, "appProtocol": "HTTP"}), "redis", "http"),
        (json!({"port": 80, "appProtocol": "kubernetes.io/h2c"}), "redis", "http2"),
        (json!({"port": 80, "appProtocol": "example.com/own"}), "Grpc", "grpc"),
        (json!({"port": 80}), "redis", "tcp"),
    ];
    for (port, annotated, expected) in cases {
        let mut service = service();
        service.metadata.annotations = Some([("80.service.kuma.io/protocol".to_owned(), annotated.to_owned())].into());
        service.spec.as_mut().unwrap().ports = Some(vec![serde_json::from_value(port.clone()).unwrap()]);
        cluster.hear(WatchEvent::Services(Update::Applied(Box::new(service))));
        assert_eq!(dataplane(&cluster).spec["networking"]["inbound"][0]["protocol"], expected, "{port}");
    }
}

#[test]
fn dataplane_gets_the_topology_labels_of_its_node() {
    let node = |name: &str, zone: &str, heard: &str| -> Box<PartialObjectMeta<Node>> {
        let labels = json!({"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": name, "heard": heard});
        serde_json::from_value(json!({"kind": "Node", "apiVersion": "v1", "metadata": {"name": name, "labels": labels}, "status": {}}))
            .unwrap()
    };
    let mut cluster = Cluster::default();
    cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod("web-1", true)))));
    cluster.hear(WatchEvent::Nodes(Update::Listed(
        vec![*node("node-1", "a", "1"), *node("node-2", "b", "1")],
        Availability::Served,
    )));
    let labels = dataplane(&cluster).labels;
    assert_eq!(
        (
            labels["topology.kubernetes.io/zone"].as_str(),
            labels["kubernetes.io/hostname"].as_str()
        ),
        ("a", "node-1")
    );
    assert!(!labels.contains_key("heard"));
    assert!(
        cluster
            .hear(WatchEvent::Nodes(Update::Applied(node("node-1", "a", "2"))))
            .is_empty(),
        "it has not moved"
    );
    assert_eq!(
        cluster.hear(WatchEvent::Nodes(Update::Applied(node("node-1", "c", "2")))),
        ["shop".to_owned()].into()
    );
}

#[test]
fn pod_with_an_invalid_address_is_reported() {
    let mut cluster = Cluster::default();
    let mut pod = pod("web-1", true);
    pod.status.as_mut().unwrap().pod_ip = Some("nowhere at all".into());
    cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod))));
    let wanted = cluster.wanted("shop", StoreState::default().view(), &place());
    assert!(wanted.ops.is_empty());
    let (key, (_, why)) = wanted.wrong.first_key_value().unwrap();
    assert!(key.name() == "web-1.shop" && why.contains("address"), "{why}");
}

#[test]
fn pod_that_points_at_another_control_plane_is_reported() {
    let mut cluster = Cluster {
        addresses: vec!["https://ursa-zone-cp.ursa-system.svc:5678".into()],
        ..Cluster::default()
    };
    for (asked, is_wrong) in [("ursa-zone-cp.ursa-system", false), ("former-zone-cp.ursa-system", true)] {
        let mut pod = pod("web-1", true);
        let sidecar = json!([{"name": SIDECAR, "args": ["run", format!("--cp-address=https://{asked}.svc:5678")]}]);
        pod.spec.as_mut().unwrap().init_containers = serde_json::from_value(sidecar).unwrap();
        cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod))));
        let wanted = cluster.wanted("shop", StoreState::default().view(), &place());
        let told = wanted.wrong.values().any(|(_, why)| why.contains(asked) && why.contains("restart"));
        assert_eq!((wanted.ops.len(), told), (1, is_wrong), "{wanted:?}");
    }
}

#[test]
fn invalid_reachable_backends_are_reported_and_keep_the_pod_meshed() {
    let with_list = |text: &str| {
        let (mut cluster, mut pod) = (Cluster::default(), pod("web-1", true));
        pod.annotations_mut().insert(reachable::ANNOTATION.into(), text.into());
        cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod))));
        cluster
    };
    let spec = dataplane(&with_list("refs: [{kind: MeshService, name: cart}]")).spec;
    let list = &spec["networking"]["transparentProxying"]["reachableBackends"];
    assert_eq!(list["refs"], json!([{"kind": "MeshService", "name": "cart"}]));
    let wanted = with_list("cart").wanted("shop", StoreState::default().view(), &place());
    assert_eq!((wanted.ops.len(), wanted.wrong.len()), (1, 1));
}

/// Returns a Service for the port of [`pod`], which was created in this second of one minute.
fn service_with(name: &str, second: u8, protocol: Option<&str>) -> Service {
    let mut service = json!(service());
    service["metadata"] = json!({"name": name, "namespace": "shop", "creationTimestamp": format!("2026-01-01T00:00:{second:02}Z")});
    service["spec"]["ports"][0]["appProtocol"] = json!(protocol);
    serde_json::from_value(service).unwrap()
}

#[test]
fn oldest_service_that_names_a_protocol_decides_whatever_the_names_are() {
    let (http, tcp) = (Some("http"), Some("tcp"));
    // The protocol of the first Service, the age and protocol of the second, the resulting protocols of the port and of both
    // MeshServices, and which Service gets an event.
    let cases = [
        (http, (2, None), ["http", "http", "tcp"], None),
        (None, (2, http), ["http", "tcp", "http"], None),
        (http, (2, tcp), ["http", "http", "tcp"], Some(1)),
        (http, (2, Some("grpc")), ["http", "http", "grpc"], Some(1)),
        (Some("redis"), (2, http), ["tcp", "tcp", "tcp"], Some(1)),
        (tcp, (1, http), ["http", "tcp", "http"], Some(0)),
    ];
    for (first, (second_at, second), expected, refused) in cases {
        for names in [["admin", "web"], ["web", "admin"]] {
            let mut cluster = Cluster::default();
            cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod("web-1", true)))));
            let services = vec![service_with(names[0], 1, first), service_with(names[1], second_at, second)];
            cluster.hear(WatchEvent::Services(Update::Listed(services, Availability::Served)));
            let wanted = cluster.wanted("shop", StoreState::default().view(), &place());
            let protocol = |name: &str, path: &str| match wanted.ops.iter().find(|op| op.key().name() == format!("{name}.shop")) {
                Some(WriteOp::Put(put)) => put.spec.pointer(path).and_then(Value::as_str).unwrap().to_owned(),
                other => panic!("{other:?}"),
            };
            let [of_first, of_second] = names.map(|name| protocol(name, "/ports/0/appProtocol"));
            let found = [protocol("web-1", "/networking/inbound/0/protocol"), of_first, of_second];
            assert_eq!(found, expected, "{first:?} {second:?} {names:?}");
            let events = Vec::from_iter(wanted.wrong.iter().map(|(key, (_, why))| (key.name(), why)));
            match refused {
                None => assert_eq!(events, []),
                Some(at) => {
                    let [(name, why)] = events[..] else { panic!("{events:?}") };
                    assert!(name.starts_with(names[at]) && why.contains(names[1 - at]), "{name}: {why}");
                }
            }
        }
    }
}

#[test]
fn oldest_pod_decides_the_mesh_of_a_service() {
    for names in [["a", "b"], ["b", "a"]] {
        let pods = [(names[0], "old", 1), (names[1], "new", 2)].map(|(name, mesh, second)| {
            let mut pod = pod(name, true);
            pod.labels_mut().insert(MESH.into(), mesh.into());
            pod.metadata.creation_timestamp = service_with(name, second, None).metadata.creation_timestamp;
            pod
        });
        let mut cluster = Cluster::default();
        cluster.hear(WatchEvent::Pods(Update::Listed(pods.into(), Availability::Served)));
        cluster.hear(WatchEvent::Services(Update::Applied(Box::new(service()))));
        let ops = cluster.wanted("shop", StoreState::default().view(), &place()).ops;
        assert_eq!(ops.last().unwrap().key().to_string(), "MeshService/old/web.shop");
    }
}

#[test]
fn pod_or_service_that_becomes_invalid_keeps_its_resources() {
    let place = Installation {
        namespace: "shop".into(),
        ..place()
    };
    let cluster = |list: &str, address: &str, ports: i32| {
        let (mut cluster, mut pod, mut service) = (Cluster::default(), pod("web-1", true), service());
        pod.annotations_mut().insert(reachable::ANNOTATION.into(), list.into());
        service.labels_mut().insert(ZONE_PROXY.into(), INGRESS[0].into());
        service.annotations_mut().insert(ADDRESS.into(), address.into());
        let ports = (1..=ports).map(|port| serde_json::from_value(json!({"port": port, "targetPort": "http"})).unwrap());
        service.spec.as_mut().unwrap().ports = Some(ports.collect());
        cluster.hear(WatchEvent::Pods(Update::Applied(Box::new(pod))));
        cluster.hear(WatchEvent::Services(Update::Applied(Box::new(service))));
        cluster
    };
    let mut state = StoreState::default();
    let mut ops = cluster("refs: [{kind: MeshService, name: cart}]", "192.0.2.1:443", 1)
        .wanted("shop", state.view(), &place)
        .ops;
    for op in &mut ops {
        if let WriteOp::Put(put) = op {
            put.owner = None;
        }
    }
    assert_eq!(
        state
            .apply(1, &StoreCommand::Change(Changeset::atomic(RequestId(1), Timestamp(1), ops)))
            .rejected,
        None
    );
    let wanted = cluster("cart", "192.0.2.1:https", 300).wanted("shop", state.view(), &place);
    // The Service's new ports only add labels to its Pod's Dataplane.
    let [WriteOp::Put(put)] = &wanted.ops[..] else {
        panic!("{wanted:?}")
    };
    let stored = state.view().get(&put.key).unwrap();
    assert!(*stored.spec.value() == put.spec && stored.labels.iter().all(|(key, value)| put.labels.get(key) == Some(value)));
    let stays = wanted.wrong.values().filter(|(_, why)| why.contains("last valid"));
    assert_eq!(stays.count(), 3, "{wanted:?}");
}

#[test]
fn address_of_an_ingress_keeps_the_labels_that_the_zone_derives() {
    let address = |labels: Labels| PutOp {
        key: ResourceKey::new(Kind::MeshZoneAddress, "default", "ingress").unwrap(),
        labels,
        spec: json!({}),
        status: None,
        owner: None,
        expect: WritePrecondition::Any,
    };
    let mut derived = ursa_model::relay::id_labels(&["spiffe://default.east.mesh.local/ingress".to_owned()]);
    derived.extend(DERIVED_LABELS.map(|key| (key.to_owned(), "true".to_owned())));
    let (view, _) = StoreState::default()
        .view()
        .preview(vec![WriteOp::Put(address(derived.clone()))])
        .unwrap();
    let mut wanted = address(Labels::new());
    keep_derived_labels(&mut wanted, &view);
    assert_eq!(wanted.labels, derived, "otherwise the two writers undo each other for ever");
}
