//! Installs a global control plane on this machine: as a single node, or as an additional node of an existing control plane.
use std::net::IpAddr;

use crate::configuration::{self};
use crate::files::{File, Journal};
use crate::login::{login, tell_problems};
use crate::node::{self, PORT};
use crate::packages::with_package;
use crate::plane::Plane;
use crate::record::Record;
use crate::setup::{VmInstallArgs, check_machine, own_address, show};
use crate::stop::{InstallError, MachineStateAfterError, Result};
use crate::token::{NodeCredentials, Token};
use crate::units::{DIAGNOSTICS, TIMER, ready};
use crate::{HealthCheckFn, protection, system};

const UNIT: &str = "ursa-global-cp.service";
const PORTS: [(u16, &str); 3] = [(DIAGNOSTICS, UNIT), (5682, UNIT), (5685, UNIT)];
/// An address reserved for documentation (RFC 5737), used to look up the default route.
pub(crate) const ELSEWHERE: &str = "192.0.2.1:9";

/// `ursactl vm install --global`
pub(crate) fn install(arguments: &VmInstallArgs, problems: HealthCheckFn, mut record: Record) -> Result<()> {
    check(&record)?;
    take_name(arguments, &mut record);
    check_machine(&PORTS)?;
    let address = own_address(arguments.address, &record, ELSEWHERE)?;
    if arguments.dry_run {
        return show(&[file(&record, &names(&record, address), 0, &record.members)], &[UNIT]);
    }
    with_package(arguments.bundle.as_deref(), || finish(arguments, problems, record, address))
}

/// Joins an existing global control plane, with a token from `invite-node`.
pub(crate) fn further_node(
    arguments: &VmInstallArgs,
    problems: HealthCheckFn,
    mut record: Record,
    token: Token,
    share: NodeCredentials,
) -> Result<()> {
    check(&record)?;
    node::check(&share, &record, Plane::Global)?;
    check_machine(&PORTS)?;
    let address = own_address(Some(share.address), &record, "")?;
    take_name(arguments, &mut record);
    let names = names(&record, address);
    if arguments.dry_run {
        return show(&[file(&record, &names, share.id, &share.members)], &[UNIT]);
    }
    with_package(arguments.bundle.as_deref(), || {
        node::take(&mut record, token, share, Plane::Global, &names)?;
        finish(arguments, problems, record, address)
    })
}

fn check(record: &Record) -> Result<()> {
    if record.plane() == Some(Plane::Zone) {
        return Err(InstallError::refused(format!(
            "this machine is the zone {} already, and a global control plane needs the same ports: use another machine, or first run `ursactl vm uninstall`",
            record.zone
        )));
    }
    Ok(())
}

/// Saves `--advertised-address` in the installation record. Without the flag, the record keeps its current value.
fn take_name(arguments: &VmInstallArgs, record: &mut Record) {
    if let Some(name) = &arguments.advertised_address {
        record.advertised.clone_from(name);
    }
}

/// Returns all host names and addresses of this machine, which its certificate must cover.
fn names(record: &Record, address: IpAddr) -> Vec<String> {
    let mut names = vec![record.advertised.clone(), address.to_string()];
    names.retain(|name| !name.is_empty());
    names.extend(system::names());
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}

fn file(record: &Record, names: &[String], node: u64, members: &std::collections::BTreeMap<u64, String>) -> File {
    let mut file = configuration::global_cp(names);
    file.text += &protection::settings(record, Plane::Global);
    if node > 0 {
        file.text += &configuration::cluster(Plane::Global, node, members);
    }
    file
}

fn finish(arguments: &VmInstallArgs, problems: HealthCheckFn, mut record: Record, address: IpAddr) -> Result<()> {
    let known = record.is_global;
    record.address = address.to_string();
    record.is_global = true;
    record.write()?;
    let mut journal = Journal::default();
    let file = file(&record, &names(&record, address), record.node, &record.members);
    match start(&mut journal, arguments, &file, &record) {
        Ok(()) => {}
        Err(why) if why.left == MachineStateAfterError::NotReady => return Err(why),
        Err(why) => {
            journal.undo();
            record.is_global = known;
            record.write()?;
            return Err(InstallError::failed(format!("{why}\nThe changes were rolled back")));
        }
    }
    login(&record)?;
    protection::finish(&mut record, Plane::Global);
    if journal.is_empty() {
        println!("This machine is a global control plane already: nothing was changed.");
    } else if arguments.zone.is_some() {
        println!("This machine is the global control plane. Other zones must reach {address} at 5682 and 5685.");
    } else {
        print_next_steps(&record);
        tell_problems(&record, problems);
    }
    Ok(())
}

fn start(journal: &mut Journal, arguments: &VmInstallArgs, file: &File, record: &Record) -> Result<()> {
    protection::prepare(record, Plane::Global)?;
    journal.write_unless_edited(file, arguments.force)?;
    journal.start(UNIT, &[&file.path])?;
    ready(UNIT, DIAGNOSTICS)?;
    journal.start(TIMER, &[])?;
    if record.node > 1 {
        eprintln!("Waiting until this node has caught up and is a voter");
        let promoted = record.client(Plane::Global).and_then(|mut local| local.promote_node(record.node));
        promoted.map_err(|why| {
            InstallError::late(format!(
                "{why}\nIt keeps copying: `ursactl vm install --global` finishes when it has all data"
            ))
        })?;
    }
    Ok(())
}

fn print_next_steps(record: &Record) {
    let hosts = record.hosts().join(", ");
    if record.node > 1 {
        println!(
            "This machine is node {} of the global control plane, which is at {hosts}.",
            record.node
        );
    } else {
        println!(
            "This machine is the global control plane.\n\n\
            Add the first zone:\n  \
            sudo ursactl zone enroll east > token         here\n  \
            sudo ./install.sh --token-file token          on the machine that becomes the zone, in the unpacked bundle, with that file\n\n\
            Others must reach {hosts} at:\n  5682, 5685  from zones; people need 5682 alone, for ursactl\n\n\
            Three machines survive the loss of one:       sudo ursactl vm invite-node ADDRESS > token\n\
            Zones, proxies, policies, in a browser:       sudo ursactl gui\n\
            When something is wrong:                      sudo ursactl vm doctor"
        );
    }
    if record.node > 0 {
        println!("The machines must reach each other at port {PORT}.");
    }
}
