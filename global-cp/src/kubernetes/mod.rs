//! `global-cp kubernetes`: the commands that run a global control plane in a Kubernetes StatefulSet. The chart
//! `deploy/charts/ursa-global` calls them. The guide for users is `docs/start/install-kubernetes.md`.
//!
//! Each Pod decides by itself whether its Raft node bootstraps the Raft group, joins the group or resumes with its data ([`plan`]). So no
//! Helm hooks or operator are needed. [`prepare`] makes this decision before the node starts. [`keep`] maintains the running node, and
//! [`leave`] removes the node from the group when the StatefulSet shrinks. The state that all Pods share is in one Secret ([`group`]).
//!
//! Only this module talks to Kubernetes. The node itself gets neither the CA's key nor a token for the API server.

mod api;
mod certificate;
mod group;
mod identity;
mod keep;
mod keys;
mod leave;
mod plan;
mod prepare;
mod status;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use futures::future::BoxFuture;

use identity::PodIdentity;

/// Subcommands of `global-cp kubernetes`.
#[derive(Subcommand)]
pub enum KubernetesCommand {
    /// Init container: determine the node's id, and write its configuration and certificate.
    Prepare(KubePrepareArgs),
    /// Sidecar: renew the node's certificate, promote the node to a voter, and maintain the Secrets for administrators and zones.
    Keep(KubeKeepArgs),
    /// `preStop` hook: remove the node from the group if the StatefulSet was scaled down.
    Leave(KubeLeaveArgs),
    /// Change a folder's owner, as root; for volumes that ignore `fsGroup`, such as hostPath.
    Own(KubeChownArgs),
}

/// Flags of `kubernetes prepare`.
#[derive(Args)]
pub struct KubePrepareArgs {
    #[command(flatten)]
    place: PodIdentity,
    /// YAML file with the settings that all nodes share.
    #[arg(long, value_name = "FILE", default_value = "/etc/ursa/config.yaml")]
    settings: PathBuf,
    /// Another name or address for the certificate. May be given several times.
    #[arg(long = "also-named", value_name = "HOST")]
    also_named: Vec<String>,
    /// Keep the key-encryption key and the key of the backups in Secrets. The value says where a key of the user would be.
    #[arg(long, value_name = "SOURCE", env = "KEY_SOURCE")]
    key_source: Option<keys::KeySource>,
}

/// Flags of `kubernetes keep`.
#[derive(Args, Clone)]
pub struct KubeKeepArgs {
    #[command(flatten)]
    place: PodIdentity,
    /// Create a join Secret for this zone. May be given several times.
    #[arg(long = "zone", value_name = "NAME")]
    zones: Vec<String>,
    /// Address at which zones reach zone sync [default: the load balancer of its Service]
    #[arg(long, value_name = "HOST:PORT")]
    zone_sync: Option<String>,
    /// Port of zone sync on the load balancer of its Service
    #[arg(long, value_name = "PORT", default_value_t = identity::ZONE_SYNC)]
    zone_sync_port: u16,
    /// Another name or address for the certificate. May be given several times.
    #[arg(long = "also-named", value_name = "HOST")]
    also_named: Vec<String>,
}

/// Flags of `kubernetes leave`.
#[derive(Args)]
pub struct KubeLeaveArgs {
    #[arg(long, value_name = "DIR", default_value = identity::RUN_DIR)]
    run_dir: PathBuf,
}

/// Flags of `kubernetes own`.
#[derive(Args)]
pub struct KubeChownArgs {
    dir: PathBuf,
    /// The user id, which is also used as the group id.
    #[arg(long, value_name = "UID")]
    user: u32,
}

/// Runs the command.
///
/// # Errors
/// The command failed; the message says what to do.
pub fn run(command: &KubernetesCommand) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        match command {
            KubernetesCommand::Prepare(args) => prepare::run(args).await,
            KubernetesCommand::Keep(args) => keep::run(args).await,
            KubernetesCommand::Leave(args) => leave::ask(&args.run_dir).await,
            KubernetesCommand::Own(KubeChownArgs { dir, user }) => std::os::unix::fs::chown(dir, Some(*user), Some(*user))
                .with_context(|| format!("cannot give {} to user {user}", dir.display())),
        }
    })
}
