//! The command line of `global-cp`.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use ursa_plane::commands::{backup, restore, token};
use ursa_runtime::version;

use crate::{config::GlobalConfigOverrides, encryption, kubernetes, member, pending_deletions, pki, recover};

/// The global control plane of Ursa: keeps the meshes' resources and syncs them to the zones.
#[derive(Parser)]
#[command(name = "global-cp", version = version::TEXT, arg_required_else_help = true)]
pub struct Cli {
    #[command(subcommand)]
    pub command: GlobalCpCommand,
}

#[derive(Subcommand)]
pub enum GlobalCpCommand {
    /// Run the control plane until SIGTERM or Ctrl-C.
    Run {
        /// Configuration file (YAML). Every setting can also be given as URSA_<SECTION>__<KEY>.
        #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
        config: Option<PathBuf>,
        /// Only check the configuration and the files that it names.
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        overrides: GlobalConfigOverrides,
    },
    /// Create the CA and node certificates for a control plane with several nodes.
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Manage pending deletions: resources that were missing when a zone reconnected.
    #[command(subcommand)]
    HeldRemovals(pending_deletions::HeldRemovalsCommand),
    /// List, add, promote, remove or move nodes, or transfer leadership.
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Helper commands for Pods on Kubernetes; the chart calls them.
    #[command(subcommand)]
    Kubernetes(kubernetes::KubernetesCommand),
    /// Show a node's encryption at rest, or rotate its data key.
    #[command(subcommand)]
    Encryption(encryption::EncryptionCommand),
    /// Write an encrypted backup of a running control plane.
    Backup(backup::BackupArgs),
    /// Restore a backup into the data folder of a new control plane's first node.
    Restore(restore::RestoreArgs),
    /// Continue with this node alone after most nodes are permanently lost; first shows what data may be lost.
    Recover(recover::RecoverArgs),
    /// Issue an administrator's token without the API.
    #[command(subcommand)]
    Token(token::AdminTokenCommand),
}
