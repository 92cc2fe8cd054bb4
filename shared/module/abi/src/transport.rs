//! The hooks of the transport socket.

use std::{
    cell::RefCell,
    io::{self, ErrorKind, IoSlice, Read, Write},
    mem::ManuallyDrop,
    net::TcpStream,
    ptr::NonNull,
};

use ursa_module::socket::{EnvoySocket, ReadEnd, ServerSocket};

use crate::{contain, declarations::*, descriptors, give, take_back};

/// Slices that are written at once, as many as Envoy's own socket takes.
const SLICES: usize = 16;

/// Envoy's socket. It exists only during a hook, so the socket is alive.
struct Lent(Envoy);

impl Lent {
    /// Lends the descriptor. Envoy's own callbacks do not tell a reset from a broken pipe.
    fn stream(&self) -> io::Result<ManuallyDrop<TcpStream>> {
        // SAFETY: the socket is alive.
        descriptors::borrow(unsafe { transport_socket_get_fd(self.0) }).ok_or_else(|| ErrorKind::NotConnected.into())
    }

    fn drain(&self, count: usize) {
        // SAFETY: the socket is alive, and Envoy drains at most what it has.
        unsafe { transport_socket_write_buffer_drain(self.0, count) };
    }
}

impl EnvoySocket for Lent {
    fn read_to_buffer(&self) -> io::Result<usize> {
        let mut count = 0;
        // SAFETY: the socket is alive.
        match unsafe { transport_socket_io_read_to_read_buffer(self.0, usize::MAX, &raw mut count) } {
            SUCCESS => Ok(count),
            AGAIN => Err(ErrorKind::WouldBlock.into()),
            _ => Err(ErrorKind::ConnectionReset.into()),
        }
    }

    fn read(&self, bytes: &mut [u8]) -> io::Result<usize> {
        self.stream()?.read(bytes)
    }

    fn add_to_buffer(&self, bytes: &[u8]) {
        // SAFETY: the socket is alive, and Envoy copies the bytes.
        unsafe { transport_socket_read_buffer_add(self.0, bytes.as_ptr(), bytes.len()) };
    }

    fn is_buffer_full(&self) -> bool {
        // SAFETY: the socket is alive.
        unsafe { transport_socket_should_drain_read_buffer(self.0) }
    }

    fn read_again(&self) {
        // SAFETY: the socket is alive.
        unsafe { transport_socket_set_is_readable(self.0) };
    }

    fn write(&self, mut written: impl FnMut(&[u8])) -> io::Result<usize> {
        let (mut lent, mut count) = ([Buffer::EMPTY; SLICES], SLICES);
        // SAFETY: the socket is alive. Envoy fills at most `count` slices, and lends them until the buffer is drained.
        unsafe { transport_socket_write_buffer_get_slices(self.0, lent.as_mut_ptr(), &raw mut count) };
        if count == 0 {
            return Ok(0);
        }
        let mut slices = [IoSlice::new(&[]); SLICES];
        for (slice, lent) in slices.iter_mut().zip(&lent[..count]) {
            // SAFETY: nothing drains the buffer before the last use of the slices.
            *slice = IoSlice::new(unsafe { lent.bytes() });
        }
        let slices = &slices[..count];
        let total = self.stream()?.write_vectored(slices)?;
        let mut left = total;
        for slice in slices {
            let part = &slice[..left.min(slice.len())];
            written(part);
            left -= part.len();
        }
        self.drain(total);
        Ok(total)
    }

    fn discard_unwritten(&self) {
        self.drain(usize::MAX);
    }

    fn end_writing(&self) {
        // SAFETY: the socket is alive.
        unsafe { transport_socket_io_shutdown_write(self.0) };
    }

    fn take_error(&self) -> Option<io::Error> {
        self.stream().and_then(|stream| stream.take_error()).unwrap_or_else(Some)
    }
}

type Socket = RefCell<ServerSocket>;

/// Runs a read or a write.
fn run(socket: &Socket, hook: impl FnOnce(&mut ServerSocket) -> (usize, ReadEnd)) -> IoResult {
    let (bytes, end) = match socket.try_borrow_mut() {
        Ok(mut socket) => contain(|| hook(&mut socket)).unwrap_or_else(|| (0, socket.fail())),
        // Draining the buffer can make Envoy close the connection, and it writes once more before it does.
        Err(_) => (0, ReadEnd::Open),
    };
    IoResult {
        action: if end == ReadEnd::Reset { RESET } else { KEEP_OPEN },
        bytes: bytes as u64,
        has_ended: end == ReadEnd::Ended,
    }
}

hooks! { "transport_socket_"
    fn factory_config_new(_: Envoy, _: Buffer, _: Buffer, _: bool) -> NonNull<u8> { NonNull::dangling() }
    fn factory_config_destroy(_: *const u8) {}
    fn new(_: *const u8, _: Envoy) -> Option<Box<Socket>> { give(|| Some(Socket::default())) }
    fn destroy(socket: Option<Box<Socket>>) { take_back(socket) }
    fn on_connected(envoy: Envoy, socket: &Socket) {
        let mut id = 0;
        // SAFETY: the socket is alive.
        if unsafe { transport_socket_get_connection_id(envoy, &raw mut id) } {
            contain(|| socket.borrow_mut().connected(id));
        }
        // SAFETY: the socket is alive. Envoy writes within this call, and nothing is borrowed.
        unsafe { transport_socket_raise_event(envoy, CONNECTED) };
    }
    fn do_read(envoy: Envoy, socket: &Socket) -> IoResult { run(socket, |socket| socket.read(&Lent(envoy))) }
    fn do_write(envoy: Envoy, socket: &Socket, is_end: bool) -> IoResult {
        run(socket, |socket| (socket.write(&Lent(envoy), is_end), ReadEnd::Open))
    }
    fn can_flush_close(_: Envoy, _: &Socket) -> bool { true }
    fn start_secure_transport(_: Envoy, _: &Socket) -> bool { false }
    // Envoy requires these hooks too. They ignore their arguments.
    fn set_callbacks() {}
    fn close() {}
    fn get_protocol() {}
    fn get_failure_reason() {}
}
