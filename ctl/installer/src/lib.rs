//! `ursactl vm`: makes this machine a global control plane, a zone, or the host of a service with a sidecar. The package `ursa` (`deploy/vm`) only
//! provides the programs and systemd units; all decisions are made here.
#![warn(unreachable_pub)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests may wait and measure"))]
use std::process::ExitCode;

use clap::Subcommand;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::Result;

mod backup;
mod configuration;
mod discovery;
mod doctor;
mod enrol;
mod files;
mod global;
mod install;
mod invite;
mod login;
mod node;
mod packages;
mod plane;
mod protection;
mod record;
mod renew;
mod setup;
mod stage;
mod staged;
mod stop;
mod system;
mod take_over;
mod token;
mod uninstall;
mod units;
mod upgrade;
mod wait;
mod workload;

const EXITS: &str = "\
Exit codes: 0 done, or nothing to do; 1 failed and rolled back; 2 usage error; 3 a check failed, and nothing was changed;
4 installed, but not ready in time.";

#[derive(Subcommand)]
pub enum VmCommand {
    /// Set up this machine as a global control plane (--global). Or, with a token from an administrator, set it up as a zone, as another
    /// node of a control plane, or as the host of a service
    #[command(after_help = EXITS)]
    Install(Box<setup::VmInstallArgs>),
    /// Add a sidecar to a service on this machine; the machine must be a zone
    #[command(after_help = EXITS)]
    AddWorkload(workload::AddWorkloadArgs),
    /// Remove a service's sidecar; callers then connect directly to the service
    RemoveWorkload(workload::RemoveWorkloadArgs),
    /// Create a token with which a service on another machine joins the mesh
    Invite(invite::InviteArgs),
    /// Create a token with which another machine joins this control plane as a node, for high availability
    InviteNode(node::InviteNodeArgs),
    /// Renew tokens before they expire, discover new control plane nodes, and set up the key file and the backups if they are missing; a timer runs this daily
    Renew(renew::RenewArgs),
    /// Back up the control plane of this machine, now and on a schedule
    Backup(backup::VmBackupArgs),
    /// Wait up to a minute until the sidecars of this machine are ready, or exit with 4; the unit ursa-ready runs this
    Wait,
    /// Diagnose problems on this machine, and suggest fixes
    Doctor(doctor::DoctorArgs),
    /// Upgrade this machine from a bundle (the archive of a release), and roll back if the new version does not work
    #[command(after_help = EXITS)]
    Upgrade(upgrade::VmUpgradeArgs),
    /// Keep a bundle on this machine, so that `ursactl upgrade proxies` can switch its sidecars to it; this restarts nothing
    #[command(after_help = EXITS)]
    Stage(stage::StageBundleArgs),
    /// Answer one order of `ursactl upgrade proxies` on standard input; the unit ursa-upgrade.socket runs this
    #[command(hide = true)]
    Answer,
    /// Roll back to the previous version
    Rollback,
    /// Remove Ursa from this machine; callers then connect directly to the machine's services
    Uninstall(uninstall::VmUninstallArgs),
}

/// A function that runs `ursactl check` against a control plane, and returns the problems as text.
pub type HealthCheckFn = fn(SavedContext) -> Result<String>;

/// Runs one command. It prints its own messages: results on standard output, all else on standard error.
pub fn run(command: VmCommand, check: HealthCheckFn) -> ExitCode {
    let done = match command {
        VmCommand::Install(arguments) => install::install(&arguments, check),
        VmCommand::AddWorkload(arguments) => workload::add(&arguments),
        VmCommand::RemoveWorkload(arguments) => workload::remove(&arguments),
        VmCommand::Invite(arguments) => invite::invite(&arguments),
        VmCommand::InviteNode(arguments) => node::invite(&arguments),
        VmCommand::Renew(arguments) => renew::renew(&arguments),
        VmCommand::Backup(arguments) => backup::backup(&arguments),
        VmCommand::Wait => wait::wait(),
        VmCommand::Doctor(arguments) => doctor::doctor(&arguments),
        VmCommand::Upgrade(arguments) => upgrade::upgrade(&arguments),
        VmCommand::Stage(arguments) => stage::stage(&arguments),
        VmCommand::Answer => stage::answer(),
        VmCommand::Rollback => upgrade::rollback(),
        VmCommand::Uninstall(arguments) => uninstall::uninstall(&arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(stop) => {
            eprintln!("error: {stop}");
            ExitCode::from(&stop)
        }
    }
}
