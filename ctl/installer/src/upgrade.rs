//! Upgrades the package, and rolls back if the new version does not work.
//!
//! The old package and the control plane's data are copied before anything is replaced. Proxies keep running while the control
//! plane is down. Afterwards the proxies restart one by one: sidecars hot, so that they keep their connections, and the ingress after a drain.
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use ursa_runtime::hot_restart::{self, HotRestartOutcome};

use crate::packages::{INSTALLED_PACKAGE, Lock, Packages, check_architecture, copy, fresh, keep, remove};
use crate::plane::{self, Plane};
use crate::record::{Record, Workload};
use crate::stop::{InstallError, Result};
use crate::system::{self, wait_for};
use crate::units::{INGRESS_READINESS, INGRESS_UNIT, ready, recent_log_lines};
use crate::workload::redirect_to;
use crate::{login, node, staged};

/// Folder with the previous package, and the control plane's data from before the upgrade.
pub(crate) const PREVIOUS: &str = "/var/lib/ursa/previous";
/// Folder with the old package and data during an upgrade. If it exists afterwards, the upgrade was interrupted.
pub(crate) const UNFINISHED: &str = "/var/lib/ursa/upgrade";
/// Where a bundle is unpacked.
pub(crate) const UNPACKED: &str = "/var/lib/ursa/bundle";
/// Name of the file that records the version of the store's data format. An older program reads this file to detect data that it cannot
/// read.
const LEVEL: &str = "level";
const ONLINE: Duration = Duration::from_secs(60);
/// Time in which a new ingress must stop refusing its configuration. A port may still be in use for a moment.
const ACCEPTED: Duration = Duration::from_secs(10);

#[derive(Args, Clone, Debug)]
pub struct VmUpgradeArgs {
    /// The bundle: ursa-VERSION-linux-amd64.tar.gz (or -arm64), or the folder that it was unpacked to
    pub bundle: PathBuf,
}

/// The fallback of an upgrade for a sidecar that cannot restart hot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Otherwise {
    /// It is drained and restarted.
    Restart,
    /// The upgrade fails.
    Fail,
}

/// `ursactl vm upgrade`
pub(crate) fn upgrade(arguments: &VmUpgradeArgs) -> Result<()> {
    system::check_rights()?;
    let _alone = staged::exclusive()?;
    let done = upgrade_to(&arguments.bundle, Otherwise::Restart);
    remove(UNPACKED)?;
    // A rollout would otherwise switch to the staged bundle, which may be older.
    done.and_then(|()| staged::unstage())
}

pub(crate) fn upgrade_to(bundle: &Path, otherwise: Otherwise) -> Result<()> {
    let record = Record::read()?;
    let kind = Packages::of_machine()
        .ok_or_else(|| InstallError::refused("the package `ursa` is not installed here: install.sh of the bundle installs it"))?;
    if Path::new(UNFINISHED).exists() {
        return Err(InstallError::refused(
            "an upgrade was interrupted: first `ursactl vm rollback`, which goes back to where it began",
        ));
    }
    let package = check_bundle(kind, bundle).map_err(InstallError::before_any_change)?;
    let (from, to) = (kind.installed_version()?, kind.version_of(&package)?);
    if from == to {
        println!("Version {to} is installed already: nothing was changed.");
        return Ok(());
    }
    let present = installed_package(kind, &from)?;
    require_no_blockers(&package.with_file_name("ursactl"), &record)?;

    // Take the package lock before anything is stopped.
    let lock = kind.lock()?;
    let was_connected = is_connected(&record);
    let effect = match record.is_zone() && record.node_in(Plane::Zone) == 0 {
        true => "Calls from other zones fail while this zone's only ingress restarts",
        false => "Traffic continues meanwhile",
    };
    eprintln!("Replacing {from} with {to}. {effect}");
    prepare(&present, &record)?;
    if let Err(why) = replace(kind, &package, &record, was_connected, otherwise, &lock) {
        eprintln!("{why}\nRolling back to {from}");
        go_back(kind, &record, &lock).map_err(|again| {
            InstallError::failed(format!(
                "version {to} does not work here, and the rollback failed too: {again}\nTry again: ursactl vm rollback"
            ))
        })?;
        return Err(InstallError::failed(format!(
            "version {to} does not work here, so {from} runs again, with its data as they were: {}",
            why.to_string().lines().next().unwrap_or_default()
        )));
    }
    keep(&package)?;
    remove(PREVIOUS)?;
    fs::rename(UNFINISHED, PREVIOUS).map_err(|error| InstallError::because(format_args!("cannot make {PREVIOUS}"), &error))?;
    println!("Version {to} runs. `ursactl vm rollback` goes back to {from}.");
    Ok(())
}

/// Runs `upgrade check` of the bundle's `ursactl` for each control plane on this machine, and fails if the upgrade would stop calls. A
/// control plane that cannot be asked may need the upgrade to work again, so it causes only a warning.
fn require_no_blockers(ursactl: &Path, record: &Record) -> Result<()> {
    for plane in record.planes() {
        let mut check = std::process::Command::new(ursactl);
        check.args(["upgrade", "check", "--context", login::name(record, plane)]);
        let why = match check.env_clear().env("URSACTL_CONFIG", login::file()?).output() {
            Ok(done) if done.status.success() => continue,
            // The command prints a report only if it has checked the mesh.
            Ok(done) if !done.stdout.is_empty() => {
                let report = String::from_utf8_lossy(&done.stdout);
                return Err(InstallError::refused(format!(
                    "the upgrade would stop calls, so nothing was changed:\n{}",
                    report.trim_end()
                )));
            }
            Ok(done) => String::from_utf8_lossy(&done.stderr)
                .trim()
                .trim_start_matches("error: ")
                .to_owned(),
            Err(error) => error.to_string(),
        };
        eprintln!("warning: `ursactl upgrade check` could not check the mesh: {why}");
    }
    Ok(())
}

/// Returns the copy of the installed package, which a rollback needs.
pub(crate) fn installed_package(kind: Packages, version: &str) -> Result<PathBuf> {
    let present = kind.find(Path::new(INSTALLED_PACKAGE));
    present
        .filter(|package| kind.version_of(package).is_ok_and(|own| own == version))
        .ok_or_else(|| {
            let extension = kind.extension();
            InstallError::refused(format!(
                "a rollback would be impossible: put the .{extension} of version {version}, from its bundle, into {INSTALLED_PACKAGE}"
            ))
        })
}

/// Stops the control plane and saves what a rollback needs: the package and the data.
fn prepare(present: &Path, record: &Record) -> Result<()> {
    let keep = || -> Result<()> {
        fresh(UNFINISHED)?;
        copy(present, Path::new(UNFINISHED))?;
        for plane in record.planes() {
            system::run("systemctl", &["stop", plane.unit()])?;
            // Do not back up the data if this node is one of several, because the other nodes have the data too. Restoring an older backup
            // would lose writes that this node has acknowledged.
            if record.node_in(plane) > 0 {
                continue;
            }
            // Copy the data under a temporary name and rename it when it is complete, so that a rollback never restores a partial copy.
            let part = Path::new(UNFINISHED).join("part");
            copy(Path::new(plane.data()), &part)?;
            fs::rename(&part, kept_data(UNFINISHED, plane)).map_err(|error| InstallError::because("cannot keep the data", &error))?;
        }
        Ok(())
    };
    keep().inspect_err(|_| {
        for done in [
            remove(UNFINISHED),
            record
                .planes()
                .try_for_each(|plane| system::run("systemctl", &["start", plane.unit()]).map(drop)),
        ] {
            if let Err(why) = done {
                eprintln!("warning: {why}");
            }
        }
    })
}

pub(crate) fn kept_data(folder: &str, plane: Plane) -> PathBuf {
    let name = Path::new(plane.data()).file_name().unwrap_or_default();
    Path::new(folder).join(name)
}

/// Whether each control plane works. A zone must be connected to the global control plane or be on standby. A global control plane
/// must have a leader.
fn is_connected(record: &Record) -> bool {
    record.planes().all(|plane| match plane {
        Plane::Zone => plane::is_online(record.ports(Plane::Zone)) || node::stands_by(record),
        Plane::Global => node::standing().is_some_and(|standing| standing.active.is_some()),
    })
}

/// Unpacks the bundle, finds its package, and checks that the package is undamaged.
pub(crate) fn check_bundle(kind: Packages, bundle: &Path) -> Result<PathBuf> {
    let folder = if bundle.is_dir() {
        bundle
    } else {
        fresh(UNPACKED)?;
        system::run("tar", &["-xzf", &bundle.to_string_lossy(), "--strip-components=1", "-C", UNPACKED]).map_err(|why| {
            InstallError::refused(format!(
                "{} is no complete bundle: copy ursa-VERSION-linux-*.tar.gz again. {why}",
                bundle.display()
            ))
        })?;
        Path::new(UNPACKED)
    };
    let check = "cd \"$0\" && sha256sum --check --quiet --strict SHA256SUMS";
    system::run("sh", &["-c", check, &folder.to_string_lossy()])
        .map_err(|why| InstallError::refused(format!("the bundle is damaged: {why}")))?;
    let missing = || InstallError::refused(format!("{} has no .{}", bundle.display(), kind.extension()));
    let package = kind.find(folder).ok_or_else(missing)?;
    check_architecture(&package, std::env::consts::ARCH)?;
    Ok(package)
}

fn replace(kind: Packages, package: &Path, record: &Record, was_connected: bool, otherwise: Otherwise, lock: &Lock) -> Result<()> {
    let refuses = || system::ask(INGRESS_READINESS, "/accepted").is_some_and(|(status, _)| status == 503);
    let has_good_ingress = record.is_zone() && !refuses();
    kind.replace(package, lock)?;
    start_all(record, otherwise)?;
    // A zone's only ingress becomes ready even if it refuses a part of its configuration.
    if has_good_ingress && wait_for(ACCEPTED, || (!refuses()).then_some(())).is_none() {
        return Err(InstallError::failed(format!(
            "the new ingress refuses a part of its configuration\n{}",
            recent_log_lines(INGRESS_UNIT)
        )));
    }
    // Standby counts as connected: when a zone's active node is upgraded, another node takes over.
    if was_connected && wait_for(ONLINE, || is_connected(record).then_some(())).is_none() {
        return Err(InstallError::failed("the control plane does not connect to the others any more"));
    }
    Ok(())
}

/// Restarts the control plane and then each proxy, waiting for each to be ready.
fn start_all(record: &Record, otherwise: Otherwise) -> Result<()> {
    for plane in record.planes() {
        restart(plane.unit(), record.ports(plane).diagnostics)?;
    }
    if record.is_zone() {
        restart(INGRESS_UNIT, INGRESS_READINESS)?;
    }
    if record.is_redirected() {
        // Reinstall the redirection, because its systemd unit and its rules can differ between versions.
        redirect_to(&record.workloads)?;
        system::run("systemctl", &["restart", "ursa-redirect.service"])?;
    }
    record
        .workloads
        .iter()
        .try_for_each(|workload| restart_sidecar(workload, otherwise))
}

fn restart_sidecar(workload: &Workload, otherwise: Otherwise) -> Result<()> {
    let (unit, port) = (workload.unit(), workload.readiness_port());
    match hot_restart::request(&workload.work_dir()) {
        HotRestartOutcome::Done(_) => {
            eprintln!("Restarted {unit} hot: its connections stay open");
            ready(&unit, port)
        }
        HotRestartOutcome::Failed(why) => Err(InstallError::failed(format!(
            "the new sidecar of {} did not start: {why}\nThe whole log: journalctl -u {unit}",
            workload.name
        ))),
        HotRestartOutcome::Impossible(why) if otherwise == Otherwise::Fail => Err(InstallError::failed(format!(
            "{unit} cannot restart without closing its connections, because {why}. Run `ursactl vm upgrade` on the machine"
        ))),
        HotRestartOutcome::Impossible(why) => {
            eprintln!("{unit} cannot restart hot, because {why}. Its connections will close");
            restart(&unit, port)
        }
    }
}

fn restart(unit: &str, port: u16) -> Result<()> {
    eprintln!("Restarting {unit}");
    system::run("systemctl", &["restart", unit])?;
    ready(unit, port)
}

/// Restores the version and data from before the upgrade. Safe to repeat.
fn go_back(kind: Packages, record: &Record, lock: &Lock) -> Result<()> {
    let package = kind
        .find(Path::new(UNFINISHED))
        .ok_or_else(|| InstallError::failed(format!("the package in {UNFINISHED} is gone")))?;
    for plane in record.planes() {
        system::run("systemctl", &["stop", plane.unit()])?;
        let data = kept_data(UNFINISHED, plane);
        if data.is_dir() {
            remove(plane.data())?;
            copy(&data, Path::new(plane.data()))?;
        }
    }
    kind.replace(&package, lock)?;
    start_all(record, Otherwise::Restart)?;
    keep(&package)?;
    remove(UNFINISHED)
}

/// `ursactl vm rollback`
pub(crate) fn rollback() -> Result<()> {
    system::check_rights()?;
    let _alone = staged::exclusive()?;
    return_to_previous()
}

pub(crate) fn return_to_previous() -> Result<()> {
    let record = Record::read()?;
    let kind = Packages::of_machine().ok_or_else(|| InstallError::refused("the package `ursa` is not installed here"))?;
    let lock = kind.lock()?;
    if Path::new(UNFINISHED).exists() {
        remove(UNPACKED)?;
        go_back(kind, &record, &lock)?;
        println!(
            "The upgrade that was interrupted is undone: version {} runs.",
            kind.installed_version()?
        );
        return Ok(());
    }
    let package = kind
        .find(Path::new(PREVIOUS))
        .ok_or_else(|| InstallError::refused("there is no version to go back to: this machine was not upgraded, or went back already"))?;
    let level = |folder: &Path| fs::read(folder.join(LEVEL)).ok();
    let can_read = |plane: Plane| level(Path::new(plane.data())) == level(&kept_data(PREVIOUS, plane));
    if record.planes().any(|plane| record.node_in(plane) == 0 && !can_read(plane)) {
        return Err(InstallError::refused(
            "the previous version cannot read the current data. To use it, reinstall: `ursactl vm uninstall`, and install.sh of its bundle",
        ));
    }
    // Replace only the package, and do not restore the data backup. The current data is newer, and the previous version can read it.
    let version = kind.version_of(&package)?;
    let changed = kind.replace(&package, &lock).and_then(|()| start_all(&record, Otherwise::Restart));
    if let Err(why) = changed {
        let present = kind.find(Path::new(INSTALLED_PACKAGE)).ok_or_else(|| why.clone())?;
        kind.replace(&present, &lock)
            .and_then(|()| start_all(&record, Otherwise::Restart))?;
        return Err(InstallError::failed(format!(
            "version {version} does not work any more, so the present one runs again: {why}"
        )));
    }
    keep(&package)?;
    remove(PREVIOUS)?;
    println!("Version {version} runs again.");
    Ok(())
}
