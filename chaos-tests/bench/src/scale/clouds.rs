//! Measures how network latency affects writes, the propagation of a change to a zone, failover, and calls between zones. Each result is
//! relative to a baseline from the same run: the network link without Ursa.
//!
//! The three nodes of the global control plane and the two zones all have the same round-trip time to each other. All settings are
//! defaults. [`hidden`] then repeats the calls through a relay.
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::builder::{MeshBuilder, port};
use ursa_harness::clouds::proxies::{BackendDestination, resource};
use ursa_harness::clouds::{NamespacedApiClient, TestMesh, TestMeshPaths, node_name, until};
use ursa_harness::processes::wait::pause_until;
use ursa_harness::report::{MeasurementBound, ScenarioReport, milliseconds};
use ursa_harness::times::DurationHistogram;
use ursa_test_kit::links::NetworkLinkProfile;
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, ObservedCall, WorkloadClient, WorkloadProtocol, WorkloadServer};

use super::on_own_thread;

mod hidden;

/// Number of timed samples for each simulated round-trip time. It applies to writes, to policy changes, and to calls on an open connection.
const SAMPLES: u32 = 20;
/// Number of times that the leader is killed for each round-trip time.
const KILLS: u32 = 3;
/// Number of times that the downloads are repeated for each round-trip time.
const DOWNLOADS: u32 = 3;
/// Interval between the small calls that are timed while downloads fill the link.
const SMALL_CALLS: Duration = Duration::from_millis(100);
/// Pause that lets the Raft nodes adapt their timeouts to a new round-trip time. A node waits 10 s before it shortens a timeout.
const SETTLE: Duration = Duration::from_secs(12);
/// Rate in Mbit/s and size in bytes of the download that is timed.
const DOWNLOAD: (u32, usize) = (100, 60_000_000);
/// Rate limit of the link in Mbit/s, and size of a download in bytes, while small calls are timed. Two such downloads fill the link.
const LOAD: (u32, usize) = (20, 15_000_000);
/// The ratio of a small call beside downloads to its baseline.
const BESIDE_DOWNLOADS: MeasurementBound = MeasurementBound::strict(2.0);
/// The ratio of a call or a download to its baseline.
const OVERHEAD: MeasurementBound = MeasurementBound::strict(1.1);

/// The settings of `bench scale clouds`.
#[derive(Clone, Debug)]
pub struct MultiCloudBenchOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// The round-trip times to simulate, one after another.
    pub round_trips: Vec<Duration>,
}

/// Runs the measurements and adds the results to `report`.
///
/// # Errors
/// If a program does not start, or a write or a call fails.
pub async fn run(options: &MultiCloudBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    // Each round trip gets a new mesh. A proxy keeps its connections, and BBR takes seconds to find that their link is fast again.
    for (index, &round_trip) in options.round_trips.iter().enumerate() {
        let paths = TestMeshPaths {
            bin: bin.canonicalize()?,
            envoy: options.envoy.canonicalize()?,
            data: data.canonicalize()?.join(index.to_string()),
        };
        std::fs::create_dir(&paths.data)?;
        on_own_thread(report, async move |report| Box::pin(measure(paths, round_trip, report)).await).await?;
    }
    Ok(())
}

async fn measure(paths: TestMeshPaths, round_trip: Duration, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step(&format!("Round trip: {}", milliseconds(round_trip)));
    let mut clouds = MeshBuilder::new(paths).nodes(3).hosts();
    // A link gets its delay before a proxy connects. BBR takes its first pace from the handshake's round trip, and never lowers it during its
    // startup: `bbr_init_pacing_rate_from_rtt` and `bbr_set_pacing_rate` in Linux's `net/ipv4/tcp_bbr.c`.
    let link = NetworkLinkProfile::new(round_trip);
    clouds.link_zones(link);
    clouds.start_global(port::KDS).await?;
    clouds.start_zones().await?;
    clouds.start_ingress(1, port::INGRESS).await?;
    // With one instance, every small call shares the downloads' connection. With more, chance decides how many do, and with that the median.
    let _backend = clouds.start_backend(1).await?;
    let server = clouds
        .west
        .run(WorkloadServer::start("bare", WorkloadProtocol::Http1, clouds.west.socket(8000)))
        .await;
    let bare = clouds
        .east
        .run(WorkloadClient::start(WorkloadProtocol::Http1, server.address()))
        .await;
    let mesh = clouds.caller(BackendDestination::West, WorkloadProtocol::Http1).await?;
    clouds.link_nodes(link);
    for node in &clouds.nodes {
        clouds.network.set_link(node, &clouds.east, link);
        clouds.network.set_link(node, &clouds.west, link);
    }
    pause_until(Instant::now() + SETTLE).await;
    let mut results = Results { report, round_trip };
    let measured = warm_call(&bare).await?;
    let warm = warm_call(&mesh).await?;
    let term = clouds.node(1)?.get("/cluster").await?["term"].take();
    changes(&clouds, measured, &mut results).await?;
    let [download, beside_downloads] = downloads(&clouds, link, [&bare, &mesh], &mut results).await?;
    clouds.link_zones(NetworkLinkProfile::new(Duration::ZERO));
    let near = warm_call(&mesh).await?;
    results.report.fact("a warm call without distance", milliseconds(near));
    results.add(
        "a warm call, less the call without distance",
        warm.saturating_sub(near),
        measured,
        Some(OVERHEAD),
    );
    let direct = hidden::Direct {
        round_trip,
        warm_call: warm,
        download,
        beside_downloads,
    };

    let later = clouds.node(1)?.get("/cluster").await?["term"].take();
    results
        .report
        .check("no new leader was elected", term == later, format!("term {term}, then {later}"));
    results.add("fail-over", fail_over(&mut clouds).await?, measured, None);
    Box::pin(hidden::measure(&mut clouds, &direct, report)).await
}

/// Adds the results for one round-trip time to a report.
struct Results<'a> {
    report: &'a mut ScenarioReport,
    round_trip: Duration,
}

impl Results<'_> {
    /// Reports `time` and its ratio to the baseline `bare`. Judges the ratio if it has a `bound`.
    fn add(&mut self, name: &str, time: Duration, bare: Duration, bound: Option<MeasurementBound>) {
        let ratio = time.as_secs_f64() / bare.as_secs_f64();
        let detail = format!("{} against {}", milliseconds(time), milliseconds(bare));
        self.report.about(&format!("{} ms: {name}", self.round_trip.as_millis()), ratio);
        match bound {
            Some(bound) => self.report.judge(name, ratio, bound, &detail),
            None => self.report.fact(name, format!("{ratio:.2}; {detail}")),
        }
    }
}

fn succeeded(outcome: &ObservedCall) -> anyhow::Result<Duration> {
    anyhow::ensure!(outcome.is_ok(), "a call failed: {outcome:?}");
    Ok(outcome.duration)
}

/// Returns the median time of a call on an open connection.
async fn warm_call(caller: &WorkloadClient) -> anyhow::Result<Duration> {
    let (caller, mut times) = (caller.clone().reuse_connections(), DurationHistogram::default());
    for _ in 0..SAMPLES {
        times.record(succeeded(&caller.call(CallSpec::default()).await)?);
    }
    Ok(times.quantile(0.5))
}

/// Times small calls, each on a new connection, while two downloads fill the link. A call does not wait for the previous one,
/// because most samples would then come from the moments when calls are fast.
async fn beside_downloads(caller: &WorkloadClient, times: &mut DurationHistogram) -> anyhow::Result<()> {
    let small = caller.call_steadily(CallSpec::default(), SMALL_CALLS);
    let downloads = join_all([0, 1].map(|_| caller.call(CallSpec::default().download(HttpBodyProfile::bytes(LOAD.1))))).await;
    for outcome in small.stop().await {
        times.record(succeeded(&outcome)?);
    }
    downloads.iter().try_for_each(|outcome| succeeded(outcome).map(drop))
}

/// Returns each caller's times of a single download, and then those of small calls during downloads. The callers take turns.
///
/// `set_rate` limits the link, in Mbit/s. The higher rate comes first, because a kept connection is slow to use a raised rate.
async fn time_downloads<const N: usize>(
    callers: [&WorkloadClient; N],
    set_rate: impl Fn(u32),
) -> anyhow::Result<[[DurationHistogram; N]; 2]> {
    let [mut alone, mut beside] = [(); 2].map(|()| callers.map(|_| DurationHistogram::default()));
    set_rate(DOWNLOAD.0);
    for _ in 0..DOWNLOADS {
        for (caller, times) in callers.iter().zip(&mut alone) {
            times.record(succeeded(
                &caller.call(CallSpec::default().download(HttpBodyProfile::bytes(DOWNLOAD.1))).await,
            )?);
        }
    }
    set_rate(LOAD.0);
    for _ in 0..DOWNLOADS {
        for (caller, times) in callers.iter().zip(&mut beside) {
            beside_downloads(caller, times).await?;
        }
    }
    Ok([alone, beside])
}

/// Compares a single download, and small calls during downloads, without and with the mesh. Returns the median time of the
/// download and of the small calls, both through the mesh.
async fn downloads(
    clouds: &TestMesh,
    link: NetworkLinkProfile,
    callers: [&WorkloadClient; 2],
    results: &mut Results<'_>,
) -> anyhow::Result<[Duration; 2]> {
    let [alone, beside] = time_downloads(callers, |rate| clouds.link_zones(link.megabits(rate))).await?;
    for (name, [bare, mesh], quantile, bound) in [
        ("a download", &alone, 0.5, Some(OVERHEAD)),
        ("a small call beside downloads, median", &beside, 0.5, Some(BESIDE_DOWNLOADS)),
        ("a small call beside downloads, p90", &beside, 0.9, None),
    ] {
        results.add(name, mesh.quantile(quantile), bare.quantile(quantile), bound);
    }
    Ok([alone, beside].map(|[_, mesh]| mesh.quantile(0.5)))
}

/// Sets the idle timeout of a MeshTimeout policy to `seconds`. Returns how long the API took to acknowledge the write.
async fn write(api: &NamespacedApiClient, seconds: u32) -> anyhow::Result<Duration> {
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": format!("{seconds}s")}}]});
    let mut policy = resource("MeshTimeout", "changed", spec);
    // The policy selects no proxy, so the calls keep their connections.
    policy["spec"]["targetRef"] = json!({"kind": "Dataplane", "labels": {"app": "none"}});
    Ok(api.put(policy).await?.took())
}

/// Times writes at the leader and at a follower, and their propagation from the leader to a zone.
async fn changes(clouds: &TestMesh, round_trip: Duration, results: &mut Results<'_>) -> anyhow::Result<()> {
    let id = clouds.leader().await?;
    let (leader, follower, zone) = (clouds.node(id)?, clouds.node(id % 3 + 1)?, clouds.zone("west")?);
    let [mut at_leader, mut at_follower, mut to_zone] = <[DurationHistogram; 3]>::default();
    for number in 1..=SAMPLES {
        let began = Instant::now();
        let arrival = until("the zone has the change", async || {
            let policies = zone.get("/meshes/default/meshtimeouts").await?.to_string();
            anyhow::ensure!(policies.contains(&format!("\"{number}s\"")), "{policies}");
            Ok(began.elapsed())
        });
        let (written, arrived) = tokio::try_join!(write(&leader, number), arrival)?;
        at_leader.record(written);
        to_zone.record(arrived);
        at_follower.record(write(&follower, number + SAMPLES).await?);
    }
    results.add("a write at the leader", at_leader.quantile(0.5), round_trip, None);
    results.add(
        "a write at a follower",
        at_follower.quantile(0.5),
        round_trip,
        Some(MeasurementBound::strict(2.7)),
    );
    results.add("a change's way to a zone", to_zone.quantile(0.5), round_trip, None);
    Ok(())
}

/// Returns the median time from the death of the leader to the next acknowledged write.
async fn fail_over(clouds: &mut TestMesh) -> anyhow::Result<Duration> {
    let mut times = DurationHistogram::default();
    for number in 1..=KILLS {
        let id = clouds.leader().await?;
        let survivor = clouds.node(id % 3 + 1)?;
        let began = Instant::now();
        clouds.signal(&node_name(id), Signal::SIGKILL)?.wait().await?;
        until("a write is accepted", async || write(&survivor, 2 * SAMPLES + number).await).await?;
        times.record(began.elapsed());
        clouds.start_node(id).await?;
    }
    clouds.leader().await?;
    Ok(times.quantile(0.5))
}
