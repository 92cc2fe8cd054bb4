//! The state of one test server, for any protocol: its current fault, the requests that it has received, and the logic that chooses a
//! response.
use std::net::SocketAddr;
use std::sync::Arc;

use http::{HeaderMap, Method};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Duration, Instant, sleep};
use tonic::Code;

use super::{CallSpec, WorkloadClient, WorkloadProtocol};

/// A way in which a [`WorkloadServer`](super::WorkloadServer) fails. The server reads and records each request first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerFault {
    /// Answers with this HTTP status and no body.
    Status(u16),
    /// Answers with this gRPC status in the headers, and no message.
    GrpcStatus(Code),
    /// Sends all messages, then this gRPC status in the trailers.
    GrpcStatusInTrailers(Code),
    /// Answers correctly after this delay.
    Delay(Duration),
    /// Never answers. With [`WorkloadProtocol::TcpServerFirst`], new connections get no greeting.
    Hang,
    /// Resets the TCP connection without an answer. In HTTP/2 this ends all calls on the connection.
    Reset,
    /// Closes the TCP connection without an answer. In HTTP/2 this ends all calls on the connection.
    Close,
    /// Sends the headers and half of the body, then closes the TCP connection.
    CutBody,
}

/// A request, as a [`WorkloadServer`](super::WorkloadServer) received it.
#[derive(Clone, Debug)]
pub struct ReceivedRequest {
    /// The protocol in which the request arrived.
    pub protocol: WorkloadProtocol,
    /// The other end of the connection. Requests on one connection have the same peer.
    pub peer: SocketAddr,
    /// The HTTP method. `None` in TCP.
    pub method: Option<Method>,
    /// The path and query. `None` in TCP.
    pub path: Option<String>,
    /// The HTTP headers. Empty in TCP.
    pub headers: HeaderMap,
    /// Number of body bytes that have arrived so far. For gRPC, only the payload of complete messages counts.
    pub bytes: usize,
    /// The time at which the request began to arrive.
    pub received: Instant,
}

impl ReceivedRequest {
    pub(super) fn new(protocol: WorkloadProtocol, peer: SocketAddr) -> Self {
        Self {
            protocol,
            peer,
            method: None,
            path: None,
            headers: HeaderMap::new(),
            bytes: 0,
            received: Instant::now(),
        }
    }
}

/// The way in which a server ends a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Close,
    Reset,
}

/// The state that a [`WorkloadServer`](super::WorkloadServer) shares with its connections.
pub(super) struct Instance {
    pub(super) name: String,
    pub(super) protocol: WorkloadProtocol,
    pub(super) fault: Mutex<Option<ServerFault>>,
    /// The faults of single paths, each with its prefix. `fault` ranks above them.
    pub(super) path_faults: Mutex<Vec<(String, ServerFault)>>,
    pub(super) dependency: Mutex<Option<(WorkloadClient, CallSpec)>>,
    /// The free workers, and how long a request occupies one. `None` if there is no limit.
    pub(super) workers: Mutex<Option<(Arc<Semaphore>, Duration)>>,
    /// The delays of the next requests.
    pub(super) delays: Mutex<Vec<Duration>>,
    /// Whether the server is finishing its requests in order to stop.
    pub(super) is_draining: watch::Sender<bool>,
    /// The requests received so far, or `None` if recording is off.
    pub(super) requests: Mutex<Option<Vec<ReceivedRequest>>>,
}

impl Instance {
    /// Records a request. Returns a function that the caller calls as the request body arrives, to add the number of received bytes to the
    /// record.
    pub(super) fn record(&self, request: ReceivedRequest) -> impl Fn(usize) + Send + Sync + '_ {
        let mut requests = self.requests.lock();
        let index = requests.as_ref().map_or(0, Vec::len);
        requests.iter_mut().for_each(|requests| requests.push(request.clone()));
        move |bytes| self.requests.lock().iter_mut().for_each(|requests| requests[index].bytes += bytes)
    }

    pub(super) fn fault(&self) -> Option<ServerFault> {
        *self.fault.lock()
    }

    /// Returns the fault for an HTTP or gRPC request.
    pub(super) fn fault_at(&self, path: &str) -> Option<ServerFault> {
        let of_path = |(prefix, fault): &(String, ServerFault)| path.starts_with(prefix).then_some(*fault);
        self.fault().or_else(|| self.path_faults.lock().iter().find_map(of_path))
    }

    /// Simulates the processing of a request. Sleeps if `fault` is a delay, and calls the service that this server depends on, if any.
    /// Returns the fault that the response must show, if any. The returned fault is never a delay, because the delay has already been
    /// applied.
    pub(super) async fn work(&self, protocol: WorkloadProtocol, fault: Option<ServerFault>) -> Option<ServerFault> {
        let delay = match fault {
            Some(ServerFault::Delay(delay)) => Some(delay),
            Some(fault) => return Some(fault),
            None => self.delays.lock().pop(),
        };
        let (workers, dependency) = (self.workers.lock().clone(), self.dependency.lock().clone());
        let depend = async move {
            let Some((caller, call)) = dependency else { return true };
            caller.call(call).await.is_ok()
        };
        let is_done = if let Some((workers, usual)) = workers {
            let work = async move {
                let worker = workers.acquire().await;
                sleep(delay.unwrap_or(usual)).await;
                drop(worker);
                depend.await
            };
            // A task of its own goes on after the caller has left.
            Handle::current().spawn(work).await.unwrap_or(false)
        } else {
            futures::future::OptionFuture::from(delay.map(sleep)).await;
            depend.await
        };
        if is_done {
            return None;
        }
        Some(match protocol {
            WorkloadProtocol::Http1 | WorkloadProtocol::Http2 => ServerFault::Status(502),
            WorkloadProtocol::Grpc => ServerFault::GrpcStatus(Code::Unavailable),
            WorkloadProtocol::Tcp | WorkloadProtocol::TcpServerFirst => ServerFault::Close,
        })
    }
}
