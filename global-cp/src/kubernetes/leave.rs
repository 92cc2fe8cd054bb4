//! `kubernetes leave`: the `preStop` hook of a control plane Pod. It first waits until the Services stop sending requests to this Pod,
//! because a removed Raft node would reject those requests. Then, if the StatefulSet was scaled down, the sidecar container is asked to
//! remove the node from the Raft group. Only the sidecar has access to Kubernetes.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result};
use tokio::{io::AsyncReadExt, net::UnixStream};
use ursa_runtime::lease::{Deadline, within};

use super::identity::socket;

/// Time for all Kubernetes nodes to learn that this Pod was removed from its Services. Kubernetes starts that removal when it
/// calls this hook.
const ENDPOINT_REMOVAL: Duration = Duration::from_secs(3);
/// Timeout for removing this Pod's node from the Raft group. The removal normally takes less than a second.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(30);

/// Asks the sidecar container to handle this node's shutdown, and prints its response.
///
/// # Errors
/// Fails if the sidecar does not respond.
pub(super) async fn ask(run_dir: &Path) -> Result<()> {
    Deadline::after(ENDPOINT_REMOVAL).passed().await;
    let asking = async {
        let mut answer = String::new();
        let mut stream = UnixStream::connect(socket(run_dir)).await?;
        stream.read_to_string(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = within(TIME_LIMIT + ENDPOINT_REMOVAL, asking).await.context("the sidecar")?;
    println!("{}", answer.context("the sidecar does not answer")?.trim());
    Ok(())
}
