//! Injects faults on the links between nodes, for tests: requests that never arrive, and responses that are lost, late or damaged. A
//! dropped call fails only at its own deadline, as on a network that drops packets.
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Response, Status};
use ursa_proto::peer;
use ursa_runtime::lease::Deadline;

use super::call::Method;
use crate::level::FeatureLevelRange;

/// A network fault that a test injects on the link to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedLinkFault {
    /// Requests are lost, so there are no responses either.
    Requests,
    /// Requests arrive, but responses are lost.
    Answers,
    /// Responses to a leader's appends are lost, and so are its leadership transfer requests. All other calls work.
    Appends,
    /// Nothing is lost, but responses are delayed by this time.
    Late(Duration),
    /// Responses arrive without the id of their sender.
    Nameless,
}

/// The network faults that a test has injected into one node.
#[derive(Debug)]
pub struct LinkFaults {
    cuts: watch::Sender<BTreeMap<u64, InjectedLinkFault>>,
    /// If set, this node does not report where its log ended at startup, so only the leader's Raft core can notice a lost entry.
    pub hides_log_end: AtomicBool,
    /// If set, this node announces these feature levels instead of the ones that it really supports.
    pub announces: Mutex<Option<FeatureLevelRange>>,
    /// If set, an injected fault interrupts outgoing snapshot transfers at a given byte offset.
    snapshot: watch::Sender<Option<SnapshotFault>>,
}

/// An injected fault that interrupts the sending of a snapshot at the byte offset `at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotFault {
    pub at: u64,
    /// If true, the connection breaks once. Otherwise the transfer stalls until the fault is removed.
    pub breaks: bool,
}

impl Default for LinkFaults {
    fn default() -> Self {
        Self {
            cuts: watch::Sender::new(BTreeMap::new()),
            hides_log_end: AtomicBool::new(false),
            announces: Mutex::default(),
            snapshot: watch::Sender::new(None),
        }
    }
}

impl LinkFaults {
    /// Injects a fault into the link to `node`. `None` restores the link.
    pub fn set(&self, node: u64, cut: Option<InjectedLinkFault>) {
        self.cuts.send_modify(|cuts| {
            match cut {
                Some(cut) => cuts.insert(node, cut),
                None => cuts.remove(&node),
            };
        });
    }

    /// Interrupts the snapshots that this node sends. `None` removes the fault.
    pub fn stop_snapshots(&self, stop: Option<SnapshotFault>) {
        self.snapshot.send_replace(stop);
    }

    /// Applies the injected snapshot fault, if the transfer has reached it at `offset`. Waits while the fault stalls the transfer. Returns
    /// `false` if the fault breaks the connection.
    pub(crate) async fn snapshot_goes_on(&self, offset: u64) -> bool {
        let mut stop = self.snapshot.subscribe();
        let now = *stop.borrow_and_update();
        match now {
            Some(SnapshotFault { at, breaks: true }) if offset >= at => {
                self.snapshot.send_replace(None);
                false
            }
            Some(SnapshotFault { at, breaks: false }) if offset >= at => stop.wait_for(Option::is_none).await.is_ok(),
            _ => true,
        }
    }

    fn of(&self, node: u64) -> Option<InjectedLinkFault> {
        self.cuts.borrow().get(&node).copied()
    }

    /// Applies the injected faults to an outgoing request. It returns only when the request may be sent to `node`.
    pub(crate) async fn request(&self, node: u64, method: Method) {
        match self.of(node) {
            Some(InjectedLinkFault::Requests) => std::future::pending().await,
            Some(InjectedLinkFault::Appends) if method == Method::TransferLeader => std::future::pending().await,
            _ => {}
        }
    }

    /// Applies the injected faults to a response from `node`, and returns when the response may be delivered. If a fault drops the
    /// response, this function never returns, even after the fault is removed.
    pub(crate) async fn answer(&self, node: u64, method: Method, answer: &mut Result<Response<peer::Answer>, Status>) {
        match self.of(node) {
            None => {}
            Some(InjectedLinkFault::Appends) if method != Method::Append => {}
            Some(InjectedLinkFault::Requests | InjectedLinkFault::Answers | InjectedLinkFault::Appends) => std::future::pending().await,
            Some(InjectedLinkFault::Late(by)) => Deadline::after(by).passed().await,
            Some(InjectedLinkFault::Nameless) => {
                if let Ok(answer) = answer {
                    answer.get_mut().from = None;
                }
            }
        }
    }
}
