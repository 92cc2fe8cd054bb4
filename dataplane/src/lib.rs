//! The program `dataplane`: runs the sidecar Envoy of one workload, as kuma-dp does.
//!
//! The program accepts kuma-dp's flags and environment variables. [`ursa_proxy`] runs Envoy, which gets its configuration from the zone
//! control plane. The program also runs a DNS resolver for the mesh's hostnames, in [`names`].
#![warn(unreachable_pub)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

use clap::{CommandFactory, Parser, Subcommand};
use ursa_proxy::args::warn_of_unknown_kuma_variables;
use ursa_proxy::control_plane::IpFamilyMode;
use ursa_proxy::envoy::{EnvoyGuardArgs, GUARD_COMMAND};
use ursa_proxy::host::has_ipv6;
use ursa_proxy::hot_restart::{TAKE_OVER_COMMAND, TakeOverArgs};
use ursa_proxy::pre_stop::PreStopArgs;
use ursa_proxy::program::{CompanionTasks, HostEnvironment};
use ursa_proxy::{ProxySpec, program};
use ursa_runtime::{ExitStatus, version};

mod cni;
mod config;
mod names;
mod own_variables;
mod resource;
mod transparent;

pub use cni::{AgentError, CniAgentArgs};
pub use config::{Config, DataplaneRunArgs};
pub use resource::DataplaneDocument;
pub use transparent::RedirectionSettings;

/// Runs the sidecar Envoy of one workload and joins it to the mesh.
#[derive(Debug, Parser)]
#[command(name = "dataplane", version = version::TEXT, arg_required_else_help = true)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: DataplaneCommand,
}

/// Subcommands of `dataplane`.
#[derive(Debug, Subcommand)]
pub enum DataplaneCommand {
    /// Run the proxy until it is told to stop (SIGTERM or Ctrl-C), then drain it
    #[command(after_help = AFTER_RUN, after_long_help = AFTER_RUN)]
    Run(Box<DataplaneRunArgs>),
    /// Send this machine's traffic through its sidecar (Linux, root), or stop doing so
    #[command(subcommand)]
    TransparentProxy(ursa_redirect::TransparentProxyCommand),
    /// Redirect the Pods of a Kubernetes node, for the CNI plugin; the chart ursa-zone runs it
    CniAgent(CniAgentArgs),
    /// Print the version
    Version,
    /// Exec Envoy, so that it exits when the given parent process does
    #[command(hide = true, name = GUARD_COMMAND)]
    EnvoyGuard(EnvoyGuardArgs),
    /// Start the process that takes over in a hot restart
    #[command(hide = true, name = TAKE_OVER_COMMAND)]
    TakeOver(TakeOverArgs),
    /// Tell the sidecar of this Pod to drain its inbound connections; the kubelet runs it
    #[command(hide = true)]
    PreStop(PreStopArgs),
}

/// Key in the dynamic metadata of a sidecar that reports whether its machine redirects all outbound connections.
const REPORTS_CAPTURE: &str = "ursa.reportsCapture";

const AFTER_RUN: &str = "\
Who the proxy is, one of:
  --dataplane-file FILE    brings its own Dataplane (a VM); mesh and name are in it
  --name NAME --mesh MESH  a Dataplane that exists at the control plane

In a Dataplane, {{ own.address }} is the address from which this machine reaches the control plane, and {{ own.hostname }} is its short host name.

Example:
  dataplane run --cp-address https://zone-cp:5678 --ca-cert-file ca.crt --dataplane-token-file token \\
    --dataplane-file dataplane.yaml --dataplane-var name=web-1 --dataplane-var address=10.0.0.7

If Envoy exits unexpectedly, this program exits with code 1 and Envoy's last log lines: let systemd restart it (Restart=always).";

/// Why the program cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ursa_runtime::config::Error),
    /// The Dataplane is wrong.
    #[error(transparent)]
    Dataplane(#[from] resource::Error),
    /// The settings of the transparent proxy are invalid.
    #[error(transparent)]
    Redirection(#[from] transparent::Error),
    /// The proxy cannot be started.
    #[error(transparent)]
    Proxy(#[from] program::Error),
}

/// Runs `dataplane run`.
///
/// # Errors
/// The program cannot start. Later failures are reported by the exit status.
pub fn run(args: &DataplaneRunArgs) -> Result<ExitStatus, Error> {
    let mut config = args.load()?;
    // `own.address` may come from the stored configuration, so the state folder must be known before the Dataplane is read.
    config.proxy.state_dir = config.proxy.state_dir.take().or(args.proxy.host().state_dir);
    let redirection = transparent::read(&config)?;
    // Set here so that the printed configuration shows the effective value.
    config.dns_enabled = Some(redirection.dns_port.is_some());
    let spec = spec(&config, &redirection)?;
    warn_of_unknown_kuma_variables(&Cli::command());
    let resolver = redirection.dns_port.map(|port| names::Settings {
        port,
        ipv6: has_ipv6()
            && redirection
                .transparent_proxy
                .is_none_or(|proxy| proxy.ip_family_mode != IpFamilyMode::Ipv4),
        resolv_conf: config.resolv_conf.clone(),
    });
    let awaited = config.cni_flags.clone().map(|flags| (spec.name.clone(), flags));
    let companion: CompanionTasks = Box::new(|beside| {
        if let Some((pod, flags)) = awaited {
            cni::wait_for_redirection(&beside, pod, flags);
        }
        match resolver {
            Some(settings) => names::start(settings, beside),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    });
    Ok(program::start(
        &config,
        config.proxy.clone(),
        spec,
        HostEnvironment {
            hot_restart: args.hot_restart,
            ..args.proxy.host()
        },
        Some(companion),
    )?)
}

/// Builds the identity and settings of the proxy from the configuration.
///
/// # Errors
/// The given resource is not a valid Dataplane.
pub fn spec(config: &Config, redirection: &RedirectionSettings) -> Result<ProxySpec, Error> {
    let resource = resource::read(config)?;
    let (mesh, name) = match &resource {
        Some(dataplane) => (dataplane.mesh.clone(), dataplane.name.clone()),
        None => (config.mesh.clone().unwrap_or_default(), config.name.clone().unwrap_or_default()),
    };
    Ok(ProxySpec {
        dataplane: resource.map(|dataplane| dataplane.json),
        bind_outbounds: config.bind_outbounds,
        strict_inbound_ports: config.strict_inbound_ports,
        reuse_port: config.reuse_port,
        metrics_certificate: config.metrics_cert_path.clone().zip(config.metrics_key_path.clone()),
        system_ca_path: config.system_ca_path.clone(),
        ipv6: config.ipv6_enabled,
        max_memory_bytes: config.max_memory_bytes,
        transparent_proxy: redirection.transparent_proxy.clone(),
        captures_all: || ursa_redirect::MachineInspector::default().captures_all(),
        dynamic_metadata: [(REPORTS_CAPTURE.to_owned(), "true".to_owned())].into(),
        dns_port: redirection.dns_port,
        ..ProxySpec::new(mesh, name)
    })
}
