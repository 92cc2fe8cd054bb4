//! Communication with the other members: gRPC over mutual TLS, with certificates of the cluster's own CA.
//!
//! - Both sides check the other's certificate, node id, history id and data folder id before they accept a message.
//! - A node that lost its data folder does not take part in the group. In particular it never votes.
//! - Every call has a deadline, and nothing here panics.
//!
//! Modules:
//! - Calls: [`tls`] identifies the nodes in the handshake, [`dial`] connects, and [`connections`] replaces dead connections. [`call`] lists
//!   the calls, [`peers`] makes them, and [`server`] answers them. [`wire`] encodes Raft's messages. [`append_stream`] carries a leader's
//!   appends. [`snapshot`] and [`receiving`] transfer snapshots.
//! - Identity: [`roster`] knows who is a member. [`known`] recognises members by their data folders, and [`introduction`] makes this node
//!   known to them. [`admission`] admits a new node to the group.
//! - State of the members: [`acked`] tracks what each member has acknowledged. [`disks`] tracks whose disk refuses writes. [`apply_lag`]
//!   measures how far this node is behind. [`round_trips`] measures the latency between members.
//! - [`refusal`]: configuration mistakes, with what to do about them.
pub(crate) mod acked;
pub(crate) mod admission;
pub(crate) mod append_stream;
pub(crate) mod apply_lag;
pub(crate) mod call;
pub(crate) mod connections;
mod contact;
mod dial;
pub(crate) mod disks;
#[cfg(any(test, debug_assertions))]
pub(crate) mod faults;
mod introduction;
pub(crate) mod known;
pub mod peers;
mod receiving;
mod refusal;
pub(crate) mod roster;
pub(crate) mod round_trips;
mod serve;
pub(crate) mod server;
pub(crate) mod snapshot;
pub mod tls;
#[cfg(any(test, debug_assertions))]
pub(crate) mod transport;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use ursa_runtime::config::RedactedValue;

pub(crate) use call::PeerConnectionClass;
pub(crate) use contact::Contact;
pub use contact::QuorumContact;
pub use peers::{PeerStatus, RaftPeers};
pub use refusal::PeerCallRejection;
pub use round_trips::lease_for;
pub use serve::AuthenticatedPeer;
pub(crate) use serve::{identified as serve_routes, limits as serve_limits};
pub use tls::NodeTls;

/// The configuration of the Raft group that a node belongs to.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The `host:port` of each member's cluster listener by node id, including this node. It must be the same on all nodes. The first start
    /// founds the group with these members. After that the Raft log defines the members, and this map only provides addresses.
    pub members: BTreeMap<u64, String>,
    /// Addresses that only this node uses to reach a member, for example through a proxy. The default is none.
    pub dial: BTreeMap<u64, String>,
    /// Token with which this node joins a running group on its first start. Use it with [`crate::FirstStartMode::WaitToBeAdded`].
    pub join: Option<RedactedValue<String>>,
    /// The node's certificate, its key, and the CA of the cluster. New values are used from the next connection on.
    pub tls: tokio::sync::watch::Receiver<Arc<NodeTls>>,
}

impl ClusterConfig {
    /// Creates a configuration with a certificate that is not renewed while the process runs.
    pub fn new(members: BTreeMap<u64, String>, tls: NodeTls) -> Self {
        Self {
            members,
            dial: BTreeMap::new(),
            join: None,
            // The receiver keeps the value after the sender is dropped.
            tls: tokio::sync::watch::channel(Arc::new(tls)).1,
        }
    }
}
