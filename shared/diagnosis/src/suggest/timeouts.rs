//! Suggests a MeshTimeout for each port that has enough HTTP latency samples. The suggested timeout is at least three times the 99.9th
//! percentile of the port's latency.

use std::collections::BTreeMap;

use serde_json::json;
use ursa_model::{Kind, labels};
use ursa_traffic::{CallCounts, CalledServicePort, ledger::EdgeTraffic};

use super::{PolicySuggestion, PolicySuggestions, called, policy};
use crate::why::MeshDiagnosisState;

/// Minimum number of responses needed to measure the 99.9th percentile.
const ENOUGH: u64 = 1000;
const QUANTILE: f64 = 0.999;
const MARGIN: f64 = 3.0;
/// The timeouts that may be suggested, in seconds. A timeout below one second would cut off requests whenever a machine is briefly busy.
const TIMEOUTS: [u32; 12] = [1, 2, 3, 5, 10, 15, 30, 60, 120, 300, 600, 1800];

pub fn timeouts(state: &MeshDiagnosisState<'_>, flows: &[EdgeTraffic]) -> PolicySuggestions {
    let mut ports: BTreeMap<&CalledServicePort, CallCounts> = BTreeMap::new();
    for flow in flows
        .iter()
        .filter(|flow| flow.counts.requests > 0 && called(state, &flow.edge).is_some())
    {
        ports.entry(&flow.edge.to).or_default().add(&flow.counts);
    }
    let mut found = PolicySuggestions::default();
    for (port, counts) in ports {
        match timeout(&counts) {
            Ok((seconds, note)) => found.items.push(PolicySuggestion {
                resource: policy(state, Kind::MeshTimeout, port, spec(port, seconds)),
                notes: vec![format!("{port}: {note}")],
            }),
            Err(why) => found.skipped.push(format!("{port}: {why}")),
        }
    }
    found
}

/// Returns the timeout in seconds and the figures that it is based on, or the reason why none is suggested.
fn timeout(counts: &CallCounts) -> Result<(u32, String), String> {
    let answers = counts.latency.calls();
    let slow = counts.latency.quantile(QUANTILE).filter(|_| answers >= ENOUGH);
    let slow = slow.ok_or_else(|| format!("{answers} requests were timed, and {ENOUGH} are needed"))?;
    // Requests that timed out have no measured latency. If they are more than 0.1 %, the percentile is unknown.
    if counts.timeouts > answers / 1000 {
        return Err(format!(
            "{} requests timed out, so their duration is unknown; raise the present timeout first",
            counts.timeouts
        ));
    }
    let milliseconds = |seconds: u32| f64::from(seconds) * 1000.0;
    let seconds = TIMEOUTS.into_iter().find(|seconds| milliseconds(*seconds) >= MARGIN * slow);
    let seconds = seconds.ok_or("its requests take more than ten minutes: they are streams, which need no timeout")?;
    let cut = counts.latency.slower(milliseconds(seconds));
    Ok((
        seconds,
        format!("99.9 % of {answers} requests took up to {slow} ms; this timeout would have cut {cut}"),
    ))
}

fn spec(port: &CalledServicePort, seconds: u32) -> serde_json::Value {
    let all = [
        (labels::DISPLAY_NAME, &port.name),
        (labels::K8S_NAMESPACE, &port.namespace),
        (labels::ZONE, &port.zone),
    ];
    let labels: BTreeMap<_, _> = all.into_iter().filter(|(_, value)| !value.is_empty()).collect();
    let mut target = json!({"kind": port.kind, "labels": labels});
    // An external service has only one port, and a policy must not name that port.
    if port.kind != Kind::MeshExternalService.name() {
        target["sectionName"] = json!(port.port);
    }
    json!({"targetRef": {"kind": "Mesh"}, "to": [{"targetRef": target, "default": {"http": {"requestTimeout": format!("{seconds}s")}}}]})
}
