//! Keeps a bundle on this machine, and switches to it when a rollout gives the order.
//!
//! An order comes from an unprivileged sidecar, and carries only the number of a rollout. So it can do two things: install the bundle that
//! the administrator has staged, and undo that.
use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Serialize};
use ursa_questions::upgrade::{ProxyUpgradeCommand, UpgradeState};
use ursa_runtime::hot_restart;

use crate::packages::{Packages, copy, fresh, remove};
use crate::record::Record;
use crate::staged::{SOCKET_UNIT, STAGED, exclusive, try_exclusive, unstage};
use crate::stop::{InstallError, Result};
use crate::system;
use crate::upgrade::{self, Otherwise, UNFINISHED, UNPACKED};

/// Name of the folder with the bundle, in [`STAGED`].
const BUNDLE: &str = "bundle";
/// Name of the file that records the last order's result.
const LAST: &str = "last.json";
/// Timeout and maximum length of an order.
const ORDER_LIMITS: (Duration, u64) = (Duration::from_secs(5), 64);

#[derive(Args, Clone, Debug)]
pub struct StageBundleArgs {
    /// The bundle: ursa-VERSION-linux-amd64.tar.gz (or -arm64), or the folder that it was unpacked to
    #[arg(required_unless_present = "remove")]
    bundle: Option<PathBuf>,
    /// Remove the staged bundle, so that no rollout can change this machine
    #[arg(long, conflicts_with = "bundle")]
    remove: bool,
}

/// The result of the last upgrade or rollback that a rollout ordered on this machine, with the rollout's number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Last {
    Upgraded(u64),
    /// The upgrade has failed for this reason, and the machine has undone it.
    Failed(u64, String),
    WentBack(u64),
    /// The machine could not go back, for this reason.
    Stayed(u64, String),
}

/// `ursactl vm stage`
pub(crate) fn stage(arguments: &StageBundleArgs) -> Result<()> {
    system::check_rights()?;
    let _alone = exclusive()?;
    let Some(bundle) = &arguments.bundle else {
        let was_staged = Path::new(STAGED).exists();
        unstage()?;
        println!(
            "{}",
            if was_staged {
                "The staged bundle is removed."
            } else {
                "No bundle was staged."
            }
        );
        return Ok(());
    };
    let done = keep_bundle(bundle);
    remove(UNPACKED)?;
    done
}

fn keep_bundle(bundle: &Path) -> Result<()> {
    let kind = Packages::of_machine().ok_or_else(|| InstallError::refused("the package `ursa` is not installed here"))?;
    can_follow_orders(&Record::read()?).map_err(InstallError::refused)?;
    let package = upgrade::check_bundle(kind, bundle).map_err(InstallError::before_any_change)?;
    let (from, to) = (kind.installed_version()?, kind.version_of(&package)?);
    upgrade::installed_package(kind, &from)?;
    // The folder may be the staged bundle itself, so copy it before the old one is removed.
    let next = format!("{STAGED}.new");
    fresh(&next)?;
    copy(&package.with_file_name("."), &Path::new(&next).join(BUNDLE))?;
    unstage()?;
    fs::rename(&next, STAGED).map_err(|error| InstallError::because(format_args!("cannot make {STAGED}"), &error))?;
    system::run("systemctl", &["enable", "--now", "--quiet", SOCKET_UNIT])?;
    if from == to {
        println!("Version {to} is staged, and runs already: a rollout will not change this machine.");
    } else {
        println!(
            "Version {to} is staged, and {from} runs. `ursactl upgrade proxies --rollout` at the global control plane switches to it."
        );
    }
    Ok(())
}

/// Checks that a switch would restart only sidecars, and all of them hot.
fn can_follow_orders(record: &Record) -> std::result::Result<(), String> {
    if record.plane().is_some() {
        return Err("this machine runs a control plane, which no rollout upgrades: run `ursactl vm upgrade`".to_owned());
    }
    match record
        .workloads
        .iter()
        .find(|workload| !hot_restart::is_offered(&workload.work_dir()))
    {
        Some(workload) => Err(format!(
            "{} does not run, or cannot restart hot: start it, or run `ursactl vm upgrade` on the machine",
            workload.unit()
        )),
        None => Ok(()),
    }
}

/// `ursactl vm answer`. It answers before it acts, because the sidecar that asks is replaced meanwhile.
pub(crate) fn answer() -> Result<()> {
    let broken = |error: io::Error| InstallError::because("cannot talk to the sidecar", &error);
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned().map_err(broken)?);
    socket.set_read_timeout(Some(ORDER_LIMITS.0)).map_err(broken)?;
    let mut line = String::new();
    BufReader::new((&socket).take(ORDER_LIMITS.1))
        .read_line(&mut line)
        .map_err(broken)?;
    let order: ProxyUpgradeCommand = line
        .trim_end()
        .parse()
        .map_err(|()| InstallError::usage("the order is not known"))?;
    let alone = try_exclusive()?;
    let (state, is_due) = match alone {
        Some(_) => look(order).unwrap_or_else(|why| (UpgradeState::Blocked(why.to_string()), false)),
        None => (UpgradeState::Busy("it is switching versions".to_owned()), false),
    };
    serde_json::to_writer(&socket, &state).map_err(|error| broken(error.into()))?;
    socket.shutdown(Shutdown::Both).map_err(broken)?;
    let last = match order {
        ProxyUpgradeCommand::Upgrade(rollout) if is_due => match upgrade::upgrade_to(&Path::new(STAGED).join(BUNDLE), Otherwise::Fail) {
            Ok(()) => Last::Upgraded(rollout),
            Err(why) => Last::Failed(rollout, why.to_string()),
        },
        ProxyUpgradeCommand::GoBack(rollout) if is_due => match upgrade::return_to_previous() {
            Ok(()) => Last::WentBack(rollout),
            Err(why) => Last::Stayed(rollout, why.to_string()),
        },
        _ => return Ok(()),
    };
    let (path, json) = (Path::new(STAGED).join(LAST), serde_json::json!(last).to_string());
    let written = ursa_runtime::fs::write_atomic(&path, json.as_bytes(), ursa_runtime::fs::PRIVATE);
    written.map_err(|error| InstallError::because(format_args!("cannot write {}", path.display()), &error))
}

/// Returns the machine's state, and whether it must carry the order out now.
fn look(order: ProxyUpgradeCommand) -> Result<(UpgradeState, bool)> {
    let kind = Packages::of_machine().ok_or_else(|| InstallError::refused("the package `ursa` is not installed there"))?;
    if Path::new(UNFINISHED).exists() {
        let why = "an upgrade was interrupted there: run `ursactl vm rollback`".to_owned();
        return Ok((UpgradeState::Failed(why), false));
    }
    let missing = || InstallError::refused("the staged bundle is gone: run `ursactl vm stage` there");
    let staged = kind.version_of(&kind.find(&Path::new(STAGED).join(BUNDLE)).ok_or_else(missing)?)?;
    let last = fs::read(Path::new(STAGED).join(LAST))
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok());
    let is_installed = staged == kind.installed_version()?;
    Ok(decide(order, last, &staged, is_installed, can_follow_orders(&Record::read()?)))
}

fn decide(
    order: ProxyUpgradeCommand,
    last: Option<Last>,
    staged: &str,
    is_installed: bool,
    is_able: std::result::Result<(), String>,
) -> (UpgradeState, bool) {
    let state = match (order, last, is_able) {
        (ProxyUpgradeCommand::GoBack(rollout), Some(Last::Upgraded(own)), _) if rollout == own && is_installed => {
            return (UpgradeState::Busy("it is going back".to_owned()), true);
        }
        (ProxyUpgradeCommand::GoBack(rollout), Some(Last::Stayed(own, why)), _)
        | (ProxyUpgradeCommand::Upgrade(rollout), Some(Last::Failed(own, why)), _)
            if rollout == own =>
        {
            UpgradeState::Failed(why)
        }
        (ProxyUpgradeCommand::GoBack(_), ..) => UpgradeState::Done,
        // An order to upgrade may arrive late, after the order to go back.
        (ProxyUpgradeCommand::Upgrade(rollout), Some(Last::WentBack(own)), _) if rollout == own => {
            UpgradeState::Failed("it has gone back".to_owned())
        }
        (ProxyUpgradeCommand::Upgrade(rollout), Some(Last::Upgraded(own)), _) if rollout == own && !is_installed => {
            UpgradeState::Failed("its administrator has rolled it back".to_owned())
        }
        (.., Err(why)) => UpgradeState::Blocked(why),
        _ if is_installed => UpgradeState::Done,
        (ProxyUpgradeCommand::Look, ..) => UpgradeState::Outdated(staged.to_owned()),
        (ProxyUpgradeCommand::Upgrade(_), ..) => return (UpgradeState::Busy(format!("it is switching to {staged}")), true),
    };
    (state, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollout_upgrades_a_machine_once_and_undoes_only_its_own_upgrade() {
        let acts = |order, last, is_installed| decide(order, last, "2", is_installed, Ok(())).1;
        assert!(acts(ProxyUpgradeCommand::Upgrade(1), None, false));
        assert!(!acts(ProxyUpgradeCommand::Look, None, false));
        assert!(!acts(ProxyUpgradeCommand::Upgrade(1), Some(Last::Upgraded(1)), true));
        for last in [Last::Failed(1, "no".to_owned()), Last::WentBack(1), Last::Upgraded(1)] {
            assert!(!acts(ProxyUpgradeCommand::Upgrade(1), Some(last.clone()), false));
            assert!(!acts(ProxyUpgradeCommand::GoBack(1), Some(last.clone()), false));
            assert!(
                acts(ProxyUpgradeCommand::Upgrade(2), Some(last), false),
                "a new rollout tries again"
            );
        }
        assert!(acts(ProxyUpgradeCommand::GoBack(1), Some(Last::Upgraded(1)), true));
        assert!(!acts(ProxyUpgradeCommand::GoBack(2), Some(Last::Upgraded(1)), true));
        let unable = decide(ProxyUpgradeCommand::Upgrade(1), None, "2", false, Err("cold".to_owned()));
        assert_eq!(unable, (UpgradeState::Blocked("cold".to_owned()), false));
    }
}
