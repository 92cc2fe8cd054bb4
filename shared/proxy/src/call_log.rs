//! Reads the access log that Envoy writes for this process ([`ursa_traffic::call_log`]), and passes each line to the taps or to the counts
//! of hosts outside of the mesh.
use std::fs::File;
use std::io;
use std::sync::Arc;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use ursa_runtime::{TaskExitPolicy, TaskGroup};

mod outside;
mod taps;

pub use outside::OutsideHosts;
pub use taps::ActiveTaps;

/// Size of the read buffer. Envoy flushes a log when it has this many bytes.
const BUFFER: usize = 64 * 1024;

/// Opens the pipe of the log, and reads it until `tasks` end. Returns the end that Envoy must get as its standard input.
///
/// # Errors
/// This system does not let a process open a pipe through `/proc`. Envoy would then reject each listener that has the log.
pub(crate) fn start(tasks: &TaskGroup, taps: ActiveTaps, outside: OutsideHosts) -> io::Result<Arc<File>> {
    let (reader, writer) = crate::pipe::open()?;
    let mut reader = BufReader::with_capacity(BUFFER, pipe::Receiver::from_owned_fd(reader.into())?);
    let read = async move {
        let mut bytes = Vec::new();
        while reader.read_until(b'\n', &mut bytes).await.is_ok_and(|length| length > 0) {
            let line = String::from_utf8_lossy(bytes.strip_suffix(b"\n").unwrap_or(&bytes));
            match line.strip_prefix(ursa_traffic::outside::LINE) {
                Some(fields) => outside.count(fields),
                None => taps.take(&line),
            }
            bytes.clear();
        }
    };
    tasks.spawn("call-log", TaskExitPolicy::Ignore, |cancel| async move {
        cancel.run_until_cancelled(read).await;
    });
    Ok(Arc::new(writer))
}
