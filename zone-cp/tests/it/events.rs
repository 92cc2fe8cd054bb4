//! Tests `GET /events` of a real zone control plane. An event reports each rejected proxy with the reason, and survives a restart. A client
//! that follows the event stream receives new events.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::pki_types::ServerName};
use ursa_runtime::{lease::within, tls};
use ursa_test_kit::{network, patience, wait};

use crate::common::backend;

/// A zone control plane on ports of its own; it ends with the test.
struct ZoneCp {
    config: PathBuf,
    data: PathBuf,
    api: u16,
    proxies: u16,
    process: Child,
}

impl Drop for ZoneCp {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn run(config: &Path) -> Child {
    let mut program = Command::new(env!("CARGO_BIN_EXE_zone-cp"));
    let program = program.args(["run", "--config", config.to_str().unwrap()]);
    program.env_clear().stdin(Stdio::null()).spawn().unwrap()
}

impl ZoneCp {
    async fn start(dir: &Path) -> Self {
        let ports = [(); 3].map(|()| network::next_port());
        let listen = |nth: usize| json!({ "address": format!("127.0.0.1:{}", ports[nth]) });
        let (data, config) = (dir.join("data"), dir.join("zone.yaml"));
        let text = json!({ "zone": "west", "data_dir": data, "api": listen(0), "dp_server": listen(1), "diagnostics": listen(2) });
        std::fs::write(&config, text.to_string()).unwrap();
        let zone = Self {
            process: run(&config),
            config,
            data,
            api: ports[0],
            proxies: ports[1],
        };
        zone.answers().await;
        zone
    }

    async fn answers(&self) {
        wait::until("it answers", async || self.connect(self.api).await.is_some()).await;
    }

    async fn connect(&self, port: u16) -> Option<TlsStream<TcpStream>> {
        let ca = std::fs::read(self.data.join("tls/ca.crt")).ok()?;
        let stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        let config = tls::client_config(&ca, &["http/1.1"]).ok()?;
        let name = ServerName::from(IpAddr::from([127, 0, 0, 1]));
        TlsConnector::from(config).connect(name, stream).await.ok()
    }

    async fn ask(&self, port: u16, method: &str, path: &str, body: &str) -> TlsStream<TcpStream> {
        let mut stream = self.connect(port).await.unwrap();
        let length = body.len();
        let mut head = format!("{method} {path} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\nconnection: close\r\ncontent-length: {length}\r\n");
        if port == self.api {
            let token = std::fs::read_to_string(self.data.join("admin-user-token")).unwrap();
            head += &format!("authorization: Bearer {token}\r\n");
        }
        head += "\r\n";
        stream.write_all((head + body).as_bytes()).await.unwrap();
        stream
    }

    /// Requests a bootstrap with an invalid token.
    async fn refuse(&self, name: &str) {
        let request = json!({"mesh": "default", "name": name, "dataplaneToken": "no.token.this", "dataplaneResource": backend(name),
            "features": ["feature-tells-refusals"]});
        let mut stream = self.ask(self.proxies, "POST", "/bootstrap", &request.to_string()).await;
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        let answer = String::from_utf8_lossy(&answer);
        assert!(answer.starts_with("HTTP/1.1 401"), "{answer}");
    }

    async fn events(&self, query: &str) -> Vec<Value> {
        let mut stream = self.ask(self.api, "GET", &format!("/events?{query}"), "").await;
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        let answer = String::from_utf8(answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{answer}");
        let page: Value = serde_json::from_str(body).unwrap();
        page["items"].as_array().unwrap().clone()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_rejection_event_is_streamed_and_survives_a_restart() {
    tls::install_provider();
    let dir = tempfile::tempdir().unwrap();
    let mut zone = ZoneCp::start(dir.path()).await;
    zone.refuse("web-1").await;
    let query = "subject=Dataplane/web-1&type=Warning";
    wait::until("it is told", async || !zone.events(query).await.is_empty()).await;
    let event = zone.events(query).await.remove(0);
    let message = event["message"].as_str().unwrap();
    assert!(
        message.contains("its bootstrap from 127.0.0.1 was refused: ") && !message.contains("no.token.this"),
        "{event}"
    );
    assert_eq!((&event["reason"], &event["zone"]), (&json!("ProxyRefused"), &json!("west")));

    let pid = zone.process.id().to_string();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    wait::until("it ends", async || zone.process.try_wait().unwrap().is_some()).await;
    zone.process = run(&zone.config);
    zone.answers().await;
    assert_eq!(zone.events(query).await, std::slice::from_ref(&event));

    let mut stream = zone.ask(zone.api, "GET", "/events?follow=true&reason=ProxyRefused", "").await;
    let mut heard = Vec::new();
    let hear = async |stream: &mut TlsStream<TcpStream>, heard: &mut Vec<u8>, wanted: &str| {
        let read = async {
            while !String::from_utf8_lossy(heard).contains(wanted) {
                assert!(
                    stream.read_buf(heard).await.unwrap() > 0,
                    "it ended: {}",
                    String::from_utf8_lossy(heard)
                );
            }
        };
        assert!(
            within(patience::deadline(), read).await.is_ok(),
            "no {wanted}: {}",
            String::from_utf8_lossy(heard)
        );
    };
    hear(&mut stream, &mut heard, "text/event-stream").await;
    hear(&mut stream, &mut heard, ":\n\n").await;
    zone.refuse("web-2").await;
    hear(&mut stream, &mut heard, "web-2").await;
    assert!(!String::from_utf8_lossy(&heard).contains("web-1"), "only what is new");
    // A client that follows the events is told when the control plane stops.
    let pid = zone.process.id().to_string();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    hear(
        &mut stream,
        &mut heard,
        "event: end\ndata: {\"reason\":\"the control plane is stopping",
    )
    .await;
}
