//! System calls on the sockets that Envoy owns.

use std::{
    ffi::{c_int, c_ulong},
    mem::ManuallyDrop,
    net::{Shutdown, SocketAddr, TcpStream},
    os::fd::{FromRawFd, RawFd},
};

use ursa_module::lost_end::{Descriptors, SendProgress, SocketAddresses};

// Source: Linux, `include/uapi/asm-generic/ioctls.h` and `include/uapi/linux/tcp.h`.
const SIOCOUTQ: c_ulong = 0x5411;
const IPPROTO_TCP: c_int = 6;
const TCP_INFO: c_int = 11;
/// The position of `tcpi_bytes_acked` in `tcp_info`, in words of 64 bits.
const BYTES_ACKED: usize = 15;

// SAFETY: these are the signatures of the C library.
unsafe extern "C" {
    fn ioctl(descriptor: c_int, request: c_ulong, ...) -> c_int;
    fn getsockopt(descriptor: c_int, level: c_int, name: c_int, value: *mut u64, size: *mut u32) -> c_int;
}

/// Lends a descriptor of Envoy. Envoy gives a closed socket the descriptor -1.
pub(crate) fn borrow(descriptor: RawFd) -> Option<ManuallyDrop<TcpStream>> {
    // SAFETY: the stream is never dropped, so it closes nothing. A system call on a descriptor that is closed or no socket only fails.
    (descriptor >= 0).then(|| ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(descriptor) }))
}

/// Returns an address without the scope of IPv6, and an IPv4 address as such.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

pub(crate) struct OfProcess;

impl Descriptors for OfProcess {
    fn addresses(&self, descriptor: RawFd) -> Option<SocketAddresses> {
        let socket = borrow(descriptor)?;
        Some(SocketAddresses {
            peer: canonical(socket.peer_addr().ok()?),
            local: canonical(socket.local_addr().ok()?),
        })
    }

    fn progress(&self, descriptor: RawFd) -> Option<SendProgress> {
        let (mut queued, mut info): (c_int, _) = (0, [0; BYTES_ACKED + 1]);
        let mut size = size_of_val(&info) as u32;
        // SAFETY: SIOCOUTQ writes one int, and TCP_INFO at most `size` bytes.
        let results = unsafe {
            [
                ioctl(descriptor, SIOCOUTQ, &raw mut queued),
                getsockopt(descriptor, IPPROTO_TCP, TCP_INFO, info.as_mut_ptr(), &raw mut size),
            ]
        };
        (results == [0, 0] && size as usize == size_of_val(&info)).then_some(SendProgress {
            queued: queued.unsigned_abs().into(),
            acknowledged: info[BYTES_ACKED],
        })
    }

    fn end_writing(&self, descriptor: RawFd) {
        let _has_closed = borrow(descriptor).map(|socket| socket.shutdown(Shutdown::Write));
    }
}
