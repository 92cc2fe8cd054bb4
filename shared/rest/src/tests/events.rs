//! `GET /events`: pages, filters, permissions, and live events.

use http_body_util::BodyExt;
use ursa_state::events::{EventReason, EventSubject, NewEvent};

use super::{
    table::{As, Table, gets},
    *,
};
use ursa_backend::StoreUnavailable;

fn proxy(reason: EventReason, name: &str, message: &str) -> NewEvent {
    NewEvent::new(reason, EventSubject::named(Kind::Dataplane, "default", name), message).in_zone("east")
}

fn ids(page: &Value) -> Vec<u64> {
    let items = page["items"].as_array().unwrap();
    items.iter().map(|event| event["id"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn lost_proxy_is_listed_for_a_day_unless_it_came_back() {
    let server = Server::global().await;
    let lost = |name: &str, hours_ago: u64| {
        let at = Timestamp(Timestamp::now().0 - hours_ago * 3_600_000);
        server.memory.happened(NewEvent {
            at,
            ..proxy(EventReason::ProxyLost, name, "it died")
        });
    };
    lost("yesterday", 25);
    lost("twice", 23);
    lost("running", 3);
    lost("left-in-order", 2);
    for name in ["twice", "left-in-order"] {
        server.memory.happened(proxy(EventReason::ProxyConnected, name, ""));
    }
    lost("twice", 0);
    server.memory.observe([ursa_state::observed::ObservedStateChange::Put {
        key: ResourceKey::new(Kind::Dataplane, "default", "running").unwrap(),
        labels: Default::default(),
        spec: json!({"networking": {"address": "192.0.2.1"}}).into(),
        status: None,
        owner: None,
    }]);
    for path in ["/dataplanes/_lost", "/meshes/default/dataplanes/_lost"] {
        let list = server.get(path).await.is(200).json();
        let item = &list["items"][0];
        assert_eq!(
            (&list["total"], &item["name"], &item["zone"]),
            (&json!(1), &json!("twice"), &json!("east")),
            "{list}"
        );
    }
    server.get("/meshes/none/dataplanes/_lost").await.is(404);

    let total = async || server.get("/dataplanes/_lost").await.json()["total"].take();
    for (name, forgotten) in [("running", 0), ("twice?zone=west", 0), ("twice?zone=east", 1), ("twice", 1)] {
        let answer = server.delete(&format!("/meshes/default/_lost-proxies/{name}")).await.is(200).json();
        assert_eq!(
            (&answer["total"], total().await),
            (&json!(forgotten), json!(1 - forgotten)),
            "{name}"
        );
    }
    let at = Timestamp(Timestamp::now().0 + 1);
    server.memory.happened(NewEvent {
        at,
        ..proxy(EventReason::ProxyLost, "twice", "again")
    });
    assert_eq!(total().await, 1, "a later loss is not forgotten");
}

#[tokio::test]
async fn events_come_newest_first_in_pages_and_by_filter() {
    let server = Server::global().await;
    for n in 0..5 {
        server
            .memory
            .happened(proxy(EventReason::ProxyConnected, &format!("dp-{n}"), "connected"));
    }
    let refused = "cannot bind '127.0.0.1:80': \"Address\nalready in use\" </script>";
    server
        .memory
        .happened(proxy(EventReason::ConfigRefused, "dp-0", refused).at_revision(9).times(3));
    server
        .memory
        .happened(NewEvent::new(EventReason::ZoneOffline, EventSubject::zone("east"), "away"));
    let page = server.get("/events?size=3").await.is(200).json();
    assert_eq!(ids(&page), [7, 6, 5]);
    let event = &page["items"][1];
    assert_eq!(
        (
            &event["type"],
            &event["reason"],
            &event["count"],
            &event["revision"],
            &event["zone"]
        ),
        (&json!("Warning"), &json!("ConfigRefused"), &json!(3), &json!(9), &json!("east"))
    );
    assert_eq!(event["message"], refused, "text stays text");
    assert_eq!(event["subject"], json!({"kind": "Dataplane", "mesh": "default", "name": "dp-0"}));
    let next = page["next"].as_str().unwrap();
    let page = server.get(next).await.is(200).json();
    assert_eq!((ids(&page), page["next"].as_str().is_some()), (vec![4, 3, 2], true));
    let page = server.get(page["next"].as_str().unwrap()).await.is(200).json();
    assert_eq!((ids(&page), &page["next"]), (vec![1], &Value::Null));

    for (query, wanted) in [
        ("subject=Dataplane/dp-0", vec![6, 1]),
        ("subject=dataplane/default/dp-0&type=warning", vec![6]),
        ("subject=dataplanes/dp-3", vec![4]),
        ("subject=Zone", vec![7]),
        ("subject=Dataplane/dp-9", vec![]),
        ("zone=east&type=Warning", vec![7, 6]),
        ("mesh=other", vec![]),
        ("reason=configrefused", vec![6]),
        ("since=10m&size=1", vec![7]),
        ("until=10m", vec![]),
        ("since=1d&until=2099-01-01T00:00:00+01:00&reason=ZoneOffline", vec![7]),
        ("since=2099-01-01T00:00:00Z", vec![]),
    ] {
        assert_eq!(
            ids(&server.get(&format!("/events?{query}")).await.is(200).json()),
            wanted,
            "{query}"
        );
    }
}

/// Tests that events are found by a resource's original name, although syncing adds a suffix to that name. A zone's proxies get a suffix at
/// the global control plane, and global MeshIdentities get one in a zone.
#[tokio::test]
async fn events_are_found_by_the_subjects_original_name() {
    let server = Server::global().await;
    for name in ["mine-9-bdb7cxwvf2wcz67b", "mine-9-canary", "mine-9"] {
        server.memory.happened(proxy(EventReason::ProxyConnected, name, "connected"));
    }
    let identity = EventSubject::named(Kind::MeshIdentity, "default", "identity-fx89fx8cww447z7x");
    server
        .memory
        .happened(NewEvent::new(EventReason::CertificateNotIssued, identity, "no CA"));
    for (subject, wanted) in [
        ("Dataplane/mine-9", vec![3, 1]),
        ("Dataplane/default/mine-9", vec![3, 1]),
        ("Dataplane/mine-9-bdb7cxwvf2wcz67b", vec![1]),
        ("Dataplane/mine", vec![]),
        ("MeshIdentity/identity", vec![4]),
    ] {
        let page = server.get(&format!("/events?subject={subject}")).await.is(200).json();
        assert_eq!(ids(&page), wanted, "{subject}");
    }
}

#[tokio::test]
async fn invalid_event_queries_are_rejected_with_reasons() {
    let server = Server::global().await;
    let title = "Could not read the events";
    let mut table = Table::of(&server);
    gets! { table;
        "an unknown type", "/events?subject=Dataplan/x" => 400, title, "begin with the type of a resource";
        "too many parts", "/events?subject=Dataplane/a/b/c" => 400, title, "<kind>/<name>";
        "two meshes", "/events?subject=Dataplane/a/b&mesh=c" => 400, title, "the subject is in";
        "no severity", "/events?type=Error" => 400, title, "Normal or Warning";
        "an unknown reason", "/events?reason=Refused" => 400, title, "ProxyLost, ProxyRefused";
        "no time", "/events?since=yesterday" => 400, title, "2026-01-31T10:00:00Z";
        "no time either", "/events?until=-5m" => 400, title, "how long ago";
        "no position", "/events?offset=x" => 400, title, "the id of an event";
        "no size", "/events?size=0" => 400, "Could not retrieve resources", "greater than 0";
        "neither", "/events?follow=yes" => 400, title, "true or false";
        "pages of a stream", "/events?follow=true&offset=3" => 400, title, "cannot be used with follow";
        "secrets", "/events?subject=Secret/default/x" => 403, "Access Denied", "Secret";
    }
    let bad = server.read("/events?follow=true").header("last-event-id", "x");
    let got = server.send(bad.body(Body::empty()).unwrap()).await.is(400);
    assert!(got.text().contains("Last-Event-ID"));
    table.check().await;
}

#[tokio::test]
async fn secret_events_are_admin_only_and_reads_need_no_leader() {
    let server = Server::global().await;
    let secret = EventSubject::named(Kind::Secret, "default", "key");
    server
        .memory
        .happened(NewEvent::new(EventReason::ResourceCreated, secret, "created"));
    server
        .memory
        .happened(NewEvent::new(EventReason::LeaderLost, EventSubject::node(2), "nobody leads"));
    server.memory.fail_reads(Some(StoreUnavailable {
        reason: "there is no leader",
        leader: None,
    }));
    assert_eq!(ids(&server.get("/events").await.is(200).json()), [2]);
    assert_eq!(ids(&server.get("/events?subject=node/2").await.is(200).json()), [2]);
    assert_eq!(ids(&server.admin_get("/events").await.is(200).json()), [2, 1]);
    assert_eq!(ids(&server.admin_get("/events?subject=Secret/key").await.is(200).json()), [1]);
}

/// The stream of a client that follows the events.
struct Stream(Body);

impl Stream {
    async fn open(server: &Server, path: &str, last: Option<u64>) -> Self {
        let mut request = server.read(path).header(header::ACCEPT, "text/event-stream");
        if let Some(last) = last {
            request = request.header("last-event-id", last.to_string());
        }
        let response = server.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()[header::CONTENT_TYPE], "text/event-stream");
        Self(response.into_body())
    }

    /// The next message that is not a keep-alive.
    async fn next(&mut self) -> Option<String> {
        loop {
            let frame = tokio::time::timeout(Duration::from_secs(100), self.0.frame()).await;
            let data = frame.expect("a message")?.unwrap().into_data().unwrap();
            let text = String::from_utf8(data.into()).unwrap();
            if text != ":\n\n" {
                return Some(text);
            }
        }
    }
}

#[tokio::test]
async fn event_stream_sends_stored_and_then_new_events() {
    let server = Server::global().await;
    let happened = |name: &str| server.memory.happened(proxy(EventReason::ProxyConnected, name, "line\nbreak"));
    happened("a");
    happened("b");
    let mut resumed = Stream::open(&server, "/events", Some(1)).await;
    let mut stored = Stream::open(&server, "/events?since=1h", None).await;
    let mut new = Stream::open(&server, "/events?subject=Dataplane/d", None).await;
    let first = resumed.next().await.unwrap();
    let (id, data) = first.strip_prefix("id: ").unwrap().split_once("\ndata: ").unwrap();
    let event: Value = serde_json::from_str(data.strip_suffix("\n\n").unwrap()).unwrap();
    assert_eq!(
        (id, &event["subject"]["name"], &event["message"]),
        ("2", &json!("b"), &json!("line\nbreak"))
    );
    assert!(stored.next().await.unwrap().starts_with("id: 1\n"));
    happened("c");
    assert!(resumed.next().await.unwrap().starts_with("id: 3\n"));
    happened("d");
    assert!(new.next().await.unwrap().starts_with("id: 4\n"), "only what it asked for");
    assert!(resumed.next().await.unwrap().starts_with("id: 4\n"));
}

#[tokio::test(start_paused = true)]
async fn slow_reader_is_disconnected_with_a_reason() {
    let server = Server::global().await;
    let mut slow = Stream::open(&server, "/events?since=1h", None).await;
    for n in 0..4_000 {
        server.memory.happened(proxy(EventReason::ProxyConnected, &n.to_string(), ""));
    }
    // The client reads nothing for a minute.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let mut last = String::new();
    while let Some(message) = slow.next().await {
        last = message;
    }
    assert!(last.starts_with("event: end\n") && last.contains("not read in time"), "{last}");
}
