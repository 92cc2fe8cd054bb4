//! The checks at the end of every run, and the graceful shutdown of all processes.
//!
//! A run fails on a panic, a restart, an unexpected WARN or ERROR, or an unclean shutdown. It also fails if zone sync or xDS
//! rejects a resource, or if an unchanged configuration is sent again. Log lines written after [`judge`] are checked only for
//! crashes.
use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use crate::mesh::programs::OUTSIDE;
use crate::mesh::topology::{DemoGlobalNode, DemoProxy, DemoZone};
use crate::mesh::{DemoMesh, WAIT_TIMEOUT};
use crate::oracles;
use crate::processes::fleet::ShutdownResult;
use crate::processes::logs::{self, AllowedLogLine, LogScanResult, UnexpectedLogLine};
use crate::processes::metrics::ScrapedMetrics;
use crate::processes::{POLL, PollOutcome, wait_through};

/// Time limit for the graceful shutdown of a process. A sidecar has to drain and stop its Envoy.
const GRACE: Duration = Duration::from_secs(60);

/// WARN and ERROR lines that are expected in this scenario.
const ALLOWED: [AllowedLogLine; 3] = [
    AllowedLogLine {
        process: "",
        text: "openraft::core::raft_core: A message will be ignored because Leader vote changed",
        reason: "in a store's first election, an I/O from before the vote completes after it, and openraft correctly drops the notification",
    },
    AllowedLogLine {
        process: "global-",
        text: "openraft::core::raft_core: while requesting vote, error: Unreachable",
        reason: "the nodes of a new group start at the same time: the first to be ready asks the others before they listen",
    },
    AllowedLogLine {
        process: "",
        text: "it works as soon as that service exists",
        reason: "a caller starts together with the service that it calls",
    },
];

/// The counter metrics that must be zero at the end of a run: one list for the global control plane, and one for the zone control planes.
const ZERO_AT_GLOBAL: [&str; 1] = ["kds_nack_total"];
const ZERO_AT_ZONES: [&str; 3] = ["kds_nack_total", "xds_nacks_total", "xds_unchanged_pushes_total"];

/// The state that [`judge`] passes to [`end`].
#[derive(Debug)]
pub struct FinalCheckState {
    /// Whether every step ran to its end.
    complete: bool,
    /// The length of each log when [`judge`] ran. Later lines belong to the shutdown.
    lengths: BTreeMap<String, u64>,
}

/// Runs the final checks after all steps of a scenario. If a step failed, pass `complete = false` to skip the checks that need a finished
/// run.
pub async fn judge(demo: &mut DemoMesh, complete: bool) -> FinalCheckState {
    demo.report.step("Final checks");
    if complete {
        still_the_same_processes(demo);
        global_counters(demo).await;
        for process in demo.topology.zones.clone().iter().map(DemoZone::control_plane) {
            counters(demo, &process, true).await;
        }
        insights(demo).await;
        at_rest(demo).await;
    }
    let lengths = demo.fleet.log_lengths();
    if complete {
        let found = scan(demo, &lengths);
        demo.report.verdict(
            oracles::LOGS,
            "no unexpected WARN or ERROR in any log",
            found.warnings.is_empty(),
            first_of(&found.warnings),
        );
    }
    FinalCheckState { complete, lengths }
}

/// Checks that every proxy runs what was built for it, and that the revisions stand still.
pub async fn at_rest(demo: &mut DemoMesh) -> bool {
    let check = async {
        let zones = demo
            .topology
            .zones
            .iter()
            .map(|zone| demo.zone(zone))
            .collect::<Result<Vec<_>, _>>()?;
        let at_rest = crate::at_rest::check(&[demo.global()?], &zones, &demo.fleet.admin_sockets()).await;
        at_rest.map_err(anyhow::Error::msg)
    };
    let problem = check.await.err().map(|error| format!("{error:#}"));
    let name = "every proxy runs what was built for it, and the revisions stand still";
    demo.report.check(name, problem.is_none(), problem.unwrap_or_default())
}

/// Stops all processes, and checks that they exit cleanly.
pub async fn end(demo: &mut DemoMesh, judged: FinalCheckState) {
    demo.report.step("Shutdown");
    stop(demo, judged.complete).await;
    let found = scan(demo, &judged.lengths);
    demo.report.verdict(
        oracles::CRASHES,
        "no process panicked or crashed",
        found.crashes.is_empty(),
        first_of(&found.crashes),
    );
    let left = demo.fleet.alive();
    demo.report.check("nothing is left running", left.is_empty(), format!("{left:?}"));
}

fn scan(demo: &DemoMesh, lengths: &BTreeMap<String, u64>) -> LogScanResult {
    let allowed: Vec<AllowedLogLine> = ALLOWED.iter().chain(&demo.allowed).copied().collect();
    let mut found = logs::scan_until(&demo.fleet.dir().join("logs"), lengths, &allowed);
    let known = |f: &UnexpectedLogLine| {
        let mut rules = demo.known_crashes.iter();
        rules.any(|rule| f.process.starts_with(rule.process) && f.text.contains(rule.text))
    };
    found.crashes.retain(|f| !known(f));
    for proxy in demo.topology.proxies() {
        let log = proxy.work_dir(&demo.places.data).join("envoy.log");
        found.crashes.extend(logs::crashes_in(&format!("{}/envoy", proxy.name), &log));
    }
    found
}

fn first_of(findings: &[UnexpectedLogLine]) -> String {
    match findings {
        [] => String::new(),
        [first, ..] => format!("{} lines, the first {first}", findings.len()),
    }
}

fn still_the_same_processes(demo: &mut DemoMesh) {
    let ended = demo.fleet.unasked_exits();
    demo.report.verdict(
        oracles::CRASHES,
        "no process exited or was restarted",
        ended.is_empty(),
        format!("{} processes{}", demo.fleet.names().len(), list(&ended)),
    );
    let changed = demo.fleet.changed_envoys();
    demo.report.check(
        "every Envoy is still the one that was started",
        changed.is_empty(),
        changed.join("; "),
    );
}

fn list(ended: &[(String, String)]) -> String {
    ended.iter().map(|(name, how)| format!("; {name}: {how}")).collect()
}

/// Checks that the global control plane's error counters are zero. Each counter is summed over all nodes, because a node to which no zone
/// has connected does not export it.
async fn global_counters(demo: &mut DemoMesh) {
    let mut sums: BTreeMap<&str, f64> = BTreeMap::new();
    for global in demo.topology.globals.clone() {
        match demo.diagnostics(global.ip).get("/metrics").await {
            Ok(answer) => {
                let scraped = ScrapedMetrics::parse(&answer.text());
                for name in ZERO_AT_GLOBAL {
                    if let Some(value) = scraped.sum(name) {
                        *sums.entry(name).or_default() += value;
                    }
                }
            }
            Err(error) => drop(
                demo.report
                    .check(&format!("{} answers /metrics", global.name()), false, error.to_string()),
            ),
        }
    }
    for name in ZERO_AT_GLOBAL {
        let value = sums.get(name);
        let detail = value.map_or_else(|| "no node has such a metric".to_owned(), f64::to_string);
        demo.report.check(&format!("global: {name} is 0"), value == Some(&0.0), detail);
    }
}

/// Checks that a control plane's error counters are zero. Call it before stopping the process, because a restart resets the counters. Only
/// failed checks are added to the report.
pub async fn counters_before_the_end_of(demo: &mut DemoMesh, process: &str) {
    counters(demo, process, false).await;
}

async fn counters(demo: &mut DemoMesh, process: &str, show: bool) {
    let global = demo.topology.globals.iter().find(|g| g.name() == process).map(|g| g.ip);
    let zone = demo.topology.zones.iter().find(|z| z.control_plane() == process).map(|z| z.ip);
    let (ip, names) = match (global, zone) {
        (Some(ip), _) => (ip, ZERO_AT_GLOBAL.as_slice()),
        (None, Some(ip)) => (ip, ZERO_AT_ZONES.as_slice()),
        (None, None) => return,
    };
    let scraped = match demo.diagnostics(ip).get("/metrics").await {
        Ok(answer) => ScrapedMetrics::parse(&answer.text()),
        Err(error) => {
            demo.report.check(&format!("{process} answers /metrics"), false, error.to_string());
            return;
        }
    };
    for name in names {
        let value = scraped.sum(name);
        let detail = value.map_or_else(|| "there is no such metric".to_owned(), |v| v.to_string());
        // A missing counter is a failure only if `show` is set, because some counters exist only after the first connection.
        if show || value.is_some_and(|v| v != 0.0) {
            demo.report.check(&format!("{process}: {name} is 0"), value == Some(0.0), detail);
        }
    }
}

/// Checks the DataplaneInsight of every proxy, at its zone's control plane and at the global control plane. Each proxy must be connected,
/// must have acknowledged its configuration, and must have rejected nothing.
async fn insights(demo: &mut DemoMesh) {
    let proxies: Vec<DemoProxy> = demo.topology.proxies().cloned().collect();
    // Poll, because the API shows changed counts with a short delay.
    let waited = wait_through("every proxy has acknowledged configuration", WAIT_TIMEOUT, POLL, async || {
        let mut seen = Vec::new();
        for zone in &demo.topology.zones {
            let insights = demo.zone(zone)?.get_json("/meshes/default/dataplane-insights").await?;
            seen.extend(insights["items"].as_array().cloned().unwrap_or_default());
        }
        // Also accept a proxy that was sent nothing. That happens if a proxy that already has its complete configuration reconnects to
        // another control plane.
        let acked = |insight: &&Value| sum_of(insight, "responsesAcknowledged");
        let settled = seen.iter().filter(|i| acked(i) > 0 || sum_of(i, "responsesSent") == 0).count();
        let somebody = seen.iter().any(|i| acked(&i) > 0);
        Ok(PollOutcome::when(settled == proxies.len() && somebody, seen, || {
            format!("{settled} of {}", proxies.len())
        }))
    })
    .await;
    let detail = match &waited {
        Ok(_) => format!("{} of {}", proxies.len(), proxies.len()),
        Err(error) => format!("{error:#}"),
    };
    demo.report
        .check("every proxy has acknowledged configuration", waited.is_ok(), detail);
    let seen = waited.map_or_else(|_| Vec::new(), |(seen, _)| seen);
    let rejected: u64 = seen.iter().map(|insight| sum_of(insight, "responsesRejected")).sum();
    demo.report.check(
        "no proxy has rejected configuration",
        rejected == 0,
        format!("{rejected} rejections in {} insights", seen.len()),
    );

    let waited = global_knows_the_proxies(demo, WAIT_TIMEOUT).await;
    let detail = waited.as_ref().err().map(|e| format!("{e:#}")).unwrap_or_default();
    demo.report
        .check("the global control plane knows every proxy", waited.is_ok(), detail);
}

/// Waits until the global control plane shows every proxy of the demo, and no other one.
///
/// # Errors
/// If the wait times out.
pub async fn global_knows_the_proxies(demo: &DemoMesh, within: Duration) -> anyhow::Result<()> {
    let (global, proxies) = (demo.global()?, demo.topology.proxies().count() as u64);
    wait_through("the global control plane knows every proxy", within, POLL, async || {
        let insights = global.get_json("/meshes/default/dataplane-insights").await?;
        Ok(PollOutcome::when(insights["total"].as_u64() == Some(proxies), (), || {
            format!("total {}", insights["total"])
        }))
    })
    .await
    .map(drop)
}

/// Sums all fields with this name, at any depth. Protobuf's JSON encodes 64-bit numbers as strings.
fn sum_of(value: &Value, field: &str) -> u64 {
    match value {
        Value::Object(fields) => fields
            .iter()
            .map(|(name, inner)| match inner {
                Value::String(text) if name == field => text.parse().unwrap_or_default(),
                Value::Number(number) if name == field => number.as_u64().unwrap_or_default(),
                _ => sum_of(inner, field),
            })
            .sum(),
        Value::Array(items) => items.iter().map(|inner| sum_of(inner, field)).sum(),
        _ => 0,
    }
}

/// Stops all processes in the order of their dependencies: proxies, applications, zones, global.
pub async fn stop(demo: &mut DemoMesh, check: bool) {
    let running = demo.fleet.names();
    let topology = &demo.topology;
    let waves: [Vec<String>; 4] = [
        topology.proxies().map(|p| p.name.clone()).collect(),
        topology
            .sidecars()
            .map(DemoProxy::application)
            .chain([OUTSIDE.to_owned()])
            .collect(),
        topology.zones.iter().flat_map(|z| z.nodes().map(|(id, _)| z.node(id))).collect(),
        topology.globals.iter().map(DemoGlobalNode::name).collect(),
    ];
    let mut endings: Vec<ShutdownResult> = Vec::new();
    for wave in waves {
        let wave: Vec<String> = wave.into_iter().filter(|name| running.contains(name)).collect();
        endings.extend(demo.fleet.terminate_together(&wave, GRACE).await);
    }
    for ending in &endings {
        demo.report.did(&format!("SIGTERM to {}: {}", ending.name, ending.how), ending.took);
    }
    if check {
        let unclean: Vec<String> = endings
            .iter()
            .filter(|e| !e.clean)
            .map(|e| format!("{}: {}", e.name, e.how))
            .collect();
        demo.report.check(
            "every process shuts down gracefully on SIGTERM",
            unclean.is_empty(),
            unclean.join("; "),
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn counts_are_summed_at_any_depth_as_text_or_number() {
        let insight = json!({"subscriptions": [{"status": {"total": {"responsesRejected": "2"}, "cds": {"responsesRejected": 1, "responsesSent": "9"}}}]});
        assert_eq!(sum_of(&insight, "responsesRejected"), 3);
        assert_eq!(sum_of(&insight, "responsesAcknowledged"), 0);
    }
}
