//! Real calls: the applications that answer them, single calls, connections that stay open, and the steady load.
use std::net::SocketAddr;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use ursa_harness::processes::wait::RateSchedule;
use ursa_test_kit::workloads::{self, Code, ServerFault, WorkloadClient, WorkloadProtocol, WorkloadServer};
use ursa_test_kit::{patience, redirected};

use super::topology::{FORBIDDEN_PATHS, ModelCall, ModelCallOutcome, ModelPort, ModelProxy, ModelRequest, ROAM, SERVERS, SLOW_PATH};

/// The port of the DNS resolver of the sidecar with the transparent proxy.
pub const DNS_PORT: u16 = 15_053;
/// The load makes 20 calls a second.
const LOAD_PERIOD: Duration = Duration::from_millis(50);
const SLOW_DELAY: Duration = Duration::from_secs(3);
const CALL_DEADLINE: Duration = Duration::from_secs(15);

/// Starts the applications of all instances. They keep running while their sidecars are stopped.
pub async fn start_applications() -> Vec<WorkloadServer> {
    let mut servers = Vec::new();
    for (proxy, port) in SERVERS.into_iter().flat_map(|proxy| ModelPort::ALL.map(|port| (proxy, port))) {
        let server = WorkloadServer::start(proxy.name, protocol(port), (proxy.address(), port.of_application()).into()).await;
        server.fail_below(SLOW_PATH, ServerFault::Delay(SLOW_DELAY));
        FORBIDDEN_PATHS
            .iter()
            .for_each(|path| server.fail_below(path, ServerFault::Status(403)));
        servers.push(server.without_record());
    }
    servers
}

fn protocol(port: ModelPort) -> WorkloadProtocol {
    match port {
        ModelPort::Http => WorkloadProtocol::Http1,
        ModelPort::Grpc => WorkloadProtocol::Grpc,
        ModelPort::Tcp => WorkloadProtocol::Tcp,
    }
}

/// The result of a real call.
#[derive(Clone, Debug)]
pub struct CallObservation {
    pub outcome: ModelCallOutcome,
    /// The outcome with the statuses and the error behind it.
    pub description: String,
}

/// Makes a call on a new connection.
pub async fn make(call: ModelCall) -> CallObservation {
    LongLivedConnection::to(call).await.call().await
}

/// Sends a request straight to the inbound of `server`, as a caller without a proxy does.
pub async fn make_in_plain_text(server: ModelProxy, request: ModelRequest) -> CallObservation {
    let address = SocketAddr::from((server.address(), request.port.number()));
    send(
        &WorkloadClient::start(protocol(request.port), address).await,
        &address.to_string(),
        request,
    )
    .await
}

/// A connection that stays open between calls. If the proxy has closed it, the next call opens another one.
pub struct LongLivedConnection {
    pub call: ModelCall,
    /// The client, or the DNS error if the name of the service does not resolve.
    caller: Result<WorkloadClient, &'static str>,
}

impl LongLivedConnection {
    /// Prepares a connection for `call`. The first call opens it.
    pub async fn to(call: ModelCall) -> Self {
        let (host, port) = call.authority();
        let address = match call.caller {
            ROAM => redirected::resolve(DNS_PORT, host).await,
            caller => Ok(caller.address()),
        };
        let caller = match address {
            Ok(address) => Ok(WorkloadClient::start(protocol(call.request.port), (address, port).into()).await),
            Err(error) => Err(error),
        };
        let caller = caller.map(WorkloadClient::reuse_connections);
        Self { call, caller }
    }

    pub async fn call(&self) -> CallObservation {
        let (host, port) = self.call.authority();
        match &self.caller {
            Ok(caller) => send(caller, &format!("{host}:{port}"), self.call.request).await,
            Err(error) => CallObservation {
                outcome: ModelCallOutcome::Down,
                description: format!("{host} does not resolve: {error}"),
            },
        }
    }

    /// Returns whether all calls so far have used the first connection.
    pub fn is_first(&self) -> bool {
        self.caller.as_ref().is_ok_and(|caller| caller.connections() == 1)
    }
}

async fn send(caller: &WorkloadClient, host: &str, request: ModelRequest) -> CallObservation {
    let mut call = workloads::CallSpec::default().deadline(patience::scaled(CALL_DEADLINE));
    if request.port != ModelPort::Tcp {
        call = call.method(request.method).path(request.path).header("host", host);
    }
    let result = caller.call(call).await;
    let outcome = match (result.status, result.grpc_status) {
        _ if result.is_ok() => ModelCallOutcome::Answer(result.instance.unwrap_or_default(), result.path.unwrap_or_default()),
        // Source of the gRPC statuses: <https://github.com/grpc/grpc/blob/master/doc/http-grpc-status-mapping.md>.
        (Some(403), _) | (_, Some(Code::PermissionDenied)) => ModelCallOutcome::Denied,
        (Some(418), _) | (_, Some(Code::Unknown)) => ModelCallOutcome::Fault,
        (Some(429), _) => ModelCallOutcome::Limited,
        (Some(504), _) => ModelCallOutcome::Timeout,
        _ => ModelCallOutcome::Down,
    };
    let description = match outcome {
        ModelCallOutcome::Down => {
            let (status, grpc, failure, time) = (result.status, result.grpc_status, result.failure, result.duration);
            format!("Down (status {status:?}, gRPC {grpc:?}, failure {failure:?}, after {time:.1?})")
        }
        _ => format!("{outcome:?}"),
    };
    CallObservation { outcome, description }
}

/// Steady calls in the background. Dropping the load cancels them.
pub struct BackgroundLoad {
    stop: oneshot::Sender<()>,
    task: JoinSet<Vec<(ModelCall, CallObservation)>>,
}

impl BackgroundLoad {
    /// Starts to make random ones of `calls`, each on a new connection.
    pub fn start(calls: Vec<ModelCall>, seed: u64) -> Self {
        let ((stop, mut stopped), mut task) = (oneshot::channel(), JoinSet::new());
        task.spawn(async move {
            let (mut rng, mut pace, mut running) = (StdRng::seed_from_u64(seed), RateSchedule::every(LOAD_PERIOD), JoinSet::new());
            while let Some(&call) = calls.choose(&mut rng) {
                tokio::select! {
                    biased;
                    _ = &mut stopped => break,
                    _ = pace.slot() => running.spawn(async move { (call, make(call).await) }),
                };
            }
            running.join_all().await
        });
        Self { stop, task }
    }

    /// Waits for the calls in progress, and returns the results of all calls.
    pub async fn stop(self) -> Vec<(ModelCall, CallObservation)> {
        drop(self.stop);
        self.task.join_all().await.concat()
    }
}
