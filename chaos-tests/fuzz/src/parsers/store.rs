//! Two private parsers of the store: for log records, and for messages between nodes. They are compiled again here, so that they need not be public
//! for a test. This module also has the items that they import. `main.rs` makes `log` and `defects` available at the paths that they expect.
pub use ursa_store::PeerCallRejection;

pub mod log {
    pub use ursa_store::log::{EntryId, PersistedVote};
}

/// A stub of the store's seeded defects, with all of them off.
pub mod defects {
    pub enum InjectedDefect {
        TornRecordIgnored,
    }

    pub const fn on(_: InjectedDefect) -> bool {
        false
    }
}

pub mod acked {
    /// The log position that a Raft member has acknowledged.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
    pub struct AckedIndex {
        #[serde(rename = "boot")]
        pub instance_id: uuid::Uuid,
        pub term: u64,
        pub index: u64,
    }
}

#[allow(dead_code, reason = "not all of it is called here")]
#[path = "../../../../shared/store/src/log/record.rs"]
pub mod record;
#[allow(dead_code, reason = "not all of it is called here")]
#[path = "../../../../shared/store/src/net/wire.rs"]
pub mod wire;
