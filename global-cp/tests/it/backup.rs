//! Tests the operator's commands for disaster recovery. A backup of a running control plane is restored into a new one. After the loss of
//! two of three nodes, the third continues alone. Each wrong use of a command must be rejected with a message that says what to do, and
//! must lose no data.

use std::path::Path;

use crate::nodes::{GlobalTestCluster, data, foreign_token, init, run, zone::FakeZone};
use serde_json::json;
use ursa_test_kit::wait;

struct Ran {
    code: i32,
    out: String,
    err: String,
}

fn command(args: &[&str]) -> Ran {
    let output = run(args);
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).trim().to_owned();
    Ran {
        code: output.status.code().unwrap_or(-1),
        out: text(output.stdout),
        err: text(output.stderr),
    }
}

#[track_caller]
fn done(args: &[&str]) -> String {
    let ran = command(args);
    assert_eq!(ran.code, 0, "{args:?}: {} {}", ran.out, ran.err);
    ran.out
}

#[track_caller]
fn refused(args: &[&str], words: &str) {
    let ran = command(args);
    assert!(
        ran.code == 1 && ran.err.contains(words),
        "{args:?}: {} {} {}",
        ran.code,
        ran.out,
        ran.err
    );
}

async fn mesh(cluster: &GlobalTestCluster, n: u8, name: &str) {
    let document = json!({"type": "Mesh", "name": name});
    let answer = cluster.call(n, "PUT", &format!("/meshes/{name}"), Some(&document)).await;
    assert!(matches!(answer, Some((200 | 201, _))), "{answer:?}");
}

async fn has(cluster: &GlobalTestCluster, n: u8, name: &str) -> bool {
    matches!(cluster.call(n, "GET", &format!("/meshes/{name}"), None).await, Some((200, _)))
}

/// The content of every file in a folder, except the lock.
fn content(dir: &Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        match entry.file_type().unwrap().is_dir() {
            true => files.extend(content(&entry.path())),
            false if entry.file_name() == "lock" => {}
            false => files.push((entry.path(), std::fs::read(entry.path()).unwrap())),
        }
    }
    files.sort();
    files
}

async fn zone(cluster: &GlobalTestCluster) -> FakeZone {
    let addresses = (1..=cluster.size).map(|n| format!("grpcs://{}:5685", cluster.ip(n)));
    FakeZone::connect(&cluster.dir.path().join("zone"), addresses.collect(), cluster.ca_pem()).await
}

/// Checks that the zone keeps the mesh named in `lost` until the operator confirms its deletion. The new global control plane does not have
/// that mesh. Also checks that all other resources are synced.
async fn held_in(zone: &FakeZone, cluster: &GlobalTestCluster, lost: &str, before: ursa_state::GlobalRevision) {
    wait::until("the zone holds what the new one lacks", async || zone.held() == [lost]).await;
    assert!(zone.has(lost));
    wait::until("new writes reach the zone", async || zone.has("new")).await;
    assert!(
        zone.has(lost) && zone.store.view().global() == Some(before),
        "its revision stands still"
    );
    wait::until("what the zone made is sent up again", async || {
        let items = cluster
            .call(1, "GET", "/meshtimeouts", None)
            .await
            .map(|(_, body)| body.to_string());
        items.is_some_and(|items| items.contains("\"own"))
    })
    .await;
    zone.deletions.keep(ursa_sync::deletions::GLOBAL, true);
    assert!(zone.has(lost));
    zone.deletions.confirm(ursa_sync::deletions::GLOBAL, None).unwrap();
    wait::until("the confirmed one goes", async || !zone.has(lost)).await;
    mesh(cluster, 1, "newer").await;
    wait::until("the zone follows the new history", async || {
        let now = zone.store.view().global();
        zone.has("newer") && now.is_some_and(|now| now.history != before.history && now.revision > before.revision)
    })
    .await;
    assert!(zone.has("new") && zone.has("default"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn online_backup_restores_into_a_new_control_plane() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    cluster.start(1);
    cluster.ready(1).await;
    mesh(&cluster, 1, "before").await;
    let zone = zone(&cluster).await;
    wait::until("the zone has the mesh", async || zone.has("before")).await;

    let path = |name: &str| cluster.path(name);
    let (config, key, other, file) = (path("node1.yaml"), path("key"), path("other"), path("b.age"));
    let recipient = done(&["backup", "keys", "--out", &key]);
    assert!(recipient.starts_with("age1"), "{recipient}");
    refused(&["backup", "keys", "--out", &key], "exists already and is left alone");
    done(&["backup", "keys", "--out", &other]);
    assert_eq!(
        std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&key).unwrap()) & 0o777,
        0o600
    );

    // A backup is refused without an age recipient (public key), with an invalid recipient, with a token of another control plane, and for
    // a user without permission.
    let take = |more: &[&str]| {
        let mut args = vec!["backup", "--config", &config];
        args.extend(more);
        args.iter().map(|arg| (*arg).to_owned()).collect::<Vec<_>>()
    };
    let refuse = |more: &[&str], words: &str| refused(&take(more).iter().map(String::as_str).collect::<Vec<_>>(), words);
    refuse(&["--out", &file], "--recipient or --recipient-file is needed");
    refuse(&["--out", &file, "--recipient", "ssh-ed25519 AAAA"], "is not an age recipient");
    refuse(&["--recipient", &recipient], "--out is needed");
    let wrong = path("wrong-token");
    std::fs::write(&wrong, foreign_token()).unwrap();
    refuse(
        &["--out", &file, "--recipient", &recipient, "--token-file", &wrong],
        "signed by another control plane",
    );
    let answer = cluster
        .call(
            1,
            "POST",
            "/tokens/user",
            Some(&json!({"name": "jo", "groups": ["team"], "validFor": "1h"})),
        )
        .await;
    let Some((200, serde_json::Value::String(token))) = answer else {
        panic!("{answer:?}")
    };
    std::fs::write(&wrong, token).unwrap();
    refuse(&["--out", &file, "--recipient", &recipient, "--token-file", &wrong], "403");
    let body = json!({"recipients": []});
    let answer = cluster.call(1, "POST", "/cluster/backup", Some(&body)).await;
    assert!(
        matches!(&answer, Some((400, text)) if text.to_string().contains("always encrypted")),
        "{answer:?}"
    );
    assert!(
        !Path::new(&file).exists()
            && std::fs::read_dir(cluster.dir.path())
                .unwrap()
                .flatten()
                .all(|f| !f.file_name().to_string_lossy().contains(".part"))
    );

    let good = take(&["--out", &file, "--recipient", &recipient]);
    done(&good.iter().map(String::as_str).collect::<Vec<_>>());
    refuse(&["--out", &file, "--recipient", &recipient], "exists already and is left alone");
    let piped = run(&take(&["--out", "-", "--recipient", &recipient])
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>());
    assert!(piped.status.success(), "{piped:?}");
    std::fs::write(path("piped.age"), piped.stdout).unwrap();
    assert!(done(&["backup", "inspect", &path("piped.age"), "--identity", &key]).contains("The backup is complete."));
    let (dir, old) = (path("backups"), path("backups/ursa-2026-01-01T00-00-00Z.age"));
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(&old, "").unwrap();
    let kept = take(&["--out-dir", &dir, "--keep", "1", "--recipient", &recipient]);
    let told = done(&kept.iter().map(String::as_str).collect::<Vec<_>>());
    let newest = told.trim().split_once("  ").unwrap().1;
    assert!(newest.starts_with(&dir) && !Path::new(&old).exists(), "{told}");
    assert!(done(&["backup", "inspect", newest, "--identity", &key]).contains("The backup is complete."));
    mesh(&cluster, 1, "after").await;
    let shown = done(&["backup", "inspect", &file, "--identity", &key]);
    assert!(shown.contains("2 Mesh") && shown.contains("The backup is complete."), "{shown}");
    assert!(cluster.log(1).contains("backup_done"));

    // A backup that is truncated, modified or encrypted to another key can be neither inspected nor restored.
    let bytes = std::fs::read(&file).unwrap();
    let bad = path("bad.age");
    let fresh = path("fresh");
    let restore = |from: &str, identity: &str, dir: &str| {
        let args = [
            "restore",
            "--from",
            from,
            "--identity",
            identity,
            "--config",
            &config,
            "--data-dir",
            dir,
        ];
        args.map(str::to_owned)
    };
    let refuse_restore = |from: &str, identity: &str, dir: &str, words: &str| {
        let args = restore(from, identity, dir);
        refused(&args.each_ref().map(String::as_str), words);
    };
    for len in [0, 10, 150, 300, bytes.len() / 2, bytes.len() - 1] {
        std::fs::write(&bad, &bytes[..len]).unwrap();
        refuse_restore(&bad, &key, &fresh, "cut short");
        refused(&["backup", "inspect", &bad, "--identity", &key], "cut short");
    }
    let mut changed = bytes.clone();
    changed[bytes.len() / 2] ^= 1;
    std::fs::write(&bad, changed).unwrap();
    refuse_restore(&bad, &key, &fresh, "use another copy");
    refuse_restore(&file, &other, &fresh, "none of them belongs to the identities");
    refuse_restore(&config, &key, &fresh, "it is not a backup");
    refuse_restore(&file, &config, &fresh, "there is no age identity in it");
    refuse_restore(&file, &key, &path("data1"), "is not empty, there is");
    assert!(!Path::new(&fresh).exists(), "nothing was made");
    // A restore is refused if the configured members do not include this node.
    let alone = path("alone.yaml");
    let text = std::fs::read_to_string(&config)
        .unwrap()
        .replace("{ id: 1, address", "{ id: 2, address");
    std::fs::write(&alone, text).unwrap();
    let args = [
        "restore",
        "--from",
        &file,
        "--identity",
        &key,
        "--config",
        &alone,
        "--data-dir",
        &fresh,
    ];
    refused(&args, "members");
    assert!(!Path::new(&fresh).exists(), "nothing was made");

    // Make the zone newer than the backup: it gets a later mesh from the global control plane, and creates a policy of its own.
    zone.make("own").await;
    wait::until("the zone has the later mesh", async || zone.has("after")).await;
    wait::until("the zone knows where it is", async || zone.store.view().global().is_some()).await;

    // Replace the original control plane with the restored one, at the same address.
    let before = cluster.status(1).await;
    let token = cluster.token(1);
    assert_eq!(cluster.stop(1).await, 0);
    let known = zone.store.view().global().unwrap();
    std::fs::rename(cluster.path("data1"), cluster.path("old")).unwrap();
    let args = restore(&file, &key, &cluster.path("data1"));
    let said = done(&args.each_ref().map(String::as_str));
    assert!(said.contains("goes on from history"), "{said}");
    cluster.start(1);
    cluster.ready(1).await;
    let now = cluster.status(1).await;
    assert_ne!(now["history"], before["history"]);
    assert_eq!(
        (&now["origin"]["history"], now["origin"]["by"].as_str()),
        (&before["history"], Some("restore"))
    );
    assert!(now["revision"].as_u64().unwrap() > 1_000_000_000, "{now}");
    wait::until("the token is written", async || data(&cluster, 1, "admin-user-token").exists()).await;
    assert_eq!(cluster.token(1), token, "tokens stay valid");
    assert!(has(&cluster, 1, "before").await && !has(&cluster, 1, "after").await);
    mesh(&cluster, 1, "new").await;
    assert!(cluster.status(1).await["revision"].as_u64() > now["revision"].as_u64());
    held_in(&zone, &cluster, "after", known).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_node_of_three_can_be_recovered_alone() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    (1..=3).for_each(|n| cluster.start(n));
    for n in 1..=3 {
        cluster.ready(n).await;
    }
    mesh(&cluster, 1, "kept").await;
    let zone = zone(&cluster).await;
    zone.make("own").await;
    wait::until("the zone has the mesh", async || zone.has("kept")).await;
    let config = cluster.path("node1.yaml");
    let recover = ["recover", "--config", &config];
    refused(&recover, "is in use by process");
    cluster.kill(1);
    refused(&recover, "which is a majority: start this node instead");
    refused(&["recover", "--config", &config, "--accept-data-loss"], "Nothing was changed");
    // With `--force`, a copy of the data folder becomes a separate control plane. The cluster continues undisturbed.
    let copy = cluster.path("copy");
    let copied = std::process::Command::new("cp")
        .args(["-a", &cluster.path("data1"), &copy])
        .status();
    assert!(copied.unwrap().success());
    let forced = ["recover", "--config", &config, "--data-dir", &copy, "--force"];
    let ran = command(&forced);
    assert!(
        ran.code == 3
            && ran
                .out
                .contains("start this node instead of recovering it, and nothing is lost. (--force)"),
        "{} {}",
        ran.out,
        ran.err
    );
    let mut args = forced.to_vec();
    args.push("--accept-data-loss");
    assert!(done(&args).contains("goes on alone"));
    // `recover` must find the other members even if the configuration has wrong addresses, because the data folder has the right ones.
    // Without a `cluster` section, `recover` cannot contact the members, and must not assume that they are gone.
    let stale = cluster.path("stale.yaml");
    let (text, [port, nowhere]) = (std::fs::read_to_string(&config).unwrap(), [":5683", ":1"]);
    let stale_text = [2, 3].map(|n| cluster.ip(n)).iter().fold(text.clone(), |text, ip| {
        text.replace(&format!("{ip}{port}"), &format!("{ip}{nowhere}"))
    });
    std::fs::write(&stale, stale_text).unwrap();
    refused(&["recover", "--config", &stale], "which is a majority: start this node instead");
    std::fs::write(&stale, text.split("cluster:").next().unwrap()).unwrap();
    refused(&["recover", "--config", &stale], "cannot be found out");
    // The other nodes commit a write while this node is down. The write will be lost when the cluster is recovered from this node's data.
    wait::until("the others go on", async || {
        let document = json!({"type": "Mesh", "name": "lost"});
        matches!(cluster.call(2, "PUT", "/meshes/lost", Some(&document)).await, Some((200 | 201, _)))
    })
    .await;
    let before = cluster.status(2).await;
    wait::until("the zone has what will be lost", async || zone.has("lost")).await;
    cluster.kill(2);
    cluster.kill(3);
    let known = zone.store.view().global().unwrap();

    let untouched = content(&data(&cluster, 1, ""));
    let ran = command(&recover);
    assert_eq!(ran.code, 3, "{} {}", ran.out, ran.err);
    for words in [
        "What may be lost",
        "known to be committed",
        "log last written",
        "--accept-data-loss",
    ] {
        assert!(ran.out.contains(words), "{words}: {}", ran.out);
    }
    let other = cluster.path("data2");
    refused(&["recover", "--config", &config, "--compare", &other], "has more than this one");
    refused(
        &["recover", "--config", &config, "--compare", &cluster.path("ca")],
        "is not the data folder of a node",
    );
    assert!(content(&data(&cluster, 1, "")) == untouched, "looking changes nothing");
    let second = cluster.path("node2.yaml");
    let ran = command(&["recover", "--config", &second, "--compare", &cluster.path("data1")]);
    assert!(ran.code == 3 && ran.out.contains("has the newest data"), "{} {}", ran.out, ran.err);

    let said = done(&["recover", "--config", &config, "--accept-data-loss"]);
    assert!(said.contains("goes on alone"), "{said}");
    cluster.start(1);
    cluster.ready(1).await;
    let now = cluster.status(1).await;
    assert_eq!(
        (&now["origin"]["history"], now["origin"]["by"].as_str()),
        (&before["history"], Some("recover"))
    );
    assert!(now["history"] != before["history"] && now["revision"].as_u64() > before["revision"].as_u64());
    assert!(has(&cluster, 1, "kept").await && !has(&cluster, 1, "lost").await);
    mesh(&cluster, 1, "new").await;
    held_in(&zone, &cluster, "lost", known).await;

    // A former member cannot join with its old folder, and the attempt changes nothing. With an empty folder it can join.
    cluster.start(2);
    wait::until("node 2 is told that it is of another history", async || {
        let status = cluster.status(2).await.to_string();
        status.contains("belongs to history") || cluster.log(2).contains("belongs to history")
    })
    .await;
    assert!(has(&cluster, 1, "new").await);
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.path("data2")).unwrap();
    let text = std::fs::read_to_string(&second)
        .unwrap()
        .replace("cluster:\n", "cluster:\n  first_start: wait\n");
    std::fs::write(&second, text).unwrap();
    // Start node 3 too. All configured members must be reachable before the cluster grows, because otherwise a missing member would become
    // a voter.
    let third = cluster.path("node3.yaml");
    let text = std::fs::read_to_string(&third)
        .unwrap()
        .replace("cluster:\n", "cluster:\n  first_start: wait\n");
    std::fs::write(&third, text).unwrap();
    std::fs::remove_dir_all(cluster.path("data3")).unwrap();
    cluster.start(2);
    cluster.start(3);
    cluster.ready(2).await;
    wait::until("node 2 has everything", async || {
        has(&cluster, 2, "new").await && has(&cluster, 2, "kept").await
    })
    .await;
    assert_eq!(cluster.status(2).await["history"], now["history"]);
}
