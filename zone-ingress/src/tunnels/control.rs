//! The control stream, which is the first HTTP/2 stream of a tunnel. Both ends use it to send heartbeats and to announce their shutdown.
//! Each byte is one message, and unknown bytes are ignored.
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use h2::{RecvStream, SendStream};
use parking_lot::Mutex;
use tokio::time::Instant;
use ursa_runtime::CancellationToken;
use ursa_runtime::heartbeat::{self, Ticker};
use ursa_runtime::lease::Deadline;

use super::Error;

/// The path of the control stream's request.
pub(super) const PATH: &str = "/control";
const HEARTBEAT: Duration = Duration::from_secs(2);
/// A tunnel is considered dead if it has received no bytes for this long. The timeout is needed because a NAT device that drops a
/// connection notifies neither end.
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(6);

/// A message on the control stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Message {
    Heartbeat = b'.',
    /// The sender will close the tunnel soon. If the receiver is the zone that opened the tunnel, it opens a replacement. If the receiver
    /// is the relay, it prefers other tunnels for new calls.
    Stopping = b'S',
    /// The zone that opened this tunnel has opened another tunnel to replace it.
    Replaced = b'R',
}

/// The time at which a tunnel last received bytes on any of its streams. Any received bytes prove that the tunnel is alive. Heartbeats
/// alone are not enough, because on a slow link they are queued behind call data.
#[derive(Clone)]
pub(super) struct LastHeard(Arc<Mutex<Instant>>);

impl LastHeard {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(super) fn renew(&self) {
        *self.0.lock() = Instant::now();
    }

    fn deadline(&self) -> Deadline {
        Deadline::at(*self.0.lock() + MAX_SILENCE)
    }
}

/// One end of a control stream.
pub(super) struct Control {
    sender: SendStream<Bytes>,
    receiver: RecvStream,
    unread: Bytes,
    heard: LastHeard,
    ticker: Ticker,
}

impl Control {
    pub(super) fn new(sender: SendStream<Bytes>, receiver: RecvStream, heard: LastHeard) -> Self {
        heard.renew();
        Self {
            sender,
            receiver,
            unread: Bytes::new(),
            heard,
            ticker: heartbeat::every(HEARTBEAT, &CancellationToken::new()),
        }
    }

    pub(super) fn send(&mut self, message: Message) -> Result<(), Error> {
        Ok(self.sender.send_data(Bytes::from(vec![message as u8]), false)?)
    }

    /// Waits for the next message, and sends heartbeats meanwhile. Fails when the tunnel is dead. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Message, Error> {
        loop {
            while let Ok(byte) = self.unread.try_get_u8() {
                let mut known = [Message::Heartbeat, Message::Stopping, Message::Replaced].into_iter();
                if let Some(message) = known.find(|message| *message as u8 == byte) {
                    return Ok(message);
                }
            }
            let deadline = self.heard.deadline();
            tokio::select! {
                biased;
                data = self.receiver.data() => {
                    self.unread = data.ok_or(Error::Closed)??;
                    self.receiver.flow_control().release_capacity(self.unread.len())?;
                    self.heard.renew();
                }
                _ = self.ticker.tick() => {
                    // Releasing 0 bytes makes h2 check whether a WINDOW_UPDATE is due. One can be due without new data, if the window has
                    // shrunk.
                    self.receiver.flow_control().release_capacity(0)?;
                    self.send(Message::Heartbeat)?;
                }
                () = deadline.passed() => if self.heard.deadline().has_passed() {
                    return Err(Error::Timeout);
                },
            }
        }
    }
}
