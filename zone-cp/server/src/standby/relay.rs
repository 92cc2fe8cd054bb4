//! Forwards a standby node's TCP connections to the active node, so that proxies and users may use any node's address. The bytes pass
//! unchanged, so a client sees the active node's certificate. The installer makes each node's certificate valid for the addresses of the
//! nodes that were installed before it, too.
use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Result;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
};
use tracing::{debug, info, warn};
use ursa_runtime::{
    CancellationToken,
    lease::within,
    serve,
    tasks::{TaskExitPolicy, TaskGroup},
};
use ursa_store::Store;

/// Maximum number of connections on one port, the same as on the active node. Each connection uses
/// two file descriptors.
const MAX_CONNECTIONS: usize = 131_072;
const CONNECT: Duration = Duration::from_secs(5);
/// Timeout for closing all connections.
const END: Duration = Duration::from_secs(2);

/// Forwards a standby node's connections on the given ports to the active node, until it is dropped.
pub(crate) struct Relay(TaskGroup);

impl Relay {
    /// Starts listening on `addresses`. Connections are forwarded to the same port of the active node.
    ///
    /// # Errors
    /// Fails if a port is in use.
    pub(crate) async fn start(addresses: &[SocketAddr], store: &Store, owner: &TaskGroup) -> Result<Self> {
        let tasks = owner.child();
        for address in addresses {
            let listener = serve::bind(*address)
                .await
                .map_err(|error| anyhow::anyhow!("cannot listen on {address}: {error}"))?;
            let (port, store, connections) = (address.port(), store.clone(), tasks.clone());
            tasks.spawn("relay", TaskExitPolicy::Ignore, move |cancel| {
                listen(listener, port, store, connections, cancel)
            });
        }
        info!(?addresses, "forwarding connections to the active node");
        Ok(Self(tasks))
    }

    /// Ends all connections, and frees the ports.
    pub(crate) async fn end(self) {
        self.0.shutdown(END).await;
    }
}

async fn listen(listener: TcpListener, port: u16, store: Store, tasks: TaskGroup, cancel: CancellationToken) {
    let free = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let leader = store.leader();
    while let Some((client, from)) = serve::accept(&listener, &cancel).await {
        let Ok(slot) = free.clone().try_acquire_owned() else {
            warn!(port, most = MAX_CONNECTIONS, "too many connections: a new one is closed");
            continue;
        };
        let known = *leader.borrow();
        // Without an active node the connection is closed, and the client tries again.
        let Some(host) = known.and_then(|active| super::host_of(&store, active)) else {
            continue;
        };
        let leader = leader.clone();
        tasks.spawn("relayed", TaskExitPolicy::Contain, move |cancel| async move {
            let _slot = slot;
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = replaced(leader, known) => {}
                () = pass(client, from, &host, port) => {}
            }
        });
    }
}

/// Waits until the active node is no longer `known`.
async fn replaced(mut leader: watch::Receiver<Option<u64>>, known: Option<u64>) {
    let _ = leader.wait_for(|now| *now != known).await;
}

async fn pass(mut client: TcpStream, from: SocketAddr, host: &str, port: u16) {
    let mut active = match within(CONNECT, TcpStream::connect((host, port))).await {
        Ok(Ok(active)) => active,
        failed => {
            let why = failed.map_or_else(
                |late| late.to_string(),
                |failed| failed.map_or_else(|e| e.to_string(), |_| String::new()),
            );
            return debug!(host, port, why, "the active node cannot be reached");
        }
    };
    // Just after an election, two nodes may each consider the other active, and would forward a connection in a loop.
    if active.peer_addr().is_ok_and(|active| active.ip() == from.ip()) {
        return debug!(%from, "a connection from the active node is not forwarded back to it");
    }
    for stream in [&client, &active] {
        let _ = stream.set_nodelay(true);
    }
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut active).await {
        debug!(%error, host, port, "a connection has ended");
    }
}
