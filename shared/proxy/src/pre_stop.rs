//! The `preStop` hook of a Pod's sidecar: `dataplane pre-stop` tells the running sidecar that its Pod terminates.
//!
//! The kubelet runs the hooks of all containers at once, but sends SIGTERM to a native sidecar only after the application has exited.
//! Source: Kubernetes, `killContainer` in `pkg/kubelet/kuberuntime/kuberuntime_container.go`. Callers without a sidecar learn nothing from
//! the zone, so they would keep their connections until calls fail.
//!
//! After the hook, each inbound HTTP response has `connection: close` or a GOAWAY. New connections, TCP sessions and outbound calls work as
//! before. Envoy tells an idle connection nothing (<https://github.com/envoyproxy/envoy/issues/42305>), so [`crate::supervisor`] closes
//! those at SIGTERM.
//!
//! The hook uses a socket in the private working folder, because anybody can reach the readiness port. No file records the hook, so a
//! restarted container does not drain.
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tracing::{info, warn};
use ursa_runtime::CancellationToken;
use ursa_runtime::error::ErrorChain;

use crate::admin;
use crate::readiness::SupervisorPhase;

/// Name of the socket in the working folder.
pub(crate) const SOCKET: &str = "pre-stop.sock";
/// The sidecar's response to a hook that has succeeded. Any other response is an error message.
const OK: &str = "ok";
/// Maximum response size.
const MAX_RESPONSE: u64 = 4096;

/// Arguments of `dataplane pre-stop`.
#[derive(Clone, Debug, clap::Args)]
pub struct PreStopArgs {
    /// The working folder of the running sidecar
    #[arg(long, value_name = "DIR")]
    work_dir: PathBuf,
}

impl PreStopArgs {
    /// Tells the sidecar that its Pod terminates, and waits until Envoy drains. A sidecar that does not listen yet has nothing to drain.
    ///
    /// # Errors
    /// The sidecar or its Envoy does not respond.
    pub fn run(&self) -> io::Result<()> {
        let stream = match std::os::unix::net::UnixStream::connect(self.work_dir.join(SOCKET)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => return Ok(()),
            connected => connected?,
        };
        stream.set_read_timeout(Some(admin::DEADLINE * 2))?;
        let mut response = String::new();
        stream.take(MAX_RESPONSE).read_to_string(&mut response)?;
        match response.as_str() {
            OK => Ok(()),
            "" => Err(io::Error::other("the sidecar did not respond")),
            _ => Err(io::Error::other(response)),
        }
    }
}

/// Listens at the hook's socket. The caller must hold the lock of the working folder, because this replaces the socket of an earlier run.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => UnixListener::bind(path),
    }
}

/// Drains Envoy's inbound listeners at each hook, and cancels `has_run`. The kubelet may run a hook twice.
pub(crate) async fn serve(listener: UnixListener, phases: watch::Receiver<SupervisorPhase>, has_run: CancellationToken) {
    loop {
        let mut hook = match listener.accept().await {
            Ok((hook, _)) => hook,
            Err(error) => return warn!(%error, "cannot accept the preStop hook: inbound connections will drain only at SIGTERM"),
        };
        has_run.cancel();
        let phase = phases.borrow().clone();
        let drained = match phase {
            SupervisorPhase::Running(admin) => admin.drain_listeners().await,
            SupervisorPhase::Starting | SupervisorPhase::Terminating => Ok(()),
        };
        let response = drained.map_or_else(|error| ErrorChain(&error).to_string(), |()| OK.to_owned());
        match response.as_str() {
            OK => info!("the Pod terminates: asking callers to close their connections"),
            error => warn!(error, "the Pod terminates, but Envoy's listeners cannot be drained"),
        }
        // The hook may have timed out.
        let _ = hook.write_all(response.as_bytes()).await;
    }
}
