//! The commands by which a global control plane runs in a StatefulSet of Kubernetes: `global-cp kubernetes`. The chart `deploy/charts/ursa-global`
//! calls them; `docs/start/install-kubernetes.md` is for users.
//!
//! Every Pod finds out by itself whether its node founds the group, joins it, or goes on ([`plan`]), so nothing outside the Pods has to know: no hooks
//! of Helm, no operator. [`prepare`] decides before the node starts, [`keep`] looks after it while it runs, and [`leave`] takes it out of the group
//! when the StatefulSet shrinks. What all Pods must agree on is in one Secret ([`group`]).
//!
//! Only this module talks to Kubernetes. The node itself gets neither the CA's key nor a token for the API server.

mod api;
mod certificate;
mod group;
mod keep;
mod leave;
mod place;
mod plan;
mod prepare;
mod status;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use futures::future::BoxFuture;

use place::Place;

/// What `global-cp kubernetes` can do.
#[derive(Subcommand)]
pub enum Command {
    /// Before a node starts, in an init container: find out which node it is, and write its configuration and certificate.
    Prepare(Prepare),
    /// Beside a node, in a sidecar: renew its certificate, get it its vote, and keep the Secrets for administrators and zones.
    Keep(Keep),
    /// Before a node stops, as `preStop`: take it out of the group if the StatefulSet no longer has a place for it.
    Leave(Leave),
    /// Give a folder to a user, as root: for volumes that belong to root whatever `fsGroup` says, such as hostPath.
    Own(Own),
}

/// Flags of `kubernetes prepare`.
#[derive(Args)]
pub struct Prepare {
    #[command(flatten)]
    place: Place,
    /// The settings that are the same for all nodes, YAML.
    #[arg(long, value_name = "FILE", default_value = "/etc/ursa/config.yaml")]
    settings: PathBuf,
    /// Another name or address for the certificate. May be given several times.
    #[arg(long = "also-named", value_name = "HOST")]
    also_named: Vec<String>,
}

/// Flags of `kubernetes keep`.
#[derive(Args, Clone)]
pub struct Keep {
    #[command(flatten)]
    place: Place,
    /// A zone that gets a Secret with all it needs to join. May be given several times.
    #[arg(long = "zone", value_name = "NAME")]
    zones: Vec<String>,
    /// Where zones reach zone sync, if not at the load balancer of its Service.
    #[arg(long, value_name = "HOST:PORT")]
    zone_sync: Option<String>,
    /// Another name or address for the certificate. May be given several times.
    #[arg(long = "also-named", value_name = "HOST")]
    also_named: Vec<String>,
}

/// Flags of `kubernetes leave`.
#[derive(Args)]
pub struct Leave {
    #[arg(long, value_name = "DIR", default_value = place::RUN_DIR)]
    run_dir: PathBuf,
}

/// Flags of `kubernetes own`.
#[derive(Args)]
pub struct Own {
    dir: PathBuf,
    /// The user, and the group of the same number.
    #[arg(long, value_name = "UID")]
    user: u32,
}

/// Runs the command.
///
/// # Errors
/// What went wrong, and what to do.
pub fn run(command: &Command) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        match command {
            Command::Prepare(args) => prepare::run(args).await,
            Command::Keep(args) => keep::run(args).await,
            Command::Leave(args) => leave::ask(&args.run_dir).await,
            Command::Own(Own { dir, user }) => std::os::unix::fs::chown(dir, Some(*user), Some(*user))
                .with_context(|| format!("cannot give {} to user {user}", dir.display())),
        }
    })
}
