//! A TCP load balancer in front of a zone's ingresses. The test chooses which ingress gets the new connections.
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use ursa_test_kit::links::NamespacedHost;

/// Forwards each new connection to one port of its own host. Dropping it closes all connections.
pub struct TcpLoadBalancer {
    target: Arc<AtomicU16>,
    _task: JoinSet<()>,
}

impl TcpLoadBalancer {
    /// Listens on `port` of `host`, and forwards connections to port `target` of the same host.
    ///
    /// # Errors
    /// If the port is taken.
    pub async fn start(host: &NamespacedHost, port: u16, target: u16) -> std::io::Result<Self> {
        let (address, target) = (host.socket(port), Arc::new(AtomicU16::new(target)));
        let start = async move {
            let mut task = JoinSet::new();
            task.spawn(forward(TcpListener::bind(address).await?, target.clone()));
            Ok(Self { target, _task: task })
        };
        host.run(start).await
    }

    /// Forwards new connections to port `target` from now on. Connections that are already open are not changed.
    pub fn send_to(&self, target: u16) {
        self.target.store(target, Ordering::Relaxed);
    }
}

async fn forward(listener: TcpListener, target: Arc<AtomicU16>) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let port = target.load(Ordering::Relaxed);
        connections.spawn(async move {
            let mut server = TcpStream::connect((client.local_addr()?.ip(), port)).await?;
            client.set_nodelay(true).and(server.set_nodelay(true))?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
        while connections.try_join_next().is_some() {}
    }
}
