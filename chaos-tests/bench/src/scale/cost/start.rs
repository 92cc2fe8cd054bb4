//! Measures the time until a real Envoy has a listener for each service that it calls. The Envoy gets its bootstrap and
//! configuration from a zone control plane of Ursa or Kuma.
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::Instant;
use ursa_harness::builder::TokenIssuer as _;
use ursa_harness::client::{HttpTarget, TestHttpClient, TimedResponse};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::{PollOutcome, wait_through};
use ursa_harness::processes::{ProcessFleet, ProcessSpec};

use super::figures::Figures;
use super::{START, Zone};
use crate::scale::process::MESH;
use crate::scale::topology::{MAX_PROXIES, dataplane, service_name};
use crate::store::usage::ProcessUsage;

/// The name of the Envoy's Dataplane and process.
const NAME: &str = "real";
/// Maximum number of services that the Envoy calls.
const SERVICES: usize = 200;
/// Poll interval while waiting for the listeners.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Measures the start of an Envoy in a zone that has `services` services.
pub(super) async fn measure(envoy: &Path, zone: &Zone, services: usize, dir: &Path, figures: &mut Figures) -> anyhow::Result<()> {
    let called: Vec<usize> = (0..services.min(SERVICES)).collect();
    std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    let fleet = ProcessFleet::new(dir)?;
    let claims = json!({"mesh": MESH, "name": NAME, "workload": service_name(services), "validFor": "1h"});
    let request = json!({
        "mesh": MESH, "name": NAME, "proxyType": "dataplane", "caCert": zone.ca,
        "dataplaneToken": zone.api.issue("dataplane", &claims).await?,
        "dataplaneResource": dataplane(zone.name, NAME, MAX_PROXIES, services, Some(&called)).to_string(),
        "workdir": fleet.dir(), "readinessPort": port::READINESS,
    });
    let server = TestHttpClient::new(HttpTarget::Tls(zone.server, zone.trust.of_many("http/1.1")));
    let answer = server.post("/bootstrap", &request).await.and_then(TimedResponse::success);
    let text = answer.context("bootstrap")?.text();
    // Envoy chooses its parser by the name of the file.
    let config = fleet.dir().join(if text.starts_with('{') {
        "bootstrap.json"
    } else {
        "bootstrap.yaml"
    });
    std::fs::write(&config, text).with_context(|| format!("cannot write {}", config.display()))?;

    let began = Instant::now();
    let spec = ProcessSpec::new(NAME, envoy)
        .opt("--config-path", config.display())
        .opt("--concurrency", 2);
    fleet.start(spec.arg("--disable-hot-restart"))?;
    // Envoy opens no port before it has its whole first configuration.
    for port in (port::OUTBOUND..).take(called.len()) {
        let listens = async || Ok(PollOutcome::Ready(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?));
        wait_through("the Envoy listens", START, POLL_INTERVAL, listens).await?;
    }
    let (_, pid) = fleet.pids().pop().context("the Envoy was not started")?;
    let used = ProcessUsage::of(pid)?;
    figures.add("an Envoy starts: until it listens", "s", began.elapsed().as_secs_f64());
    figures.add("an Envoy starts: its processor time", "s", used.cpu_s);
    figures.add_memory("an Envoy starts: its memory", used.resident);
    Ok(())
}
