//! Idle timeouts, which expire only when a connection transfers no data. A fixed timeout does not work on a slow link: a large message can
//! take any amount of time, and it also delays the small messages queued behind it.
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::lease::{self, DeadlineExpired};

/// Maximum number of unsent bytes in the kernel's socket buffer (`TCP_NOTSENT_LOWAT`). The limit is small, so that a successful write
/// proves that data is really being transmitted.
#[cfg(target_os = "linux")]
const UNSENT: u32 = 64 << 10;
/// Minimum size in bytes of a read or write that resets the idle timeout. Pings and requests without a payload are smaller, so they do not
/// reset it.
const BULK_BYTES: usize = 1024;

/// The last time at which a connection sent or received a part of a large message. Clones share it.
#[derive(Clone, Debug)]
pub struct TransferProgress(Arc<Mutex<Instant>>);

impl Default for TransferProgress {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl TransferProgress {
    /// Runs `call`, and gives up when no bytes have moved for `limit`.
    ///
    /// # Errors
    /// The connection stalled before the call ended.
    pub async fn unless_stalled<F: Future>(&self, limit: Duration, call: F) -> Result<F::Output, DeadlineExpired> {
        let (mut call, mut wait) = (pin!(call), limit);
        loop {
            if let Ok(answer) = lease::within(wait, call.as_mut()).await {
                return Ok(answer);
            }
            wait = limit.saturating_sub(self.age());
            if wait.is_zero() {
                return Err(DeadlineExpired(limit));
            }
        }
    }

    /// The time since bytes last moved.
    pub fn age(&self) -> Duration {
        self.0.lock().elapsed()
    }

    fn note(&self, bytes: usize) {
        if bytes >= BULK_BYTES {
            *self.0.lock() = Instant::now();
        }
    }
}

/// A TCP connection that records its [`TransferProgress`].
#[derive(Debug)]
pub struct MeteredStream {
    stream: TcpStream,
    progress: TransferProgress,
}

impl MeteredStream {
    /// Wraps a connection, and limits its queue of unsent bytes in the kernel.
    pub fn new(stream: TcpStream, progress: TransferProgress) -> Self {
        // Some sandboxes do not support `TCP_NOTSENT_LOWAT`. There, the connection looks idle while the kernel is still sending a large
        // buffered message.
        #[cfg(target_os = "linux")]
        if let Err(error) = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT) {
            tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
        }
        Self { stream, progress }
    }
}

impl AsyncRead for MeteredStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        read.map_ok(|()| self.progress.note(buf.filled().len() - before))
    }
}

impl AsyncWrite for MeteredStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        written.map(|written| written.inspect(|bytes| self.progress.note(*bytes)))
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        written.map(|written| written.inspect(|bytes| self.progress.note(*bytes)))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn large_writes_extend_the_stall_timeout_but_pings_do_not() {
        for (written, is_answered) in [(BULK_BYTES, true), (39, false)] {
            let progress = TransferProgress::default();
            let call = async {
                for _ in 0..100 {
                    tokio::time::sleep(SECOND).await;
                    progress.note(written);
                }
            };
            assert_eq!(progress.unless_stalled(2 * SECOND, call).await.is_ok(), is_answered);
        }
    }
}
