//! Single faults, one per file, which scenarios combine.
//!
//! When a fault ends, it leaves no effects other than those in its description. Within an open connection, no bytes are changed,
//! reordered or lost, because TCP also guarantees that in a real network.
//!
//! | fault | what happens |
//! |---|---|
//! | [`proxy`] | a link is unresponsive, one-way, slow or cut |
//! | [`partition`] | any set of directions between nodes is cut |
//! | [`kill`] | a process ends at once |
//! | [`pause`] | a process is frozen |
//! | [`wipe`] | a data folder is lost |
//! | [`damage`] | a file is truncated, corrupted or deleted |
//! | [`disk_full`] | writes that need more space fail; reads work |
//! | [`read_only`] | all writes fail; reads work |
//! | [`slow_sync`] | syncs take longer |
//! | [`failing_sync`] | syncs fail |
//! | [`power_loss`] | data that was not synced is lost |
//! | [`clock`] | the wall clock jumps |
pub mod clock;
pub mod damage;
pub mod disk_full;
pub mod failing_sync;
pub mod kill;
pub mod partition;
pub mod pause;
pub mod power_loss;
pub mod proxy;
pub mod read_only;
pub mod shim;
pub mod slow_sync;
pub mod wipe;

pub use partition::NetworkPartition;
pub use proxy::{FaultProxy, LinkFaults, OneWayNetworkFault};
