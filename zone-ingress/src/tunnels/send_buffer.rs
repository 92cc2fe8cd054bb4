//! Sizes the send buffer of a connection to another zone. Two thirds of it can be in flight (`zone-cp/envoy/src/encode/crossing.rs`). If that
//! is less than the congestion window, the queue of [`UNSENT`](super::UNSENT) bytes runs empty.
//!
//! Linux grows a buffer by itself up to `net.ipv4.tcp_wmem`. `SO_SNDBUF` ends that growth, and gives at most twice `net.core.wmem_max`,
//! which is more on some machines and far less on others. Source: socket(7) and tcp(7).
use std::io;

use socket2::{Domain, Socket, Type};

use super::backlog::FULL_WINDOW;

/// Gives a socket room for a stream's whole window, as far as the kernel allows. Does nothing if the buffer can grow as large by itself.
pub(super) fn enlarge(socket: &Socket) -> io::Result<()> {
    enlarge_past(socket, &std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem")?)
}

fn enlarge_past(socket: &Socket, tcp_wmem: &str) -> io::Result<()> {
    let automatic = tcp_wmem.split_whitespace().nth(2).unwrap_or_default();
    let automatic: usize = automatic.parse().map_err(io::Error::other)?;
    // The option cannot be unset, so another socket tries it first.
    let trial = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    trial.set_send_buffer_size(FULL_WINDOW as usize)?;
    if trial.send_buffer_size()? > automatic {
        socket.set_send_buffer_size(FULL_WINDOW as usize)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn send_buffer_is_set_only_if_autotuning_cannot_reach_the_size() {
        let new = || Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let size_with = |tcp_wmem: &str| {
            let socket = new();
            (enlarge_past(&socket, tcp_wmem).is_ok(), socket.send_buffer_size().unwrap())
        };
        let (initial, (_, largest)) = (new().send_buffer_size().unwrap(), size_with("1\t1\t1\n"));
        assert_ne!(largest, initial);
        assert_eq!(size_with(&format!("4096\t16384\t{}\n", largest - 1)), (true, largest));
        assert_eq!(size_with(&format!("4096\t16384\t{largest}\n")), (true, initial));
        assert_eq!(size_with(""), (false, initial));
    }
}
