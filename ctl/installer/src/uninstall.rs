//! Removes this machine from its mesh. Its services are then reached directly again.
use std::io::{IsTerminal, Write};
use std::path::Path;

use clap::Args;

use crate::files::{CONFIGURATION, STATE};
use crate::login::logout;
use crate::packages::{Packages, remove};
use crate::plane::Plane;
use crate::record::Record;
use crate::stop::{InstallError, Result};
use crate::units::{BACKUP_TIMER, INGRESS_UNIT, TIMER};
use crate::workload::redirect_to;
use crate::{node, staged, system};

const USERS: [&str; 2] = ["ursa-cp", "ursa-proxy"];

#[derive(Args, Clone, Debug)]
pub struct VmUninstallArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Keep /etc/ursa and /var/lib/ursa for a later `ursactl vm install`
    #[arg(long)]
    pub keep_data: bool,
}

/// `ursactl vm uninstall`
pub(crate) fn uninstall(arguments: &VmUninstallArgs) -> Result<()> {
    system::check_rights()?;
    let record = Record::read()?;
    let package = Packages::of_machine();
    if package.is_none() && !Path::new(STATE).exists() && !Path::new(CONFIGURATION).exists() {
        println!("Ursa is not on this machine: nothing was changed.");
        return Ok(());
    }
    if !arguments.yes && !confirmed(&record)? {
        return Err(InstallError::refused("nothing was changed"));
    }

    // Wait for other package installations before stopping anything.
    let package = package.map(|package| package.lock().map(|lock| (package, lock))).transpose()?;

    if let Some(plane) = record.plane().filter(|_| record.node > 0) {
        leave(&record, plane)?;
    }
    stop(TIMER);
    staged::unstage()?;
    if record.backups.is_some() {
        stop(BACKUP_TIMER);
    }
    // Remove the redirection before stopping the sidecars, so that the services stay reachable.
    redirect_to(&[])?;
    for workload in &record.workloads {
        eprintln!("Draining the sidecar of {}", workload.name);
        stop(&workload.unit());
    }
    if record.is_zone() {
        eprintln!("Draining the ingress");
        stop(INGRESS_UNIT);
    }
    for plane in record.planes().rev() {
        stop(plane.unit());
        if !arguments.keep_data
            && let Err(why) = logout(&record, plane)
        {
            eprintln!("warning: {why}");
        }
    }
    // The connections through the sidecars have ended, so the remaining redirection rules can be removed.
    redirect_to(&[])?;
    if let Some((package, lock)) = package {
        package.remove(&lock)?;
    }
    if arguments.keep_data {
        println!("Ursa is removed. {CONFIGURATION} and {STATE} are still there.");
    } else {
        for folder in [CONFIGURATION, STATE, "/var/log/ursa"] {
            remove(folder)?;
        }
        for user in USERS {
            if system::succeeds("getent", &["passwd", user]) {
                system::run("userdel", &[user])?;
            }
        }
        println!("Ursa is removed, with all its data.");
        if let Some(backups) = &record.backups {
            println!("Its backups stay in {}.", backups.dir.display());
        }
    }
    let has_other_nodes = record.members.len() > 1;
    let leaves_zone_behind = if record.is_global { has_other_nodes } else { !has_other_nodes };
    if record.is_zone() && leaves_zone_behind {
        println!(
            "The global control plane still knows the zone {}, which this machine may not change. There: ursactl delete zone {}",
            record.zone, record.zone
        );
    }
    Ok(())
}

/// Removes this node from its group, so that the others do not wait for it. Call it before stopping anything: the group may need this node's vote.
fn leave(record: &Record, plane: Plane) -> Result<()> {
    let id = record.node;
    let refused = |why: &str| {
        Err(InstallError::refused(format!(
            "removing this node now would lose the quorum{why}. First start the unreachable nodes, or remove a lost one \
             permanently: ursactl cluster remove ID"
        )))
    };
    if !node::can_leave() {
        return refused("");
    }
    match record.client(plane).and_then(|mut local| local.remove_node(id)) {
        Ok(()) => Ok(()),
        // The group still has a quorum, so its leader must have rejected the removal. Stop here, because the leader knows best which nodes
        // are reachable.
        Err(why) if node::is_among_others() => refused(&format!(": {why}")),
        // Continue anyway: the last node has no group to leave, and a broken node cannot ask to be removed.
        Err(why) => {
            eprintln!(
                "warning: this machine has not left its control plane: {why}\nIf there are other machines, on one of them: ursactl cluster remove {id}"
            );
            Ok(())
        }
    }
}

fn confirmed(record: &Record) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Err(InstallError::usage("there is no terminal to ask on: pass --yes"));
    }
    let describe = |plane| match plane {
        Plane::Zone => format!("the zone {}", record.zone),
        Plane::Global if record.members.len() < 2 => "the global control plane, with all policies,".to_owned(),
        Plane::Global => "this node of the global control plane".to_owned(),
    };
    let what = record.planes().map(describe).reduce(|global, zone| format!("{global} and {zone}"));
    let what = what.unwrap_or_else(|| "Ursa".to_owned());
    print!(
        "Remove {what} from this machine, and take {} services out of the mesh? [y/N] ",
        record.workloads.len()
    );
    let mut answer = String::new();
    let asked = std::io::stdout().flush().and_then(|()| std::io::stdin().read_line(&mut answer));
    asked.map_err(|error| InstallError::usage(format!("cannot read the answer: {error}")))?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

fn stop(unit: &str) {
    if let Err(why) = system::run("systemctl", &["disable", "--now", "--quiet", unit]) {
        eprintln!("warning: {why}");
    }
}
