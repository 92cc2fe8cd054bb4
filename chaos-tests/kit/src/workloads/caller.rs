//! A caller: single calls, steady calls in the background, and the record of their results.
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, MissedTickBehavior, interval, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::connection::Connection;
use super::{CallFailure, CallSpec, ObservedCall, WorkloadProtocol};

/// Calls one address in one protocol, and records the result of each call. Clones share the record and the connections.
#[derive(Clone)]
pub struct WorkloadClient {
    protocol: WorkloadProtocol,
    address: SocketAddr,
    /// The addresses that new connections go to in turn, in place of `address`.
    instances: Arc<Mutex<Vec<SocketAddr>>>,
    runtime: Handle,
    /// The connections that later calls may use. `None` if each call opens its own.
    pool: Option<Arc<Mutex<Vec<Connection>>>>,
    /// The results of the calls so far, or `None` if recording is off.
    outcomes: Option<Arc<Mutex<Vec<ObservedCall>>>>,
    connections: Arc<AtomicUsize>,
}

impl WorkloadClient {
    /// Creates a caller that opens a new connection for each call. Its calls run on the runtime that awaits this function.
    pub async fn start(protocol: WorkloadProtocol, address: SocketAddr) -> Self {
        Self {
            protocol,
            address,
            instances: Arc::default(),
            runtime: Handle::current(),
            pool: None,
            outcomes: Some(Arc::default()),
            connections: Arc::default(),
        }
    }

    /// Makes the caller keep its connections for later calls. In HTTP/2 and gRPC, concurrent calls share one connection, and a timeout cancels
    /// only its stream. In HTTP/1.1 and TCP, a failure closes the connection.
    pub fn reuse_connections(self) -> Self {
        let pool = Some(Arc::default());
        Self { pool, ..self }
    }

    /// Makes the caller and its clones connect to these addresses in round robin, as a client without a mesh does.
    pub fn balance_over(&self, instances: Vec<SocketAddr>) {
        *self.instances.lock() = instances;
    }

    /// Stops the caller from recording the result of each call, so that its memory does not grow in a test that runs for days.
    pub fn without_record(self) -> Self {
        Self { outcomes: None, ..self }
    }

    /// Makes one call, and records and returns its result. Dropping the future cancels the call, which then has no record.
    pub async fn call(&self, call: CallSpec) -> ObservedCall {
        self.check(&call);
        let task = AbortOnDropHandle::new(self.runtime.spawn(self.clone().call_and_record(call)));
        task.await.expect("the call's task ends without a panic")
    }

    /// Starts a call now and then once per `period`, even while earlier calls are still waiting. If the machine stalls, the
    /// missed calls are skipped.
    pub fn call_steadily(&self, call: CallSpec, period: Duration) -> PeriodicCallsHandle {
        self.check(&call);
        assert!(!period.is_zero(), "steady calls need a period");
        let (stop, mut stopped) = oneshot::channel::<()>();
        let caller = self.clone();
        let task = self.runtime.spawn(async move {
            let (mut ticks, mut calls, mut outcomes) = (interval(period), JoinSet::new(), Vec::new());
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            loop {
                tokio::select! {
                    biased;
                    _ = &mut stopped => break,
                    Some(outcome) = calls.join_next() => outcomes.push(outcome.expect("the call's task ends without a panic")),
                    _ = ticks.tick() => drop(calls.spawn(caller.clone().call_and_record(call.clone()))),
                }
            }
            outcomes.extend(calls.join_all().await);
            outcomes.sort_by_key(|outcome| outcome.started);
            outcomes
        });
        let task = AbortOnDropHandle::new(task);
        PeriodicCallsHandle { stop, task }
    }

    /// Returns the results of all calls that have ended, in the order in which they ended.
    pub fn outcomes(&self) -> Vec<ObservedCall> {
        self.outcomes.as_ref().map(|all| all.lock().clone()).unwrap_or_default()
    }

    /// Returns how many connections the caller has tried to open.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    fn check(&self, call: &CallSpec) {
        let needs_http = call.path.is_some() || !call.headers.is_empty();
        assert!(!(needs_http && self.protocol.is_tcp()), "a TCP call has no path and no headers");
    }

    async fn call_and_record(self, call: CallSpec) -> ObservedCall {
        let mut outcome = ObservedCall {
            instance: None,
            path: None,
            status: None,
            grpc_status: None,
            failure: None,
            bytes: 0,
            started: Instant::now(),
            duration: Duration::ZERO,
        };
        let result = timeout(call.deadline, Box::pin(self.exchange(&call, &mut outcome))).await;
        outcome.failure = result.unwrap_or(Err(CallFailure::Timeout)).err();
        outcome.duration = outcome.started.elapsed();
        self.outcomes.iter().for_each(|all| all.lock().push(outcome.clone()));
        outcome
    }

    async fn exchange(&self, call: &CallSpec, outcome: &mut ObservedCall) -> Result<(), CallFailure> {
        let mut connection = self.connection().await?;
        let mut result = connection.call(self.protocol, self.address, call, outcome).await;
        // Clients of HTTP/2 and gRPC repeat such a request by themselves: RFC 9113, section 8.7.
        if result == Err(CallFailure::Unprocessed) && self.pool.is_some() {
            connection = self.new_connection().await?;
            result = connection.call(self.protocol, self.address, call, outcome).await;
        }
        result.map_err(|failure| {
            if failure == CallFailure::Unprocessed {
                CallFailure::Closed
            } else {
                failure
            }
        })?;
        if let (Some(pool), None) = (&self.pool, connection.share()) {
            pool.lock().push(connection);
        }
        Ok(())
    }

    /// Returns a connection of the pool, or a new one. An HTTP/2 connection stays in the pool during its calls.
    async fn connection(&self) -> Result<Connection, CallFailure> {
        while let Some(mut connection) = self.take_from_pool() {
            if connection.ready().await {
                return Ok(connection);
            }
        }
        self.new_connection().await
    }

    async fn new_connection(&self) -> Result<Connection, CallFailure> {
        let (turn, instances) = (self.connections.fetch_add(1, Ordering::Relaxed), self.instances.lock().clone());
        let address = turn.checked_rem(instances.len()).map_or(self.address, |index| instances[index]);
        let connection = Connection::open(self.protocol, address).await?;
        if let (Some(pool), Some(shared)) = (&self.pool, connection.share()) {
            *pool.lock() = vec![shared];
        }
        Ok(connection)
    }

    fn take_from_pool(&self) -> Option<Connection> {
        let mut pool = self.pool.as_ref()?.lock();
        pool.retain(Connection::is_open);
        let shared = pool.last()?.share();
        shared.or_else(|| pool.pop())
    }
}

/// A handle to periodic calls that run in the background. Dropping it cancels the calls in progress, whereas [`PeriodicCallsHandle::stop`] waits
/// for them to finish.
#[must_use = "the calls end when this handle is dropped"]
pub struct PeriodicCallsHandle {
    stop: oneshot::Sender<()>,
    task: AbortOnDropHandle<Vec<ObservedCall>>,
}

impl PeriodicCallsHandle {
    /// Starts no more calls, waits for those in progress, and returns all results in the order in which the calls began.
    pub async fn stop(self) -> Vec<ObservedCall> {
        drop(self.stop);
        self.task.await.expect("the task of the steady calls ends without a panic")
    }
}
