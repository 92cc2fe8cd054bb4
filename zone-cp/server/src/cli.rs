//! The command line of `zone-cp`.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use serde::Serialize;
use ursa_plane::commands::{backup, restore, token};
use ursa_runtime::version;

/// The zone control plane of Ursa. It configures the zone's Envoys from the resources of the global control plane.
#[derive(Parser)]
#[command(name = "zone-cp", version = version::TEXT, arg_required_else_help = true)]
pub struct Cli {
    #[command(subcommand)]
    pub command: ZoneCpCommand,
}

/// What to do.
#[derive(Subcommand)]
pub enum ZoneCpCommand {
    /// Run the control plane until SIGTERM or Ctrl-C.
    Run {
        /// Configuration file (YAML). Every setting can also be given as URSA_<SECTION>__<KEY>.
        #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
        config: Option<PathBuf>,
        /// Only check the configuration and the files that it names.
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        overrides: ZoneConfigOverrides,
    },
    /// Print the CRDs for Kubernetes (YAML). The zone's Helm chart includes them.
    Crds,
    /// Write an encrypted backup of a running zone control plane.
    Backup(backup::BackupArgs),
    /// Restore a backup into the empty data folder of the zone's first node.
    Restore(restore::RestoreArgs),
    /// Issue an administrator's token without the API.
    #[command(subcommand)]
    Token(token::AdminTokenCommand),
}

/// Settings that can also be given as flags.
#[derive(clap::Args, Serialize)]
pub struct ZoneConfigOverrides {
    /// Name of the zone.
    #[arg(long)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) zone: Option<String>,
    /// Directory in which this node stores its data.
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) data_dir: Option<PathBuf>,
}
