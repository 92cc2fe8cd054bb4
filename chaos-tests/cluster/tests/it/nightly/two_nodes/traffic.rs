//! Steady calls in HTTP, gRPC and TCP from the network namespace of a Pod, and so through its sidecar. The callers never retry.
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::fs::File;
use std::time::Duration;

use futures::future::join_all;
use nix::sched::{CloneFlags, setns};
use tokio::sync::oneshot;
use tokio::time::Instant;
use ursa_test_kit::cluster::{TestCommand, wait};
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, ObservedCall, PeriodicCallsHandle, WorkloadClient, WorkloadProtocol};

const PERIOD: Duration = Duration::from_millis(100);

/// The calls of one protocol to one address.
struct Flow {
    name: &'static str,
    caller: WorkloadClient,
    calls: PeriodicCallsHandle,
    /// The name of the instance on the second node. The server outside of the mesh has none there.
    second_instance: Option<String>,
}

/// Running calls. A call starts on time, even while earlier calls hang.
pub(super) struct Traffic {
    flows: Vec<Flow>,
    /// Dropping it ends the thread in the Pod's namespace.
    _thread: oneshot::Sender<()>,
}

/// Starts a runtime in the network namespace of the process whose command line ends with `marker`. It runs until the sender is dropped.
pub(crate) async fn enter(marker: &str) -> (tokio::runtime::Handle, oneshot::Sender<()>) {
    let pid = TestCommand::new("pgrep --oldest --full").arg(format!(" {marker}$")).run().await;
    let namespace = File::open(format!("/proc/{}/ns/net", pid.trim())).expect("the Pod's network namespace");
    let ((report, handle), (stop, stopped)) = (oneshot::channel(), oneshot::channel());
    std::thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET).expect("the thread enters the namespace");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _ = report.send(runtime.handle().clone());
        let _ = runtime.block_on(stopped);
    });
    (handle.await.expect("the runtime starts"), stop)
}

impl Traffic {
    /// Starts calls to the ports of the Service at `web`, and to the external service at `external`. Each flow starts when single calls
    /// succeed, and this function returns when the backend on `second_node` has answered in each protocol.
    pub(super) async fn start(marker: &str, web: &str, external: &str, second_node: &str) -> Self {
        let (runtime, thread) = enter(marker).await;
        let call = CallSpec::post(HttpBodyProfile::bytes(64));
        let mut flows = Vec::new();
        for (name, protocol, host, port) in [
            ("POST", WorkloadProtocol::Http1, web, 8080),
            ("gRPC", WorkloadProtocol::Grpc, web, 8081),
            ("TCP", WorkloadProtocol::Tcp, web, 8082),
            ("POST through the egress", WorkloadProtocol::Http1, external, 80),
        ] {
            let address = format!("{host}:{port}").parse().unwrap();
            let caller = runtime.spawn(WorkloadClient::start(protocol, address)).await.unwrap();
            // No proxy can move an open TCP connection to another Pod.
            let caller = if protocol.is_tcp() { caller } else { caller.reuse_connections() };
            // Several calls in a row reach both backends, or both ingresses.
            let check = async || {
                for _ in 0..20 {
                    let outcome = caller.call(call.clone()).await;
                    if !outcome.is_ok() {
                        return Err(outcome);
                    }
                }
                Ok(())
            };
            wait(&format!("{name} succeeds")).until(check).await;
            flows.push(Flow {
                name,
                calls: caller.call_steadily(call.clone(), PERIOD),
                caller,
                second_instance: (host == web).then(|| second_node.to_owned()),
            });
        }
        let traffic = Self { flows, _thread: thread };
        traffic.second_node_answers(Instant::now()).await;
        traffic
    }

    /// Waits until the backend on the second node has answered a call of each protocol that began after `since`.
    pub(super) async fn second_node_answers(&self, since: Instant) {
        for flow in self.flows.iter().filter(|flow| flow.second_instance.is_some()) {
            let is_answer = |outcome: &ObservedCall| outcome.started > since && outcome.instance == flow.second_instance;
            let check = async || flow.caller.outcomes().iter().any(is_answer);
            wait(&format!("the second node answers {}", flow.name)).until(check).await;
        }
    }

    /// Waits until each flow has ended a call that began after `time`.
    pub(super) async fn continue_until(&self, time: Instant) {
        let deadline = time.saturating_duration_since(Instant::now()) + Duration::from_secs(60);
        for flow in &self.flows {
            let check = async || flow.caller.outcomes().iter().any(|outcome| outcome.started > time);
            wait(&format!("{} goes on", flow.name)).deadline(deadline).until(check).await;
        }
    }

    /// Waits for the calls in progress, and returns the results of all steady calls. Their times count from `origin`.
    pub(super) async fn stop(self, origin: Instant) -> Results {
        let flows = join_all(self.flows.into_iter().map(async |flow| (flow.name, flow.calls.stop().await))).await;
        Results { origin, flows }
    }
}

/// The callers' results. `Display` prints the number, time and kind of the failures.
pub(super) struct Results {
    origin: Instant,
    flows: Vec<(&'static str, Vec<ObservedCall>)>,
}

impl Results {
    /// Returns when the last failed call began, counted from the origin. An earlier call counts as zero.
    pub(super) fn last_failure(&self) -> Option<Duration> {
        let failed = self.flows.iter().flat_map(|(_, all)| all).filter(|outcome| !outcome.is_ok());
        failed.map(|outcome| outcome.started - self.origin).max()
    }
}

impl Display for Results {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, all) in &self.flows {
            let mut failures = BTreeMap::<String, Vec<Duration>>::new();
            for outcome in all.iter().filter(|outcome| !outcome.is_ok()) {
                let kind = format!("status {:?}, gRPC {:?}, {:?}", outcome.status, outcome.grpc_status, outcome.failure);
                failures.entry(kind).or_default().push(outcome.started - self.origin);
            }
            let failed: usize = failures.values().map(Vec::len).sum();
            let slowest = all.iter().map(|outcome| outcome.duration).max().unwrap_or_default();
            writeln!(
                formatter,
                "{name}: {failed} of {} failed; the slowest took {slowest:.1?}",
                all.len()
            )?;
            for (kind, times) in failures {
                let (first, last) = (times[0], times[times.len() - 1]);
                writeln!(formatter, "  {} began from {first:.1?} to {last:.1?}: {kind}", times.len())?;
            }
        }
        Ok(())
    }
}
