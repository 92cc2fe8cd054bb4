//! Changes in both directions: which resources arrive, with which labels, in how many changesets.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_sync_in_both_directions() {
    let global = Global::start().await;
    let (east, west) = (Zone::start(&global, "east", 0xe), Zone::start(&global, "west", 0xf));
    for zone in [&east, &west] {
        zone.connected().await;
        zone.caught_up(&global).await;
        assert!(zone.status.borrow().progress);
        assert!(zone.memory.get(Kind::Mesh, "", "default").is_some());
    }
    // A change goes from the global to the zone, together with its revision.
    global.memory.put(
        WritingControlPlane::Global,
        Kind::MeshTrafficPermission,
        "default",
        "allow-frontend",
        permission(),
    );
    west.caught_up(&global).await;
    let hashed = "allow-frontend-9586fw9x6wd94z46";
    let stored = west.memory.get(Kind::MeshTrafficPermission, "default", hashed).unwrap();
    assert_eq!(
        (stored.label(ORIGIN), stored.label(DISPLAY_NAME)),
        (Some("global"), Some("allow-frontend"))
    );
    let revision = global.memory.view().revision();
    // Poll for the latency stages, because one side may record its stage after the other side has already seen the change.
    for (stages, stage) in [(&west.stages, "stored"), (&global.stages, "sent")] {
        wait::until(stage, async || {
            let (_, entries) = stages.since(0);
            entries
                .iter()
                .any(|e| e.stage == stage && e.revision == revision && e.subject.as_ref() == "west")
        })
        .await;
    }
    // Changes of both tiers go from the zone to the global, and on to the other zone.
    west.put(Kind::MeshZoneAddress, "zone-ingress", address(10001));
    west.put(
        Kind::Dataplane,
        "backend-1",
        json!({"networking": {"address": "127.0.2.10", "inbound": [{"port": 8080, "name": "http"}]}}),
    );
    wait::until("the address is in east", async || {
        east.memory
            .get(Kind::MeshZoneAddress, "default", "zone-ingress-xw2dzb9ccb74x47f")
            .is_some()
    })
    .await;
    let copy = east
        .memory
        .get(Kind::MeshZoneAddress, "default", "zone-ingress-xw2dzb9ccb74x47f")
        .unwrap();
    assert_eq!((copy.label(ORIGIN), copy.label(ZONE)), (Some("global"), Some("west")));
    wait::until("the Dataplane is observed", async || {
        global
            .memory
            .get(Kind::Dataplane, "default", "backend-1-bv8bz2f55764xz77")
            .is_some()
    })
    .await;
    assert!(
        global.memory.view().list(Kind::Dataplane).next().is_none(),
        "and costs the global no log entry"
    );
    let at_global = global
        .memory
        .get(Kind::MeshZoneAddress, "default", "zone-ingress-xw2dzb9ccb74x47f")
        .unwrap();
    assert_eq!(at_global.owner, Some(key(Kind::Zone, "", "west")));
    // A MeshTrust reaches the other zone without further steps.
    let pem = "-----BEGIN CERTIFICATE-----\nwest\n-----END CERTIFICATE-----";
    west.put(
        Kind::MeshTrust,
        "identity",
        json!({"trustDomain": "default.west.mesh.local", "caBundles": [{"type": "Pem", "pem": {"value": pem}}]}),
    );
    wait::until("the trust is in east", async || {
        east.memory.view().list(Kind::MeshTrust).any(|t| t.zone() == Some("west"))
    })
    .await;
    // Deletions are synced in both directions.
    global.memory.delete(Kind::MeshTrafficPermission, "default", "allow-frontend");
    wait::until("removed in west", async || {
        west.memory.get(Kind::MeshTrafficPermission, "default", hashed).is_none()
    })
    .await;
    west.memory.delete(Kind::MeshZoneAddress, "default", "zone-ingress");
    wait::until("removed in east", async || {
        east.memory
            .get(Kind::MeshZoneAddress, "default", "zone-ingress-xw2dzb9ccb74x47f")
            .is_none()
    })
    .await;
    // Check the ZoneInsights and the metrics.
    wait::until("both are online and nothing was refused", async || {
        ["east", "west"].iter().all(|zone| {
            let insight = global.insight(zone);
            let total = insight.subscriptions.last().map(|s| s.status.total.clone()).unwrap_or_default();
            insight.is_online()
                && insight.health_check.is_some()
                && total.responses_sent == total.responses_acknowledged
                && total.responses_rejected.is_empty()
        })
    })
    .await;
    wait::until("the zones' progress is known", async || {
        let newest = Some(global.memory.view().at_global());
        global
            .server
            .progress()
            .values()
            .filter(|p| p.sent == newest && p.stored == newest)
            .count()
            == 2
    })
    .await;
    west.stop().await;
    wait::until("west is offline", async || !global.insight("west").is_online()).await;
    assert!(
        global
            .memory
            .get(Kind::Dataplane, "default", "backend-1-bv8bz2f55764xz77")
            .is_some(),
        "its end deletes nothing"
    );
    assert_eq!(global.tasks.panics(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_during_a_slow_store_arrive_as_one_changeset() {
    let global = Global::start().await;
    let zone = Zone::start(&global, "east", 0xe);
    zone.connected().await;
    zone.caught_up(&global).await;
    let closed = zone.memory.gate.clone().write_owned().await;
    let (before, at_first) = (zone.memory.view().revision(), global.memory.view().revision());
    for n in 0..20 {
        global
            .memory
            .put(WritingControlPlane::Global, Kind::Mesh, "", &format!("m{n}"), json!({}));
    }
    wait::until("some of it was sent", async || {
        global
            .server
            .progress()
            .values()
            .any(|p| p.sent.is_some_and(|s| s.revision > at_first))
    })
    .await;
    drop(closed);
    zone.caught_up(&global).await;
    let changesets = zone.memory.view().revision() - before;
    assert!((1..=10).contains(&changesets), "{changesets} changesets for 20 revisions");
    assert_eq!(zone.memory.view().list(Kind::Mesh).count(), 21);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_sync_larger_than_one_message_arrives_complete() {
    let global = Global::start().await;
    let half_a_mib = "QUFB".repeat(128 * 1024);
    for n in 0..24 {
        let secret = json!({ "data": half_a_mib });
        global
            .memory
            .put(WritingControlPlane::Global, Kind::Secret, "default", &format!("s{n}"), secret);
    }
    let zone = Zone::start(&global, "east", 0xe);
    zone.caught_up(&global).await;
    assert_eq!(zone.memory.view().list(Kind::Secret).count(), 24);
    // A large batch is stored in parts. Its deletions come after the last upsert, so that no resource is missing in between.
    let memory = zone.stop().await;
    global.memory.delete(Kind::Secret, "default", "s0");
    let revision = memory.view().revision();
    let again = Zone::with(memory, &global, "east", ZoneTokenSource::Text(global.token("east").into()));
    again.caught_up(&global).await;
    assert_eq!(again.memory.view().list(Kind::Secret).count(), 23);
    assert_eq!(changesets_since(&again.memory, revision), 1, "the removal");
    assert_eq!(global.tasks.panics() + again.tasks.panics(), 0);
}
