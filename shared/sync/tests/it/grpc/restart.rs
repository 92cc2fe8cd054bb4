//! Restarts and outages of either end: no resource is lost or deleted by them, and both ends catch up.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_survives_an_outage_of_the_global_and_catches_up() {
    let global = Global::start().await;
    let zone = Zone::start(&global, "east", 0xe);
    global.memory.put(
        WritingControlPlane::Global,
        Kind::MeshTrafficPermission,
        "default",
        "p",
        permission(),
    );
    zone.connected().await;
    zone.caught_up(&global).await;
    zone.put(Kind::MeshZoneAddress, "a", address(1));
    zone.put(Kind::MeshZoneAddress, "b", address(1));
    wait::until("the addresses are at the global", async || {
        global.memory.view().list(Kind::MeshZoneAddress).count() == 2
    })
    .await;
    let before = zone.memory.view();
    global.tasks.cancel_token().cancel();
    wait::within("the server ends", global.tasks.idle()).await;
    wait::until("the zone noticed", async || zone.status.borrow().connected.is_none()).await;
    let same = |kind| zone.memory.view().list(kind).count() == before.list(kind).count();
    assert!(same(Kind::Mesh) && same(Kind::MeshTrafficPermission));
    // Both ends change while disconnected: a Mesh is deleted, and the zone loses an address.
    global.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "second", json!({}));
    global.memory.delete(Kind::Mesh, "", "default");
    global.memory.delete(Kind::MeshTrafficPermission, "default", "p");
    zone.memory.delete(Kind::MeshZoneAddress, "default", "a");
    let global = global.restart().await;
    zone.caught_up(&global).await;
    let meshes: Vec<String> = zone.memory.view().list(Kind::Mesh).map(|m| m.name().to_owned()).collect();
    assert_eq!(
        meshes,
        ["second"],
        "a global that proves to be the same is believed, roots included"
    );
    assert_eq!(zone.memory.view().list(Kind::MeshTrafficPermission).count(), 0);
    wait::until("the global took the zone's removal too", async || {
        global.memory.view().list(Kind::MeshZoneAddress).count() == 1
    })
    .await;
    // Restart the zone on its existing store. The resync must not write anything to that store.
    let revision = zone.memory.view().revision();
    let memory = zone.stop().await;
    let again = Zone::with(memory, &global, "east", ZoneTokenSource::Text(global.token("east").into()));
    again.connected().await;
    wait::until("the reconnect is through", async || {
        global
            .server
            .progress()
            .values()
            .any(|p| p.stored == Some(global.memory.view().at_global()))
    })
    .await;
    again.caught_up(&global).await;
    assert_eq!(changesets_since(&again.memory, revision), 0, "what is stored already costs nothing");
    assert_eq!(again.tasks.panics() + global.tasks.panics(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_zone_gets_only_changes_and_no_full_sync() {
    let global = Global::start().await;
    for n in 0..50 {
        global
            .memory
            .put(WritingControlPlane::Global, Kind::Mesh, "", &format!("m{n}"), json!({}));
    }
    let zone = Zone::start(&global, "east", 0xe);
    zone.caught_up(&global).await;
    let memory = zone.stop().await;
    // Restart both the global and the zone, so that each knows the other only from what it has stored.
    let global = global.restart().await;
    global.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "new", json!({}));
    global.memory.delete(Kind::Mesh, "", "m0");
    let zone = Zone::with(memory, &global, "east", ZoneTokenSource::Text(global.token("east").into()));
    zone.caught_up(&global).await;
    assert_eq!(zone.metrics.resumed.get(), 1);
    let received: u64 = ursa_model::kind::ALL
        .iter()
        .map(|kind| {
            let label = ursa_sync::metrics::KindMetricLabels {
                zone_name: "east".into(),
                resource_type: kind.name(),
            };
            zone.metrics.resources_received.get_or_create(&label).get()
        })
        .sum();
    assert_eq!(received, 2, "one Mesh more, one less");
    assert_eq!(zone.memory.view().list(Kind::Mesh).count(), 51);
    assert!(zone.status.borrow().connected.is_some());
    // The zone also connects when nothing has changed.
    let memory = zone.stop().await;
    let zone = Zone::with(memory, &global, "east", ZoneTokenSource::Text(global.token("east").into()));
    zone.connected().await;
    assert_eq!(zone.metrics.resumed.get(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_starts_without_any_global_and_keeps_everything() {
    let global = Global::start().await;
    let zone = Zone::start(&global, "east", 0xe);
    global.memory.put(
        WritingControlPlane::Global,
        Kind::MeshTrafficPermission,
        "default",
        "p",
        permission(),
    );
    zone.caught_up(&global).await;
    zone.put(Kind::MeshZoneAddress, "a", address(1));
    wait::until("the address is at the global", async || {
        global.memory.view().list(Kind::MeshZoneAddress).count() == 1
    })
    .await;
    let memory = zone.stop().await;
    global.stop().await;
    let before: Vec<_> = memory.view().iter().cloned().collect();
    let token = ZoneTokenSource::Text(global.token("east").into());
    let zone = Zone::with(memory, &global, "east", token);
    wait::until("it has tried", async || zone.metrics.reconnects.get() > 3).await;
    let now: Vec<_> = zone.memory.view().iter().cloned().collect();
    assert_eq!(before, now, "nothing is less, nothing was touched");
    // Resources that the zone creates during the outage are sent when the global is back. The zone does not delete a resource just because
    // the global lacks it.
    zone.put(Kind::MeshZoneAddress, "b", address(2));
    let global = global.restart().await;
    wait::until("both addresses are at the global", async || {
        global.memory.view().list(Kind::MeshZoneAddress).count() == 2
    })
    .await;
    zone.caught_up(&global).await;
    assert_eq!(zone.tasks.panics() + global.tasks.panics(), 0);
}
