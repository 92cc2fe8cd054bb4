//! `ursactl vm doctor`: diagnoses Ursa on this machine and suggests fixes. It changes nothing.
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::Value;
use time::OffsetDateTime;

use crate::configuration::global_file;
use crate::files::{CREDENTIALS, Reader};
use crate::node;
use crate::plane::{self, Plane};
use crate::record::Record;
use crate::staged::try_exclusive;
use crate::stop::{InstallError, Result};
use crate::system::{self, PROGRAMS, is_active, property};
use crate::token::claims;
use crate::units::{CONTROL_PLANE, DIAGNOSTICS, EGRESS_PORT, INGRESS, INGRESS_PORT, INGRESS_READINESS, INGRESS_UNIT};
use crate::upgrade::UNFINISHED;
use crate::workload::{Closed, closed_ports, redirection_state};

const REDIRECT: &str = "ursa-redirect.service";
/// Minimum free disk space. With less, the store will soon refuse writes.
const FREE_MEBIBYTES: u64 = 256;

#[derive(Args, Clone, Debug)]
pub struct DoctorArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: DoctorFormat,
    /// Short for `-o json`
    #[arg(long, conflicts_with = "output")]
    pub json: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum DoctorFormat {
    #[default]
    Text,
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Ok,
    Warning,
    Failure,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Finding {
    state: State,
    what: String,
    /// A command or advice that fixes the problem.
    #[serde(skip_serializing_if = "String::is_empty")]
    remedy: String,
}

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn ok(&mut self, what: impl Into<String>) {
        self.add(State::Ok, what, "");
    }

    fn warning(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(State::Warning, what, remedy);
    }

    fn failure(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(State::Failure, what, remedy);
    }

    fn add(&mut self, state: State, what: impl Into<String>, remedy: impl Into<String>) {
        self.0.push(Finding {
            state,
            what: what.into(),
            remedy: remedy.into(),
        });
    }
}

/// `ursactl vm doctor`
pub(crate) fn doctor(arguments: &DoctorArgs) -> Result<()> {
    system::check_rights()?;
    let record = Record::read()?;
    let mut findings = Findings::default();
    if record.is_zone() {
        service(&mut findings, CONTROL_PLANE, record.ports(Plane::Zone).diagnostics);
        service(&mut findings, INGRESS_UNIT, INGRESS_READINESS);
        global(&mut findings, &record);
        token(&mut findings, &global_file("zone.token"), Reader::ControlPlane);
        token(&mut findings, &format!("{CREDENTIALS}/{INGRESS}.token"), Reader::Proxies);
        firewall(
            &mut findings,
            &[5678, record.ports(Plane::Zone).api, INGRESS_PORT, EGRESS_PORT],
            record.node_in(Plane::Zone),
        );
    }
    if record.is_global {
        service(&mut findings, Plane::Global.unit(), DIAGNOSTICS);
        nodes(&mut findings, &record, node::standing().as_ref());
        firewall(&mut findings, &[5682, 5685], record.node);
    } else if !record.is_zone() && record.workloads.is_empty() {
        findings.failure("this machine is not part of a mesh", "ursactl vm install --token-file FILE");
    }
    for workload in &record.workloads {
        service(&mut findings, &workload.unit(), workload.readiness_port());
        token(&mut findings, &workload.token_file(), Reader::Proxies);
        for port in workload.ports.iter().filter(|port| !system::answers([127, 0, 0, 1].into(), **port)) {
            findings.warning(format!("nothing answers at port {port} of {}", workload.name), "start the service");
        }
    }
    if record.is_redirected() {
        redirection(&mut findings, redirection_state().as_ref());
    }
    machine(&mut findings);
    print_findings(&findings.0, if arguments.json { DoctorFormat::Json } else { arguments.output })
}

fn print_findings(findings: &[Finding], output: DoctorFormat) -> Result<()> {
    if output == DoctorFormat::Json {
        let text = serde_json::to_string_pretty(findings).map_err(|error| InstallError::because("cannot write JSON", &error))?;
        println!("{text}");
    } else {
        for finding in findings {
            let state = match finding.state {
                State::Ok => "ok     ",
                State::Warning => "warning",
                State::Failure => "FAILURE",
            };
            println!("{state}  {}", finding.what);
            if !finding.remedy.is_empty() {
                println!("         {}", finding.remedy);
            }
        }
    }
    match findings.iter().filter(|finding| finding.state == State::Failure).count() {
        0 => Ok(()),
        count => Err(InstallError::failed(format!("{count} of {} checks failed", findings.len()))),
    }
}

fn service(findings: &mut Findings, unit: &str, port: u16) {
    let log = format!("journalctl -u {unit}");
    if !is_active(unit) {
        let state = property(unit, "ActiveState");
        return findings.failure(format!("{unit} is {state}"), format!("systemctl start {unit}; {log}"));
    }
    let version_is_old = fs::read_link(format!("/proc/{}/exe", property(unit, "MainPID")))
        .is_ok_and(|program| program.to_string_lossy().ends_with("(deleted)"));
    match system::ask(port, "/ready") {
        Some((200, _)) if version_is_old => findings.warning(
            format!("{unit} still runs the previous version"),
            format!("systemctl restart {unit}"),
        ),
        Some((200, _)) => match property(unit, "NRestarts").as_str() {
            "0" | "" => findings.ok(format!("{unit} is ready")),
            times => findings.warning(format!("{unit} is ready, but has been restarted {times} times"), log),
        },
        Some((_, why)) => findings.failure(format!("{unit} runs and is not ready: {}", why.trim()), log),
        None => findings.failure(format!("{unit} runs, and does not answer at port {port}"), log),
    }
    if !system::succeeds("systemctl", &["is-enabled", "--quiet", unit]) {
        findings.warning(format!("{unit} does not start at boot"), format!("systemctl enable {unit}"));
    }
}

fn global(findings: &mut Findings, record: &Record) {
    let (zone, global) = (&record.zone, record.global.join(", "));
    if let Some(standing) = node::standing().filter(|_| record.node_in(Plane::Zone) > 0) {
        match (standing.role.as_str(), standing.active) {
            ("leader", _) => findings.ok(format!("this machine is the active one of zone {zone}")),
            ("follower", Some(active)) => {
                return findings.ok(format!("this machine stands by for zone {zone}; node {active} is active"));
            }
            _ => {
                return findings.failure(
                    format!("this machine is not in contact with most nodes of zone {zone}"),
                    format!(
                        "check that the other nodes run and are reachable at port {}: curl localhost:{DIAGNOSTICS}/cluster",
                        node::PORT
                    ),
                );
            }
        }
    }
    if plane::is_online(record.ports(Plane::Zone)) {
        return findings.ok(format!("the zone {zone} is connected to {global}"));
    }
    findings.failure(
        format!("the zone {zone} is not connected to {global}; it keeps its last configuration"),
        format!("check the network path and the log: journalctl -u {CONTROL_PLANE}"),
    );
}

/// Checks the nodes of a global control plane.
fn nodes(findings: &mut Findings, record: &Record, standing: Option<&node::NodeRole>) {
    match standing.and_then(|standing| standing.active) {
        Some(_) if record.node == 0 => findings.warning(
            "this machine is the only node of the global control plane: nothing can be changed while it is down",
            "add two more nodes: ursactl vm invite-node ADDRESS",
        ),
        Some(leader) => findings.ok(format!(
            "this machine is node {} of the global control plane; node {leader} leads",
            record.node
        )),
        None => findings.failure(
            "this machine is not in contact with most nodes of the global control plane",
            format!(
                "check that the other nodes run and are reachable at port {}: ursactl cluster status",
                node::PORT
            ),
        ),
    }
}

/// Checks a token file's permissions and expiry.
fn token(findings: &mut Findings, path: &str, reader: Reader) {
    let Ok(file) = fs::metadata(path) else {
        return findings.failure(format!("{path} is missing"), "ursactl vm install, or add-workload, makes it again");
    };
    let group = reader.id().unwrap_or_default();
    if (file.mode() & 0o7777, file.uid(), file.gid()) != (reader.mode(), 0, group) {
        findings.failure(
            format!("{path} has the wrong owner or mode"),
            format!("chown 0:{group} {path}; chmod {:o} {path}", reader.mode()),
        );
    }
    let text = fs::read_to_string(path).unwrap_or_default();
    match remaining(&claims(&text), OffsetDateTime::now_utc().unix_timestamp()) {
        Some((left, _)) if left <= 0 => {
            findings.failure(format!("the token {path} has expired"), "enrol the machine again with a new token")
        }
        // A token is renewed when a third of its lifetime is left. If only a quarter is left, the renewal has failed.
        Some((left, life)) if left < life / 4 => {
            findings.warning(
                format!("the token {path} expires in {} days, and was not renewed", left / 86_400),
                "ursactl vm renew says why",
            );
        }
        Some((left, _)) => findings.ok(format!("the token {path} is valid for {} days", left / 86_400)),
        None => findings.warning(format!("{path} does not say how long it is valid"), ""),
    }
}

/// Returns a token's remaining and total lifetime, in seconds.
fn remaining(claims: &Value, now: i64) -> Option<(i64, i64)> {
    let (begin, end) = (claims["iat"].as_i64().or(claims["nbf"].as_i64())?, claims["exp"].as_i64()?);
    Some((end - now, end - begin))
}

fn redirection(findings: &mut Findings, shown: Option<&Value>) {
    let state = shown.and_then(|shown| shown["state"].as_str()).unwrap_or("unknown");
    match state {
        "installed" => findings.ok("traffic is redirected to the sidecars"),
        state => findings.failure(
            format!("the redirection of traffic to the sidecars is {state}"),
            "systemctl restart ursa-redirect",
        ),
    }
    if state != "absent" && !is_active(REDIRECT) {
        findings.warning(
            format!("{REDIRECT} does not run: a firewall reload would remove the redirection permanently"),
            format!("systemctl start {REDIRECT}"),
        );
    }
    let problems = shown.and_then(|shown| shown["problems"].as_array());
    for problem in problems.into_iter().flatten() {
        let text = problem.as_str().map_or_else(|| problem.to_string(), str::to_owned);
        findings.warning(text, format!("{PROGRAMS}/dataplane transparent-proxy show"));
    }
}

/// Checks that the firewall lets others reach this machine's control plane and ingress.
fn firewall(findings: &mut Findings, ports: &[u16], node: u64) {
    let nodes = (node > 0).then_some(node::PORT);
    let ports: Vec<u16> = ports.iter().copied().chain(nodes).collect();
    closed(findings, closed_ports(&ports, &[]));
    // firewalld blocks every port that was not opened explicitly.
    if !system::succeeds("firewall-cmd", &["--state"]) {
        return;
    }
    for port in ports {
        if !system::succeeds("firewall-cmd", &[&format!("--query-port={port}/tcp")]) {
            let open = format!("firewall-cmd --add-port={port}/tcp && firewall-cmd --permanent --add-port={port}/tcp");
            findings.warning(format!("firewalld does not let others reach port {port}"), open);
        }
    }
}

fn closed(findings: &mut Findings, ports: std::result::Result<Vec<Closed>, String>) {
    let ports = ports.inspect_err(|why| findings.warning(why, "check by hand that it lets others reach this machine"));
    for closed in ports.into_iter().flatten() {
        findings.warning(
            format!("the firewall, {}, does not let others reach port {}", closed.place, closed.port),
            format!("{}; and keep that rule where the firewall has its others", closed.remedy),
        );
    }
}

fn disk(findings: &mut Findings, free_mebibytes: Option<u64>) {
    match free_mebibytes {
        Some(free) if free < FREE_MEBIBYTES => findings.failure(
            format!("/var/lib has {free} MiB left"),
            "free some space: a full disk refuses writes",
        ),
        Some(free) => findings.ok(format!("/var/lib has {free} MiB left")),
        None => findings.warning("the free space of /var/lib was not checked", "df -m /var/lib"),
    }
}

fn machine(findings: &mut Findings) {
    if Path::new(UNFINISHED).exists() {
        match try_exclusive() {
            Ok(None) => findings.warning("an upgrade is running", "wait until it has ended, and run the doctor again"),
            _ => findings.failure("an upgrade was interrupted", "ursactl vm rollback"),
        }
    }
    disk(findings, system::free_mebibytes("/var/lib"));
    let clock = system::run("timedatectl", &["show", "--value", "--property", "NTPSynchronized"]);
    if clock.is_ok_and(|state| state.trim() == "no") && !Path::new("/run/systemd/container").exists() {
        findings.warning(
            "the clock is not synchronised; certificates need it to be accurate to one minute",
            "timedatectl set-ntp true",
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn token_lifetime_is_computed_from_its_claims() {
        assert_eq!(remaining(&json!({"iat": 100, "exp": 1100}), 1000), Some((100, 1000)));
        assert_eq!(remaining(&json!({"nbf": 100, "exp": 1100}), 1200), Some((-100, 1000)));
        assert_eq!(remaining(&Value::Null, 0), None);
    }

    #[test]
    fn changed_redirection_is_a_failure() {
        let mut findings = Findings::default();
        redirection(
            &mut findings,
            Some(&json!({"state": "altered", "problems": ["a firewall drops connections"]})),
        );
        let states: Vec<State> = findings.0.iter().map(|finding| finding.state).collect();
        assert_eq!((states.first(), states.last()), (Some(&State::Failure), Some(&State::Warning)));
        assert!(print_findings(&findings.0, DoctorFormat::Json).is_err());
    }

    #[test]
    fn check_that_could_not_run_is_a_warning() {
        let mut findings = Findings::default();
        closed(&mut findings, Ok(Vec::new()));
        closed(&mut findings, Err("the firewall was not checked".to_owned()));
        disk(&mut findings, None);
        assert_eq!(Vec::from_iter(findings.0.iter().map(|finding| finding.state)), [State::Warning; 2]);
    }
}
