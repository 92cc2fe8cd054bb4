//! One cell of the matrix: the calls that follow an event, and their verdict.
use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::clouds::proxies::resource;
use ursa_harness::processes::wait::RateSchedule;

use crate::together::calls;
use crate::together::topology::{FRONT, ModelCall, ModelPort, TILL, WORKLOAD};

/// The callers make 50 calls a second together.
const CALL_PERIOD: Duration = Duration::from_millis(20);
/// Maximum number of faults that a cell prints.
const MAX_PRINTED: usize = 8;

/// Returns the policy that makes `front` a stranger at `till`.
pub fn denial() -> Value {
    let target = json!({"kind": "Dataplane", "labels": {WORKLOAD: TILL.workload}});
    let deny = json!([{"spiffeID": {"type": "Exact", "value": FRONT.spiffe_id()}}]);
    let spec = json!({"targetRef": target, "rules": [{"default": {"deny": deny}}]});
    resource("MeshTrafficPermission", "stranger", spec)
}

/// Returns whether [`denial`] refuses this call.
pub fn is_denied(call: ModelCall) -> bool {
    call.caller == FRONT && call.service.name == TILL.workload
}

/// Returns a GET, a POST, a gRPC call and a TCP exchange from each caller to each service.
pub fn all_calls() -> impl Iterator<Item = ModelCall> {
    ModelCall::all().filter(|call| call.request.port == ModelPort::Tcp || ["/api/x", "/shop.Cart/List"].contains(&call.request.path))
}

/// What the callers saw after one event.
#[derive(Debug, Default)]
pub struct OutageMatrixCell {
    calls: usize,
    /// When each call began that failed within the grace period, counted from the event.
    excused: Vec<Duration>,
    /// Each broken promise, as a sentence.
    pub faults: Vec<String>,
}

impl OutageMatrixCell {
    /// Makes `calls` in turn, each on a new connection, until `end` completes. Calls that begin within `grace` may fail.
    pub async fn measure(calls: impl Iterator<Item = ModelCall>, grace: Duration, end: impl Future<Output = ()>) -> Self {
        let (calls, mut end) = (Vec::from_iter(calls), std::pin::pin!(end));
        let (began, mut pace, mut running) = (Instant::now(), RateSchedule::every(CALL_PERIOD), JoinSet::new());
        for &call in calls.iter().cycle() {
            tokio::select! {
                biased;
                () = &mut end => break,
                due = pace.slot() => running.spawn(async move { (call, due - began, calls::make(call).await) }),
            };
        }
        let mut cell = Self::default();
        for (call, at, observation) in running.join_all().await {
            cell.calls += 1;
            match (is_denied(call), observation.outcome.is_answer()) {
                (false, true) | (true, false) => {}
                (false, false) if at < grace => cell.excused.push(at),
                _ => cell
                    .faults
                    .push(format!("at {:.1} s, {call}: {}", at.as_secs_f64(), observation.description)),
            }
        }
        if cell.calls < calls.len() {
            cell.faults.push(format!("only {} of {} calls were made", cell.calls, calls.len()));
        }
        cell
    }

    pub fn has_passed(&self) -> bool {
        self.faults.is_empty()
    }
}

impl fmt::Display for OutageMatrixCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} calls wrong", self.faults.len(), self.calls)?;
        if let Some(last) = self.excused.iter().max() {
            write!(f, "; {} failed in the first {last:.1?}", self.excused.len())?;
        }
        self.faults
            .iter()
            .take(MAX_PRINTED)
            .try_for_each(|fault| write!(f, "\n    {fault}"))
    }
}
