//! Tests the count of connected proxies in the status of a service.

use ursa_model::Labels;
use ursa_state::observed::ObservedStateChange;

use super::*;

fn of_zone(zone: &str, workload: &str) -> Labels {
    let labels = [("kuma.io/zone", zone), ("kuma.io/workload", workload)];
    labels.map(|(label, value)| (label.to_owned(), value.to_owned())).into()
}

#[tokio::test]
async fn service_says_how_many_of_its_proxies_are_connected() {
    let server = Server::global().await;
    let by_label = json!({"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "web"}}});
    let services = [
        ("web-east", "east", by_label.clone(), json!({"healthy": 2, "total": 2})),
        ("web-west", "west", by_label, json!({"healthy": 1, "total": 1})),
        (
            "named",
            "east",
            json!({"dataplaneRef": {"name": "db-1"}}),
            json!({"healthy": 1, "total": 1}),
        ),
        ("nothing", "east", json!({}), json!({})),
    ];
    let put = |(name, zone, selector, counts): (&str, &str, Value, Value)| {
        WriteOp::Put(PutOp {
            key: ResourceKey::new(Kind::MeshService, "default", name).unwrap(),
            labels: of_zone(zone, name),
            spec: json!({"selector": selector, "ports": [{"port": 80}]}),
            status: Some(json!({"tls": {}, "dataplaneProxies": counts})),
            owner: None,
            expect: Default::default(),
        })
    };
    let set = Changeset::atomic(RequestId(7), Timestamp(1), services.map(put).into());
    assert!(server.memory.apply(&StoreCommand::Change(set)).rejected.is_none());

    for (name, zone, workload, connection) in [
        ("web-1", "east", "web", json!({"connectTime": "2026-01-01T00:00:00Z"})),
        (
            "web-2",
            "east",
            "web",
            json!({"connectTime": "2026-01-01T00:00:00Z", "disconnectTime": "2026-01-01T00:00:01Z"}),
        ),
        ("db-1", "east", "db", json!({"connectTime": "2026-01-01T00:00:00Z"})),
    ] {
        let of = |kind, spec: Value| ObservedStateChange::Put {
            key: ResourceKey::new(kind, "default", name).unwrap(),
            labels: of_zone(zone, workload),
            spec: spec.into(),
            status: None,
            owner: None,
        };
        server.memory.observe([
            of(
                Kind::Dataplane,
                json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 80}]}}),
            ),
            of(Kind::DataplaneInsight, json!({"subscriptions": [connection]})),
        ]);
    }

    let wanted = [("named", 1), ("nothing", 0), ("web-east", 1), ("web-west", 0)];
    let all = server.get("/meshes/default/meshservices").await.is(200).json();
    for (item, (name, connected)) in all["items"].as_array().unwrap().iter().zip(wanted) {
        let alone = server.get(&format!("/meshes/default/meshservices/{name}")).await.is(200).json();
        assert_eq!((item["name"].as_str(), item), (Some(name), &alone));
        assert_eq!(item["status"]["dataplaneProxies"]["connected"], connected, "{name}");
    }
    assert_eq!(
        all["items"][2]["status"]["dataplaneProxies"],
        json!({"connected": 1, "healthy": 2, "total": 2})
    );
    let global = server.get("/global-insight").await.is(200).json();
    assert_eq!(
        global["services"]["internal"],
        json!({"offline": 2, "online": 1, "partiallyDegraded": 1, "total": 4})
    );
    for service in server.memory.now().list(Kind::MeshService) {
        assert!(
            !service.status.as_ref().unwrap().has_tree(),
            "a read must not leave a tree in memory"
        );
    }
}
