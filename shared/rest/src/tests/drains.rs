//! Drains of zones at the API: who may start them, and which requests are refused.

use ursa_rollout::drain::{DrainRecord, ZoneDrain};

use super::{roles::with_rules, *};

const DRAIN: &str = "/zones/east/_drain";
const UNDRAIN: &str = "/zones/east/_undrain";

/// Adds the zone east, which has never connected.
async fn add_zone(server: &Server) {
    server.put("/zones/east", json!({"type": "Zone", "name": "east"})).await.is(201);
}

#[tokio::test]
async fn drain_is_planned_forced_undone_and_deleted_with_its_zone() {
    let server = Server::global().await;
    server.post(DRAIN, json!({})).await.is(404);
    add_zone(&server).await;
    let plan = server.post(DRAIN, json!({"dryRun": true, "force": true})).await.is(200).json();
    assert!(plan["plan"]["obstacles"][0].to_string().contains("zone east is offline"), "{plan}");
    assert!(server.post(DRAIN, json!({})).await.is(409).text().contains("--force"));
    assert_eq!(server.admin_get(DRAIN).await.is(200).json()["percent"], 0);

    for (path, request, phase, percent) in [
        (DRAIN, json!({"force": true}), "Draining", 10),
        (DRAIN, json!({"force": true}), "Draining", 10),
        (DRAIN, json!({"force": true, "now": true}), "Drained", 100),
        (DRAIN, json!({}), "Drained", 100),
        (UNDRAIN, json!({"force": true}), "Undraining", 90),
    ] {
        let status = server.post(path, request).await.is(200).json()["status"].take();
        assert_eq!((&status["phase"], &status["percent"]), (&json!(phase), &json!(percent)));
    }
    server.post(DRAIN, json!({"force": true, "for": "1m"})).await.is(409);
    assert_eq!(server.admin_get("/zones/_drains").await.json()["items"][0]["zone"], "east");
    server.delete("/zones/east").await.is(200);
    assert_eq!(server.admin_get("/zones/_drains").await.json()["items"], json!([]));
}

#[tokio::test]
async fn bad_requests_name_their_field() {
    let server = Server::global().await;
    add_zone(&server).await;
    for (path, request, field) in [
        (DRAIN, json!({"dryrun": true}), "dryrun"),
        (DRAIN, json!({"bake": "1s"}), "bake"),
        (DRAIN, json!({"for": "13h"}), "for"),
        (DRAIN, json!({"ignore": ["volume"]}), "ignore"),
        (DRAIN, json!([]), "object"),
        (UNDRAIN, json!({"for": "1m"}), "drill"),
    ] {
        let text = server.post(path, request).await.is(400).text();
        assert!(text.contains(field), "{text}");
    }
}

#[tokio::test]
async fn only_a_user_who_may_change_the_zone_drains_it() {
    for (kind, status) in [("MeshTimeout", 403), ("Zone", 200)] {
        let (server, member) = with_rules(json!([{"types": [kind], "access": ["UPDATE"]}])).await;
        add_zone(&server).await;
        for path in [DRAIN, UNDRAIN] {
            member.call(&server, Method::POST, path, &json!({"force": true})).await.is(status);
        }
    }
}

#[tokio::test]
async fn only_an_administrator_decides_on_pending_zone_deletions() {
    let (server, member) = with_rules(json!([{"types": ["Zone"], "access": ["UPDATE"]}])).await;
    add_zone(&server).await;
    member.call(&server, Method::GET, "/zones/_held", &Value::Null).await.is(200);
    for action in ["_confirm", "_keep", "_restore"] {
        let path = format!("/zones/_held/{action}?zone=");
        member.call(&server, Method::POST, &format!("{path}east"), &json!({})).await.is(403);
        for zone in ["nowhere", ""] {
            server.post(&format!("{path}{zone}"), json!({})).await.is(400);
        }
    }
    server.post("/zones/_held/_confirm?type=Nonsense", json!({})).await.is(400);
}

#[test]
fn stored_drain_format_round_trips_unchanged() {
    let text = concat!(
        r#"{"percent":50,"gateways":[["m","edge"]],"goal":"Drain","phase":"Draining","message":"m","started":"a","stepStarted":"b","from":10,"#,
        r#""bake":"30s","extraLatency":"200ms","ignore":["slow"],"forced":true,"without":["west"],"drill":"5s","problem":"p","#,
        r#""report":[{"name":"before","percent":0,"seconds":1,"calls":2,"failed":1,"p99":3.0,"zones":{"east":2}}]}"#
    );
    let record: DrainRecord = serde_json::from_str(text).unwrap();
    let Some(WriteOp::Put(put)) = record.put("east", &Default::default()) else {
        panic!("it has no write")
    };
    assert_eq!((put.key.name(), put.spec), ("ursa-zone-drain-east", json!({"config": text})));
}

#[tokio::test]
async fn unreadable_record_of_a_drain_stays_until_a_user_replaces_it() {
    let server = Server::global().await;
    add_zone(&server).await;
    server.put("/zones/west", json!({"type": "Zone", "name": "west"})).await.is(201);
    for (text, percent) in [(r#"{"percent":100,"phase":"Newer"}"#, 100), ("{", 0)] {
        for (path, phase) in [(DRAIN, "Drained"), (UNDRAIN, "Undrained")] {
            let labels = [("kuma.io/origin", "global")];
            server.store(Kind::Config, "", "ursa-zone-drain-east", &labels, json!({"config": text}));
            for request in [json!({}), json!({"force": true}), json!({"now": true})] {
                assert!(server.post(path, request).await.is(409).text().contains("--now --force"));
            }
            let status = server.admin_get(DRAIN).await.is(200).json();
            assert!(
                status["percent"] == percent && status["message"].to_string().contains("cannot be read"),
                "{status}"
            );
            server.post("/zones/west/_drain", json!({"force": true})).await.is(200);
            let supervised = Vec::from_iter(ZoneDrain::active(&server.memory.now().durable).map(|drain| drain.zone));
            assert_eq!(supervised, ["west"]);
            server.post(path, json!({"force": true, "now": true})).await.is(200);
            assert_eq!(server.admin_get(DRAIN).await.json()["phase"], phase);
        }
    }
}
