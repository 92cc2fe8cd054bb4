//! Runs the nodes of a zone that share one store as one active node and several standby nodes. The leader of their Raft group is the active
//! node. Only the active node derives resources, serves proxies and users, and connects to the global control plane. The standby nodes keep
//! a copy of the store.
//!
//! A standby node forwards its connections to the active node ([`relay`]).
//!
//! A node that loses the leadership stops its active tasks, and restarts as a standby. Its proxies keep their configuration, and connect to the next
//! active node (`dp/bootstrap.rs` gives them all nodes).

mod relay;

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use tracing::{debug, info, warn};
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::{
    Backoff, ReadinessGuard,
    address::host_port,
    lease::{Deadline, within},
    tasks::{ExitStatus, ProcessStopReason, TaskExitPolicy, TaskGroup},
};
use ursa_store::{MemberChange, RaftRole, Store};

use self::relay::Relay;

/// Name of the task that stops this node's active phase when another node becomes active.
const ACTIVE: &str = "active";
/// How long the Raft group may have no leader before the active node becomes a standby. This is much longer than an election, and shorter
/// than a proxy's timeout. If three election timeouts are longer, as with distant nodes, that time is used instead.
const LEADERLESS: Duration = Duration::from_secs(5);
/// Timeout of one attempt to become a voter. The node copies all data first.
const VOTE: Duration = Duration::from_secs(30);
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// Waits until this node is active and has all acknowledged writes. A single node is active immediately.
///
/// `serving` is a guard that keeps the node from reporting ready. It is dropped during the wait, because a standby node must report ready.
/// The function returns a new guard.
///
/// # Errors
/// Fails if the store has stopped, or the program was asked to stop.
pub async fn turn(host: &ControlPlaneProcess, ports: &[SocketAddr], serving: ReadinessGuard) -> Result<ReadinessGuard> {
    let store = &host.plane.store;
    if store.peers().is_none() {
        return Ok(serving);
    }
    let (mut serving, mut relay) = (Some(serving), None);
    let voting = store.clone();
    host.tasks.spawn("vote", TaskExitPolicy::Ignore, |cancel| async move {
        tokio::select! {
            () = cancel.cancelled() => {}
            () = vote(&voting) => {}
        }
    });
    let node = store.status().node_id;
    let mut leader = store.leader();
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    loop {
        let known = *leader.borrow_and_update();
        if known != Some(node) {
            if let Some(active) = known {
                info!(active, "standing by");
                if relay.is_none() {
                    relay = Some(Relay::start(ports, store, &host.tasks).await?);
                }
                serving = None;
            }
            leader.changed().await.context("the store has stopped")?;
            continue;
        }
        match store.read().await {
            Ok(_) if store.is_leader() => {
                info!("this node is active");
                if let Some(relay) = relay {
                    relay.end().await;
                }
                return Ok(serving.unwrap_or_else(|| host.readiness.guard("servers")));
            }
            Ok(_) => {}
            Err(error) => debug!(%error, "this node is the leader, but cannot read yet"),
        }
        ensure!(
            backoff.wait(&host.tasks.cancel_token()).await,
            "told to stop before this node was active"
        );
    }
}

/// Promotes this node from learner to voter as soon as it has all data.
async fn vote(store: &Store) {
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    let (mut leader, mut told) = (store.leader(), String::new());
    loop {
        let status = store.status();
        match status.role {
            RaftRole::Learner if status.recovered => {
                let wanted = MemberChange::Promote {
                    node: status.node_id,
                    instead_of: None,
                };
                match store.change_members(wanted, Deadline::after(VOTE)).await {
                    Ok(_) => return info!("this node is a voter"),
                    Err(error) => {
                        let why = error.to_string();
                        if why != told {
                            info!(why, "this node is not a voter yet");
                            told = why;
                        }
                    }
                }
            }
            RaftRole::Learner => {}
            _ if status.voters.iter().any(|group| group.contains(&status.node_id)) => return,
            _ => {}
        }
        // Retry early if the leader changes, because a joining node first has to learn who the leader is.
        let _ = within(backoff.next_delay(), leader.changed()).await;
    }
}

/// Starts a task that stops this node's active phase when another node becomes active.
pub fn keep(host: &ControlPlaneProcess) {
    let store = host.plane.store.clone();
    if store.peers().is_none() {
        return;
    }
    let run = host.tasks.clone();
    host.tasks.spawn(ACTIVE, TaskExitPolicy::Ignore, |cancel| async move {
        let node = store.status().node_id;
        let mut leader = store.leader();
        let replaced = async {
            loop {
                let known = *leader.borrow_and_update();
                let next = match known {
                    Some(active) if active != node => return info!(active, "another node is active"),
                    Some(_) => leader.changed().await,
                    None => match within(LEADERLESS.max(store.timings().election_max * 3), leader.changed()).await {
                        Ok(next) => next,
                        Err(_) => return warn!("the zone has no leader: this node goes to standby"),
                    },
                };
                if next.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            () = replaced => restart(&run),
        }
    });
}

/// Stops all tasks, so that the control plane starts again within this process.
pub(crate) fn restart(tasks: &TaskGroup) {
    tasks.stop(ProcessStopReason::Ended { task: ACTIVE.to_owned() });
}

/// Whether the tasks stopped for a restart, as when another node became active, and none of them is still running.
pub fn stands_by(status: &ExitStatus) -> bool {
    matches!(&status.reason, ProcessStopReason::Ended { task } if task == ACTIVE) && status.still_running.is_empty() && !status.forced
}

/// Returns the hosts of all nodes that share the store, taken from their Raft addresses. The list
/// is empty for a single node.
pub fn hosts(store: &Store) -> Vec<String> {
    if store.peers().is_none() {
        return Vec::new();
    }
    store.status().members.values().filter_map(|address| host(address)).collect()
}

fn host_of(store: &Store, node: u64) -> Option<String> {
    host(store.status().members.get(&node)?)
}

/// Returns the host of `host:port`, without brackets.
fn host(address: &str) -> Option<String> {
    let address = host_port(address)?;
    let (host, _) = address.rsplit_once(':')?;
    Some(host.trim_start_matches('[').trim_end_matches(']').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_of_an_address_has_neither_port_nor_brackets() {
        let hosts = ["10.0.0.1:5683", "[fd00::1]:5683", "node-1.example.com:5683"].map(|address| host(address).unwrap_or_default());
        assert_eq!(hosts, ["10.0.0.1", "fd00::1", "node-1.example.com"]);
    }

    #[test]
    fn only_a_node_that_was_replaced_stands_by() {
        let ended = |task: &str, left: &[&str]| ExitStatus {
            reason: ProcessStopReason::Ended { task: task.to_owned() },
            still_running: left.iter().map(|name| (*name).to_owned()).collect(),
            forced: false,
        };
        assert!(stands_by(&ended(ACTIVE, &[])));
        assert!(!stands_by(&ended(ACTIVE, &["api"])), "its port may still be taken");
        assert!(!stands_by(&ended("api", &[])));
        let told = ExitStatus {
            reason: ProcessStopReason::Signal("SIGTERM"),
            ..ended(ACTIVE, &[])
        };
        assert!(!stands_by(&told));
    }
}
