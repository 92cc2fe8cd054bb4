//! The replicated store: Raft, log and snapshots around the pure state of `ursa-state`. Changesets can be proposed on any node, and views
//! can be read on every node.
//!
//! - An acknowledged changeset survives `kill -9` and a simultaneous power loss of all nodes.
//! - Damage is reported with file and offset, and never repaired by guesswork.
//! - Only this crate uses openraft and sled. `chaos-tests/fences` checks it.
//!
//! Modules:
//! - [`store`]: opening, proposing, reading. [`log`]: the journal on disk. [`snapshot`]: files of the whole state.
//! - [`backup`]: the state as one encrypted file, restore and recovery. [`net`]: the other members, over gRPC and mutual TLS.
//! - [`seal`]: encryption at rest. [`local`]: the node's own database, in sled, for events and other data that may be lost.
//! - [`folder`]: the data folder, and to whom it belongs. [`level`]: feature levels, for rolling upgrades.
//! - [`disk`]: file access, real and simulated. [`codec`]: the encoding of entries. [`defects`]: seeded defects for the simulation.
//! - `testing`: hooks for faults. They exist only with `debug_assertions`, so not in a release, and only a test's code can turn one on.
//!
//! Functions that call into Raft return a `BoxFuture` instead of being `async`, to save compile time. The body of an `async fn` is compiled
//! again, with all of openraft, in each crate that awaits it. Behind a `dyn`, it is compiled only once, in this crate.
//!
//! ```no_run
//! # use std::sync::Arc;
//! # use ursa_store::{Store, StoreConfig, disk::RealDisk};
//! # async fn example(tasks: ursa_runtime::TaskGroup, set: ursa_state::Changeset) -> Result<(), Box<dyn std::error::Error>> {
//! let store = Store::open(StoreConfig::new("/var/lib/ursa/store", 1), Arc::new(RealDisk), &tasks).await?;
//! let applied = store.propose(set).await?;
//! assert!(store.view().revision() >= applied.revision);
//! store.shutdown().await?;
//! # Ok(()) }
//! ```
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

// The unit tests share `tests/it/support`, which names this crate from outside.
#[cfg(test)]
extern crate self as ursa_store;

mod background;
pub mod backup;
pub mod codec;
pub mod defects;
pub mod disk;
mod entry;
mod error;
pub mod folder;
pub mod level;
pub mod local;
pub mod log;
pub mod net;
mod raft;
pub mod seal;
pub mod snapshot;
pub mod store;
#[cfg(any(test, debug_assertions))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use error::{Error, StoreOpenError};
pub use folder::{holds_node, node_in};
pub use level::FeatureLevelRange;
pub use net::{AuthenticatedPeer, ClusterConfig, NodeTls, PeerCallRejection, PeerStatus, QuorumContact, RaftPeers, lease_for};
pub use raft::RaftTimings;
pub use seal::{EncryptionSettings, KeyEncryptionKey, KeyId};
pub use store::leader_write::LeaderWriteError;
pub use store::members::{MemberChange, MemberChangeError, MemberChangeOutcome, MemberChangeRefusal, MembershipLedger};
pub use store::{EncryptionStatus, FirstStartMode, RaftRole, Store, StoreConfig, StoreStatus};
