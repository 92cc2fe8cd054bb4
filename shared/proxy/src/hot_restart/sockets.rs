//! The listening sockets of this program. A successor inherits them, so no probe and no DNS query finds a closed port.
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::{TcpListener, UdpSocket, UnixListener};
use ursa_runtime::CancellationToken;

/// Descriptors by name. The names are a part of the handover between two releases.
pub(super) type Named = BTreeMap<String, OwnedFd>;

/// Opens sockets, or takes them from the predecessor. The default only opens them. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct InheritableSockets(Option<Arc<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    /// The predecessor's descriptors that this process has not asked for yet.
    inherited: Mutex<Named>,
    /// Copies of the descriptors in use.
    used: Mutex<Named>,
    /// Cancelled when this process begins to serve.
    begun: CancellationToken,
}

impl InheritableSockets {
    pub(super) fn inheriting(inherited: Named) -> Self {
        Self(Some(Arc::new(Shared {
            inherited: inherited.into(),
            ..Shared::default()
        })))
    }

    /// Returns the inherited descriptor of this name, or else the result of `open`.
    pub(crate) fn take_or<S, E>(&self, name: String, open: impl FnOnce() -> Result<S, E>) -> Result<S, E>
    where
        S: AsFd + From<OwnedFd>,
    {
        let Some(shared) = &self.0 else { return open() };
        let inherited = shared.inherited.lock().remove(&name);
        let socket = inherited.map_or_else(open, |descriptor| Ok(descriptor.into()))?;
        match socket.as_fd().try_clone_to_owned() {
            Ok(copy) => drop(shared.used.lock().insert(name, copy)),
            Err(error) => tracing::warn!(name, %error, "a hot restart will fail, because this descriptor cannot be copied"),
        }
        Ok(socket)
    }

    /// Listens at a TCP address.
    ///
    /// # Errors
    /// The address is taken, or may not be used.
    pub fn tcp(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let socket = self.take_or(format!("tcp {address}"), || std::net::TcpListener::bind(address))?;
        socket.set_nonblocking(true)?;
        TcpListener::from_std(socket)
    }

    /// Binds a UDP address.
    ///
    /// # Errors
    /// The address is taken, or may not be used.
    pub fn udp(&self, address: SocketAddr) -> io::Result<UdpSocket> {
        let socket = self.take_or(format!("udp {address}"), || std::net::UdpSocket::bind(address))?;
        socket.set_nonblocking(true)?;
        UdpSocket::from_std(socket)
    }

    /// Listens at a path, after removing a stale socket.
    pub(crate) fn unix(&self, path: &Path) -> io::Result<UnixListener> {
        let socket = self.take_or(format!("unix {}", path.display()), || {
            if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
                std::fs::remove_file(path)?;
            }
            std::os::unix::net::UnixListener::bind(path)
        })?;
        socket.set_nonblocking(true)?;
        UnixListener::from_std(socket)
    }

    /// Runs `serve` once this process may use its sockets. A successor leaves them to its predecessor until its own Envoy is ready.
    pub fn in_turn<F: Future<Output = ()>>(&self, cancel: CancellationToken, serve: F) -> impl Future<Output = ()> + use<F> {
        let begun = self.0.as_ref().map(|shared| shared.begun.clone());
        async move {
            if let Some(begun) = begun
                && cancel.run_until_cancelled(begun.cancelled()).await.is_none()
            {
                return;
            }
            serve.await;
        }
    }

    /// Lets this process use its sockets.
    pub(super) fn begin(&self) {
        self.0.iter().for_each(|shared| shared.begun.cancel());
    }

    /// Returns copies of the descriptors in use.
    pub(super) fn copies(&self) -> io::Result<Named> {
        let Some(shared) = &self.0 else { return Ok(Named::new()) };
        let used = shared.used.lock();
        used.iter().map(|(name, socket)| Ok((name.clone(), socket.try_clone()?))).collect()
    }

    /// Closes the inherited descriptors that this process does not use.
    pub(super) fn close_unused(&self) {
        self.0.iter().for_each(|shared| shared.inherited.lock().clear());
    }

    /// Closes the copies, so that a port is free once its successor closes it.
    pub(super) fn close_copies(&self) {
        self.0.iter().for_each(|shared| shared.used.lock().clear());
    }
}
