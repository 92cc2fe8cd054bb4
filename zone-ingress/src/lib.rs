//! The program `zone-ingress`: runs the Envoy through which other zones reach this one. If configured, the same Envoy also takes traffic to
//! destinations outside the mesh.
//!
//! The program builds its own Dataplane, and tells the zone control plane the address at which other zones reach the ingress. The control
//! plane withdraws that address when the proxy leaves. A zone that accepts no inbound connections (a hidden zone) has no such address, and
//! opens tunnels to a relay zone instead (`tunnels`). The code that runs Envoy is in [`ursa_proxy`]. Envoy's configuration comes from the
//! zone control plane.
#![warn(unreachable_pub)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

use clap::{CommandFactory, Parser, Subcommand};
use ursa_proxy::args::warn_of_unknown_kuma_variables;
use ursa_proxy::envoy::{EnvoyGuardArgs, GUARD_COMMAND};
use ursa_proxy::program;
use ursa_runtime::{ExitStatus, version};

mod config;
mod resource;
mod tunnels;

pub use config::{Config, IngressRunArgs};
pub use resource::{ADVERTISED_ADDRESS, ADVERTISED_PORT, spec};

/// Runs the Envoy through which other zones reach this one.
#[derive(Debug, Parser)]
#[command(name = "zone-ingress", version = version::TEXT, arg_required_else_help = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: IngressCommand,
}

/// Subcommands of `zone-ingress`.
#[derive(Debug, Subcommand)]
pub enum IngressCommand {
    /// Run the proxy until SIGTERM or Ctrl-C, then drain it
    #[command(after_help = AFTER_RUN, after_long_help = AFTER_RUN)]
    Run(Box<IngressRunArgs>),
    /// Print the version
    Version,
    /// Run Envoy so that it exits when its parent process does
    #[command(hide = true, name = GUARD_COMMAND)]
    EnvoyGuard(EnvoyGuardArgs),
}

const AFTER_RUN: &str = "\
Example:
  zone-ingress run --cp-address https://zone-cp:5678 --ca-cert-file ca.crt --dataplane-token-file token \\
    --address 10.0.0.2 --advertised-address ingress.east.example.com --advertised-port 443

If Envoy exits, this program exits too, with code 1 and Envoy's last log lines: let systemd restart it (Restart=always).";

/// Why the program cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ursa_runtime::config::Error),
    /// The machine has no loopback address.
    #[error("cannot listen at 127.0.0.1, where Envoy passes calls to this program")]
    Loopback(#[source] std::io::Error),
    /// The proxy cannot be started.
    #[error(transparent)]
    Proxy(#[from] program::Error),
}

/// Runs `zone-ingress run`.
///
/// # Errors
/// The program cannot start. Later failures are reported by the exit status.
pub fn run(args: &IngressRunArgs) -> Result<ExitStatus, Error> {
    let config = args.load()?;
    warn_of_unknown_kuma_variables(&Cli::command());
    // Each call through a tunnel has a socket in this process.
    ursa_runtime::descriptors::raise_open_file_limit();
    let mut spec = spec(&config);
    let entrance = tunnels::CallEntrance::open(&mut spec).map_err(Error::Loopback)?;
    let tunnels = tunnels::companion(config.relay.is_some().then(|| (config.address, config.port).into()), entrance);
    Ok(program::start(
        &config,
        config.proxy.clone(),
        spec,
        args.proxy.host(),
        Some(tunnels),
    )?)
}
