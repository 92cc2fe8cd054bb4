//! Ready-made stores for tests of this and other crates. Each store is the leader of a single-node group, in memory or on a simulated disk.
//! The simulated disk never waits for a device or a thread, so tokio's paused clock does not advance while the store works.
mod probe;
pub mod scanner;

use std::sync::Arc;

use ursa_model::Timestamp;
use ursa_runtime::tasks::TaskGroup;
use ursa_state::{Changeset, RequestId, SnapshotError, StoreState, WriteOp};

pub use crate::disk::SimDisk;
pub use crate::net::faults::{InjectedLinkFault, LinkFaults, SnapshotFault};
pub use crate::net::transport::{PeerListener, PeerTransport, TransportError};
use crate::{Store, StoreConfig, StoreOpenError};
pub use probe::StoreTestProbe;

/// A feature level that no release has. Its commands have an encoding of their own.
pub const EXAMPLE_LEVEL: u32 = crate::codec::EXAMPLE;

/// Opens an in-memory store that is the leader of a single-node group.
///
/// # Panics
/// If it does not open.
pub async fn in_memory(tasks: &TaskGroup) -> Store {
    on_disk(&SimDisk::new(0), tasks)
        .await
        .expect("an empty disk in memory can always be used")
}

/// A store on this simulated disk. After [`SimDisk::power_loss`], open it again on the returned disk.
///
/// # Errors
/// See [`StoreOpenError`].
pub async fn on_disk(disk: &SimDisk, tasks: &TaskGroup) -> Result<Store, StoreOpenError> {
    Store::open(StoreConfig::new("/node", 1), Arc::new(disk.clone()), tasks).await
}

/// An atomic changeset with its own request id, at the given time (milliseconds since 1970).
pub fn changeset(at: u64, ops: Vec<WriteOp>) -> Changeset {
    Changeset::atomic(RequestId(uuid::Uuid::new_v4().as_u128()), Timestamp(at), ops)
}

/// Returns a modified copy of `state`. The state is written as a snapshot, `edit` changes the snapshot's JSON document, and the result is
/// read back. Use it to test the checks that should detect a corrupt state.
///
/// # Errors
/// The document is not a valid state any more.
pub fn edited(state: &StoreState, edit: impl FnOnce(&mut serde_json::Value)) -> Result<StoreState, SnapshotError> {
    /// Length in bytes of the snapshot's magic number and format version. They are followed by the length of the JSON document, the
    /// document, and the packed history.
    const HEAD: usize = 12;
    let mut bytes = Vec::new();
    state.write_snapshot(&mut bytes)?;
    let cut = || SnapshotError::History("the document is cut short".to_owned());
    let (head, rest) = bytes.split_at_checked(HEAD).ok_or_else(cut)?;
    let (length, rest) = rest.split_first_chunk().ok_or_else(cut)?;
    let length = usize::try_from(u64::from_le_bytes(*length)).unwrap_or(usize::MAX);
    let (document, packed) = rest.split_at_checked(length).ok_or_else(cut)?;
    let mut document = serde_json::from_slice(document).map_err(SnapshotError::Json)?;
    edit(&mut document);
    let document = serde_json::to_vec(&document).map_err(SnapshotError::Json)?;
    let length = (document.len() as u64).to_le_bytes();
    StoreState::read_snapshot(&[head, &length, &document, packed].concat()[..])
}
