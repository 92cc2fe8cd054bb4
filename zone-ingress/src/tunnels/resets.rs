//! Passes a reset on. Otherwise a reader would take a call that has failed for one that has ended.
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};

/// A TCP or Unix socket. Only TCP has resets.
pub(super) trait Socket: AsyncRead + AsyncWrite + AsFd + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + AsFd + Send + Unpin> Socket for T {}

/// Makes the socket's close a reset, also if this process is killed, until [`disarm`].
pub(super) fn arm(socket: &impl Socket) -> io::Result<()> {
    SockRef::from(socket).set_linger(Some(Duration::ZERO))
}

pub(super) fn disarm(socket: &impl Socket) -> io::Result<()> {
    SockRef::from(socket).set_linger(None)
}

/// Copies in both directions until both have ended. An error resets both sockets.
pub(super) async fn copy(mut one: impl Socket, mut other: impl Socket) -> io::Result<()> {
    arm(&one).and(arm(&other))?;
    tokio::io::copy_bidirectional(&mut one, &mut other).await?;
    disarm(&one).and(disarm(&other))
}
