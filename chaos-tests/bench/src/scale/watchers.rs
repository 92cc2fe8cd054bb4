//! Measures a global control plane of one node while many clients watch its list of policies, and others read and write.
//!
//! The benchmark reports request times with and without watchers, the time until a change reaches the clients, and the cost of
//! each client. It checks that every client received every change once and in order.
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, header};
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::client::{TestHttpConnection, TimedResponse};
use ursa_harness::processes::wait::pause_until;
use ursa_harness::report::{ScenarioReport, TimingRow};
use ursa_harness::times::DurationHistogram;
use ursa_model::duration::GoDuration;

use super::process::{BenchControlPlane, MESH, put_timeout};
use crate::store::usage::ProcessUsage;

/// Where the global control plane listens.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 220, 3);
/// Time limit for all clients to get the list, and to get the last change.
const LIMIT: Duration = Duration::from_secs(120);
/// Poll interval while waiting for the clients.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Pause before memory is measured.
const SETTLE: Duration = Duration::from_secs(3);
/// Number of clients that connect at the same time.
const AT_ONCE: usize = 64;
/// Number of connections that send the read requests.
const READERS: u32 = 16;
/// Name of the policy that the benchmark changes. Change number N sets the policy's timeout to N seconds, so that clients can identify each
/// change.
const CHANGED: &str = "policy-0";

/// Options of the watch benchmark.
#[derive(Clone, Debug)]
pub struct WatchBenchOptions {
    /// Clients that watch.
    pub watchers: usize,
    /// Policies in the list.
    pub policies: usize,
    /// Read requests per second. The requests alternate between a single resource and a list page of 100 resources.
    pub requests: u32,
    /// Policy changes per second.
    pub writes: u32,
    /// Duration of the load, in seconds.
    pub seconds: u32,
}

/// The state that all clients share.
#[derive(Default)]
struct Shared {
    /// When each change was sent.
    sent: Mutex<Vec<Instant>>,
    arrivals: Mutex<DurationHistogram>,
}

/// The changes that one client has received.
#[derive(Default)]
struct Received {
    is_current: bool,
    changes: usize,
    /// The first error: a change was missing, repeated or out of order, or the stream ended.
    fault: Option<String>,
}

impl Received {
    /// Processes one line of the stream.
    fn line(&mut self, line: &str, shared: &Shared) {
        let event = |name: &str| line.starts_with(&format!("{{\"event\":\"{name}\""));
        if event("mark") {
            self.is_current = true;
        } else if event("put") {
            let number = line
                .split_once("\"connectionTimeout\":\"")
                .and_then(|(_, rest)| rest.split_once('"'));
            // Parse the value as a duration, because the API returns 60s as 1m0s.
            let number = number.and_then(|(text, _)| text.parse::<GoDuration>().ok());
            let number = number.and_then(|time| usize::try_from(time.0.as_secs()).ok());
            if number != Some(self.changes + 1) {
                self.fault.get_or_insert(format!("after change {} came {number:?}", self.changes));
            }
            self.changes += 1;
            if let Some(sent) = shared.sent.lock().get(self.changes - 1) {
                shared.arrivals.lock().record(sent.elapsed());
            }
        } else if !event("item") {
            self.fault.get_or_insert(line.to_owned());
        }
    }
}

/// Runs one client until its stream ends.
async fn watch(mut conn: TestHttpConnection, request: Request<Full<Bytes>>, shared: Arc<Shared>, got: Arc<Mutex<Received>>) {
    let mut rest = Vec::new();
    let ended = conn.stream(request, |piece| {
        rest.extend_from_slice(piece);
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = rest.drain(..=end).collect();
            got.lock().line(String::from_utf8_lossy(&line).trim_end(), &shared);
        }
    });
    let ended = ended.await;
    got.lock().fault.get_or_insert(format!("the stream ended: {ended:?}"));
}

/// Waits until `is_done` is true for all clients. Returns `false` if the wait times out.
async fn all(clients: &[Arc<Mutex<Received>>], is_done: impl Fn(&Received) -> bool) -> bool {
    let began = Instant::now();
    loop {
        if clients.iter().all(|got| is_done(&got.lock())) {
            return true;
        }
        if began.elapsed() > LIMIT || clients.iter().any(|got| got.lock().fault.is_some()) {
            return false;
        }
        pause_until(Instant::now() + POLL_INTERVAL).await;
    }
}

/// The results of one period of requests and changes.
struct Load {
    read: DurationHistogram,
    stored: DurationHistogram,
    failed: u64,
    changes: usize,
    used: ProcessUsage,
    seconds: f64,
}

/// Sends requests and changes at their rates.
async fn load(global_cp: &BenchControlPlane, options: &WatchBenchOptions, shared: &Shared) -> anyhow::Result<Load> {
    let WatchBenchOptions {
        requests, writes, seconds, ..
    } = *options;
    shared.sent.lock().clear();
    let before = global_cp.usage()?;
    let start = Instant::now();
    let until = start + Duration::from_secs(seconds.into());
    let mut readers = JoinSet::new();
    let connections = READERS.min(requests);
    for reader in 0..connections {
        let api = global_cp.api().fork();
        readers.spawn(async move {
            let mut times = DurationHistogram::default();
            let mut failed = 0_u64;
            for number in (reader..requests * seconds).step_by(connections as usize) {
                // Measure the latency from the scheduled send time. A request that is delayed by the previous request then counts as slow.
                let due = start + Duration::from_secs(1) * number / requests;
                pause_until(due).await;
                let path = match number % 2 {
                    0 => format!("/meshes/{MESH}/meshtimeouts/policy-1"),
                    _ => format!("/meshes/{MESH}/meshtimeouts?size=100"),
                };
                failed += u64::from(api.get(&path).await.and_then(TimedResponse::success).is_err());
                times.record(due.elapsed());
            }
            (times, failed)
        });
    }
    let mut stored = DurationHistogram::default();
    let mut changes = 0;
    while Instant::now() < until {
        let due = start + Duration::from_secs(1) * u32::try_from(changes)? / writes;
        pause_until(due).await;
        changes += 1;
        shared.sent.lock().push(Instant::now());
        put_timeout(global_cp.api(), CHANGED, None, changes).await?;
        stored.record(due.elapsed());
    }
    let (mut read, mut failed) = (DurationHistogram::default(), 0);
    while let Some(done) = readers.join_next().await {
        let (times, failures) = done?;
        read.add(&times);
        failed += failures;
    }
    Ok(Load {
        read,
        stored,
        failed,
        changes,
        used: global_cp.usage()?.since(&before),
        seconds: start.elapsed().as_secs_f64(),
    })
}

/// Measures the load without and with watchers.
///
/// # Errors
/// If the control plane does not start, or ends.
pub async fn run(options: &WatchBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let WatchBenchOptions {
        watchers,
        policies,
        requests,
        writes,
        seconds,
    } = *options;
    report.step("Preparations");
    let global_cp = BenchControlPlane::start(bin, None, data, ADDRESS, |node| node).await?;
    global_cp.make_mesh().await?;
    let policy = |number: usize| format!("policy-{number}");
    global_cp
        .each(policies, async |api, n| put_timeout(api, &policy(n), None, 1_000_000).await)
        .await?;
    let shared = Arc::new(Shared::default());
    report.step(&format!(
        "{requests} requests and {writes} changes in a second, for {seconds} s, while nobody watches"
    ));
    let alone = load(&global_cp, options, &shared).await?;
    pause_until(Instant::now() + SETTLE).await;
    let empty = global_cp.usage()?;

    report.step(&format!("{watchers} clients watch {policies} policies"));
    let target = global_cp.api().target().clone();
    let token = std::fs::read_to_string(global_cp.data_dir().join("admin-user-token"))?;
    let (mut running, mut clients) = (JoinSet::new(), Vec::new());
    let began = Instant::now();
    for first in (0..watchers).step_by(AT_ONCE) {
        for _ in first..watchers.min(first + AT_ONCE) {
            let request = Request::get(format!("/meshes/{MESH}/meshtimeouts?watch=true&name=policy-"))
                .header(header::HOST, target.authority())
                .header(header::AUTHORIZATION, format!("Bearer {}", token.trim()))
                .body(Full::default())?;
            let got = Arc::new(Mutex::new(Received::default()));
            clients.push(got.clone());
            let (target, shared) = (target.clone(), shared.clone());
            running.spawn(async move {
                match TestHttpConnection::open(&target).await {
                    Ok(conn) => watch(conn, request, shared, got).await,
                    Err(error) => got.lock().fault = Some(error.to_string()),
                }
            });
        }
        all(&clients, |got| got.is_current).await;
    }
    let are_there = all(&clients, |got| got.is_current).await;
    report.did("until all had the list", began.elapsed());
    pause_until(Instant::now() + SETTLE).await;
    let watched = global_cp.usage()?;
    let kib = watched.resident.saturating_sub(empty.resident) / 1024 / watchers.max(1) as u64;
    report.fact("memory", format!("{} MiB, {kib} KiB for each client", watched.resident >> 20));

    report.step("The same requests and changes while they watch");
    let beside = load(&global_cp, options, &shared).await?;
    let have_all = all(&clients, |got| got.changes == beside.changes).await;
    let arrived = std::mem::take(&mut *shared.arrivals.lock());
    let percent = |load: &Load| load.used.cpu_s / load.seconds * 100.0;
    report.fact(
        "processor",
        format!("{:.0} % of one, {:.0} % before", percent(&beside), percent(&alone)),
    );
    report.fact("greatest memory", format!("{} MiB", beside.used.peak >> 20));
    let ms = |times: &DurationHistogram| json!({"p50_ms": times.quantile(0.5).as_secs_f64() * 1e3, "p99_ms": times.quantile(0.99).as_secs_f64() * 1e3});
    report.about(
        "watchers",
        json!({
            "watchers": watchers, "policies": policies, "requests": requests, "writes": writes, "seconds": seconds, "kib_per_watcher": kib,
            "alone": {"read": ms(&alone.read), "stored": ms(&alone.stored), "cpu_s": alone.used.cpu_s},
            "read": ms(&beside.read), "stored": ms(&beside.stored), "arrived": ms(&arrived), "cpu_s": beside.used.cpu_s,
            "peak_mib": beside.used.peak >> 20,
        }),
    );
    let failed = alone.failed + beside.failed;
    let row = |group: &str, name: &str, times| TimingRow {
        group: group.to_owned(),
        name: name.to_owned(),
        times,
    };
    let with = format!("{watchers} clients watch");
    report.times(vec![
        row("nobody watches", "a request is answered", alone.read),
        row("nobody watches", "a change is stored", alone.stored),
        row(&with, "a request is answered", beside.read),
        row(&with, "a change is stored", beside.stored),
        row(&with, "a client has a change", arrived),
    ]);
    let fault = clients.iter().find_map(|got| got.lock().fault.clone());
    report.check(
        "every client gets every change once and in order",
        are_there && have_all && fault.is_none(),
        fault.unwrap_or_else(|| format!("{} changes, {watchers} clients", beside.changes)),
    );
    report.check("every request is answered", failed == 0, format!("{failed} failed"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_repeated_watch_event_is_a_fault() {
        let line = |number: usize| format!(r#"{{"event":"put","resource":{{"spec":{{"connectionTimeout":"{number}s"}}}}}}"#);
        let faults = |numbers: &[usize]| {
            let mut got = Received::default();
            numbers.iter().for_each(|number| got.line(&line(*number), &Shared::default()));
            got.fault
        };
        assert_eq!(faults(&[1, 2, 3]), None);
        let mut got = Received {
            changes: 60,
            ..Received::default()
        };
        got.line(
            r#"{"event":"put","resource":{"spec":{"connectionTimeout":"1m1s"}}}"#,
            &Shared::default(),
        );
        assert_eq!(got.fault, None);
        assert!(faults(&[1, 3]).is_some() && faults(&[1, 1]).is_some());
        let mut got = Received::default();
        got.line(r#"{"event":"mark","total":0}"#, &Shared::default());
        assert!(got.is_current && got.fault.is_none());
        got.line(r#"{"event":"end","reason":"slow"}"#, &Shared::default());
        assert!(got.fault.is_some());
    }
}
