//! The transport socket of a connection to an HTTP/1 server without TLS. It corrects what Envoy's codec sees:
//!
//! - The codec cuts an upload when its response ends. So the last byte of an early success waits here until the upload is written. If the
//!   server takes no more, the response stays incomplete. Any other status passes at once.
//! - Envoy closes the connection at a failed write, without reading the response that the server has sent before. This socket reads on.
//! - The codec takes a reset for the end of a response that has no length. This socket notes the reset for [`crate::call`].
//!
//! Source: Envoy, `ClientConnectionImpl::onMessageCompleteBase` in `source/common/http/http1/codec_impl.cc`, and `CodecClient::onEvent` in
//! `source/common/http/codec_client.cc`.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, ErrorKind},
};

use crate::framing::Framing;

/// Bytes that are read at once during an upload.
const READ_BYTES: usize = 16 * 1024;

thread_local! {
    /// The connections of this thread that have such a socket, by Envoy's id.
    static SERVERS: RefCell<BTreeMap<u64, ServerState>> = const { RefCell::new(BTreeMap::new()) };
}

/// What the socket knows of its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerState {
    Sound,
    /// The server has reset the connection.
    Broken,
}

/// Returns the state of an upstream connection, or `None` if the socket does not follow it.
pub(crate) fn server_state(connection: u64) -> Option<ServerState> {
    SERVERS.with_borrow(|all| all.get(&connection).copied())
}

/// Whether this thread has such a socket. Without one no reset is noted, so a call need not ask Envoy how its response ends.
pub(crate) fn follows_a_server() -> bool {
    SERVERS.with_borrow(|all| !all.is_empty())
}

pub(crate) fn set_server_state(connection: u64, state: Option<ServerState>) {
    // A thread that is ending has no table any more.
    let _ = SERVERS.try_with(|all| match state {
        Some(state) => all.borrow_mut().insert(connection, state),
        None => all.borrow_mut().remove(&connection),
    });
}

/// The descriptor and the buffers of a connection, during a read or a write of Envoy.
pub trait EnvoySocket {
    /// Reads into Envoy's buffer.
    fn read_to_buffer(&self) -> io::Result<usize>;
    fn read(&self, bytes: &mut [u8]) -> io::Result<usize>;
    fn add_to_buffer(&self, bytes: &[u8]);
    fn is_buffer_full(&self) -> bool;
    /// Makes Envoy read again, although the kernel reports nothing new.
    fn read_again(&self);
    /// Writes from Envoy's buffer, and shows the written bytes to `written`. Returns 0 if the buffer is empty.
    fn write(&self, written: impl FnMut(&[u8])) -> io::Result<usize>;
    fn discard_unwritten(&self);
    fn end_writing(&self);
    fn take_error(&self) -> Option<io::Error>;
}

/// The state of a connection after a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadEnd {
    Open,
    /// The server has ended its data.
    Ended,
    Reset,
}

/// One connection to a server.
#[derive(Default)]
pub struct ServerSocket {
    id: Option<u64>,
    request: Framing,
    /// The response, as far as it came while its request was running.
    response: Option<Framing>,
    /// The last byte of an early success, and whatever followed it.
    held: Vec<u8>,
    /// Whether Envoy must read again when the upload is over.
    is_waiting: bool,
    write_error: Option<ErrorKind>,
}

impl ServerSocket {
    pub fn connected(&mut self, id: u64) {
        self.id = Some(id);
        self.publish(Some(ServerState::Sound));
    }

    /// Notes that the connection fails, so that its response does not look complete.
    pub fn fail(&self) -> ReadEnd {
        self.publish(Some(ServerState::Broken));
        ReadEnd::Reset
    }

    fn publish(&self, state: Option<ServerState>) {
        self.id.inspect(|id| set_server_state(*id, state));
    }

    fn is_uploading(&self) -> bool {
        self.request.is_running() && self.write_error.is_none()
    }

    /// Whether the server has answered the running request with something else than a success.
    fn has_refused(&self) -> bool {
        self.request.is_running() && self.response.as_ref().and_then(Framing::status) >= Some(300)
    }

    /// Writes what Envoy has, and returns the number of bytes.
    pub fn write(&mut self, envoy: &impl EnvoySocket, is_end: bool) -> usize {
        let (mut total, was_opaque) = (0, self.request.is_opaque());
        while self.write_error.is_none() {
            match envoy.write(|bytes| self.follow_request(bytes)) {
                Ok(0) if is_end => {
                    envoy.end_writing();
                    break;
                }
                Ok(0) => break,
                Ok(count) => total += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => (self.write_error, self.is_waiting) = (Some(error.kind()), true),
            }
        }
        if self.write_error.is_some() {
            envoy.discard_unwritten();
        }
        if self.is_waiting && !self.is_uploading() {
            self.is_waiting = false;
            envoy.read_again();
        }
        if self.request.is_opaque() && !was_opaque {
            self.publish(None);
        }
        total
    }

    fn follow_request(&mut self, mut bytes: &[u8]) {
        while let Some(count) = self.request.advance(bytes) {
            (bytes, self.response) = (&bytes[count..], None);
        }
    }

    /// Reads what the server has sent, and returns the number of bytes that Envoy gets.
    pub fn read(&mut self, envoy: &impl EnvoySocket) -> (usize, ReadEnd) {
        let mut total = 0;
        let end = loop {
            if self.write_error.is_some() && self.promises_upload() {
                break ReadEnd::Reset;
            }
            if !self.is_uploading() {
                total += self.release(envoy);
            }
            let read = match self.held.len() {
                // A server that sends more than its response cannot fill the memory.
                2.. => break ReadEnd::Open,
                _ if self.request.is_running() && !self.has_refused() => self.read_early(envoy, &mut total),
                _ => envoy.read_to_buffer().inspect(|count| total += count),
            };
            match read {
                // A server that has only closed its own direction reads on. If it has gone, our next write brings an error.
                Ok(0) if self.is_uploading() && self.would_end_success() => {
                    self.write_error = envoy.take_error().map(|error| error.kind());
                    if self.write_error.is_none() {
                        self.is_waiting = true;
                        break ReadEnd::Open;
                    }
                }
                // Linux reports a reset once. If a write got that report, a read sees an end. EPIPE means that a real end came first.
                // Source: Linux, `tcp_reset` in `net/ipv4/tcp_input.c`.
                Ok(0) if matches!(self.write_error, None | Some(ErrorKind::BrokenPipe)) => break ReadEnd::Ended,
                Ok(1..) if envoy.is_buffer_full() => {
                    envoy.read_again();
                    break ReadEnd::Open;
                }
                Ok(1..) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock && self.write_error.is_none() => break ReadEnd::Open,
                Ok(0) | Err(_) => break ReadEnd::Reset,
            }
        };
        if end == ReadEnd::Reset {
            if !self.promises_upload() {
                total += self.release(envoy);
            }
            // A server that closes without reading a refused upload always causes a reset. The caller needs the refusal.
            if !self.has_refused() && !self.request.is_opaque() {
                self.fail();
            }
        }
        (total, end)
    }

    /// Whether the end of the server's data would complete a success.
    fn would_end_success(&self) -> bool {
        !self.held.is_empty() || (!self.has_refused() && self.response.as_ref().is_some_and(Framing::ends_with_connection))
    }

    /// Whether the client would take the running upload for delivered. With `Connection: close`, a server may decline the rest of it.
    /// Source: RFC 9112, 9.5.
    fn promises_upload(&self) -> bool {
        self.request.is_running() && self.would_end_success() && !self.response.as_ref().is_some_and(Framing::announces_close)
    }

    /// Reads once during a request. Returns the number of bytes that were read, and adds those that Envoy gets to `total`.
    fn read_early(&mut self, envoy: &impl EnvoySocket, total: &mut usize) -> io::Result<usize> {
        let mut buffer = [0; READ_BYTES];
        let count = envoy.read(&mut buffer)?;
        let response = self.response.get_or_insert_with(|| Framing::new(self.request.response_kind()));
        let passed = match self.held.is_empty().then(|| response.advance(&buffer[..count])) {
            None => 0,
            Some(Some(end)) if !self.has_refused() => end - 1,
            Some(_) => count,
        };
        envoy.add_to_buffer(&buffer[..passed]);
        *total += passed;
        self.held.extend(&buffer[passed..count]);
        self.is_waiting |= !self.held.is_empty();
        Ok(count)
    }

    fn release(&mut self, envoy: &impl EnvoySocket) -> usize {
        let held = std::mem::take(&mut self.held);
        if !held.is_empty() {
            envoy.add_to_buffer(&held);
        }
        held.len()
    }
}

impl Drop for ServerSocket {
    fn drop(&mut self) {
        self.publish(None);
    }
}

#[cfg(test)]
mod tests;
