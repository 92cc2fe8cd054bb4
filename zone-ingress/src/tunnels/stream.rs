//! Copies bytes between a socket and one stream of a tunnel. A half-close passes in both directions, and an error resets both.
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes, BytesMut};
use futures::FutureExt;
use h2::{Reason, RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::backlog::{FULL_WINDOW, Reminder};
use super::control::LastHeard;
use super::metrics::Counted;
use super::resets::{self, Socket};
use super::{Context, Error, Refusal};

/// Maximum number of concurrent calls in one tunnel. Each call uses one HTTP/2 stream.
pub(super) const MAX_STREAMS: u32 = 4096;
/// Bytes that are read from a socket at once: one HTTP/2 frame.
const CHUNK: usize = 16 * 1024;
/// A stream with more unread bytes than this gets a smaller flow-control window. That limits latency: one stream may carry many application
/// requests, and all of them wait behind the unread bytes.
const STANDING_QUEUE: usize = 256 * 1024;

/// Copies until both directions have ended. Sending begins before `receiver` is ready, which saves a round trip.
pub(super) async fn splice(
    context: &Context,
    heard: &LastHeard,
    mut socket: impl Socket,
    sender: SendStream<Bytes>,
    receiver: impl Future<Output = Result<RecvStream, h2::Error>>,
) -> Result<(), Error> {
    let _counted = Counted::new(&context.metrics.streams);
    resets::arm(&socket)?;
    // Linux reports a reset once. If a write gets that report, the next read sees an orderly end.
    let ((reader, writer), was_reset) = (tokio::io::split(&mut socket), AtomicBool::new(false));
    let receiving = async { receive(context, heard, receiver.await?, writer, &was_reset).await };
    tokio::try_join!(send(reader, sender, &was_reset).map(ignore_early_end), receiving)?;
    Ok(resets::disarm(&socket)?)
}

/// Treats a reset with NO_ERROR as a normal end. The other end has then sent all its bytes, and wants no more (RFC 9113, section 8.1).
fn ignore_early_end(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::Http2(error)) if error.reason() == Some(Reason::NO_ERROR) => Ok(()),
        other => other,
    }
}

async fn send(mut socket: impl AsyncRead + Unpin, mut stream: SendStream<Bytes>, was_reset: &AtomicBool) -> Result<(), Error> {
    let mut buffer = BytesMut::new();
    loop {
        if buffer.capacity() < CHUNK / 4 {
            buffer = BytesMut::with_capacity(CHUNK);
        }
        let read = tokio::select! {
            biased;
            reason = poll_fn(|cx| stream.poll_reset(cx)) => return Err(h2::Error::from(reason?).into()),
            read = socket.read_buf(&mut buffer) => read?,
        };
        if read == 0 && was_reset.load(Ordering::Relaxed) {
            return Err(io::Error::from(ErrorKind::ConnectionReset).into());
        } else if read == 0 {
            return Ok(stream.send_data(Bytes::new(), true)?);
        }
        let mut chunk = buffer.split().freeze();
        // Without reserved capacity, h2 would buffer without a limit.
        stream.reserve_capacity(chunk.len());
        while !chunk.is_empty() {
            while stream.capacity() == 0 {
                if poll_fn(|cx| stream.poll_capacity(cx)).await.transpose()?.is_none() {
                    return Err(h2::Error::from(poll_fn(|cx| stream.poll_reset(cx)).await?).into());
                }
            }
            stream.send_data(chunk.split_to(stream.capacity().min(chunk.len())), false)?;
        }
    }
}

async fn receive(
    context: &Context,
    heard: &LastHeard,
    mut stream: RecvStream,
    mut socket: impl AsyncWrite + Unpin,
    was_reset: &AtomicBool,
) -> Result<(), Error> {
    let (mut queue, mut unread) = (Queue::default(), context.backlog.share());
    // `withheld` counts the flow-control capacity that this end keeps back from the sender. That slows the sender down when the socket's
    // reader is slower than the tunnel.
    let (mut withheld, mut window) = (0, context.backlog.window());
    let mut reminder = if window.now() < FULL_WINDOW {
        Reminder::start()
    } else {
        Reminder::default()
    };
    let mut is_open = true;
    while is_open || !queue.is_empty() {
        let credit = tokio::select! {
            biased;
            written = socket.write(queue.front()), if !queue.is_empty() => {
                // The socket's peer has stopped reading. Return `Ok`, because the bytes that it sent in the other direction must still be
                // delivered. EPIPE means that it has ended them in order.
                let note = |error: &io::Error| was_reset.store(error.kind() != ErrorKind::BrokenPipe, Ordering::Relaxed);
                let Ok(written) = written.inspect_err(note) else { return Ok(()) };
                queue.advance(written);
                unread.remove(written);
                let may_withhold = window.now() == FULL_WINDOW && withheld + written + 2 * STANDING_QUEUE <= FULL_WINDOW as usize;
                if unread.bytes() > STANDING_QUEUE && may_withhold {
                    withheld += written;
                    continue;
                }
                let returned = if queue.is_empty() { withheld.min(written) } else { 0 };
                withheld -= returned;
                written + returned
            }
            data = stream.data(), if is_open => {
                heard.renew();
                match data {
                    Some(Ok(data)) if !unread.add(data.len()) => return Err(Error::Refused(Refusal::TooMuchMemory)),
                    Some(Ok(data)) => queue.push(&data),
                    Some(Err(error)) => is_open = ignore_early_end(Err(error.into())).map(|()| false)?,
                    None => is_open = false,
                }
                continue;
            }
            // Return all withheld capacity when the window changes. A smaller window could be less than the withheld amount, and the stream
            // would stall.
            _ = window.changed() => {
                reminder = Reminder::start();
                std::mem::take(&mut withheld)
            }
            () = reminder.due() => 0,
        };
        stream.flow_control().release_capacity(credit)?;
    }
    // Ignore an error, which only means that the socket's peer has already closed.
    let _ = socket.shutdown().await;
    Ok(())
}

/// A queue of bytes that were received from a tunnel stream and not yet written to the socket. The bytes are copied into the queue, because
/// a reference to a small frame would keep the whole read buffer of `h2` in memory.
#[derive(Default)]
struct Queue(VecDeque<BytesMut>);

impl Queue {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn front(&self) -> &[u8] {
        self.0.front().map_or(&[], |block| block)
    }

    fn push(&mut self, bytes: &[u8]) {
        match self.0.back_mut() {
            _ if bytes.is_empty() => {}
            Some(last) if last.len() + bytes.len() <= CHUNK => last.extend_from_slice(bytes),
            _ => self.0.push_back(bytes.into()),
        }
    }

    /// Removes the first `bytes` bytes from the queue. `bytes` must not exceed the length of [`Self::front`].
    fn advance(&mut self, bytes: usize) {
        self.0.front_mut().into_iter().for_each(|block| block.advance(bytes));
        self.0.pop_front_if(|block| block.is_empty());
    }
}
