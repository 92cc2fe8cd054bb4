//! Measures the time and CPU that an Envoy needs to start in a mesh with many services. Each service gives it 250 metrics:
//! `zone-cp/server/src/dp/bootstrap/stats_tags.rs` says what makes their names slow.
//!
//! The result is the time until the Envoy is ready for traffic, for each number of services.
//! The Envoy is started as `dataplane` starts it, with the bootstrap that the control plane gives, and may call every service by name.
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::client::{Answer, Api, Mode, Target};
use ursa_harness::envoy_admin::SOCKET;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::Spec;
use ursa_harness::processes::wait::{Poll, wait_until};
use ursa_harness::report::Report;

use super::process::{ControlPlane, MESH, token};
use super::proxies;
use super::sidecars::Sidecars;
use super::topology::{Size, ZONE, dataplane, service_name};
use crate::store::usage::Usage;

/// The name of the Envoy's Dataplane and process.
const NAME: &str = "measured";
/// Time limit for the services to appear, and for the Envoy to be ready.
const LIMIT: Duration = Duration::from_secs(300);
/// Poll interval.
const STEP: Duration = Duration::from_millis(10);

/// What to measure.
#[derive(Clone, Debug)]
pub struct Options {
    /// Numbers of services, measured one after another; at least 2 each.
    pub services: Vec<usize>,
    /// The Envoy binary.
    pub envoy: PathBuf,
}

/// Measures the start with each number of services.
///
/// # Errors
/// If the control plane or the Envoy does not start.
pub async fn run(options: &Options, bin: &Path, data: &Path, report: &mut Report) -> anyhow::Result<()> {
    for services in &options.services {
        report.step(&format!("An Envoy that may call {services} services"));
        let zone_cp = proxies::start(bin, &data.join(services.to_string())).await?;
        let size = Size {
            proxies: 0,
            services: *services,
            callers: 0,
            by_name: true,
        };
        size.check()?;
        Sidecars::new(&zone_cp)?.prepare(&zone_cp, size).await?;
        wait_until("all services", LIMIT, STEP, async || {
            let list = zone_cp.api().get_json(&format!("/meshes/{MESH}/meshservices?size=1")).await?;
            let total = list["total"].as_u64().unwrap_or_default();
            anyhow::Ok(Poll::when(total >= *services as u64, (), || format!("{total} are there")))
        })
        .await?;
        measure(options, &zone_cp, *services, report).await?;
    }
    Ok(())
}

async fn measure(options: &Options, zone_cp: &ControlPlane, services: usize, report: &mut Report) -> anyhow::Result<()> {
    let dir = zone_cp.fleet().dir();
    let config = dir.join("bootstrap.json");
    std::fs::write(&config, bootstrap(zone_cp, dir).await?).with_context(|| format!("cannot write {}", config.display()))?;
    let began = Instant::now();
    let envoy = Spec::new(NAME, &options.envoy)
        .opt("--config-path", config.display())
        .opt("--concurrency", 2)
        .arg("--disable-hot-restart");
    zone_cp.fleet().start(envoy)?;
    let pids = zone_cp.fleet().pids();
    let (_, pid) = pids.iter().find(|(name, _)| name == NAME).context("the Envoy was not started")?;
    let admin = Api::new(Target::Unix(dir.join(SOCKET))).with_mode(Mode::NewConnection);
    wait_until("the Envoy to be ready", LIMIT, STEP, async || {
        let ready = admin.get("/ready").await.and_then(Answer::success);
        let why = || format!("see {}", zone_cp.fleet().log(NAME).display());
        anyhow::Ok(Poll::when(ready.is_ok(), (), why))
    })
    .await?;
    let (took, cpu_s) = (began.elapsed(), Usage::of(*pid)?.cpu_s);
    let metrics = admin.get("/stats").await.and_then(Answer::success)?.text();
    let clusters = metrics
        .lines()
        .find_map(|line| line.strip_prefix("cluster_manager.active_clusters: "));
    let clusters: usize = clusters.and_then(|count| count.parse().ok()).unwrap_or_default();
    report.check(
        &format!("it knows {services} services"),
        clusters >= services,
        format!("{clusters} clusters"),
    );
    report.did("until it was ready", took);
    let metrics = metrics.lines().count();
    report.fact("processor time until then", format!("{cpu_s:.2} s, with {metrics} metrics"));
    report.about(
        &format!("with {services} services"),
        json!({"cpu_s": cpu_s, "ready_s": took.as_secs_f64(), "metrics": metrics}),
    );
    Ok(())
}

/// The configuration that the control plane gives to a new proxy.
async fn bootstrap(zone_cp: &ControlPlane, dir: &Path) -> anyhow::Result<String> {
    let workload = service_name(1);
    let claims = json!({"mesh": MESH, "name": NAME, "workload": workload, "validFor": "1h"});
    let request = json!({
        "mesh": MESH, "name": NAME, "proxyType": "dataplane",
        "dataplaneToken": token(zone_cp.api(), "dataplane", &claims).await?,
        "dataplaneResource": dataplane(ZONE, NAME, 0, 1, None).to_string(),
        "workdir": dir, "readinessPort": port::READINESS,
    });
    let target = Target::Tls((zone_cp.ip, port::DP_SERVER).into(), zone_cp.trust.of_many("http/1.1"));
    let answer = Api::new(target).post("/bootstrap", &request).await.and_then(Answer::success);
    Ok(answer.context("bootstrap")?.text())
}

#[cfg(test)]
mod tests {
    use super::super::{Part, Places, run};
    use super::*;

    /// The measurement itself; `docs/reference/benchmarks.md` has the command.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "it measures, and needs Envoy and the built zone-cp"]
    async fn start_of_an_envoy() {
        let envoy = ursa_test_kit::envoy::find().expect("an Envoy");
        // This program is in the folder `deps` of the built programs.
        let here = std::env::current_exe().unwrap();
        let bin = here.ancestors().nth(2).unwrap().to_owned();
        let out = bin.with_file_name("bench");
        let options = Options {
            services: vec![20, 200, 1000],
            envoy,
        };
        assert!(run(&Part::Start(options), &Places { out, bin }).await.unwrap());
    }
}
