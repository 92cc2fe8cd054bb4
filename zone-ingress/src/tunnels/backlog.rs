//! Limits the memory that all tunnels use. A stream's HTTP/2 flow-control window must be large enough for a fast link with high latency,
//! but a slow reader then leaves a full window of data in memory. So the windows of all streams shrink as unread bytes pile up. This works
//! because SETTINGS_INITIAL_WINDOW_SIZE also changes open streams (RFC 9113, section 6.9.2).
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use ursa_runtime::lease::{Deadline, passed};

const MIB: u32 = 1024 * 1024;
/// The HTTP/2 flow-control window of a stream when there is no memory pressure. It allows 800 Mbit/s at a round-trip time of 80 ms.
pub(super) const FULL_WINDOW: u32 = 8 * MIB;
/// The window of a stream under the greatest memory pressure.
const SMALLEST_WINDOW: u32 = 64 * 1024;
/// The HTTP/2 flow-control window of a tunnel's whole connection. It is large, so that stalled streams do not block the other streams.
pub(super) const TUNNEL_WINDOW: u32 = 1024 * MIB;
/// Limit for the total unread bytes of all tunnels. Above this limit, a stream is reset if its own unread bytes exceed `SMALLEST_WINDOW`.
const MAX_BYTES: i64 = 256 * MIB as i64;

/// Returns the flow-control window for each stream, given the total number of unread bytes.
fn window_at(unread: i64) -> u32 {
    match unread / i64::from(MIB) {
        ..64 => FULL_WINDOW,
        64..128 => MIB,
        _ => SMALLEST_WINDOW,
    }
}

/// Counts the bytes that have arrived from all tunnels and wait for a reader.
pub(super) struct Backlog {
    unread: Gauge,
    window: watch::Sender<u32>,
}

impl Backlog {
    pub(super) fn new(unread: Gauge) -> Self {
        Self {
            unread,
            window: watch::Sender::new(FULL_WINDOW),
        }
    }

    /// Returns a new counter for the unread bytes of one stream.
    pub(super) fn share(&self) -> Share<'_> {
        Share { all: self, bytes: 0 }
    }

    /// Returns a watcher that reports the HTTP/2 flow-control window size that streams should currently use.
    pub(super) fn window(&self) -> WindowWatch {
        WindowWatch {
            wanted: self.window.subscribe(),
            retry: None,
        }
    }

    fn change(&self, by: i64) {
        let before = self.unread.inc_by(by);
        if window_at(before) != window_at(before + by) {
            self.window.send_modify(|window| *window = window_at(self.unread.get()));
        }
    }
}

/// The unread bytes of one stream. Dropping it subtracts them from the [`Backlog`].
pub(super) struct Share<'a> {
    all: &'a Backlog,
    bytes: usize,
}

impl Share<'_> {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts bytes that have arrived. Returns `false` if the stream must be reset to save memory.
    pub(super) fn add(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        self.all.change(bytes.cast_signed() as i64);
        self.all.unread.get() <= MAX_BYTES || self.bytes <= SMALLEST_WINDOW as usize
    }

    /// Subtracts bytes that the reader has taken.
    pub(super) fn remove(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.all.change(-(bytes.cast_signed() as i64));
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.remove(self.bytes);
    }
}

/// Tells a tunnel when to change the HTTP/2 flow-control window size of its streams.
pub(super) struct WindowWatch {
    wanted: watch::Receiver<u32>,
    retry: Option<Deadline>,
}

impl WindowWatch {
    pub(super) fn now(&self) -> u32 {
        *self.wanted.borrow()
    }

    /// Waits until the tunnel must apply a flow-control window size to its streams, and returns that size. Cancel-safe.
    pub(super) async fn changed(&mut self) -> u32 {
        tokio::select! {
            _ = self.wanted.changed() => {}
            () = passed(self.retry.as_ref()) => {}
        }
        self.now()
    }

    /// Records the result of setting the window. h2 refuses new settings until the peer has acknowledged the last ones, so a failure is retried.
    pub(super) fn applied(&mut self, result: Result<(), h2::Error>) {
        self.retry = result.is_err().then(|| Deadline::after(Duration::from_millis(50)));
    }
}

/// A timer that makes a stream call `release_capacity` again after its flow-control window has changed. The `h2` crate sends a
/// WINDOW_UPDATE only when the released capacity reaches half of the window, and it checks this only inside `release_capacity`. A smaller
/// window takes effect only when the peer acknowledges the new setting. `h2` does not report that moment, so the stream repeats the call on
/// a timer.
#[derive(Default)]
pub(super) struct Reminder {
    next: Option<Deadline>,
    pause: Duration,
}

impl Reminder {
    const FIRST_PAUSE: Duration = Duration::from_millis(100);
    /// Upper limit for the pause between two repeated calls to `release_capacity`. If the peer has not acknowledged the new window size for
    /// this long, the tunnel is dead anyway.
    const LAST_PAUSE: Duration = Duration::from_secs(30);

    pub(super) fn start() -> Self {
        Self {
            next: Some(Deadline::after(Self::FIRST_PAUSE)),
            pause: Self::FIRST_PAUSE,
        }
    }

    /// Waits until the stream should call `release_capacity` again. Each pause is twice as long as the previous one. Cancel-safe.
    pub(super) async fn due(&mut self) {
        passed(self.next.as_ref()).await;
        self.pause *= 2;
        self.next = (self.pause <= Self::LAST_PAUSE).then(|| Deadline::after(self.pause));
    }
}
