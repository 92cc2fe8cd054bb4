//! Measures what the Pods of a large zone cost real proxies: [`sidecar`] for a caller, [`ingress`] for a zone ingress, [`storm`] for deploys.
//!
//! A Pod here is a stored Dataplane with the labels of a real one. It never connects to the control plane.
mod ingress;
mod sidecar;
pub mod storm;

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use ursa_harness::builder::merge;
use ursa_harness::client::{HttpTarget, TestHttpClient};
use ursa_harness::envoy_admin::EnvoyAdmin;
use ursa_harness::mesh::programs::path_of;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::report::ScenarioReport;

use super::calls::path::CallPath;
use super::process::{BenchControlPlane, put};
use super::topology::{dataplane, service_name};

/// Maximum number of sockets that this process holds: a listener for each instance of the large service, and two for each connection.
pub const CONNECTIONS: usize = 5000;
/// Time limit for a proxy to get its endpoints.
pub(super) const LIMIT: Duration = Duration::from_secs(600);
/// Poll interval. An Envoy with 1,000 services is slow to list its statistics.
const STEP: Duration = Duration::from_secs(1);
const KIB: f64 = 1024.0;

/// Options of the benchmark of a large zone.
#[derive(Clone, Debug)]
pub struct LargeZoneBenchOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// The folder with the programs of an earlier release, whose sidecars are measured too.
    pub old: Option<PathBuf>,
}

/// Two zones of one build.
struct Mesh<'a> {
    path: CallPath,
    bin: &'a Path,
    envoy: &'a Path,
}

/// A real sidecar in the zone east that calls one service.
struct Caller {
    name: String,
    outbound: TestHttpClient,
    admin: EnvoyAdmin,
}

/// Runs the benchmark, and adds its results to `report`.
///
/// # Errors
/// If a program does not start, a proxy does not get its endpoints, or a call fails.
pub async fn run(options: &LargeZoneBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let start = async |bin, folder: &str, last: u8| {
        let ip = Ipv4Addr::new(127, 0, 226, last);
        let path = Box::pin(CallPath::start(bin, &data.join(folder), &options.envoy, ip, None)).await?;
        anyhow::Ok(Mesh {
            path,
            bin,
            envoy: &options.envoy,
        })
    };
    report.step("A sidecar");
    let mesh = start(bin, "new", 1).await?;
    let old = match &options.old {
        Some(old) => Some(start(old, "old", 11).await?),
        None => None,
    };
    sidecar::measure(&mesh, old.as_ref(), report).await?;
    drop(old);
    ingress::measure_spread(&mesh, report).await?;
    ingress::measure_memory(&mesh, report).await
}

impl Mesh<'_> {
    /// Starts a caller of a service in `zone`. Callers that run at the same time need different numbers.
    async fn caller(&self, number: u16, zone: &str, service: usize) -> anyhow::Result<Caller> {
        let (east, name) = (&self.path.east, format!("caller-{number}"));
        let outbound = SocketAddr::from((east.ip, port::OUTBOUND + 1 + number));
        let mut own = dataplane(zone, &name, 0, 0, Some(&[service]));
        let mine = json!({"labels": {"kuma.io/workload": "callers"}, "networking": {"address": east.ip, "inbound": []}});
        merge(&mut own, mine);
        merge(
            &mut own["networking"]["outbound"][0],
            json!({"address": east.ip, "port": outbound.port()}),
        );
        let spec = east.sidecar(&own, port::READINESS + 2 + number, self.bin, self.envoy).await?;
        east.fleet().start(spec)?;
        east.fleet().wait_ready(&name, LIMIT).await?;
        Ok(Caller {
            admin: admin(east, &name),
            outbound: TestHttpClient::new(HttpTarget::Tcp(outbound)),
            name,
        })
    }
}

pub(super) fn admin(zone_cp: &BenchControlPlane, proxy: &str) -> EnvoyAdmin {
    EnvoyAdmin::in_work_dir(&zone_cp.fleet().dir().join(proxy))
}

/// Returns the address of a Pod's inbound.
fn address(pod: usize) -> SocketAddr {
    let ip = Ipv4Addr::new(127, 2, 0, 1).to_bits() + u32::try_from(pod).unwrap_or_default();
    (Ipv4Addr::from(ip), port::INBOUND).into()
}

/// Returns the Dataplane of the Pod with this number.
pub(super) fn pod(pod: usize, service: usize) -> serde_json::Value {
    let (app, ip) = (service_name(service), address(pod).ip());
    let mut own = dataplane("", &format!("{app}-6d4cf56db6-{pod:05}"), 0, service, Some(&[]));
    // With the labels that the zone computes, these are the sixteen of a Pod from a usual chart.
    let labels = json!({
        "app": app, "app.kubernetes.io/name": app, "app.kubernetes.io/instance": app, "app.kubernetes.io/version": "1.24.0",
        "app.kubernetes.io/managed-by": "Helm", "helm.sh/chart": "service-0.3.1", "pod-template-hash": "6d4cf56db6", "team": "checkout",
        "topology.kubernetes.io/zone": "eu-west-1a", "kubernetes.io/hostname": format!("node-{}", pod % 300),
    });
    merge(&mut own, json!({"labels": labels, "networking": {"address": ip}}));
    own
}

/// Stores the Pods with these numbers. `service` returns the service of each.
pub(super) async fn store_pods(zone_cp: &BenchControlPlane, pods: Range<usize>, service: impl Fn(usize) -> usize) -> anyhow::Result<()> {
    let store = async |api: &TestHttpClient, n: usize| {
        let own = pod(pods.start + n, service(pods.start + n));
        put(api, &path_of(&own)?, &own).await
    };
    zone_cp.each(pods.len(), store).await.map(drop)
}

/// Waits until a zone has derived its services, and its proxies run their newest configuration.
pub(super) async fn is_at_rest(zone_cp: &BenchControlPlane) -> anyhow::Result<()> {
    let is_in_effect = async || {
        let answer = zone_cp.api().get_json("/_in-effect?wait=2s").await?;
        Ok(PollOutcome::when(answer["inEffect"] == true, (), || answer.to_string()))
    };
    wait_through("the proxies run their configuration", LIMIT, STEP, is_in_effect)
        .await
        .map(drop)
}

/// Waits until the clusters of a proxy have at least this many hosts in all.
async fn has_hosts(admin: &EnvoyAdmin, wanted: usize) -> anyhow::Result<()> {
    let look = async || {
        let stats = admin.stats().await?;
        let hosts = stats.sum(|name| name.starts_with("cluster.kri_") && name.ends_with(".membership_total"));
        Ok(PollOutcome::when(hosts >= wanted as u64, (), || format!("it has {hosts}")))
    };
    wait_through(&format!("a proxy has {wanted} hosts"), LIMIT, STEP, look)
        .await
        .map(drop)
}
