//! Measures the cost of a cross-zone call through two sidecars and a zone ingress, with mutual TLS and a permission.
//!
//! The benchmark reports latencies and rates relative to the same call without proxies, and the CPU time of each Envoy. Each
//! compared policy has its own mesh, and the meshes are measured in turn.
pub(super) mod path;
mod tap;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::client::{TestHttpClient, TimedResponse};
use ursa_harness::report::{ScenarioReport, TimingRow};
use ursa_harness::times::DurationHistogram;

use self::path::{CallPath, ENVOYS};

/// The numbers of concurrent callers to measure. Each caller has one connection and makes one call at a time.
const CALLERS: [usize; 2] = [1, 32];
/// Duration of one round of calls to one address.
const ROUND: Duration = Duration::from_secs(1);
/// Maximum number of policies to compare. Each needs a mesh with three loopback addresses.
const MAX_POLICIES: u8 = 20;

/// Options of the cross-zone call benchmark.
#[derive(Clone, Debug)]
pub struct CallBenchOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// The files of the policies to compare, with one policy in each file. The policies must belong to the mesh `default`.
    pub policies: Vec<PathBuf>,
    /// Number of measurements of each mesh.
    pub rounds: usize,
}

/// The measurements of the calls to one address, summed over all rounds.
#[derive(Debug, Default)]
struct Measured {
    times: DurationHistogram,
    took: Duration,
    /// CPU seconds of each proxy, in the order of [`ENVOYS`].
    cpu_s: [f64; 3],
}

/// Measures the calls and adds the results to `report`.
///
/// # Errors
/// If a policy cannot be read, a program does not start, or a call fails.
pub async fn run(options: &CallBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    anyhow::ensure!(
        options.policies.len() <= MAX_POLICIES.into(),
        "give at most {MAX_POLICIES} policies"
    );
    let mut variants = vec![("zone to zone".to_owned(), None)];
    for file in &options.policies {
        variants.push((format!("with {}", file.display()), Some(read_policy(file)?)));
    }
    report.step("Start of the zones");
    let mut paths = Vec::new();
    for (number, (name, policy)) in (0..).zip(variants) {
        let (ip, data) = (Ipv4Addr::new(127, 0, 222, 1 + 3 * number), data.join(number.to_string()));
        paths.push((name, CallPath::start(bin, &data, &options.envoy, ip, policy.as_ref()).await?));
    }
    for callers in CALLERS {
        report.step(&format!("Callers: {callers}"));
        let (mut direct, mut through) = (Measured::default(), Vec::from_iter(paths.iter().map(|_| Measured::default())));
        for _ in 0..options.rounds {
            let (_, first) = paths.first().context("there is no mesh")?;
            direct.add(first, &first.direct, callers).await?;
            for ((_, path), measured) in paths.iter().zip(&mut through) {
                measured.add(path, &path.through_proxies, callers).await?;
            }
        }
        let named = paths.iter().map(|(name, _)| name.as_str()).zip(through);
        report_results(&format!("{callers} at a time"), direct, named.collect(), report);
    }
    let (_, first) = paths.first().context("there is no mesh")?;
    tap::run(first, 2 * options.rounds + 1, report).await
}

fn read_policy(file: &Path) -> anyhow::Result<Value> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    ursa_runtime::document::from_yaml(&text).map_err(|why| anyhow::anyhow!("{}: {why}", file.display()))
}

impl Measured {
    /// Makes calls at the highest possible rate for one `ROUND`, and adds the measurements to `self`.
    async fn add(&mut self, path: &CallPath, api: &TestHttpClient, callers: usize) -> anyhow::Result<()> {
        let (began, before) = (Instant::now(), path.cpu_s()?);
        let caller = async |api: TestHttpClient| {
            let mut times = DurationHistogram::default();
            while began.elapsed() < ROUND {
                times.record(api.get("/").await.and_then(TimedResponse::success).context("a call")?.took());
            }
            anyhow::Ok(times)
        };
        for times in try_join_all((0..callers).map(|_| caller(api.fork()))).await? {
            self.times.add(&times);
        }
        self.took += began.elapsed();
        for ((sum, now), before) in self.cpu_s.iter_mut().zip(path.cpu_s()?).zip(before) {
            *sum += now - before;
        }
        Ok(())
    }

    fn rate(&self) -> f64 {
        self.times.count() as f64 / self.took.as_secs_f64()
    }
}

fn report_results(group: &str, direct: Measured, through: Vec<(&str, Measured)>, report: &mut ScenarioReport) {
    report.fact("without proxies", format!("{:.0} calls/s", direct.rate()));
    for (name, measured) in &through {
        let each_us = measured.cpu_s.map(|cpu_s| cpu_s * 1e6 / measured.times.count() as f64);
        let envoys: Vec<String> = ENVOYS
            .iter()
            .zip(each_us)
            .map(|(envoy, us)| format!("{envoy} {us:.0} µs"))
            .collect();
        let (rate, ratio) = (measured.rate(), measured.rate() / direct.rate());
        report.fact(
            name,
            format!("{rate:.0} calls/s, ratio {ratio:.2}; CPU for each: {}", envoys.join(", ")),
        );
        let figures = json!({"calls_per_s": rate, "ratio": ratio, "envoys_cpu_us": each_us});
        report.about(&format!("{group}: {name}"), figures);
        // Check that the calls really passed through each Envoy: it must have used more than twice its idle CPU time. The idle time comes
        // from the rounds of direct calls, which are equally long and bypass the Envoys.
        let passed = measured.cpu_s.iter().zip(direct.cpu_s).all(|(busy, idle)| *busy > 2.0 * idle);
        report.check(&format!("{group}, {name}: calls pass all three Envoys"), passed, envoys.join(", "));
    }
    let row = |(name, measured): (&str, Measured)| TimingRow {
        group: group.into(),
        name: name.into(),
        times: measured.times,
    };
    report.times([("without proxies", direct)].into_iter().chain(through).map(row).collect());
}
