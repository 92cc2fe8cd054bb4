//! `ursactl vm install`: uses an administrator's token to make this machine a zone, or the host of a workload in a remote zone.
//!
//! Nothing is changed before all checks have passed. If a step fails, the command rolls its changes back. It keeps the credentials, so running it
//! again resumes the installation.
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crate::configuration::{self, ca_file, global_file};
use crate::discovery::learn;
use crate::enrol::{Admission, Issuer};
use crate::files::{CREDENTIALS, File, Journal, Reader};
use crate::login::{login, tell_problems};
use crate::packages::with_package;
use crate::plane::{self, Plane, Ports};
use crate::record::Record;
use crate::setup::{VmInstallArgs, check_machine, own_address, show};
use crate::stop::{InstallError, MachineStateAfterError, Result};
use crate::system::{self, wait_for};
use crate::take_over::take_over;
use crate::token::{Kind, Token, VARIABLE};
use crate::units::{CONTROL_PLANE, EGRESS_PORT, INGRESS, INGRESS_PORT, INGRESS_READINESS, INGRESS_UNIT, TIMER, ready, recent_log_lines};
use crate::workload::{AddWorkloadArgs, Credentials, add, choose, join, plan};
use crate::{HealthCheckFn, global, node, protection};

/// The mesh of the ingress that this command installs. A zone needs one more ingress for each further mesh.
const MESH: &str = "default";
/// How long a zone may take to connect to its global control plane and get the mesh.
const ONLINE: Duration = Duration::from_secs(60);

/// Checks that the machine has the ports and the disk space for a zone.
fn check_for_zone(ports: Ports) -> Result<()> {
    check_machine(&[
        (5678, CONTROL_PLANE),
        (ports.diagnostics, CONTROL_PLANE),
        (ports.api, CONTROL_PLANE),
        (INGRESS_READINESS, INGRESS_UNIT),
        (INGRESS_PORT, INGRESS_UNIT),
        (EGRESS_PORT, INGRESS_UNIT),
    ])
}

/// `ursactl vm install`
pub(crate) fn install(arguments: &VmInstallArgs, problems: HealthCheckFn) -> Result<()> {
    if !arguments.dry_run {
        system::check_rights()?;
    }
    let record = Record::read()?;
    if let Some(unit) = &arguments.take_over {
        return take_over(arguments, record, unit);
    }
    let Some(name) = arguments.workload.clone() else {
        return set_up(arguments, problems, record);
    };
    choose(&record, &name, MESH, &arguments.service, arguments.force)?;
    set_up(arguments, problems, record)?;
    if arguments.dry_run {
        println!("# Then the workload {name} would join the mesh {MESH}.");
        return Ok(());
    }
    add(&AddWorkloadArgs {
        name,
        service: arguments.service.clone(),
        mesh: MESH.to_owned(),
        force: arguments.force,
    })
    .map_err(unfinished)
}

/// Marks the error of a later step, which leaves the earlier steps in place.
fn unfinished(why: InstallError) -> InstallError {
    InstallError::late(format!(
        "{why}\nThe control plane stays installed: the same command continues from here"
    ))
}

/// Installs the global control plane, and the zone on its machine if there is one.
fn global_and_zone(arguments: &VmInstallArgs, problems: HealthCheckFn, mut record: Record) -> Result<()> {
    let Some(name) = arguments.zone.clone().or(record.is_zone().then(|| record.zone.clone())) else {
        return match arguments.workload {
            Some(_) => Err(InstallError::usage("a workload needs a zone: add --zone NAME")),
            None => global::install(arguments, problems, record),
        };
    };
    if record.is_zone() && record.zone != name {
        return Err(InstallError::refused(format!(
            "this machine is the zone {} already: leave out --zone",
            record.zone
        )));
    }
    if record.plane() != Some(Plane::Zone) && (record.is_production || record.node > 1) {
        return Err(InstallError::refused(
            "a zone can share only the first machine of a global control plane, and not with --production: give the zone its own machine",
        ));
    }
    check_for_zone(Ports::BESIDE_GLOBAL)?;
    global::install(arguments, problems, record.clone())?;
    if arguments.dry_run {
        record.address = own_address(arguments.address, &record, global::ELSEWHERE)?.to_string();
        (record.is_global, record.zone) = (true, name);
        return zone(arguments, problems, record, None);
    }
    let record = Record::read()?;
    let is_enrolled = record.is_zone() && has_credentials();
    let token = (!is_enrolled).then(|| own_token(&record, &name)).transpose();
    token.and_then(|token| zone(arguments, problems, record, token)).map_err(unfinished)
}

/// Prepares the global control plane of this machine for a zone beside it, and returns the zone's enrolment token.
fn own_token(record: &Record, zone: &str) -> Result<Token> {
    let mut global = record.client(Plane::Global)?;
    wait_for(ONLINE, || global.has_mesh(MESH).then_some(()))
        .ok_or_else(|| InstallError::failed(format!("the global control plane has no mesh {MESH}: create it")))?;
    global.add_first_identity(MESH)?;
    let made = global.invite_zone(zone, &format!("https://localhost:{}", Ports::USUAL.api))?;
    Token::parse(&made.token).map_err(InstallError::failed)
}

/// Gives the machine the role that the flags or the token name.
fn set_up(arguments: &VmInstallArgs, problems: HealthCheckFn, mut record: Record) -> Result<()> {
    if arguments.relay.is_some() || arguments.advertised_address.is_some() {
        record.relay = arguments.relay.clone().unwrap_or_default();
    }
    record.is_production |= arguments.production;
    if arguments.global {
        return global_and_zone(arguments, problems, record);
    }
    let Some(token) = Token::given(arguments.token_file.as_deref())? else {
        // Resume an installation that failed after enrolment.
        return match record.plane() {
            Some(Plane::Zone) => zone(arguments, problems, record, None),
            Some(Plane::Global) => global_and_zone(arguments, problems, record),
            None => Err(InstallError::usage(format!(
                "a token is needed: --token-file FILE, or {VARIABLE}. An administrator makes it with `ursactl zone enroll NAME`. A global control plane \
                 needs none: --global"
            ))),
        };
    };
    let is_node = matches!(token.kind, Kind::Node | Kind::GlobalNode);
    if record.is_zone() && !is_node && (token.kind == Kind::Workload || token.name != record.zone) {
        return Err(InstallError::refused(format!(
            "this machine is the zone {} already. A service on it needs no token: `ursactl vm add-workload NAME --port PORT`. To make it something else: `ursactl vm uninstall`",
            record.zone
        )));
    }
    if record.is_global && matches!(token.kind, Kind::Zone | Kind::Node) {
        return Err(InstallError::refused(
            "this machine is a global control plane, so a zone on it needs no token: `ursactl vm install --global --zone NAME`",
        ));
    }
    if arguments.relay.is_some() && matches!(token.kind, Kind::Workload | Kind::GlobalNode) {
        return Err(InstallError::usage(
            "--relay is for the machines of a zone's control plane, and this token is not for one",
        ));
    }
    if arguments.workload.is_some() && matches!(token.kind, Kind::Workload | Kind::GlobalNode) {
        return Err(InstallError::usage(
            "--workload is for the machines of a zone's control plane, and this token is not for one",
        ));
    }
    if arguments.production && token.kind == Kind::Workload {
        return Err(InstallError::usage(
            "--production is for the machines of a control plane, and this token is not for one",
        ));
    }
    match token.kind {
        Kind::Zone if record.enrolment == token.id && has_credentials() => zone(arguments, problems, record, None),
        Kind::Zone => zone(arguments, problems, record, Some(token)),
        Kind::Workload => workload(arguments, record, &token),
        Kind::Node | Kind::GlobalNode => further_node(arguments, problems, record, token),
    }
}

fn has_credentials() -> bool {
    ["global-ca.crt", "zone.token"]
        .iter()
        .all(|name| Path::new(&global_file(name)).is_file())
}

/// Makes the machine a zone. Without a token it resumes after an earlier enrolment.
fn zone(arguments: &VmInstallArgs, problems: HealthCheckFn, record: Record, token: Option<Token>) -> Result<()> {
    check_for_zone(record.ports(Plane::Zone))?;
    let entrance = token.map(|token| Issuer::find(&token).map(|issuer| (token, issuer))).transpose()?;
    let control_plane = entrance.as_ref().map_or("", |(_, issuer)| &issuer.address);
    let address = own_address(arguments.address, &record, control_plane)?;
    if arguments.dry_run {
        let name = entrance.as_ref().map_or(&record.zone, |(token, _)| &token.name);
        let global = ["(as the global control plane answers)".to_owned()];
        let files = [
            zone_file(&record, name, &global, address),
            ingress_file(&record, arguments, address),
        ];
        return show(&files, &[CONTROL_PLANE, INGRESS_UNIT]);
    }
    with_package(arguments.bundle.as_deref(), || {
        become_zone(arguments, problems, record, entrance, address)
    })
}

fn become_zone(
    arguments: &VmInstallArgs,
    problems: HealthCheckFn,
    mut record: Record,
    entrance: Option<(Token, Issuer)>,
    address: IpAddr,
) -> Result<()> {
    if let Some((token, mut issuer)) = entrance {
        let admission = enter(&mut record, &token, &mut issuer)?;
        let (ca, credential) = (admission.ca.clone(), admission.token.clone());
        // Write the credentials with a separate journal, so that they are not rolled back if a later step fails.
        let mut kept = Journal::default();
        kept.write(&File::new(global_file("global-ca.crt"), admission.ca, Reader::ControlPlane))?;
        kept.write(&File::new(global_file("zone.token"), admission.token, Reader::ControlPlane))?;
        record.global = admission.addresses;
        record.zone = token.name;
        learn(&mut record, &ca, &credential);
    }
    finish(arguments, problems, record, address)
}

/// Joins an existing control plane as an additional node, with a token from `ursactl vm invite-node`.
fn further_node(arguments: &VmInstallArgs, problems: HealthCheckFn, mut record: Record, mut token: Token) -> Result<()> {
    let share = token
        .share
        .take()
        .ok_or_else(|| InstallError::usage("the token is damaged: ask for a new one"))?;
    if token.kind == Kind::GlobalNode {
        if record.enrolment != token.id {
            Issuer::find(&token)?;
        }
        return global::further_node(arguments, problems, record, token, share);
    }
    let address = own_address(Some(share.address), &record, "")?;
    node::check(&share, &record, Plane::Zone)?;
    check_for_zone(record.ports(Plane::Zone))?;
    if record.enrolment != token.id {
        Issuer::find(&token)?;
    }
    if arguments.dry_run {
        let planned = Record {
            node: share.id,
            members: share.members.clone(),
            ..record
        };
        let zone = zone_file(&planned, &token.name, &share.of_zone.global, address);
        return show(&[zone, ingress_file(&planned, arguments, address)], &[CONTROL_PLANE, INGRESS_UNIT]);
    }
    with_package(arguments.bundle.as_deref(), || {
        node::take(&mut record, token, share, Plane::Zone, &[address.to_string()])?;
        finish(arguments, problems, record, address)
    })
}

/// Starts the zone's services. The credentials must already be in place.
fn finish(arguments: &VmInstallArgs, problems: HealthCheckFn, mut record: Record, address: IpAddr) -> Result<()> {
    record.address = address.to_string();
    record.control_planes = vec!["https://localhost:5678".to_owned()];
    record.write()?;
    arguments.switch_off_stored_config()?;

    let mut journal = Journal::default();
    match start(&mut journal, arguments, &record, address) {
        Ok(()) => {}
        Err(why) if why.left == MachineStateAfterError::NotReady => return Err(why),
        Err(why) => {
            journal.undo();
            return Err(InstallError::failed(format!(
                "{why}\nThe changes were rolled back. The machine stays enrolled: `ursactl vm install` continues from here"
            )));
        }
    }
    login(&record)?;
    protection::finish(&mut record, Plane::Zone);
    let (zone, api) = (&record.zone, record.ports(Plane::Zone).api);
    if journal.is_empty() {
        println!("This machine is the zone {zone} already: nothing was changed.");
    } else {
        let from_zones = match record.relay.as_str() {
            "" => format!("{INGRESS_PORT}  from other zones"),
            relay => format!("no port from other zones: they call through zone {relay}, and `ursactl check` says whether that works"),
        };
        println!(
            "This machine is the zone {zone}, and connected to its global control plane.\n\n\
            Others must reach {address} at:\n  {from_zones}\n  5678, {EGRESS_PORT}  from proxies of this zone on other machines\n  \
            {api}  from people, by ursactl\n\n\
            A service of this machine:   sudo ursactl vm add-workload web --port 8080\n\
            One of another machine:      sudo ursactl vm invite web\n\
            When something is wrong:     sudo ursactl vm doctor"
        );
        if record.is_global {
            println!(
                "A token for another zone:    sudo ursactl zone enroll west\nLet a caller in:             sudo ursactl allow CALLER web"
            );
        }
        tell_problems(&record, problems);
    }
    Ok(())
}

/// Redeems the enrolment token. The installation ID is saved first, because a retry can redeem the token again only with the same ID.
fn enter(record: &mut Record, token: &Token, issuer: &mut Issuer) -> Result<Admission> {
    if record.installation.is_empty() {
        record.installation = format!("{:032x}", rand::random::<u128>());
        record.write()?;
    }
    eprintln!("Enrolling at {}", issuer.address);
    let admission = issuer.enter(token, &record.installation)?;
    record.enrolment.clone_from(&token.id);
    record.entrance.clone_from(&token.addresses);
    Ok(admission)
}

fn zone_file(record: &Record, name: &str, global: &[String], address: IpAddr) -> File {
    let mut file = configuration::zone_cp(name, global, &[address.to_string()], record.ports(Plane::Zone));
    file.text += &protection::settings(record, Plane::Zone);
    if record.node_in(Plane::Zone) > 0 {
        file.text += &configuration::cluster(Plane::Zone, record.node, &record.members);
    }
    file
}

fn ingress_file(record: &Record, arguments: &VmInstallArgs, address: IpAddr) -> File {
    let route = match (record.relay.as_str(), &arguments.advertised_address) {
        ("", None) => configuration::IngressRoute::OwnAddress,
        ("", Some(host)) => configuration::IngressRoute::HostName(host),
        (relay, _) => configuration::IngressRoute::Relay(relay),
    };
    configuration::zone_ingress(&node::ingress(record.node), address, route)
}

fn start(journal: &mut Journal, arguments: &VmInstallArgs, record: &Record, address: IpAddr) -> Result<()> {
    let file = zone_file(record, &record.zone, &record.global, address);
    protection::prepare(record, Plane::Zone)?;
    journal.write_unless_edited(&file, arguments.force)?;
    journal.start(CONTROL_PLANE, &[&file.path])?;
    ready(CONTROL_PLANE, record.ports(Plane::Zone).diagnostics)?;
    // A zone that has lost its data gets its former CA back when it connects, so each attempt reads the CA again.
    let has_mesh = || record.client(Plane::Zone).is_ok_and(|mut local| local.has_mesh(MESH));
    record.client(Plane::Zone)?;
    // A standby node counts as online, because only the active node connects to the global control plane.
    let online = || ((plane::is_online(record.ports(Plane::Zone)) || node::stands_by(record)) && has_mesh()).then_some(());
    if online().is_none() {
        eprintln!("Waiting until the zone is online at {}", record.global.join(", "));
    }
    if wait_for(ONLINE, online).is_none() {
        return Err(InstallError::late(format!(
            "the zone runs, and was not online at its global control plane after {} s. It keeps trying; `ursactl vm install` finishes when it is\n{}",
            ONLINE.as_secs(),
            recent_log_lines(CONTROL_PLANE)
        )));
    }

    let token = format!("{CREDENTIALS}/{INGRESS}.token");
    if !Path::new(&token).is_file() {
        journal.write(&File::new(
            token,
            record.client(Plane::Zone)?.ingress_token(MESH, &node::ingress(record.node))?,
            Reader::Proxies,
        ))?;
    }
    let ca = Plane::Zone.ca();
    let ca = std::fs::read_to_string(&ca).map_err(|error| InstallError::because(format_args!("cannot read {ca}"), &error))?;
    journal.write(&File::new(ca_file(), ca, Reader::Proxies))?;
    let file = ingress_file(record, arguments, address);
    journal.write_unless_edited(&file, arguments.force)?;
    journal.start(INGRESS_UNIT, &[&file.path])?;
    journal.start(TIMER, &[])?;
    ready(INGRESS_UNIT, INGRESS_READINESS)
}

/// Adds a service on this machine to the mesh of a remote zone.
fn workload(arguments: &VmInstallArgs, mut record: Record, token: &Token) -> Result<()> {
    let mesh = token.mesh.as_deref().unwrap_or(MESH);
    let read = |path: String| std::fs::read_to_string(path).ok();
    let known = record
        .workload(&token.name)
        .and_then(|known| read(known.token_file()))
        .zip(read(ca_file()));
    let known = known.filter(|_| record.enrolment == token.id);
    let mut issuer = if known.is_none() { Some(Issuer::find(token)?) } else { None };
    if let Some(issuer) = &issuer {
        record.address = own_address(arguments.address, &record, &issuer.address)?.to_string();
    }
    if arguments.dry_run {
        choose(&record, &token.name, mesh, &arguments.service, arguments.force)?;
        println!(
            "The workload {} of this machine, {}, would join the mesh {mesh}.",
            token.name, record.address
        );
        return Ok(());
    }
    with_package(arguments.bundle.as_deref(), || {
        let planned = plan(&record, &token.name, mesh, &arguments.service, arguments.force)?;
        let credentials = match (known, &mut issuer) {
            (Some((token, ca)), _) => Credentials { token, ca },
            (None, Some(issuer)) => {
                let admission = enter(&mut record, token, issuer)?;
                record.control_planes = admission.addresses;
                learn(&mut record, &admission.ca, &admission.token);
                Credentials {
                    token: admission.token,
                    ca: admission.ca,
                }
            }
            (None, None) => {
                return Err(InstallError::refused(
                    "the credentials of this machine are missing: ask for a new token",
                ));
            }
        };
        arguments.switch_off_stored_config()?;
        join(&mut record, planned, credentials, arguments.force)
    })
}
