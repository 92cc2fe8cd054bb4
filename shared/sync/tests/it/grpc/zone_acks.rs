//! Acknowledgements of other zones for a change of one zone.

use super::*;
use ursa_sync::{
    client::ZoneAckError,
    peer::{BEHIND_HEADER, UnconfirmedZones, WAIT_HEADER},
};

/// Name of west's MeshZoneAddress `zone-ingress` in other zones.
const COPY: &str = "zone-ingress-xw2dzb9ccb74x47f";

fn has_copy(zone: &Zone) -> bool {
    zone.memory.get(Kind::MeshZoneAddress, "default", COPY).is_some()
}

fn names(zones: &[ursa_model::ZoneName]) -> Vec<&str> {
    zones.iter().map(ursa_model::ZoneName::as_str).collect()
}

/// Asks until the answer is as expected, because a zone that starts slowly may at first be listed as behind.
async fn until(zone: &Zone, own: GlobalRevision, limit: Duration, wanted: impl Fn(&Result<UnconfirmedZones, ZoneAckError>) -> bool) {
    let _accepted = wait::for_state("the expected answer", async || zone.zone_acks.stored(own, limit).await, wanted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_learns_when_other_zones_have_stored_its_deletion() {
    let global = Global::start().await;
    let west = Zone::start(&global, "west", 0xa1);
    let (east, south) = (Zone::start(&global, "east", 0xa2), Zone::start(&global, "south", 0xa3));
    for zone in [&west, &east, &south] {
        zone.connected().await;
        zone.caught_up(&global).await;
    }
    west.put(Kind::MeshZoneAddress, "zone-ingress", address(10001));
    wait::until("everybody has the address", async || has_copy(&east) && has_copy(&south)).await;

    // South cannot store anything for a while.
    let slow = south.memory.gate.write().await;
    west.memory.delete(Kind::MeshZoneAddress, "default", "zone-ingress");
    let own = west.memory.view().at_global();
    until(&west, own, Duration::from_secs(2), |answer| {
        answer
            .as_ref()
            .is_ok_and(|zones| names(&zones.behind) == ["south"] && zones.silent.is_empty())
    })
    .await;
    assert!(has_copy(&south));
    drop(slow);
    until(&west, own, patience::deadline(), |answer| {
        answer == &Ok(UnconfirmedZones::default())
    })
    .await;
    assert!(!has_copy(&east) && !has_copy(&south), "whoever is not named has it");

    // A change that is not synced to other zones needs no answer from the global.
    west.put(Kind::Secret, "own", serde_json::to_value(SecretSpec::of(b"x")).unwrap());
    let own = west.memory.view().at_global();
    until(&west, own, patience::deadline(), |answer| {
        answer == &Ok(UnconfirmedZones::default())
    })
    .await;

    // The response lists an offline zone, but the global does not wait for that zone.
    south.stop().await;
    wait::until("south is offline", async || !global.insight("south").is_online()).await;
    west.put(Kind::MeshZoneAddress, "zone-ingress", address(10002));
    let own = west.memory.view().at_global();
    until(&west, own, patience::deadline(), |answer| {
        answer
            .as_ref()
            .is_ok_and(|zones| zones.behind.is_empty() && names(&zones.silent) == ["south"])
    })
    .await;
    assert!(has_copy(&east));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_zones_progress_is_unknown_while_the_global_is_down() {
    let global = Global::start().await;
    let (west, east) = (Zone::start(&global, "west", 0xa1), Zone::start(&global, "east", 0xa2));
    for zone in [&west, &east] {
        zone.connected().await;
        zone.caught_up(&global).await;
    }
    global.stop().await;
    west.put(Kind::MeshZoneAddress, "zone-ingress", address(10001));
    let own = west.memory.view().at_global();
    let limit = Duration::from_millis(300);
    until(&west, own, limit, |answer| answer == &Err(ZoneAckError::NotConnected)).await;
    let (confirmed, global) = tokio::join!(west.zone_acks.stored(own, patience::deadline()), global.restart());
    // East may reconnect later than west. In that case east is listed in `silent`, but never in `behind`.
    assert!(confirmed.as_ref().is_ok_and(|z| z.behind.is_empty()), "{confirmed:?}");
    until(&west, own, patience::deadline(), |answer| {
        answer == &Ok(UnconfirmedZones::default())
    })
    .await;
    assert!(has_copy(&east));
    drop(global);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ack_queries_need_a_zone_token_and_a_valid_request() {
    let global = Global::start().await;
    let west = Zone::start(&global, "west", 0xa1);
    west.connected().await;
    let token = global.token("west");
    let mut client = GlobalKdsServiceClient::new(global.channel().await);
    for (wait, answers) in [("0", true), ("99999999999999999999", false), ("5s", false), ("-1", false)] {
        let pairs = [("client-id", "west"), ("authorization", token.as_str()), (WAIT_HEADER, wait)];
        let answer = wait::within("an answer", client.health_check(request(ZoneHealthCheckRequest {}, &pairs))).await;
        assert_eq!(answer.unwrap().metadata().contains_key(BEHIND_HEADER), answers, "{wait}");
    }
    let pairs = [("client-id", "east"), ("authorization", token.as_str()), (WAIT_HEADER, "0")];
    let refused = wait::within("an answer", client.health_check(request(ZoneHealthCheckRequest {}, &pairs))).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
}
