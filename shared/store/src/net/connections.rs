//! The connections to the other members, one for each member and purpose, and how a dead one is detected.
//!
//! Connections that carry small messages detect a dead peer with HTTP/2 pings. Pings do not work on connections that carry log entries,
//! proposals or snapshots, because on a slow link a ping waits behind a large message. Such a connection is replaced when its calls time
//! out and no bytes are transferred.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;
use ursa_runtime::progress::TransferProgress;

use super::PeerConnectionClass;
use super::dial::Dialer;

/// Interval and timeout of pings on connections with small messages. The timeout covers two lost packets at a round trip of 300 ms.
const PINGS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(2));
/// Interval and timeout of pings on connections with large messages. These pings keep an idle connection open through a NAT.
const BULK_PINGS: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));
/// The HTTP/2 flow-control window of each stream and connection, in bytes. It is enough for 80 MB/s at a round trip of 50 ms.
const WINDOW: u32 = 4 << 20;
/// The lowest link speed that the timeouts allow for, in bytes per second (1 Mbit/s).
const SLOWEST_LINK: u64 = 125_000;

/// The time that `bytes` take on a slow link.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis((bytes as u64).saturating_mul(1000) / SLOWEST_LINK)
}

#[derive(Debug)]
struct Connection {
    /// The gRPC channel, created on first use. The simulation never creates one.
    channel: Option<Channel>,
    progress: TransferProgress,
    /// The start time of the first call that has timed out since the last response.
    unanswered_since: Option<Instant>,
}

/// The connections of one node.
#[derive(Debug)]
pub(crate) struct Connections {
    dial: Arc<Dialer>,
    open: Mutex<BTreeMap<(u64, PeerConnectionClass), Connection>>,
}

fn is_bulk(class: PeerConnectionClass) -> bool {
    !matches!(class, PeerConnectionClass::Control | PeerConnectionClass::OtherServices)
}

impl Connections {
    pub(super) fn new(dial: Arc<Dialer>) -> Self {
        let open = Mutex::default();
        Self { dial, open }
    }

    fn with<T>(&self, node: u64, class: PeerConnectionClass, work: impl FnOnce(&mut Connection) -> T) -> T {
        let mut open = self.open.lock();
        work(open.entry((node, class)).or_insert_with(|| Connection {
            channel: None,
            progress: TransferProgress::default(),
            unanswered_since: None,
        }))
    }

    /// The channel to a member. It connects when it is first used, and again after it broke.
    pub(super) fn channel(&self, node: u64, class: PeerConnectionClass) -> Channel {
        self.with(node, class, |connection| {
            let progress = &connection.progress;
            let channel = connection.channel.get_or_insert_with(|| self.open(node, class, progress.clone()));
            channel.clone()
        })
    }

    pub(super) fn progress(&self, node: u64, class: PeerConnectionClass) -> TransferProgress {
        self.with(node, class, |connection| connection.progress.clone())
    }

    pub(super) fn answered(&self, node: u64, class: PeerConnectionClass) {
        self.with(node, class, |connection| connection.unanswered_since = None);
    }

    /// Records that a call which started at `began` has timed out. If a connection for large messages has had no response and has
    /// transferred no bytes for the duration `patience`, the next call gets a new connection. This recovers faster than TCP, which
    /// retransmits at growing intervals.
    pub(super) fn timed_out(&self, node: u64, class: PeerConnectionClass, began: Instant, patience: Duration) {
        self.with(node, class, |connection| {
            let unanswered = connection.unanswered_since.get_or_insert(began).elapsed();
            if is_bulk(class) && unanswered.min(connection.progress.age()) >= patience {
                (connection.channel, connection.unanswered_since) = (None, None);
            }
        });
    }

    /// Drops the connections to a member that has left.
    pub(super) fn forget(&self, node: u64) {
        self.open.lock().retain(|(id, _), _| *id != node);
    }

    fn open(&self, node: u64, class: PeerConnectionClass, progress: TransferProgress) -> Channel {
        let dial = self.dial.clone();
        let (interval, timeout) = if is_bulk(class) { BULK_PINGS } else { PINGS };
        // The host name in this URI is a placeholder. The connector chooses the address and does TLS itself.
        Endpoint::from_static("http://ursa-node")
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .connect_with_connector_lazy(service_fn(move |_| dial.clone().connect(node, progress.clone())))
    }
}
