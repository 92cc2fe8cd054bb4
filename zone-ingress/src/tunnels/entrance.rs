//! The loopback port at which Envoy passes calls to this program. A Unix socket would turn their resets into orderly ends.
//!
//! Every user of the machine can connect to that port, so each connection must begin with a secret. Envoy has the port and the secret in
//! its environment. So its configuration has neither, and stays valid through a restart.
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use ursa_model::relay::{CALLS_ADDRESS_VARIABLE, CALLS_OVER_TCP, CALLS_SECRET_VARIABLE};
use ursa_proxy::ProxySpec;

use super::QUEUE;

pub(crate) struct CallEntrance {
    listener: std::net::TcpListener,
    secret: String,
}

impl CallEntrance {
    /// Listens at a free port, and tells Envoy and its control plane so by `spec`.
    pub(crate) fn open(spec: &mut ProxySpec) -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        // Accepted sockets inherit these options.
        socket.set_recv_buffer_size(2 * QUEUE as usize)?;
        socket.set_tcp_notsent_lowat(QUEUE)?;
        socket.set_tcp_nodelay(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        // Linux lowers this to `net.core.somaxconn`.
        socket.listen(i32::MAX)?;
        let (listener, secret) = (std::net::TcpListener::from(socket), format!("{:032x}", rand::random::<u128>()));
        spec.abilities.push((CALLS_OVER_TCP, "1"));
        spec.envoy_environment.extend([
            (CALLS_ADDRESS_VARIABLE, listener.local_addr()?.to_string().into()),
            (CALLS_SECRET_VARIABLE, secret.clone().into()),
        ]);
        Ok(Self { listener, secret })
    }

    /// Returns the listener and the secret. Call it within the runtime.
    pub(super) fn into_parts(self) -> io::Result<(TcpListener, String)> {
        Ok((TcpListener::from_std(self.listener)?, self.secret))
    }
}
