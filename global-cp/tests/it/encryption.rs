//! Searches all files of a real node for secrets, in every encoding that they could have, before and after a rotation of the data
//! key. Also checks the error messages of a node that gets the wrong key, or outdated files.

use std::{os::unix::fs::PermissionsExt, path::Path, sync::Arc};

use crate::{
    nodes::{GlobalTestCluster, data, init, run},
    scanner::{SecretScanner, files},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_runtime::tasks::TaskGroup;
use ursa_state::{Changeset, RequestId, WriteOp};
use ursa_store::{Store, StoreConfig, disk::RealDisk};
use ursa_test_kit::wait;

fn copy(from: &Path, to: &Path) {
    for path in files(from).unwrap() {
        let to = to.join(path.strip_prefix(from).unwrap());
        std::fs::create_dir_all(to.parent().unwrap()).unwrap();
        std::fs::copy(path, to).unwrap();
    }
}

/// Changes the node's configuration.
fn configure(cluster: &GlobalTestCluster, n: u8, encryption: &str) {
    let path = cluster.path(&format!("node{n}.yaml"));
    let text = std::fs::read_to_string(&path).unwrap();
    let begin = text.split("encryption:").next().unwrap();
    std::fs::write(path, format!("{begin}encryption: {encryption}\n")).unwrap();
}

async fn put(cluster: &GlobalTestCluster, path: &str, kind: &str, value: &[u8]) {
    let name = path.rsplit('/').next().unwrap();
    let mut body = json!({ "type": kind, "name": name, "data": STANDARD.encode(value) });
    if kind == "Secret" {
        body["mesh"] = json!("default");
    }
    let answer = cluster.call(1, "PUT", path, Some(&body)).await;
    assert!(matches!(answer, Some((200 | 201, _))), "{path}: {answer:?}");
}

fn secret(n: usize) -> String {
    format!("/meshes/default/secrets/s{n}")
}

fn global_secret(n: usize) -> String {
    format!("/global-secrets/g{n}")
}

/// Creates Secrets and GlobalSecrets, replaces some of them and deletes others. The secret that is created last is never changed.
async fn fill(cluster: &GlobalTestCluster, scanner: &mut SecretScanner) -> Vec<u8> {
    for n in 0..6 {
        put(cluster, &secret(n), "Secret", &scanner.draw()).await;
        put(cluster, &global_secret(n), "GlobalSecret", &scanner.draw()).await;
    }
    for n in 0..4 {
        put(cluster, &secret(n), "Secret", &scanner.draw()).await;
        put(cluster, &global_secret(n), "GlobalSecret", &scanner.draw()).await;
    }
    for path in [secret(0), secret(5), global_secret(0)] {
        let answer = cluster.call(1, "DELETE", &path, None).await;
        assert!(matches!(answer, Some((200, _))), "{answer:?}");
    }
    let last = scanner.draw();
    put(cluster, &secret(9), "Secret", &last).await;
    last
}

async fn reads(cluster: &GlobalTestCluster, path: &str, value: &[u8]) {
    assert_eq!(cluster.get(1, path).await["data"], json!(STANDARD.encode(value)));
}

/// Makes two snapshots of different states. The store would make them by itself only after tens of thousands of changes.
async fn snapshots(dir: &Path) {
    let tasks = TaskGroup::new();
    let store = Store::open(StoreConfig::new(dir, 1), Arc::new(RealDisk), &tasks).await.unwrap();
    for n in 0..2_u64 {
        let key = ResourceKey::new(Kind::Mesh, "", &format!("none{n}")).unwrap();
        let id = RequestId(uuid::Uuid::new_v4().as_u128());
        store
            .propose(Changeset::each(id, Timestamp(n), vec![WriteOp::delete(key)]))
            .await
            .unwrap();
        let applied = store.status().applied;
        store.snapshot().await.unwrap();
        wait::until("there is a snapshot", async || store.status().snapshot >= applied).await;
    }
    store.shutdown().await.unwrap();
}

fn encryption(cluster: &GlobalTestCluster, args: &[&str]) -> String {
    let config = cluster.path("node1.yaml");
    let output = run(&[&["encryption"], args, &["--config", &config]].concat());
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text} {}", String::from_utf8_lossy(&output.stderr));
    text
}

/// Starts the node, expects the start to fail, and returns the error message.
async fn refused(cluster: &mut GlobalTestCluster) -> String {
    let before = cluster.log(1).len();
    cluster.start(1);
    assert_ne!(cluster.ended(1).await, 0);
    cluster.log(1)[before..].to_owned()
}

fn named(dir: &Path, part: &str) -> usize {
    files(dir)
        .unwrap()
        .iter()
        .filter(|path| path.strip_prefix(dir).unwrap().to_string_lossy().contains(part))
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_secret_is_readable_on_the_disk_and_a_rotation_leaves_no_old_key() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    let mut scanner = SecretScanner::default();
    let dir = cluster.dir.path().join("data1");
    cluster.start(1);
    cluster.ready(1).await;
    let kept = fill(&cluster, &mut scanner).await;
    reads(&cluster, &secret(9), &kept).await;
    let status = cluster.get(1, "/encryption").await;
    let old = status["key"].as_str().unwrap().to_owned();
    assert_eq!(cluster.status(1).await["encryption"], status, "the same for everyone");
    assert_eq!(scanner.scan(&dir).unwrap(), Vec::<String>::new(), "while it runs");
    assert_eq!(cluster.stop(1).await, 0);
    snapshots(&dir).await;
    assert!(
        named(&dir, ".snap") == 2 && named(&dir, "log/") > 1 && named(&dir, "local/db-") > 1,
        "{:?}",
        files(&dir).unwrap()
    );
    assert_eq!(
        scanner.scan(&dir).unwrap(),
        Vec::<String>::new(),
        "with snapshots and its own database"
    );
    for private in ["encryption.key", "keys.json", "admin-user-token"] {
        let mode = std::fs::metadata(data(&cluster, 1, private)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{private}");
    }
    let before = cluster.dir.path().join("before");
    copy(&dir, &before);

    cluster.start(1);
    cluster.ready(1).await;
    put(&cluster, &secret(1), "Secret", &scanner.draw()).await;
    assert!(encryption(&cluster, &["status"]).contains(&old));
    let rotated = encryption(&cluster, &["rotate"]);
    assert!(rotated.contains("there is no other") && !rotated.contains(&old), "{rotated}");
    reads(&cluster, &secret(9), &kept).await;
    // SIGKILL is the closest that a test can get to a power loss.
    cluster.kill(1);
    let mut ids = SecretScanner::default();
    let id: Vec<u8> = (0..16).map(|n| u8::from_str_radix(&old[n * 2..n * 2 + 2], 16).unwrap()).collect();
    ids.search(&id, "the old key's id");
    assert!(ids.scan(&before).unwrap().len() > 4, "the files of before name their key");
    assert_eq!(
        [ids.scan(&dir).unwrap(), scanner.scan(&dir).unwrap()].concat(),
        Vec::<String>::new()
    );
    cluster.start(1);
    cluster.ready(1).await;
    reads(&cluster, &secret(9), &kept).await;
    assert_eq!(cluster.stop(1).await, 0);
    assert_eq!(
        [ids.scan(&dir).unwrap(), scanner.scan(&dir).unwrap()].concat(),
        Vec::<String>::new()
    );

    // Combine the data files from before the rotation with the current keys. The node must refuse to start.
    std::fs::copy(dir.join("keys.json"), before.join("keys.json")).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&before, &dir).unwrap();
    let said = refused(&mut cluster).await;
    assert!(said.contains("is not in keys.json") && said.contains(&old), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_store_gets_encrypted_with_an_external_key() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    let mut scanner = SecretScanner::default();
    let dir = cluster.dir.path().join("data1");
    configure(&cluster, 1, "{ enabled: false }");
    cluster.start(1);
    cluster.ready(1).await;
    let kept = fill(&cluster, &mut scanner).await;
    assert_eq!(cluster.get(1, "/encryption").await["enabled"], json!(false));
    assert_eq!(cluster.stop(1).await, 0);
    let found = scanner.scan(&dir).unwrap();
    assert!(
        found.iter().any(|at| at.starts_with("log/")) && !found.iter().any(|at| at.starts_with("local/")),
        "the same search, without encryption; no event has them: {found:?}"
    );

    let file = |name: &str, n: u8| {
        let path = cluster.path(name);
        std::fs::write(&path, STANDARD.encode((0..32).map(|at| at ^ n).collect::<Vec<u8>>())).unwrap();
        path
    };
    let (first, second) = (file("first.key", 1), file("second.key", 2));
    configure(&cluster, 1, &format!("{{ key_file: {first} }}"));
    cluster.start(1);
    cluster.ready(1).await;
    wait::until("all of it is encrypted", async || {
        cluster.get(1, "/encryption").await["settled"] == Value::Bool(true)
    })
    .await;
    assert_eq!(scanner.scan(&dir).unwrap(), Vec::<String>::new(), "nothing of it is left");
    reads(&cluster, &secret(9), &kept).await;
    let key = cluster.get(1, "/encryption").await["key"].clone();
    assert_eq!(cluster.stop(1).await, 0);
    assert!(!dir.join("encryption.key").exists(), "the key is elsewhere");

    for (given, words) in [
        ("{ enabled: false }".to_owned(), "switch it on again"),
        (format!("{{ key_file: {second} }}"), "encryption.previous_key_files"),
        ("{ enabled: true }".to_owned(), "wrapped by it"),
        ("{ key_file: /nowhere/key }".to_owned(), "none is made in its place"),
    ] {
        configure(&cluster, 1, &given);
        let said = refused(&mut cluster).await;
        assert!(said.contains(words), "{given}: {said}");
    }
    configure(&cluster, 1, &format!("{{ key_file: {second}, previous_key_files: [{first}] }}"));
    cluster.start(1);
    cluster.ready(1).await;
    assert_eq!(cluster.stop(1).await, 0);
    configure(&cluster, 1, &format!("{{ key_file: {second} }}"));
    cluster.start(1);
    cluster.ready(1).await;
    reads(&cluster, &secret(9), &kept).await;
    assert_eq!(cluster.get(1, "/encryption").await["key"], key, "the data keys are the same");
    let (status, answer) = cluster.call(1, "GET", "/config", None).await.unwrap();
    assert_eq!(status, 200, "{answer}");
    assert_eq!(cluster.stop(1).await, 0);
    assert_eq!(scanner.scan(&dir).unwrap(), Vec::<String>::new());
}
