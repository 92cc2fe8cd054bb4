//! Sets up traffic redirection for Pods that have no init container with `NET_ADMIN`. A CNI agent on each Kubernetes node installs the
//! rules for these Pods.
//!
//! ```text
//! container runtime ──▶ ursa-cni ── socket of the node: the Pod's network namespace, a request ──▶ agent
//! agent ── enters each Pod once a second, connects to @ursa-redirect ──▶ sidecar that waits ── the same request ──▶ agent
//! ```
//! The diagram shows two ways in which a request reaches the agent. Normally the CNI plugin sends it (first line). The agent also asks
//! waiting sidecars (second line). That repairs Pods that started without the plugin, and works on nodes where the plugin cannot be added
//! to the CNI chain.
//!
//! Invariants (`deploy/kubernetes/check-cni.sh` tests the first one):
//! - A sidecar is not ready before its Pod is redirected, so the application does not start before that either.
//! - The agent never changes the network of its node, and never replaces the rules of a Pod.
//! - The agent has no access to the API server.
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

mod agent;
mod chain;
mod pod;
mod waiting;

pub use agent::{CniAgentArgs, Error as AgentError};
pub(crate) use waiting::wait_for_redirection;

/// Name of the abstract Unix socket of a sidecar that waits for redirection. Each network namespace has its own abstract sockets (`network_namespaces(7)`).
const SIDECAR_SOCKET: &str = "ursa-redirect";
/// Maximum request size. Kubernetes limits the annotations of a Pod to 256 KiB.
const MAX_REQUEST: u64 = 1024 * 1024;
/// Flags of `transparent-proxy install` that a Pod may request. The other flags are forbidden because they read or write files, and would
/// do so with the agent's privileges.
const ALLOWED_FLAGS: [&str; 18] = [
    "--capture-all",
    "--exclude-inbound-ips",
    "--exclude-inbound-ports",
    "--exclude-interfaces",
    "--exclude-outbound-ips",
    "--exclude-outbound-ports",
    "--exclude-outbound-ports-for-uids",
    "--inbound-ports",
    "--ip-family-mode",
    "--kuma-dp-user",
    "--redirect-all-dns-traffic",
    "--redirect-dns",
    "--redirect-dns-port",
    "--redirect-inbound",
    "--redirect-inbound-port",
    "--redirect-outbound-port",
    "--redirect-ssh",
    "--virtual-ips",
];

/// A request to redirect a Pod. The plugin on a node may be of another version than the agent, so fields may only be added.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Request {
    /// The Pod's name as `name.namespace`, for the log.
    pod: String,
    /// The annotation `ursa.io/redirect`: a JSON list of flags. It is untrusted, because anyone who creates a Pod can set it.
    flags: String,
    nameservers: Vec<IpAddr>,
}

impl Request {
    /// Reads a request, up to the end of the stream.
    fn read(stream: impl std::io::Read) -> Result<Self, String> {
        let bounded = std::io::BufReader::new(stream.take(MAX_REQUEST));
        serde_json::from_reader(bounded).map_err(|error| format!("cannot read the request: {error}"))
    }

    /// Returns the flags for `transparent-proxy install`, parsed from the Pod's annotation.
    ///
    /// # Errors
    /// The annotation is not a list, or has a flag that is not allowed.
    fn install_flags(&self) -> Result<Vec<String>, String> {
        let mut flags: Vec<String> = serde_json::from_str(&self.flags)
            .map_err(|error| format!("annotation ursa.io/redirect is not a JSON list of flags: {error}"))?;
        let is_allowed = |flag: &&String| ALLOWED_FLAGS.contains(&flag.split('=').next().unwrap_or_default());
        if let Some(flag) = flags.iter().find(|flag| !is_allowed(flag)) {
            return Err(format!(
                "annotation ursa.io/redirect has {flag:?}. Write each flag as --name or --name=value; allowed are {}",
                ALLOWED_FLAGS.join(" ")
            ));
        }
        flags.extend(self.nameservers.iter().map(|server| format!("--nameserver={server}")));
        Ok(flags)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn flags(annotation: &str) -> Result<Vec<String>, String> {
        let request = serde_json::json!({"pod": "web.shop", "flags": annotation, "nameservers": ["10.96.0.10"], "later": 1});
        Request::read(request.to_string().as_bytes())?.install_flags()
    }

    #[test]
    fn pod_cannot_make_the_agent_touch_files() {
        let allowed = flags(r#"["--capture-all", "--exclude-inbound-ports=1,2"]"#).unwrap();
        assert_eq!(allowed, ["--capture-all", "--exclude-inbound-ports=1,2", "--nameserver=10.96.0.10"]);
        for refused in [
            "--persist",
            "--root=/host",
            "--config=/etc/shadow",
            "--capture-all --persist",
            "--",
            "5678",
        ] {
            let error = flags(&format!("[{refused:?}]")).unwrap_err();
            assert!(error.contains(refused) && error.contains("allowed are"), "{error}");
        }
        assert!(flags("--capture-all").unwrap_err().contains("not a JSON list"));
    }

    #[test]
    fn flags_allowed_for_pods_exist_in_the_install_command() {
        let cli = crate::Cli::command();
        let install = cli
            .find_subcommand("transparent-proxy")
            .unwrap()
            .find_subcommand("install")
            .unwrap();
        for flag in ALLOWED_FLAGS.into_iter().chain(["--nameserver"]) {
            assert!(
                install.get_arguments().any(|arg| arg.get_long() == flag.strip_prefix("--")),
                "{flag}"
            );
        }
    }
}
