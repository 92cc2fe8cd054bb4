//! A zone's token and its data give only that zone.
use serde_json::{Value, json};
use ursa_harness::builder::{TokenIssuer as _, port};
use ursa_test_kit::wait;

use super::findings;
use super::site::{LeakTestMesh, OTHER_PROXY, ZONES};

/// The planted secrets that no label limits.
const UNLIMITED: [&str; 3] = ["secret client-key", "secret planted", "secret unused"];

async fn proxy_token(site: &LeakTestMesh, plane: &str, tags: Value) -> String {
    site.token(plane, "dataplane", json!({"mesh": "default", "workload": "bank", "tags": tags}))
        .await
}

/// Waits until exactly these zones accept a token at their ports for proxies.
async fn works_in(site: &LeakTestMesh, token: &str, expected: &[&str]) {
    let body = json!({"mesh": "default", "name": OTHER_PROXY, "dataplaneToken": token, "instance": "a", "hostname": "a"});
    let accepting = async || {
        let mut zones = Vec::new();
        for zone in ZONES {
            let answer = site.client(zone, port::DP_SERVER).post("/names/lookup", &body).await;
            zones.extend(answer.is_ok_and(|answer| answer.status != 401).then_some(zone));
        }
        zones
    };
    wait::for_state(&format!("the token works in {expected:?}"), accepting, |zones| zones == expected).await;
}

/// Returns one part of the recovery kit of west, decoded.
async fn kit(site: &LeakTestMesh, part: &str) -> anyhow::Result<String> {
    let secret = site
        .api("global")
        .get_json(&format!("/global-secrets/zone-recovery.west.{part}"))
        .await?;
    Ok(findings::texts(secret["data"].to_string().as_bytes()).concat())
}

async fn kit_has_key(site: &LeakTestMesh, number: u8) {
    let read = async || kit(site, "resources").await.unwrap_or_default();
    let saved = wait::for_state("the kit has the key", read, |text| {
        text.contains(&format!("default-{number}.public-"))
    })
    .await;
    assert!(!saved.contains("PRIVATE KEY"));
}

/// Takes the manual's steps for a leak at west, which has stopped. `removed` is the folder that it starts without.
async fn replace_west(site: &mut LeakTestMesh, removed: &str) {
    site.ursactl("global", "token revoke --file west.token").await;
    let global = site.api("global");
    wait::until("the zone is deleted", async || {
        anyhow::Ok(global.delete("/zones/west").await?.success()?)
    })
    .await;
    let trusts = async || site.api("east").get_json("/meshtrusts").await.unwrap();
    wait::for_state("east trusts only its own CA", trusts, |list| list["total"] == 1).await;
    std::fs::remove_dir_all(site.builder.path(removed)).unwrap();
    site.builder.zone_token(&global, "west", "west").await.unwrap();
    site.restart("west").await;
}

#[tokio::test]
async fn zone_token_grants_its_secrets_but_no_dataplane_token() {
    let Some(mut site) = LeakTestMesh::start().await else { return };
    site.plant("global", "of-east", json!({"ursa.io/zones": "east"})).await;
    site.plant("global", "of-both", json!({"ursa.io/zones": "east,west"})).await;
    let proxy = proxy_token(&site, "west", json!({})).await;
    kit_has_key(&site, 1).await;
    let (leaked, old_ca) = (
        std::fs::read(site.builder.token_file("west")).unwrap(),
        kit(&site, "ca").await.unwrap(),
    );
    site.stop("west").await;
    let gains = [
        "global: zone west",
        "global: POST /tokens/renew",
        "global: POST /tokens/nodes",
        "secret of-both",
    ];
    site.gives(&leaked, &[&gains[..], &UNLIMITED[..]].concat()).await;

    replace_west(&mut site, "west/tls").await;
    site.gives_nothing(&leaked).await;
    assert!(wait::until("the zone has a new kit", async || kit(&site, "ca").await).await != old_ca);
    works_in(&site, &proxy, &["west"]).await;
}

#[tokio::test]
async fn absent_zone_is_reported_until_its_tokens_are_revoked() {
    let Some(site) = LeakTestMesh::start().await else { return };
    let global = site.api("global");
    let is_reported = async |zone: &str| {
        let health = global.get_json("/_health").await.unwrap();
        health.to_string().contains(&format!("Zone {zone} has a token"))
    };
    for zone in ["north", "north", "south"] {
        site.token("global", "zone", json!({"zone": zone, "scope": ["cp"]})).await;
    }
    wait::until("north is reported", async || is_reported("north").await).await;
    assert!(!is_reported("west").await);

    site.put("global", json!({"type": "Zone", "name": "north"})).await;
    let deleted = site.ursactl("global", "delete zone north").await;
    assert!(deleted.contains("`ursactl token revoke --zone north`"), "{deleted}");
    let revoked = site.ursactl("global", "token revoke --zone north").await;
    assert_eq!(revoked.matches("is revoked").count(), 2, "{revoked}");
    wait::until("only south is reported", async || {
        !is_reported("north").await && is_reported("south").await
    })
    .await;
}

#[tokio::test]
async fn leaked_zone_data_grants_nothing_in_another_zone() {
    let Some(mut site) = LeakTestMesh::start().await else { return };
    site.plant("global", "of-east", json!({"ursa.io/zones": "east"})).await;
    site.api("east").get_json("/meshes/default/secrets/of-east").await.unwrap();
    proxy_token(&site, "west", json!({})).await;
    // The API shows the stored secrets as the key in the data folder decrypts them.
    let west = site.api("west");
    let leaked = format!(
        "{} {}",
        west.get_json("/secrets").await.unwrap(),
        west.get_json("/global-secrets").await.unwrap()
    );
    let mut gains = site.sweep(&leaked).await;
    assert!(
        gains.remove("spiffe://default.west.mesh.local/workload/cart") && gains.remove("west: administrator"),
        "{gains:?}"
    );
    gains.retain(|gain| !gain.starts_with("west: ") && !UNLIMITED.contains(&gain.as_str()));
    assert!(gains.is_empty(), "{gains:?}");

    site.stop("west").await;
    replace_west(&mut site, "west").await;
    site.put_other_proxy("west").await;
    wait::until("the zone has a new key", async || {
        site.api("west").issue("dataplane", &json!({"mesh": "default"})).await
    })
    .await;
    site.gives_nothing(&leaked).await;
}

#[tokio::test]
async fn per_zone_signing_keys_survive_zone_loss_until_rotation() {
    let Some(mut site) = LeakTestMesh::start().await else { return };
    let health = async |site: &LeakTestMesh| site.api("global").get_json("/_health").await.unwrap().to_string();
    assert!(!health(&site).await.contains("rotate-key"));
    site.ursactl("global", "token rotate-key dataplane --share-with-zones").await;
    let shared = proxy_token(&site, "west", json!({})).await;
    works_in(&site, &shared, &ZONES).await;

    let command = "token rotate-key dataplane --mesh default --per-zone";
    assert!(health(&site).await.contains(command));
    site.ursactl("global", command).await;
    works_in(&site, &shared, &ZONES).await;
    let renewed = site.api("west").issue("renew", &json!({"token": shared})).await.unwrap();
    let command = "token rotate-key dataplane --mesh default --finish";
    assert!(health(&site).await.contains(command));
    site.ursactl("global", command).await;
    assert!(!health(&site).await.contains("rotate-key"));
    works_in(&site, &shared, &[]).await;
    works_in(&site, &renewed, &["west"]).await;
    works_in(&site, &proxy_token(&site, "global", json!({})).await, &ZONES).await;
    works_in(
        &site,
        &proxy_token(&site, "global", json!({"kuma.io/zone": ["east"]})).await,
        &["east"],
    )
    .await;

    kit_has_key(&site, 3).await;
    site.stop("west").await;
    std::fs::remove_dir_all(site.builder.path("west")).unwrap();
    site.restart("west").await;
    works_in(&site, &renewed, &["west"]).await;
    let after_loss = wait::until("the zone signs again", async || {
        site.api("west").issue("renew", &json!({"token": renewed})).await
    })
    .await;
    works_in(&site, &after_loss, &["west"]).await;

    site.stop("west").await;
    site.ursactl("global", "token rotate-key dataplane --revoke-old --yes").await;
    site.restart("west").await;
    let secrets = async || {
        site.api("west")
            .get_json("/secrets")
            .await
            .unwrap()
            .to_string()
            .contains("made-in-zone")
    };
    wait::for_state("the zone's old keys are deleted", secrets, |has_keys| !has_keys).await;
    works_in(&site, &proxy_token(&site, "west", json!({})).await, &["west"]).await;
    for token in [renewed, after_loss] {
        works_in(&site, &token, &[]).await;
    }
}
