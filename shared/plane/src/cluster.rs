//! This node's membership of its cluster: its certificate, its cluster configuration for the store, and its readiness. [`crate::status`] reports the cluster's
//! state.
//!
//! A node is ready only while it can answer a linearizable read. Its health check passes even when it is not ready.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use tokio::sync::watch;
use tracing::{error, info};
use ursa_runtime::{
    CancellationToken, Readiness, ReadinessGuard,
    config::RedactedValue,
    heartbeat,
    lease::within,
    tasks::{TaskExitPolicy, TaskGroup},
    text,
    tls::read_pem,
};
use ursa_store::{AuthenticatedPeer, ClusterConfig, NodeTls, QuorumContact, RaftRole, Store};
use ursa_sync::QuorumMonitor;

use crate::config::{ClusterSettings, FirstStartSetting};

/// Maximum size of the join token file. A token has a few hundred bytes.
const MAX_TOKEN: u64 = 64 * 1024;
/// How often the certificate's files are checked for changes.
const RENEWAL: Duration = Duration::from_secs(60);
/// How often readiness is checked, besides every change of leader.
const READINESS: Duration = Duration::from_millis(500);
/// A node is not ready after this long without contact with a majority, or after two election timeouts if that is longer.
const CONTACT: Duration = Duration::from_secs(2);

/// The reasons that the field `notReady` can show. `quorum`: the node has no contact with a Raft majority. `behind`: the node has not yet
/// applied log entries that were committed long ago. `vote`: the node is configured to be ready only as a Raft voter, and is not a voter
/// yet.
const NO_QUORUM: &str = "quorum";
const BEHIND: &str = "behind";
const NO_VOTE: &str = "vote";

/// Returns the time for which the last contact with a Raft majority, or with another node, still counts as recent.
pub(crate) fn contact(store: &Store) -> Duration {
    CONTACT.max(store.timings().election_max * 2)
}

/// Reads the node's certificate from its files.
pub(crate) fn node_tls(cluster: &ClusterSettings) -> Result<NodeTls> {
    Ok(NodeTls {
        ca_pem: read_pem(&cluster.ca_file)?,
        cert_pem: read_pem(&cluster.cert_file)?,
        key_pem: read_pem(&cluster.key_file)?,
    })
}

/// Reads this node's join token. Returns `None` if no token file is configured, or if the node has already joined and the file was deleted.
pub(crate) fn join_token(cluster: &ClusterSettings, data_dir: &Path) -> Result<Option<RedactedValue<String>>> {
    let Some(path) = &cluster.join_token_file else { return Ok(None) };
    if !path.exists() {
        ensure!(
            ursa_store::holds_node(data_dir),
            "there is no join token in {}, and {} contains no node data: create a token (`global-cp member add`) and put it there",
            path.display(),
            data_dir.display()
        );
        info!(file = %path.display(), "there is no join token: this node must have joined before");
        return Ok(None);
    }
    let text = text::read(path, MAX_TOKEN).with_context(|| format!("cannot read {}", path.display()))?;
    let token = text::token(&text).with_context(|| format!("the join token in {}", path.display()))?;
    Ok(Some(RedactedValue::new(token)))
}

/// Converts the configured action for an empty data folder to the store's type.
pub(crate) fn first_start(cluster: &ClusterSettings) -> ursa_store::FirstStartMode {
    match cluster.first_start {
        FirstStartSetting::Found => ursa_store::FirstStartMode::Found,
        FirstStartSetting::Wait | FirstStartSetting::Join => ursa_store::FirstStartMode::WaitToBeAdded,
    }
}

/// Builds the store's cluster configuration. Also spawns a task that reloads the certificate files when they change.
pub(crate) fn store_config(cluster: &ClusterSettings, data_dir: &Path, tasks: &TaskGroup) -> Result<ClusterConfig> {
    let (sender, tls) = watch::channel(Arc::new(node_tls(cluster)?));
    let files = cluster.clone();
    tasks.spawn("node-certificate", TaskExitPolicy::Shutdown, |cancel| async move {
        let mut ticker = heartbeat::every(RENEWAL, &cancel);
        while ticker.tick().await {
            let files = files.clone();
            match tokio::task::spawn_blocking(move || node_tls(&files)).await {
                Ok(Ok(read)) => {
                    sender.send_if_modified(|current| {
                        let changed = **current != read;
                        if changed {
                            info!("loaded a new node certificate");
                            *current = Arc::new(read);
                        }
                        changed
                    });
                }
                Ok(Err(error)) => error!(error = format!("{error:#}"), "cannot reload the node certificate"),
                Err(error) => error!(%error, "cannot reload the node certificate"),
            }
        }
    });
    Ok(ClusterConfig {
        members: cluster.addresses(),
        dial: cluster.detours(),
        join: join_token(cluster, data_dir)?,
        tls,
    })
}

/// Returns the id of the peer node that sent a request to the cluster listener.
pub(crate) fn node_of(extensions: &tonic::Extensions) -> Option<u64> {
    extensions.get::<AuthenticatedPeer>().map(|peer| peer.id)
}

/// Tells the KDS server whether this node has contact with a quorum.
pub(crate) struct StoreQuorum(pub(crate) watch::Receiver<QuorumContact>);

impl QuorumMonitor for StoreQuorum {
    fn since_contact(&self) -> Duration {
        self.0.borrow().age()
    }
}

/// Updates the readiness of the process until cancelled. The process is not ready while it cannot serve linearizable reads. If `needs_vote`
/// is true, it is also not ready while it is not a Raft voter.
///
/// This function marks the process as not ready immediately, before the returned future is first polled. So the caller can drop its own
/// readiness guards right away, and the process does not briefly appear ready.
pub(crate) fn watch_readiness(store: Store, needs_vote: bool, readiness: Readiness, cancel: CancellationToken) -> impl Future<Output = ()> {
    let guard = readiness.guard(NO_QUORUM);
    follow_readiness(store, needs_vote, (readiness, guard), cancel)
}

async fn follow_readiness(store: Store, needs_vote: bool, (readiness, guard): (Readiness, ReadinessGuard), cancel: CancellationToken) {
    let (mut leader, contact) = (store.leader(), store.quorum_contact());
    let mut ticker = heartbeat::every(READINESS, &cancel);
    let mut unready = Some((NO_QUORUM, guard));
    let mut recovered = false;
    loop {
        // The time since the last quorum contact is zero when the process starts. So ignore that time until a majority has responded once.
        recovered = recovered || store.status().recovered;
        // A change of leader alone does not make the node unready: requests wait for the next leader. Otherwise all nodes would be unready
        // at the same time, for an event that takes less than a second.
        leader.mark_unchanged();
        let patience = self::contact(&store);
        let in_contact = recovered && contact.borrow().age() < patience;
        let why = match (in_contact, &unready) {
            (false, _) => Some(NO_QUORUM),
            (true, None) => (store.behind() > patience).then_some(BEHIND),
            // The leader's first message does not show how far behind this node is. So become ready only after a linearizable read succeeds.
            (true, Some(_)) => tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                read = within(patience, store.read()) => match read {
                    Ok(Ok(_)) => None,
                    _ if store.behind() > Duration::ZERO => Some(BEHIND),
                    _ => Some(NO_QUORUM),
                },
            },
        };
        let why = why.or_else(|| (needs_vote && store.status().role == RaftRole::Learner).then_some(NO_VOTE));
        if why != unready.as_ref().map(|(why, _)| *why) {
            match why {
                Some(NO_QUORUM) => info!("no contact with a majority of the nodes: not ready"),
                Some(NO_VOTE) => info!("this node is not a voter: not ready until it is promoted"),
                Some(_) => info!("this node is behind the others: not ready"),
                None => {}
            }
            // A readiness guard keeps the node unready while it exists. Create the new guard before the old one is dropped, or the node
            // would be ready for a moment.
            unready = why.map(|why| (why, readiness.guard(why)));
        }
        tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            _ = leader.changed() => {}
            _ = ticker.tick() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn replaced_certificate_files_are_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let write = |text: &str| ["ca", "cert", "key"].map(|name| std::fs::write(file(name), format!("{text} {name}")).unwrap());
        write("old");
        let cluster = ClusterSettings {
            ca_file: file("ca"),
            cert_file: file("cert"),
            key_file: file("key"),
            ..ClusterSettings::default()
        };
        let tasks = TaskGroup::new();
        let mut tls = store_config(&cluster, dir.path(), &tasks).unwrap().tls;
        assert_eq!(tls.borrow_and_update().cert_pem, "old cert\n");
        // While the key file is missing, reloading fails. A later reload must still pick up the new files.
        std::fs::remove_file(file("key")).unwrap();
        tokio::time::advance(RENEWAL * 2).await;
        write("new");
        tls.changed().await.unwrap();
        let now = tls.borrow().clone();
        assert_eq!([&now.ca_pem, &now.cert_pem, &now.key_pem], ["new ca\n", "new cert\n", "new key\n"]);
    }

    #[tokio::test]
    async fn node_is_unready_before_the_readiness_task_first_runs() {
        let dir = tempfile::tempdir().unwrap();
        let config = ursa_store::StoreConfig::new(dir.path(), 1);
        let store = Store::open(config, Arc::new(ursa_store::disk::RealDisk), &TaskGroup::new())
            .await
            .unwrap();
        let readiness = Readiness::new();
        assert!(readiness.is_ready());
        let _not_polled = watch_readiness(store, false, readiness.clone(), CancellationToken::new());
        assert!(!readiness.is_ready());
    }

    #[test]
    fn join_token_file_may_be_missing_only_after_joining() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let cluster = ClusterSettings {
            join_token_file: Some(file.clone()),
            ..ClusterSettings::default()
        };
        let missing = join_token(&cluster, dir.path()).unwrap_err().to_string();
        assert!(missing.contains("member add") && missing.contains("token"), "{missing}");
        std::fs::write(&file, "abc\n").unwrap();
        assert!(join_token(&cluster, dir.path()).unwrap().is_some());
        std::fs::remove_file(&file).unwrap();
        std::fs::write(dir.path().join("node.json"), "{}").unwrap();
        assert!(join_token(&cluster, dir.path()).unwrap().is_none());
    }
}
