//! Admission: how a node with a new data folder enters the group, before it votes or acknowledges anything. A node that has lost its old folder
//! must never take part again, no matter which members are reachable.
//!
//! Every member durably records the id of each data folder that another node presents to it. In a group of N nodes, a node is admitted only
//! under one of these conditions:
//! - At least `N - N/2` other members have recorded the node's data folder, and none of them knows another folder for that node. If the
//!   node had an earlier folder, at least `N/2` other members would have recorded that one. The two sets overlap, so a responding member
//!   would have reported the earlier folder.
//! - At least `N/2` other members have recorded the node's data folder, and no member that responded holds any data. These members and the
//!   node itself form a majority without data. So no write can have been committed yet, and the group is being founded. Founding therefore
//!   needs only a majority.
//!
//! A node writes the initial Raft membership itself only when it founds the group. If any member holds data, the node gets the log from
//! that member instead. So when a single-node group is extended, the new nodes join it and do not found a second group.
//!
//! Before nodes found a group, they compare their configured lists of members. They do not found it while two lists differ. A node that is
//! configured to wait until it is added never founds a group, so it always needs `N - N/2` other members.
//!
//! There is one case that these rules cannot detect. Of three nodes, one never started, one lost its folder, and the third, which has all the data,
//! is unreachable. The first two then found a new group with a new history. When the third returns, it is refused because of its history id. This
//! case is the loss of a majority.
use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::tasks::{ProcessStopReason, TaskGroup};
use ursa_runtime::{Backoff, CancellationToken};

use super::call::{CallError, Method};
use super::wire::{self, Hello, HelloAnswer};
use super::{PeerCallRejection, PeerConnectionClass, RaftPeers};
use crate::codec::MemberAddress;
use crate::disk;
use crate::store::{FirstStartMode, Inner, Store};

/// Timeout of a `Hello` request, with which a node presents itself to another member. The timeout is increased when the round-trip time
/// between the members is long.
const HELLO_WAIT: Duration = Duration::from_secs(1);
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(300));

/// Whether a node may be admitted to a group of `members` nodes. `noted` lists the members that have recorded the node's data folder, and
/// whether each of them holds data. `founds` tells whether the node may found a group.
fn may_enter(members: usize, noted: &BTreeMap<u64, bool>, founds: bool) -> bool {
    let half = members / 2;
    noted.len() >= members - half || founds && is_new(noted) && noted.len() >= half
}

/// Whether none of the responding members holds any data.
fn is_new(noted: &BTreeMap<u64, bool>) -> bool {
    noted.values().all(|founded| !founded)
}

/// Sends a `Hello` request to member `node`, which presents this node's identity, and returns the response.
///
/// # Errors
/// See [`CallError`].
pub(crate) async fn say_hello(peers: &RaftPeers, node: u64) -> Result<HelloAnswer, CallError> {
    send_hello(peers, node, Bytes::new()).await
}

async fn send_hello(peers: &RaftPeers, node: u64, words: Bytes) -> Result<HelloAnswer, CallError> {
    let answer = peers
        .call(
            node,
            PeerConnectionClass::Requests,
            Method::Hello,
            words,
            HELLO_WAIT * peers.shared.clock.scale(),
        )
        .await?;
    let hello: HelloAnswer = wire::decode(&answer).map_err(CallError::InvalidResponse)?;
    let roster = &peers.shared.roster;
    for (id, address) in hello.members.iter().filter(|(id, _)| !roster.has_left(**id)) {
        peers.learn(*id, address);
    }
    peers.shared.acked.told(&hello.confirmed);
    roster.set_reported(node, hello.members.keys().copied().collect());
    Ok(hello)
}

/// Sends `Hello` requests to the other members until enough of them have recorded this node's data folder. Then admits this node to the
/// Raft group.
pub(crate) async fn run(store: Weak<Inner>, peers: RaftPeers, members: BTreeMap<u64, String>, tasks: TaskGroup, cancel: CancellationToken) {
    let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
    let mut noted = BTreeMap::new();
    let others: Vec<u64> = members.keys().copied().filter(|id| *id != peers.node_id()).collect();
    let Some(founds) = store.upgrade().map(|store| store.config.first_start == FirstStartMode::Found) else {
        return;
    };
    let token = store.upgrade().and_then(|store| store.config.cluster.as_ref()?.join.clone());
    if let Some(token) = token {
        match crate::store::members::join(&peers, token.expose(), &cancel).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(objection) => {
                let error = format!("this node is not let into the group: {objection}");
                tracing::error!(error, "the token was refused");
                return tasks.stop(ProcessStopReason::Failed {
                    task: "store".to_owned(),
                    error,
                });
            }
        }
    }
    let words = match founds {
        true => wire::encode(&Hello { members: members.clone() }),
        false => Bytes::new(),
    };
    loop {
        let hellos = join_all(others.iter().map(|id| send_hello(&peers, *id, words.clone()))).await;
        let mut disagree = false;
        for (id, hello) in others.iter().zip(hellos) {
            match hello {
                Ok(hello) => {
                    noted.insert(*id, hello.founded);
                }
                Err(error) => {
                    disagree |= matches!(&error, CallError::Refused(PeerCallRejection::OtherMembers { .. }));
                    tracing::debug!(peer = id, %error, "a member did not answer the hello");
                }
            }
        }
        if peers.shared.evicted.borrow().is_some() {
            return; // the store's background task `health` reports it and stops the process
        }
        if !disagree && may_enter(members.len(), &noted, founds) {
            break;
        }
        if !backoff.wait(&cancel).await {
            return;
        }
    }
    let Some(store) = store.upgrade().map(Store::from) else { return };
    let members = members.into_iter().map(|(id, address)| (id, MemberAddress::at(&address))).collect();
    let first = is_new(&noted).then_some(members);
    if let Err(error) = enter(&store, &peers, first).await {
        tracing::error!(error, "cannot admit this node to the group");
        tasks.stop(ProcessStopReason::Failed {
            task: "store".to_owned(),
            error,
        });
    }
}

/// Admits this node to the Raft group. If the group is being founded, `first` holds its initial members.
async fn enter(store: &Store, peers: &RaftPeers, first: Option<BTreeMap<u64, MemberAddress>>) -> Result<(), String> {
    let inner = store.inner();
    let mut founder = false;
    if inner.config.first_start == FirstStartMode::Found
        && let Some(members) = first
    {
        let is_member = inner.raft.is_initialized().await.map_err(|error| ErrorChain(&error).to_string())?;
        if !is_member {
            inner
                .raft
                .initialize(members)
                .await
                .map_err(|error| ErrorChain(&error).to_string())?;
        }
        founder = true;
    }
    let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
    loop {
        let folder = inner.folder.clone();
        match disk::run(&*inner.disk, move || folder.lock().formed(founder)).await {
            Ok(()) => break,
            Err(error) if disk::is_refusal(&error) => tracing::warn!(%error, "cannot record this node's admission yet"),
            Err(error) => return Err(format!("node.json: {error}")),
        }
        if !backoff.wait(&inner.closing).await {
            return Err("the store was closed".to_owned());
        }
    }
    peers.shared.admitted.store(true, Ordering::Release);
    tracing::info!(node = peers.node_id(), "this node has been admitted to the group");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enters(members: usize, noted: &[bool]) -> bool {
        may_enter(
            members,
            &noted.iter().enumerate().map(|(id, founded)| (id as u64, *founded)).collect(),
            true,
        )
    }

    #[test]
    fn waiting_node_is_admitted_only_when_enough_members_recorded_it() {
        let noted = |ids: &[u64]| ids.iter().map(|id| (*id, false)).collect();
        assert!(!may_enter(3, &noted(&[1]), false) && may_enter(3, &noted(&[1, 2]), false));
        assert!(may_enter(3, &noted(&[1]), true) && !may_enter(1, &noted(&[]), false));
    }

    #[test]
    fn bootstrap_needs_a_majority_and_a_late_node_enough_witnesses() {
        let (founded, empty) = (true, false);
        assert!(!enters(3, &[]));
        assert!(enters(3, &[empty]), "two of three begin");
        assert!(!enters(3, &[founded]), "the other one may know better");
        assert!(enters(3, &[founded, founded]));
        assert!(enters(3, &[founded, empty]));
        assert!(!enters(5, &[empty]));
        assert!(enters(5, &[empty, empty]));
        assert!(
            !enters(5, &[founded, empty]) && !enters(7, &[founded, empty, empty]),
            "founded once is enough"
        );
        assert!(enters(5, &[founded, founded, empty]));
        assert!(!enters(2, &[]) && enters(2, &[founded]));
    }

    /// If a node asks for admission twice, with two different data folders, at least one member takes part both times and detects the
    /// change. The only exception is a group in which a majority has no data.
    #[test]
    fn any_two_admission_quorums_overlap() {
        for members in 2..=7_usize {
            let others = members - 1;
            let least = (0..=others).find(|n| enters(members, &vec![false; *n])).unwrap();
            let late = (0..=others).find(|n| enters(members, &vec![true; *n])).unwrap();
            assert!(least + late > others, "{members}: {least} and {late} of {others}");
            assert!(least + 1 > members / 2, "{members}");
        }
    }
}
