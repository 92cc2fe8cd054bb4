//! Connects to one member: finds its address, opens a TCP connection and does the TLS handshake. Connecting fails if a different node
//! responds at the address. Each step has a deadline. If connecting fails because of a configuration mistake, that error is stored until a
//! connection succeeds.
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use ursa_runtime::lease;
use ursa_runtime::progress::{MeteredStream, TransferProgress};
use ursa_runtime::throttle::LogThrottle;

use super::PeerCallRejection;
use super::tls::{Identity, refusal_of};

/// Timeout for the TCP connection and the TLS handshake. TCP repeats a lost SYN after 1 s. After this timeout the member counts as
/// unreachable, and the connection is retried.
const CONNECT: Duration = Duration::from_secs(2);
/// The server name (SNI) that is sent in the TLS handshake. It is a placeholder: the peer is verified only by the URI in its certificate.
const SERVER_NAME: &str = "ursa-node";

/// Connection state of a member.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    pub(super) problem: Option<PeerCallRejection>,
    /// Whether a problem was logged since the member's last response.
    told: bool,
    pub(super) unreachable: Option<String>,
    pub(super) answered: Option<Instant>,
}

/// Connects to members.
#[derive(Debug)]
pub(super) struct Dialer {
    pub(super) identity: Arc<Identity>,
    addresses: RwLock<BTreeMap<u64, String>>,
    /// Member addresses from the `dial` setting of the configuration. They take precedence over addresses from any other source.
    detours: BTreeMap<u64, String>,
    states: Mutex<BTreeMap<u64, State>>,
    /// Rate limiter for repeated log messages about a member. The flag `State::told` alone cannot prevent them: each response resets the
    /// flag, and a member may reject some calls while it responds to others.
    said: LogThrottle,
}

impl Dialer {
    pub(super) fn new(identity: Arc<Identity>, mut addresses: BTreeMap<u64, String>, detours: BTreeMap<u64, String>) -> Self {
        addresses.extend(detours.clone());
        Self {
            identity,
            addresses: RwLock::new(addresses),
            detours,
            states: Mutex::default(),
            said: LogThrottle::default(),
        }
    }

    /// Stores `address` for member `node`, unless an address is already known for that member.
    pub(super) fn learn(&self, node: u64, address: &str) {
        if !address.is_empty() && !self.addresses.read().contains_key(&node) {
            self.addresses.write().insert(node, address.to_owned());
        }
    }

    /// Changes the address of a member. Existing connections are used until they break.
    pub(super) fn moved(&self, node: u64, address: &str) {
        let known = self.addresses.read().get(&node).is_some_and(|known| known == address);
        if !known && !self.detours.contains_key(&node) {
            tracing::info!(peer = node, address, "a member's address has changed");
            self.addresses.write().insert(node, address.to_owned());
        }
    }

    /// Removes a member that has left.
    pub(super) fn forget(&self, node: u64) {
        self.addresses.write().remove(&node);
        self.states.lock().remove(&node);
    }

    pub(super) fn addresses(&self) -> BTreeMap<u64, String> {
        self.addresses.read().clone()
    }

    pub(super) fn states(&self) -> BTreeMap<u64, State> {
        self.states.lock().clone()
    }

    pub(super) fn answered(&self, node: u64) {
        let mut states = self.states.lock();
        let state = states.entry(node).or_default();
        if state.problem.take().is_some() && std::mem::take(&mut state.told) {
            tracing::info!(peer = node, "the member responds normally");
        }
        state.unreachable = None;
        state.answered = Some(Instant::now());
    }

    /// Stores `refusal` as the reason why this node cannot communicate with member `node`. A refusal that is not transient is logged if it
    /// differs from the stored one. The same message is logged at most once a minute.
    pub(super) fn refused(&self, node: u64, refusal: &PeerCallRejection) {
        let mut states = self.states.lock();
        let state = states.entry(node).or_default();
        if refusal.is_transient() {
            state.unreachable = Some(refusal.to_string());
        } else if state.problem.as_ref() != Some(refusal) {
            let may_tell = || self.said.pass(&format!("{node}: {refusal}")).is_some();
            match (&state.problem, refusal) {
                // `NotMember` is normal while some members know about a new node and others do not yet. So do not log it if a similar
                // refusal is already stored.
                (Some(PeerCallRejection::NotMember { .. } | PeerCallRejection::HasLeft { .. }), PeerCallRejection::NotMember { .. }) => {}
                _ if !may_tell() => {}
                (_, PeerCallRejection::NotMember { .. }) => {
                    state.told = true;
                    tracing::warn!(peer = node, %refusal, "cannot communicate with a member");
                }
                _ => {
                    state.told = true;
                    tracing::error!(peer = node, %refusal, "cannot communicate with a member");
                }
            }
            state.problem = Some(refusal.clone());
        }
    }

    fn lost(&self, node: u64, address: &str, error: &io::Error) {
        if let Some(refusal) = refusal_of(error) {
            return self.refused(node, &refusal);
        }
        let mut states = self.states.lock();
        let state = states.entry(node).or_default();
        if state.unreachable.is_none() {
            tracing::info!(peer = node, address, %error, "a member cannot be reached");
        }
        state.unreachable = Some(error.to_string());
    }

    /// Connects to the member.
    ///
    /// # Errors
    /// The member is unreachable, or another node responded at its address.
    pub(super) async fn connect(self: Arc<Self>, node: u64, progress: TransferProgress) -> io::Result<TokioIo<TlsStream<MeteredStream>>> {
        let address = self.addresses.read().get(&node).cloned();
        let Some(address) = address else {
            return Err(io::Error::new(
                io::ErrorKind::AddrNotAvailable,
                format!("no address of node {node} is known"),
            ));
        };
        let connected = match lease::within(CONNECT, self.open(node, &address, progress)).await {
            Ok(connected) => connected,
            Err(expired) => Err(io::Error::new(io::ErrorKind::TimedOut, expired)),
        };
        if let Err(error) = &connected {
            self.lost(node, &address, error);
        }
        connected.map(TokioIo::new)
    }

    async fn open(&self, node: u64, address: &str, progress: TransferProgress) -> io::Result<TlsStream<MeteredStream>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = MeteredStream::new(stream, progress);
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        TlsConnector::from(self.identity.client_config(node)).connect(name, stream).await
    }
}
