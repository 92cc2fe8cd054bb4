//! The rows of an invitation, an administrator's token and a backup. What was ended stays so after a restore.
use serde_json::json;
use ursa_harness::builder::port;
use ursa_test_kit::wait;

use super::findings;
use super::site::{LeakTestMesh, ZONES};

/// Runs a program in the data folder. Returns its standard output, or the error that it prints.
async fn run(site: &LeakTestMesh, program: &str, words: &str) -> Result<String, String> {
    let output = site.builder.command(program).args(words.split(' ')).output().await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

/// Makes a backup, and returns what `backup inspect` says of it.
async fn back_up(site: &LeakTestMesh, program: &str, plane: &str) -> String {
    let (recipient, config) = (
        run(site, program, "backup keys --out key").await.unwrap(),
        site.builder.config_file(plane),
    );
    run(
        site,
        program,
        &format!("backup --config {} --recipient {recipient} --out old.age", config.display()),
    )
    .await
    .unwrap();
    run(site, program, "backup inspect old.age --identity key").await.unwrap()
}

async fn restore(site: &mut LeakTestMesh, program: &str, plane: &str) {
    site.stop(plane).await;
    std::fs::remove_dir_all(site.builder.path(plane)).unwrap();
    let config = site.builder.config_file(plane);
    run(
        site,
        program,
        &format!("restore --config {} --from old.age --identity key", config.display()),
    )
    .await
    .unwrap();
    site.restart(plane).await;
}

async fn administrator(site: &LeakTestMesh, plane: &str, name: &str) -> String {
    site.token(plane, "user", json!({"name": name, "groups": ["mesh-system:admin"]}))
        .await
}

/// Waits until the token in the node's file works, and returns the list of tokens.
async fn node_token_works(site: &LeakTestMesh, plane: &str) -> serde_json::Value {
    wait::until("the node's token works", async || site.api(plane).get_json("/tokens").await).await
}

async fn end_users(site: &LeakTestMesh, plane: &str) {
    site.ursactl(plane, "token rotate-key user --revoke-old --yes").await;
    node_token_works(site, plane).await;
}

async fn zones_answer(site: &LeakTestMesh) {
    let missing = async || node_token_works(site, "global").await["missing"].take();
    wait::for_state("both zones are connected", missing, |zones| *zones == json!([])).await;
}

async fn status(site: &LeakTestMesh, plane: &str, path: &str, body: serde_json::Value) -> u16 {
    site.client(plane, port::API).post(path, &body).await.unwrap().status.as_u16()
}

async fn invitation(site: &LeakTestMesh, plane: &str, name: &str) -> [String; 2] {
    let made = site
        .api(plane)
        .post("/enrolments", &json!({"name": name}))
        .await
        .unwrap()
        .success()
        .unwrap();
    let made: serde_json::Value = serde_json::from_slice(&made.body).unwrap();
    ["id", "token"].map(|field| made[field].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn revoked_admin_token_and_leaked_backup_stay_useless_after_restore() {
    let Some(mut site) = LeakTestMesh::start().await else { return };
    let [_, unused] = invitation(&site, "global", "north").await;
    assert!(back_up(&site, "global-cp", "global").await.contains("of a global control plane"));
    let leaked = administrator(&site, "global", "second").await;
    site.gives(&leaked, &["global: administrator"]).await;
    // An administrator reads the secrets that a backup has.
    let api = site.api("global").with_token(&leaked);
    let secrets = format!(
        "{} {}",
        api.get_json("/secrets").await.unwrap(),
        api.get_json("/global-secrets").await.unwrap()
    );
    site.stop("east").await;
    let gains = site.sweep(&secrets).await;
    let expected = ["global: administrator", "global: zone east", "west: proxy", "secret unused"];
    assert!(expected.iter().all(|gain| gains.contains(*gain)), "{gains:?}");
    assert!(!gains.contains("west: administrator") && !gains.contains("west: read"), "{gains:?}");
    site.restart("east").await;

    end_users(&site, "global").await;
    for kind in ["dataplane", "zone"] {
        site.ursactl("global", &format!("token rotate-key {kind} --leaked")).await;
    }
    let health = site.api("global").get_json("/_health?production=true").await.unwrap().to_string();
    assert!(
        health.contains("A leaked key of zone tokens") && health.contains("Make a new backup"),
        "{health}"
    );
    let claims = json!({"mesh": "default", "workload": "shop"});
    let (kept, revoked) = (
        site.token("west", "dataplane", claims.clone()).await,
        site.token("global", "dataplane", claims).await,
    );
    assert_eq!(status(&site, "west", "/tokens/renew", json!({"token": kept})).await, 409);
    for zone in ZONES {
        site.builder.zone_token(&site.api("global"), zone, zone).await.unwrap();
    }
    for kind in ["dataplane", "zone"] {
        zones_answer(&site).await;
        site.ursactl("global", &format!("token rotate-key {kind} --finish")).await;
    }
    zones_answer(&site).await;
    site.gives_nothing(&secrets).await;

    // East misses the last changes, and returns first.
    site.stop("east").await;
    let earlier = administrator(&site, "global", "earlier").await;
    end_users(&site, "global").await;
    let owner = administrator(&site, "global", "owner").await;
    site.ursactl("global", &format!("token revoke {revoked}")).await;
    site.stop("west").await;
    restore(&mut site, "global-cp", "global").await;
    site.restart("east").await;
    site.gives_nothing(&leaked).await;
    site.restart("west").await;
    zones_answer(&site).await;
    for ended in [&secrets, &earlier, &revoked, &unused] {
        site.gives_nothing(ended).await;
    }
    site.api("global").with_token(&owner).get_json("/tokens").await.unwrap();
    site.token("global", "zone", json!({"zone": "north"})).await;
    let new = site.token("global", "dataplane", json!({"mesh": "default"})).await;
    for token in [new, kept] {
        let renewal = async || status(&site, "west", "/tokens/renew", json!({"token": token})).await;
        wait::for_state("west accepts the token", renewal, |status| *status == 200).await;
    }
    let in_east = site.api("east").get_json("/secrets").await.unwrap().to_string();
    assert!(!findings::texts(in_east.as_bytes()).concat().contains("RSA PRIVATE KEY"));
}

#[tokio::test]
async fn revoked_invitation_and_zone_admin_stay_revoked_after_zone_restore() {
    let Some(mut site) = LeakTestMesh::start().await else { return };
    let ([id, invited], leaked) = (
        invitation(&site, "east", "shop").await,
        administrator(&site, "east", "second").await,
    );
    assert!(back_up(&site, "zone-cp", "east").await.contains("of zone \"east\""));
    let gains = [
        "east: POST /enrolments/{name}/redeem",
        "east: POST /tokens/nodes",
        "east: POST /tokens/renew",
        "east: proxy",
        "spiffe://default.east.mesh.local/workload/shop",
    ];
    site.gives(&invited, &gains).await;
    site.ursactl("east", &format!("token revoke {id}")).await;
    site.gives_nothing(&invited).await;

    let (first, rest) = leaked.split_at(80);
    site.builder.write("pasted", &format!("\"Bearer {first}\n{rest}\"\n")).unwrap();
    let (address, ca) = (site.address("global", port::API), site.builder.ca_file("global"));
    let revoke = format!(
        "token revoke -f pasted --address {address} --ca-file {} --token-file global/admin-user-token",
        ca.display()
    );
    let refusal = run(&site, "ursactl", &revoke).await.unwrap_err();
    assert!(
        refusal.contains("nothing was revoked") && refusal.contains("user second"),
        "{refusal}"
    );
    site.gives(&leaked, &["east: administrator"]).await;

    end_users(&site, "east").await;
    let kit = async || {
        site.api("global")
            .get_json("/global-secrets/zone-recovery.east.resources")
            .await
            .unwrap()
            .to_string()
    };
    wait::until("the kit has the rotation", async || {
        findings::texts(kit().await.as_bytes()).concat().contains("removed-key:")
    })
    .await;
    // Each token of the global control plane adds an empty revision to the zones.
    for _ in 0..4 {
        administrator(&site, "global", "any").await;
    }
    let history = site.ursactl("east", "history -n 3").await;
    assert!(
        history
            .lines()
            .skip(1)
            .all(|row| ["create ", "update ", "delete "].iter().any(|verb| row.contains(verb))),
        "{history}"
    );

    restore(&mut site, "zone-cp", "east").await;
    site.gives_nothing(&leaked).await;
    site.gives_nothing(&invited).await;
    node_token_works(&site, "east").await;
}

#[tokio::test]
async fn secret_that_was_withdrawn_from_one_zone_outlives_a_restore_from_that_zone() {
    let Some(mut site) = LeakTestMesh::start().await else { return };
    site.plant("global", "limited", json!({})).await;
    back_up(&site, "global-cp", "global").await;
    site.ursactl("global", "delete secret unused --wait").await;
    site.plant("global", "limited", json!({"ursa.io/zones": "east"})).await;
    restore(&mut site, "global-cp", "global").await;
    let held = async || site.api("global").get_json("/zones/_held").await.unwrap().to_string();
    wait::for_state("both zones hold the change", held, |held| held.matches("\"limited\"").count() == 2).await;

    let said = site.ursactl("global", "zone deletions global --restore --in west").await;
    assert!(said.contains("another zone may still have it"), "{said}");
    site.ursactl("global", "zone deletions global --restore --in east").await;
    let secret = async |plane: &str, name: &str| site.api(plane).get_json(&format!("/meshes/default/secrets/{name}")).await;
    assert_eq!(secret("global", "limited").await.unwrap()["labels"]["ursa.io/zones"], "east");
    secret("east", "limited").await.unwrap();
    secret("west", "limited").await.unwrap_err();
    secret("global", "unused").await.unwrap_err();
}
