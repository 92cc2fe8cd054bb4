//! A server: its listener, its connections, and the commands that a test gives it.
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::instance::{Ending, Instance};
use super::wire::TcpEnd;
use super::{CallSpec, ReceivedRequest, ServerFault, WorkloadClient, WorkloadProtocol, http_server, tcp_server};

/// One named instance of an application. Each answer carries its name. Dropping the server stops it.
///
/// Any HTTP client can call the server. The response body is empty unless the request asks for one, as a [`CallSpec`] does.
pub struct WorkloadServer {
    instance: Arc<Instance>,
    address: SocketAddr,
    runtime: Handle,
    running: Option<Running>,
}

struct Running {
    stop: oneshot::Sender<()>,
    task: AbortOnDropHandle<()>,
}

impl WorkloadServer {
    /// Starts a server on the current runtime. Port 0 chooses a free port.
    ///
    /// # Panics
    /// If the server cannot listen at `address`.
    pub async fn start(name: impl Into<String>, protocol: WorkloadProtocol, address: SocketAddr) -> Self {
        let instance = Instance {
            name: name.into(),
            protocol,
            fault: Mutex::default(),
            path_faults: Mutex::default(),
            dependency: Mutex::default(),
            delays: Mutex::default(),
            workers: Mutex::default(),
            is_draining: watch::Sender::default(),
            requests: Mutex::new(Some(Vec::new())),
        };
        let mut server = Self {
            instance: Arc::new(instance),
            address,
            runtime: Handle::current(),
            running: None,
        };
        server.start_again().await;
        server
    }

    /// Stops the server from recording each request, so that its memory does not grow in a test that runs for days.
    pub fn without_record(self) -> Self {
        *self.instance.requests.lock() = None;
        self
    }

    /// Returns the name that callers see in [`ObservedCall::instance`](super::ObservedCall::instance).
    pub fn name(&self) -> &str {
        &self.instance.name
    }

    /// Returns the address at which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Makes all requests that arrive from now on fail in this way, until [`WorkloadServer::recover`].
    ///
    /// # Panics
    /// If the fault's status is not valid in the server's protocol.
    pub fn fail(&self, fault: ServerFault) {
        let protocol = self.instance.protocol;
        let fits = match fault {
            ServerFault::Status(status) => {
                !protocol.is_tcp() && StatusCode::from_u16(status).is_ok_and(|status| !status.is_informational())
            }
            ServerFault::GrpcStatus(_) | ServerFault::GrpcStatusInTrailers(_) => protocol == WorkloadProtocol::Grpc,
            ServerFault::Delay(_) | ServerFault::Hang | ServerFault::Reset | ServerFault::Close | ServerFault::CutBody => true,
        };
        assert!(fits, "a server of {protocol:?} cannot fail with {fault:?}");
        *self.instance.fault.lock() = Some(fault);
    }

    /// Makes all HTTP and gRPC requests whose path begins with `prefix` fail in this way. [`WorkloadServer::recover`] does not end that.
    pub fn fail_below(&self, prefix: &str, fault: ServerFault) {
        self.instance.path_faults.lock().push((prefix.to_owned(), fault));
    }

    /// Makes the server answer new requests correctly again. Requests that hang keep hanging.
    pub fn recover(&self) {
        *self.instance.fault.lock() = None;
    }

    /// Makes the server call another service for each request. If that call fails, the server answers with 502 in HTTP and UNAVAILABLE in
    /// gRPC, and closes the connection in TCP.
    pub fn depend_on(&self, caller: &WorkloadClient, call: CallSpec) {
        *self.instance.dependency.lock() = Some((caller.clone(), call));
    }

    /// Gives the server this many workers. Each request waits for one, and occupies it for `work`, or for its [`ServerFault::Delay`]. As in a server
    /// with threads, a request keeps its place when its caller gives up.
    pub fn limit_workers(&self, workers: usize, work: Duration) {
        *self.instance.workers.lock() = Some((Arc::new(Semaphore::new(workers)), work));
    }

    /// Gives only the next `requests` a [`ServerFault::Delay`].
    pub fn delay_next(&self, requests: usize, delay: Duration) {
        *self.instance.delays.lock() = vec![delay; requests];
    }

    /// Stops the server as a deploy does: it closes the listener, and finishes its requests. A TCP caller must close its connection.
    pub async fn shut_down(&mut self) {
        self.instance.is_draining.send_replace(true);
        self.stop().await;
        self.instance.is_draining.send_replace(false);
    }

    /// Returns all requests so far, in the order of their arrival. A request counts as soon as its headers have arrived.
    pub fn requests(&self) -> Vec<ReceivedRequest> {
        self.instance.requests.lock().clone().unwrap_or_default()
    }

    /// Stops the server as if its process died: it closes the listener and all connections, also those with a call in progress.
    pub async fn stop(&mut self) {
        let Running { stop, task } = self.running.take().expect("only a running server can stop");
        drop(stop);
        task.await.expect("the server's task ends without a panic");
    }

    /// Starts a stopped server at the same address. It keeps its fault and its record of requests.
    pub async fn start_again(&mut self) {
        assert!(self.running.is_none(), "{} is running", self.name());
        // Bind on the server's runtime, because the socket is created in the network namespace of that runtime's thread.
        let listener = self.runtime.spawn(TcpListener::bind(self.address)).await;
        let listener = listener.expect("the server's runtime is running");
        let listener = listener.unwrap_or_else(|error| panic!("{} cannot listen at {}: {error}", self.name(), self.address));
        self.address = listener.local_addr().expect("a listener has an address");
        let (stop, stopped) = oneshot::channel();
        let task = AbortOnDropHandle::new(self.runtime.spawn(accept(self.instance.clone(), listener, stopped)));
        self.running = Some(Running { stop, task });
    }
}

async fn accept(instance: Arc<Instance>, listener: TcpListener, mut stopped: oneshot::Receiver<()>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => {
                let (stream, peer) = accepted.expect("the server accepts a connection");
                connections.spawn(serve(instance.clone(), stream, peer));
            }
        }
    }
    // Call `shutdown`, because it stops listening on all duplicates of the socket, and closing it would not. A duplicate exists if another
    // thread is spawning a child process: the child holds it until its `exec`.
    let _ = duplicate(&listener).and_then(|socket| socket.shutdown(Shutdown::Both));
    let is_draining = *instance.is_draining.borrow();
    while is_draining && connections.join_next().await.is_some() {}
    connections.shutdown().await;
}

async fn serve(instance: Arc<Instance>, stream: TcpStream, peer: SocketAddr) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Keep a copy of the socket to close or reset the connection later. Hyper takes the stream and cannot reset it.
    let socket = duplicate(&stream).expect("the server has a free file descriptor");
    let ending = if instance.protocol.is_tcp() {
        tcp_server::serve(&instance, TcpEnd::new(stream), peer).await?
    } else {
        http_server::serve(instance, stream, peer).await
    };
    let mut socket = TcpStream::from_std(socket)?;
    if ending == Ending::Reset {
        return socket.set_zero_linger();
    }
    // Read all remaining input, because closing a socket with unread bytes would reset the connection.
    socket.shutdown().await?;
    TcpEnd::new(socket).drain().await;
    Ok(())
}

fn duplicate(socket: &impl AsFd) -> io::Result<std::net::TcpStream> {
    Ok(socket.as_fd().try_clone_to_owned()?.into())
}
