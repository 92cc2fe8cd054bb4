//! Sends a snapshot file in chunks to a follower that is too far behind to catch up from the log. [`super::receiving`] is the receiving
//! side.
//!
//! - An interrupted transfer resumes where it stopped, if the file is the same (`tests/it/group/transfer.rs`).
//! - The rate is limited, so that most of the disk and network bandwidth is left to the log.
//! - Neither side holds more than a few chunks in memory, and only a complete file with a correct checksum is installed.
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tonic::Request;
use ursa_proto::peer::{Call, Chunk};
use ursa_runtime::heartbeat::Ticker;
use ursa_runtime::{CancellationToken, heartbeat};

use super::PeerConnectionClass;
use super::call::{CallError, Method, call_error};
use super::peers::RaftPeers;
use super::wire::{self, SnapshotAsk, SnapshotHave};
use crate::disk::{self, DiskFile, FileSystem};
use crate::snapshot::RaftSnapshot;

/// Bytes per chunk: large enough that the overhead of a message does not matter, and small compared to the window of the connection.
const CHUNK: usize = 256 << 10;
/// Maximum number of bytes that are sent per [`PACE`]. This gives 50 MiB/s.
const BURST: usize = 1 << 20;
const PACE: Duration = Duration::from_millis(20);
/// Timeout for the response to [`arrived`].
const ASK: Duration = Duration::from_secs(30);
/// Size of a snapshot file's trailer, which holds the length and the checksum.
const TRAILER: u64 = 16;

/// Reads a snapshot file sequentially, as a stream of messages. After a read error the stream ends early, and the receiver notices that
/// bytes are missing.
struct Reader {
    disk: Arc<dyn FileSystem>,
    file: Arc<dyn DiskFile>,
    offset: u64,
    size: u64,
    head: Option<Call>,
    peers: RaftPeers,
    pace: Ticker,
    /// Number of bytes that the rate limit still allows before the next tick of its timer.
    allowed: usize,
}

impl Reader {
    async fn next(mut self) -> Option<(Chunk, Self)> {
        if self.offset >= self.size && self.head.is_none() {
            return None;
        }
        #[cfg(any(test, debug_assertions))]
        if !self.peers.shared.faults.snapshot_goes_on(self.offset).await {
            return None;
        }
        let (file, offset) = (self.file.clone(), self.offset);
        let want = CHUNK.min(usize::try_from(self.size - self.offset).unwrap_or(CHUNK));
        if self.allowed < want {
            self.pace.tick().await;
            self.allowed = BURST;
        }
        self.allowed -= want;
        let read = disk::run(&*self.disk, move || {
            let mut data = vec![0; want];
            let read = file.read_at(offset, &mut data)?;
            data.truncate(read);
            Ok(data)
        });
        match read.await {
            Ok(data) if data.len() == want => {
                self.offset += data.len() as u64;
                self.peers.shared.snapshot_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                let head = self.head.take();
                Some((Chunk { head, data: data.into() }, self))
            }
            Ok(_) => {
                tracing::error!("a snapshot file has become shorter");
                None
            }
            Err(error) => {
                tracing::error!(%error, "a snapshot cannot be read");
                None
            }
        }
    }
}

/// Opens a snapshot file and returns the size of its content. The content is sent decrypted, inside mutual TLS.
pub(crate) async fn open(snapshot: &RaftSnapshot) -> std::io::Result<(Arc<dyn DiskFile>, u64)> {
    let from = snapshot.clone();
    disk::run(&*snapshot.disk, move || {
        let file = from.open()?;
        let size = file.size()?;
        Ok((file, size))
    })
    .await
}

/// An id for the content of a file: its length, and the checksum at its end.
pub(crate) async fn id(disk: &Arc<dyn FileSystem>, file: &Arc<dyn DiskFile>, size: u64) -> std::io::Result<String> {
    let file = file.clone();
    disk::run(&**disk, move || {
        let mut trailer = vec![0; usize::try_from(TRAILER.min(size)).unwrap_or_default()];
        let read = file.read_at(size.saturating_sub(TRAILER), &mut trailer)?;
        trailer.truncate(read);
        let sum: String = trailer.iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(format!("{size}-{sum}"))
    })
    .await
}

/// Asks member `node` how many bytes of the snapshot file `id` it has already received.
///
/// # Errors
/// See [`CallError`].
pub(crate) async fn arrived(peers: &RaftPeers, node: u64, id: &str, size: u64) -> Result<u64, CallError> {
    let ask = wire::encode(&SnapshotAsk { id: id.to_owned(), size });
    match peers.call(node, PeerConnectionClass::Snapshots, Method::SnapshotAt, ask, ASK).await {
        Ok(answer) => {
            let have: SnapshotHave = wire::decode(&answer).map_err(CallError::InvalidResponse)?;
            Ok(if have.offset < size { have.offset } else { 0 })
        }
        // The progress is not known, so send the snapshot from the beginning.
        Err(CallError::Broken(_)) => Ok(0),
        Err(error) => Err(error),
    }
}

/// Sends an open snapshot file from `offset` on. `payload` is the encoded first message of the transfer. The call fails when no bytes have
/// been transferred for `limit`. If the future is dropped, the transfer is cancelled.
///
/// # Errors
/// See [`CallError`].
pub(crate) async fn send(
    peers: &RaftPeers,
    node: u64,
    payload: Bytes,
    disk: Arc<dyn FileSystem>,
    file: Arc<dyn DiskFile>,
    (offset, size): (u64, u64),
    limit: Duration,
) -> Result<Bytes, CallError> {
    peers.shared.may_lead()?;
    let reader = Reader {
        disk,
        file,
        offset,
        size,
        head: Some(peers.shared.head(node, payload)),
        peers: peers.clone(),
        pace: heartbeat::every(PACE, &CancellationToken::new()),
        allowed: BURST,
    };
    let ask = async {
        #[cfg(any(test, debug_assertions))]
        peers.shared.faults.request(node, Method::Append).await;
        let chunks = futures::stream::unfold(reader, Reader::next);
        #[cfg(any(test, debug_assertions))]
        if let Some(transport) = &peers.shared.transport {
            return super::transport::stream(&**transport, node, chunks).await;
        }
        #[cfg_attr(not(any(test, debug_assertions)), expect(unused_mut, reason = "for faults"))]
        let mut answer = peers
            .client(node, PeerConnectionClass::Snapshots)
            .snapshot(Request::new(chunks))
            .await;
        #[cfg(any(test, debug_assertions))]
        peers.shared.faults.answer(node, Method::Append, &mut answer).await;
        answer
    };
    let progress = peers.shared.connections.progress(node, PeerConnectionClass::Snapshots);
    match progress.unless_stalled(limit, ask).await {
        Ok(Ok(answer)) => peers.shared.hear(node, answer.into_inner()).await,
        Ok(Err(status)) => Err(call_error(&status)),
        Err(_) => Err(CallError::Timeout(limit)),
    }
}
