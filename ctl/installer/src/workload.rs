//! Adds a sidecar to a service on this machine, or removes it.
//!
//! The service stays reachable: the redirection is added only when the sidecar is ready, and removed before the sidecar stops.
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::configuration::{self, ca_file, first, names, redirection};
use crate::files::{CONFIGURATION, File, Journal, Reader, STATE, WORKLOADS};
use crate::packages;
use crate::plane::Plane;
use crate::record::{MAX_WORKLOADS, Record, Redirection, Workload};
use crate::stop::{InstallError, MachineStateAfterError, Result};
use crate::system::{self, PROGRAMS, answers, wait_for};
use crate::units::{INGRESS, TIMER, ready};

/// Free disk space that a sidecar needs, in MiB. It is small, because the sidecar's log is kept in memory.
const NEEDED_MEBIBYTES: u64 = 16;
/// Maximum time for a service to respond after its traffic is redirected.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The file in which `dataplane transparent-proxy install --persist` keeps its settings.
pub(crate) const REDIRECT_FILE: &str = "/etc/ursa/redirect.yaml";

/// The protocol of a service's traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ServiceProtocol {
    /// Any protocol: connections are forwarded unchanged
    Tcp,
    /// HTTP/1.1: requests can be routed, retried and counted
    Http,
    /// HTTP/2: requests can be routed, retried and counted
    Http2,
    /// gRPC: requests can be routed, retried and counted
    Grpc,
}

impl ServiceProtocol {
    fn name(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }
}

/// A service of this machine.
#[derive(Args, Clone, Debug)]
pub struct ServiceArgs {
    /// Port on which the service listens; may be repeated
    #[arg(long = "port", value_name = "PORT", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..))]
    pub ports: Vec<u16>,
    /// Protocol of these ports [default: tcp]
    #[arg(long, value_enum)]
    pub protocol: Option<ServiceProtocol>,
    /// The workload has no ports and only calls others, as a batch job does
    #[arg(long, conflicts_with = "ports")]
    pub only_calls: bool,
}

#[derive(Args, Clone, Debug)]
pub struct AddWorkloadArgs {
    /// Name of the workload, which becomes the name of the service in the mesh
    pub name: String,
    #[command(flatten)]
    pub service: ServiceArgs,
    /// The mesh
    #[arg(short, long, value_name = "NAME", default_value = "default")]
    pub mesh: String,
    /// Overwrite files that were edited by hand
    #[arg(long)]
    pub force: bool,
}

#[derive(Args, Clone, Debug)]
pub struct RemoveWorkloadArgs {
    /// Name of the workload
    pub name: String,
}

/// The credentials with which a sidecar joins the mesh.
pub(crate) struct Credentials {
    pub token: String,
    /// The CA of the zone control plane, as PEM.
    pub ca: String,
}

/// `ursactl vm add-workload`
pub(crate) fn add(arguments: &AddWorkloadArgs) -> Result<()> {
    system::check_rights()?;
    let mut record = Record::read()?;
    if !record.is_zone() {
        return Err(InstallError::refused(
            "this machine is not a zone: `ursactl vm install` makes it one. If its zone is on another machine, `ursactl vm invite` there gives a token for `ursactl vm install` here",
        ));
    }
    let workload = plan(&record, &arguments.name, &arguments.mesh, &arguments.service, arguments.force)?;
    let mut zone = record.client(Plane::Zone)?;
    if !zone.has_mesh(&arguments.mesh) {
        return Err(InstallError::refused(format!(
            "the zone has no mesh {:?}: `ursactl get meshes` lists them",
            arguments.mesh
        )));
    }
    let ca = Plane::Zone.ca();
    let ca = std::fs::read_to_string(&ca).map_err(|error| InstallError::because(format_args!("cannot read {ca}"), &error))?;
    // Keep an existing token, so that repeating the command changes nothing.
    let token = match std::fs::read_to_string(workload.token_file()) {
        Ok(token) => token,
        Err(_) => zone.workload_token(&arguments.mesh, &arguments.name)?,
    };
    join(&mut record, workload, Credentials { token, ca }, arguments.force)
}

/// Checks whether the machine can have this workload, and chooses its sidecar's ports. Changes nothing.
pub(crate) fn plan(record: &Record, name: &str, mesh: &str, service: &ServiceArgs, force: bool) -> Result<Workload> {
    let workload = choose(record, name, mesh, service, force)?;
    // A dry run of the redirection rejects forbidden settings, such as redirecting the SSH server's ports.
    redirect(&with(record, &workload), &["--dry-run"]).map_err(InstallError::before_any_change)?;
    let sidecar = workload.redirect_ports().0;
    let closed = closed_ports(&[], (!workload.ports.is_empty()).then_some(sidecar).as_slice());
    let closed = closed.inspect_err(|why| eprintln!("warning: {why}")).unwrap_or_default();
    if let Some(Closed { place, remedy, .. }) = closed.into_iter().next() {
        return Err(InstallError::refused(format!(
            "the firewall of this machine, {place}, would drop the calls to {name}: it sees redirected connections at port {sidecar}. Let them in, here \
             and where the firewall keeps its rules:\n  {remedy}"
        )));
    }
    if let Some(free) = [CONFIGURATION, STATE]
        .iter()
        .filter_map(|folder| system::free_mebibytes(folder))
        .min()
        .filter(|free| *free < NEEDED_MEBIBYTES)
    {
        return Err(InstallError::refused(format!(
            "the disk has {free} MiB left, and a sidecar needs {NEEDED_MEBIBYTES}: make room"
        )));
    }
    Ok(workload)
}

/// Whether a name is a DNS label that begins with a letter.
pub(crate) fn is_label(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-')
}

/// The part of [`plan`] that needs no installed program.
pub(crate) fn choose(record: &Record, name: &str, mesh: &str, service: &ServiceArgs, force: bool) -> Result<Workload> {
    // The ingress' name is reserved, both in the mesh and on this machine.
    if !is_label(name) || name == INGRESS {
        return Err(InstallError::usage(format!(
            "{name:?} cannot be the name of a workload: take a to z, 0 to 9 and -, such as web-1"
        )));
    }
    if let Some(Workload { name, .. }) = record.workloads.iter().find(|other| other.is_taken_over()) {
        return Err(InstallError::refused(format!(
            "the sidecar of {name} was taken over, and must stay the only one: edit its files in {WORKLOADS}, or use another machine"
        )));
    }
    let known = record.workload(name);
    let slot = known.map(|known| known.slot).or_else(|| record.free_slot());
    let protocol = service
        .protocol
        .map(ServiceProtocol::name)
        .or_else(|| known.map(|known| known.protocol.clone()));
    let workload = Workload {
        name: name.to_owned(),
        mesh: mesh.to_owned(),
        ports: if service.ports.is_empty() && !service.only_calls {
            known.map(|known| known.ports.clone()).unwrap_or_default()
        } else {
            service.ports.clone()
        },
        protocol: protocol.unwrap_or_else(|| ServiceProtocol::Tcp.name()),
        slot: slot
            .ok_or_else(|| InstallError::refused(format!("this machine has {MAX_WORKLOADS} workloads already, and cannot have more")))?,
        redirection: Redirection::Generated,
    };
    if workload.ports.is_empty() && !service.only_calls && known.is_none() {
        return Err(InstallError::usage(
            "where does the service listen? Give --port 8080, or --only-calls if nobody calls it",
        ));
    }
    if known.is_some_and(|known| *known != workload) && !force {
        return Err(InstallError::refused(format!(
            "the workload {name} is here already, with other settings: --force overwrites its configuration"
        )));
    }
    let others = record.workloads.iter().filter(|other| other.name != name);
    let mut taken = others.flat_map(|other| other.ports.iter().map(move |port| (port, &other.name)));
    match taken.find(|(port, _)| workload.ports.contains(port)) {
        Some((port, other)) => Err(InstallError::refused(format!(
            "port {port} belongs to the workload {other}: `ursactl vm remove-workload {other}`"
        ))),
        None => Ok(workload),
    }
}

fn with(record: &Record, workload: &Workload) -> Vec<Workload> {
    let others = record.workloads.iter().filter(|other| other.name != workload.name);
    others.chain([workload]).cloned().collect()
}

/// Starts the sidecar, waits until it is ready, and redirects the service's ports to it. A failure rolls the changes back.
pub(crate) fn join(record: &mut Record, workload: Workload, credentials: Credentials, force: bool) -> Result<()> {
    let address: IpAddr = record
        .address
        .parse()
        .map_err(|_| InstallError::refused("the address of this machine is not known: `ursactl vm install --address IP`"))?;
    let mut journal = Journal::default();
    let before = record.workloads.clone();
    let planned = with(record, &workload);
    let started = start(&mut journal, record, &workload, address, &credentials, force).and_then(|()| {
        record.workloads = planned;
        record.write()
    });
    match started {
        Ok(()) => {}
        Err(why) if why.left == MachineStateAfterError::NotReady => return Err(why),
        Err(why) => {
            record.workloads.clone_from(&before);
            let _ = std::fs::remove_file(names(&workload).path);
            if let Err(why) = redirect_to(&before) {
                eprintln!("warning: {why}");
            }
            journal.undo();
            if record.workload(&workload.name).is_none() {
                let _ = packages::remove(&workload.state_dir());
            }
            return Err(why);
        }
    }
    let ports: Vec<String> = workload.ports.iter().map(u16::to_string).collect();
    if journal.is_empty() {
        println!("{} is in the mesh {} already: nothing was changed.", workload.name, workload.mesh);
    } else if ports.is_empty() {
        println!(
            "{} is in the mesh {}: its calls go through its sidecar.",
            workload.name, workload.mesh
        );
    } else {
        println!(
            "{} is in the mesh {}: its port {} is reached through its sidecar.",
            workload.name,
            workload.mesh,
            ports.join(", ")
        );
    }
    Ok(())
}

fn start(
    journal: &mut Journal,
    record: &Record,
    workload: &Workload,
    address: IpAddr,
    credentials: &Credentials,
    force: bool,
) -> Result<()> {
    let silent: Vec<u16> = workload.ports.iter().copied().filter(|port| !listens(address, *port)).collect();
    for port in &silent {
        eprintln!("warning: nothing answers at port {port} of this machine yet: start the service");
    }
    journal.write(&File::new(ca_file(), credentials.ca.as_str(), Reader::Proxies))?;
    journal.write(&File::new(workload.token_file(), credentials.token.as_str(), Reader::Proxies))?;
    let files = configuration::workload(workload, address, &system::hostname(), &record.control_planes);
    for file in &files {
        journal.write_unless_edited(file, force)?;
    }
    let paths: Vec<&Path> = files.iter().map(|file| file.path.as_path()).collect();
    let unit = workload.unit();
    journal.start(&unit, &paths)?;
    journal.start(TIMER, &[])?;
    // If the sidecar does not become ready in time, fail and roll the installation back. This is safe, because no traffic is redirected
    // yet.
    ready(&unit, workload.readiness_port()).map_err(|why| InstallError::failed(why.to_string()))?;
    redirect_to(&with(record, workload))?;
    let expected = workload.ports.iter().filter(|port| !silent.contains(port));
    for port in expected {
        if wait_for(RESPONSE_TIMEOUT, || listens(address, *port).then_some(())).is_none() {
            return Err(InstallError::failed(format!(
                "port {port} no longer answered once its traffic was redirected, so it is reached directly again"
            )));
        }
    }
    Ok(())
}

/// Whether the service accepts connections at `address` or on loopback. It may listen on only one of them.
fn listens(address: IpAddr, port: u16) -> bool {
    answers(address, port) || answers([127, 0, 0, 1].into(), port)
}

/// Redirects the machine's traffic to these sidecars, in a way that survives a reboot. DNS queries go to the sidecar with the lowest
/// `slot`.
pub(crate) fn redirect_to(workloads: &[Workload]) -> Result<()> {
    redirect(workloads, &["--persist"])?;
    let resolver = first(workloads).map(|first| first.slot);
    for workload in workloads {
        let file = names(workload);
        if resolver == Some(workload.slot) {
            Journal::default().write(&file)?;
        } else {
            // Ignore errors: the marker file exists only if this sidecar handled DNS before.
            let _ = std::fs::remove_file(file.path);
        }
    }
    Ok(())
}

/// Installs the redirection for these sidecars, or uninstalls it if there are none.
fn redirect(workloads: &[Workload], flags: &[&str]) -> Result<()> {
    let installed = std::fs::read_to_string(REDIRECT_FILE);
    match first(workloads).map(|first| first.redirection) {
        Some(Redirection::Absent) => return Ok(()),
        Some(Redirection::Kept) => {
            let settings = installed.map_err(|error| InstallError::because(format_args!("cannot read {REDIRECT_FILE}"), &error))?;
            return install_rules(&settings, &[&["--kuma-dp-user", "ursa-proxy"], flags].concat());
        }
        Some(Redirection::Generated) | None => {}
    }
    match redirection(workloads) {
        Some(mut settings) => {
            // Keep an operator's `--capture-all`, because a MeshPassthrough blocks nothing without it.
            let installed = ursa_runtime::document::from_yaml(&installed.unwrap_or_default()).unwrap_or_default();
            if installed["capture_all"] == true {
                settings["capture_all"] = true.into();
            }
            if let Some(ranges) = installed.get("virtual_ips") {
                settings["virtual_ips"] = ranges.clone();
            }
            install_rules(&settings.to_string(), flags)
        }
        None => system::run(&format!("{PROGRAMS}/dataplane"), &["transparent-proxy", "uninstall"]).map(drop),
    }
}

/// Runs `dataplane transparent-proxy install` with these settings. The flags override them.
pub(crate) fn install_rules(settings: &str, flags: &[&str]) -> Result<()> {
    let install = [&["transparent-proxy", "install", "--config", "-"], flags].concat();
    system::run_with(&format!("{PROGRAMS}/dataplane"), &install, settings).map(drop)
}

/// A port that this machine's firewall blocks, as `dataplane transparent-proxy closed` reports it.
#[derive(serde::Deserialize)]
pub(crate) struct Closed {
    pub port: u16,
    pub place: String,
    pub remedy: String,
}

/// Returns the ports that the firewall blocks. `direct` are ports that programs listen on, and `redirected` are the sidecars' inbound ports.
pub(crate) fn closed_ports(direct: &[u16], redirected: &[u16]) -> std::result::Result<Vec<Closed>, String> {
    let mut words = vec!["transparent-proxy".to_owned(), "closed".to_owned()];
    words.extend(redirected.iter().map(|port| format!("--redirected={port}")));
    words.extend(direct.iter().map(u16::to_string));
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let closed = system::run(&format!("{PROGRAMS}/dataplane"), &words);
    let closed = closed.map_err(|error| error.to_string());
    let closed = closed.and_then(|closed| serde_json::from_str(&closed).map_err(|error| error.to_string()));
    closed.map_err(|why| format!("the firewall was not checked: {why}"))
}

/// Returns the output of `dataplane transparent-proxy show`, or `None` if there is none.
pub(crate) fn redirection_state() -> Option<Value> {
    let shown = system::run(&format!("{PROGRAMS}/dataplane"), &["transparent-proxy", "show", "-o", "json"]).ok()?;
    serde_json::from_str(&shown).ok()
}

/// `ursactl vm remove-workload`
pub(crate) fn remove(arguments: &RemoveWorkloadArgs) -> Result<()> {
    system::check_rights()?;
    let mut record = Record::read()?;
    let Some(workload) = record.workload(&arguments.name).cloned() else {
        println!("This machine has no workload {}: nothing was changed.", arguments.name);
        return Ok(());
    };
    record.workloads.retain(|other| other.name != workload.name);
    redirect_to(&record.workloads)?;
    record.write()?;
    end(&workload)?;
    println!("{} is out of the mesh, and reached directly.", workload.name);
    Ok(())
}

/// Stops a sidecar, which drains its connections, and removes its files.
pub(crate) fn end(workload: &Workload) -> Result<()> {
    eprintln!("Draining the sidecar of {}", workload.name);
    // Remove the DNS marker file first. Otherwise, stopping this sidecar would remove the DNS redirection that another sidecar
    // has taken over.
    let _ = std::fs::remove_file(names(workload).path);
    system::run("systemctl", &["disable", "--now", "--quiet", &workload.unit()])?;
    let _ = std::fs::remove_file(workload.token_file());
    packages::remove(&workload.state_dir())?;
    let folder = format!("{WORKLOADS}/{}", workload.name);
    std::fs::remove_dir_all(&folder).map_err(|error| InstallError::because(format_args!("cannot remove {folder}"), &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(port: u16) -> ServiceArgs {
        ServiceArgs {
            ports: vec![port],
            protocol: None,
            only_calls: false,
        }
    }

    #[test]
    fn changing_an_existing_workload_needs_force() {
        let mut record = Record::default();
        let web = choose(&record, "web", "default", &service(8080), false).unwrap();
        assert_eq!((web.slot, web.protocol.as_str()), (0, "tcp"));
        record.workloads.push(web.clone());
        assert_eq!(choose(&record, "web", "default", &service(8080), false), Ok(web.clone()));
        let same = ServiceArgs {
            ports: Vec::new(),
            protocol: None,
            only_calls: false,
        };
        assert_eq!(choose(&record, "web", "default", &same, false), Ok(web));
        assert_eq!(
            choose(&record, "job", "default", &same, false).unwrap_err().left,
            MachineStateAfterError::WrongUse
        );
        let job = ServiceArgs { only_calls: true, ..same };
        assert_eq!(choose(&record, "job", "default", &job, false).unwrap().ports, Vec::<u16>::new());
        // Changing an existing workload needs `force`, so that a mistyped command cannot overwrite manual edits.
        assert!(choose(&record, "web", "default", &service(8081), false).is_err());
        assert_eq!(choose(&record, "web", "default", &service(8081), true).unwrap().slot, 0);
    }

    #[test]
    fn workload_with_invalid_name_or_used_port_is_rejected() {
        let mut record = Record::default();
        for name in ["", "Web", "1a", "a-", "a/b", "zone-ingress", &"w".repeat(64)] {
            assert_eq!(
                choose(&record, name, "default", &service(80), false).unwrap_err().left,
                MachineStateAfterError::WrongUse,
                "{name}"
            );
        }
        record
            .workloads
            .push(choose(&record, "web", "default", &service(8080), false).unwrap());
        assert_eq!(
            choose(&record, "api", "default", &service(8080), false).unwrap_err().left,
            MachineStateAfterError::Refused
        );
        assert_eq!(choose(&record, "api", "default", &service(80), false).unwrap().slot, 1);
        record.workloads[0].redirection = Redirection::Kept;
        assert!(choose(&record, "api", "default", &service(80), true).is_err());
    }
}
