//! Reaches a port in a Kubernetes cluster through `kubectl port-forward`, so that the user's kubeconfig and its authentication plugins apply.
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::credentials::{self, CredentialPluginInteraction};
use crate::error::{Error, FailureExitCode, Result};
use crate::program::{collect, read_chunks};

/// Maximum time until kubectl listens.
const START: Duration = Duration::from_secs(40);
/// Runs a command until its own standard input closes. So kubectl ends with this program, even after SIGKILL. The first argument is the
/// command's standard input.
const SUPERVISOR: &str = r#"trap "" INT HUP; input=$1; shift; "$@" <"$input" 2>&1 & exec >/dev/null; read -r _; kill $!"#;

/// The forwards of this process. All clients of one port share a kubectl.
static RUNNING: Mutex<Vec<(PortForwardTarget, Forward)>> = Mutex::new(Vec::new());

/// A port of a Service or a Pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortForwardTarget {
    /// The name of kubectl's context.
    pub context: String,
    pub namespace: String,
    /// `service/NAME` or `pod/NAME`.
    pub object: String,
    pub port: u16,
}

struct Forward {
    supervisor: Child,
    address: String,
    /// The output of kubectl. The channel closes when kubectl ends.
    output: Receiver<Vec<u8>>,
}

impl PortForwardTarget {
    /// Returns a loopback address that leads to the port. It starts kubectl if that does not run, or has ended with its Pod.
    pub fn local_address(&self) -> Result<String> {
        let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|(_, forward)| forward.is_running());
        if let Some((_, forward)) = running.iter().find(|(port, _)| port == self) {
            return Ok(forward.address.clone());
        }
        let (context, namespace) = (format!("--context={}", self.context), format!("--namespace={}", self.namespace));
        let port = format!(":{}", self.port);
        let flags = ["port-forward", "--address=127.0.0.1", "--pod-running-timeout=20s", "--"];
        let command = [&["kubectl", &context, &namespace][..], &flags, &[self.object.as_str(), &port]].concat();
        let forward = Forward::start(&command, credentials::log_in(&self.context)?).map_err(|why| {
            let message = format!("kubectl cannot reach {} in its context {}: {why}", self.object, self.context);
            Error::new(FailureExitCode::Unreachable, message)
        })?;
        let address = forward.address.clone();
        running.push((self.clone(), forward));
        Ok(address)
    }

    /// Ends the forward, so that the next connection gets a new one. Call it after a failure: the Pod may be gone.
    pub fn reset(&self) {
        RUNNING
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|(port, _)| port != self);
    }
}

impl Forward {
    fn start(command: &[&str], plugin: CredentialPluginInteraction) -> std::result::Result<Self, String> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SUPERVISOR, "sh", plugin.input()]).args(command);
        let supervisor = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut supervisor = supervisor.map_err(|error| error.to_string())?;
        let stdout = supervisor.stdout.take().ok_or("it has no output")?;
        let (sender, output) = mpsc::sync_channel(64);
        // kubectl prints a line for each connection, and would stop at a full pipe.
        std::thread::spawn(move || read_chunks(stdout, |chunk| drop(sender.try_send(chunk))));
        let mut forward = Self {
            supervisor,
            address: String::new(),
            output,
        };
        let listens = |text: &[u8]| address_in(&String::from_utf8_lossy(text)).is_some();
        let text = collect(&forward.output, &mut plugin.prompts(), START, listens);
        let address = address_in(&text).ok_or_else(|| text.lines().last().unwrap_or("it does not respond"))?;
        address.clone_into(&mut forward.address);
        Ok(forward)
    }

    fn is_running(&self) -> bool {
        self.output.try_iter().for_each(drop);
        self.output.try_recv() != Err(TryRecvError::Disconnected)
    }
}

/// Finds the address at which kubectl listens in its output. A prompt may stand before it on the same line.
fn address_in(output: &str) -> Option<&str> {
    Some(output.split_once("Forwarding from ")?.1.split_once(' ')?.0)
}

impl Drop for Forward {
    fn drop(&mut self) {
        // `wait` first closes the standard input.
        let _ = self.supervisor.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_forward_exits_with_its_owner_and_reports_failures() {
        let script = "echo 'Password: Forwarding from 127.0.0.1:7 -> 5682'; exec sleep 600";
        let mut forward = Forward::start(&["sh", "-c", script], CredentialPluginInteraction::None).unwrap();
        assert!(forward.address == "127.0.0.1:7" && forward.is_running());
        drop(forward.supervisor.stdin.take());
        assert_eq!(forward.output.recv_timeout(START), Err(mpsc::RecvTimeoutError::Disconnected));
        assert!(!forward.is_running());
        assert_eq!(
            Forward::start(&["sh", "-c", "echo no Pod >&2"], CredentialPluginInteraction::None)
                .err()
                .unwrap(),
            "no Pod"
        );
    }
}
