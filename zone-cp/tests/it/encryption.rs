//! Searches the files that a real zone control plane writes to disk. The keys and tokens that it creates at its first start must not appear
//! in plaintext. The exception is the administrator's token, which the operator needs to read.

use std::{
    process::{Child, Command, Stdio},
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use ursa_model::Kind;
use ursa_runtime::{lease::within, tasks::TaskGroup};
use ursa_store::{Store, StoreConfig, disk::RealDisk};
use ursa_test_kit::{network, patience, wait};

use crate::scanner::SecretScanner;

/// A running program. Dropping it ends the process.
struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn is_ready(port: u16) -> bool {
    let ask = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        stream
            .write_all(b"GET /ready HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n")
            .await
            .ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.ok()?;
        Some(answer.starts_with("HTTP/1.1 200"))
    };
    matches!(within(patience::deadline(), ask).await, Ok(Some(true)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_a_zone_are_readable_nowhere_on_its_disk() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let ports = [(); 3].map(|()| network::next_port());
    let listen = |nth: usize| json!({ "address": format!("127.0.0.1:{}", ports[nth]) });
    let config = json!({ "zone": "west", "data_dir": data, "api": listen(0), "dp_server": listen(1), "diagnostics": listen(2) });
    let file = dir.path().join("zone.yaml");
    std::fs::write(&file, config.to_string()).unwrap();
    let child = Command::new(env!("CARGO_BIN_EXE_zone-cp"))
        .args(["run", "--config", file.to_str().unwrap()])
        .env_clear()
        .stdin(Stdio::null())
        .spawn();
    let mut program = Program(child.unwrap());
    wait::until("it is ready", async || is_ready(ports[2]).await).await;
    let pid = program.0.id().to_string();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    wait::until("it ends", async || program.0.try_wait().unwrap().is_some()).await;

    let tasks = TaskGroup::new();
    let store = Store::open(StoreConfig::new(&data, 1), Arc::new(RealDisk), &tasks).await.unwrap();
    let values: Vec<Vec<u8>> = store
        .view()
        .iter()
        .filter(|resource| matches!(resource.key.kind(), Kind::Secret | Kind::GlobalSecret))
        .map(|resource| STANDARD.decode(resource.spec["data"].as_str().unwrap()).unwrap())
        .collect();
    assert!(values.len() >= 2, "it made keys: {}", values.len());
    let old = store.encryption().key.unwrap();
    store.rotate_key().await.unwrap();
    let mut status = store.watch_encryption();
    wait::within("the encryption settles", status.wait_for(|status| status.settled))
        .await
        .unwrap();
    store.shutdown().await.unwrap();
    let mut scanner = SecretScanner::default();
    for (nth, value) in values.iter().enumerate() {
        scanner.search(value, &format!("key {nth}"));
    }
    scanner.search(&old.0, "the old data key's id");
    let found = scanner.scan(&data).unwrap();
    assert!(
        found.len() == 1 && found[0].starts_with("admin-user-token:0: key"),
        "the token for people alone: {found:?}"
    );
    // Write a plaintext key into the data directory, to prove that the search would find one.
    std::fs::write(data.join("log/planted"), [b"..", &values[0][..]].concat()).unwrap();
    assert!(
        scanner
            .scan(&data)
            .unwrap()
            .iter()
            .any(|file| file.starts_with("log/planted:2: key 0"))
    );
}
