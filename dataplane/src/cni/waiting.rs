//! Keeps a sidecar unready until its Pod's traffic is redirected. While waiting, the sidecar tells the node's CNI agent which redirection
//! the Pod needs.
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, SocketAddr};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UnixListener};
use tracing::{info, warn};
use ursa_proxy::program::CompanionContext;
use ursa_redirect::MachineInspector;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{CancellationToken, TaskExitPolicy, heartbeat};

use super::{Request, SIDECAR_SOCKET};

/// The address that the sidecar connects to, to test whether the redirection rules are installed. The rules redirect this address to the
/// sidecar's DNS resolver (`dataplane/redirect/src/ursa.nft`).
const PROBE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(243, 255, 255, 254), 53);
/// Interval and timeout of the probes. The sidecar has no permission to watch the rules, so it must poll.
const PROBE_EVERY: Duration = Duration::from_millis(200);
/// Time after which the sidecar warns that it is still waiting.
const WARN_AFTER: Duration = Duration::from_secs(15);

/// Keeps the proxy unready until its Pod is redirected. `flags` is the annotation `ursa.io/redirect`.
pub(crate) fn wait_for_redirection(context: &CompanionContext, pod: String, flags: String) {
    let not_ready = context.not_ready("the agent of ursa-cni to redirect this Pod");
    let request = Request {
        pod,
        flags,
        nameservers: MachineInspector::default().nameservers(),
    };
    context.tasks.spawn("redirection", TaskExitPolicy::Ignore, |cancel| async move {
        if is_redirected().await || wait(&request, &cancel).await {
            drop(not_ready);
        }
    });
}

/// Waits until the Pod is redirected, and returns `true`. Returns `false` if cancelled first.
async fn wait(request: &Request, cancel: &CancellationToken) -> bool {
    info!("this Pod started without the CNI plugin: waiting for the agent of its node");
    let probing = async {
        let mut ticker = heartbeat::every(PROBE_EVERY, cancel);
        while ticker.tick().await {
            if is_redirected().await {
                info!("the agent has redirected this Pod");
                return true;
            }
        }
        false
    };
    let asking = async {
        let warning = async {
            Deadline::after(WARN_AFTER).passed().await;
            warn!(
                "this Pod is still not redirected. Read the log of the agent on its node: \
                 kubectl get pods -A -o wide -l app.kubernetes.io/name=ursa-cni. If the CNI plugin was switched off, delete this Pod"
            );
        };
        let answering = async {
            if let Err(error) = answer_agent(request).await {
                warn!(%error, "cannot tell the agent of ursa-cni how to redirect this Pod: delete the Pod");
            }
        };
        tokio::join!(warning, answering);
        std::future::pending().await
    };
    tokio::select! {
        redirected = probing => redirected,
        never = asking => never,
    }
}

/// Sends the redirection request to every client that connects, normally the CNI agent. This is safe because the request contains no
/// secret.
async fn answer_agent(request: &Request) -> io::Result<()> {
    let text = serde_json::to_vec(request)?;
    let listener = net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(SIDECAR_SOCKET)?)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    loop {
        let (mut agent, _) = listener.accept().await?;
        // The agent connects again if this fails.
        let _ = within(WARN_AFTER, agent.write_all(&text)).await;
    }
}

async fn is_redirected() -> bool {
    // Do not probe before the loopback route for the probe's address exists. Without that route, the probe would leave the Pod.
    if !MachineInspector::default().routes_probe() {
        return false;
    }
    match within(PROBE_EVERY, TcpStream::connect(PROBE)).await {
        Ok(Ok(_)) => true,
        // The rules redirected the probe to the resolver's port, and the resolver is switched off.
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}
