//! The flags of `ursactl vm install`, and the steps that installing a zone and a global control plane have in common.
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;

use clap::Args;

use crate::files::{File, Journal, PROXY_VARIABLES, Reader};
use crate::record::Record;
use crate::stop::{InstallError, Result};
use crate::system::{self, is_active};
use crate::workload::{ServiceArgs, is_label};

/// Free disk space needed for the store, its snapshots and events. The store refuses writes on a full disk.
const NEEDED_MEBIBYTES: u64 = 512;

#[derive(Args, Clone, Debug)]
pub struct VmInstallArgs {
    /// Install a global control plane, to which zones connect; needs no token
    #[arg(long, conflicts_with = "token_file")]
    pub global: bool,
    /// With --global: make this machine a zone too. A new installation also gets mutual TLS, so calls need `ursactl allow`
    #[arg(long, value_name = "NAME", requires = "global", conflicts_with_all = ["token_file", "relay"], value_parser = zone)]
    pub zone: Option<String>,
    /// File with the token from an administrator, or `-` for standard input; or put the token itself in URSA_ENROLMENT_TOKEN
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// IP address at which other machines reach this one [default: the address it uses to reach the control plane]
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Public host name of this machine or of its load balancer; zones use it to reach the zone or global control plane that you install
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub advertised_address: Option<String>,
    /// Hide this zone, so that it needs no inbound port: other zones call it through the ingress of ZONE. To stop hiding it, pass an empty
    /// ZONE
    #[arg(long, value_name = "ZONE", value_parser = relay, conflicts_with_all = ["global", "advertised_address"])]
    pub relay: Option<String>,
    /// Refuse to put a zone and the global control plane on one machine
    #[arg(long)]
    pub production: bool,
    /// Do not let the proxies of this machine store their configuration and keys on its disk. They then need their zone control plane
    /// at each start. A proxy that runs already stores them until you restart it
    #[arg(long)]
    pub no_stored_config: bool,
    /// On the machine of a zone: also add this workload, as `ursactl vm add-workload` does
    #[arg(long, value_name = "NAME")]
    pub workload: Option<String>,
    /// Replace the sidecar of this systemd unit, such as one that has moved from Kuma 2, with one that gets upgrades; needs no token
    #[arg(long, value_name = "UNIT", conflicts_with_all = ["global", "zone", "token_file", "address", "advertised_address", "relay",
        "production", "workload", "ports", "protocol", "only_calls", "force"])]
    pub take_over: Option<String>,
    #[command(flatten, next_help_heading = "For --workload, or the token of a workload")]
    pub service: ServiceArgs,
    /// Folder of an unpacked bundle. If the package `ursa` is not installed yet, it is installed from there; install.sh sets this flag
    #[arg(long, value_name = "DIR", help_heading = "Installation")]
    pub bundle: Option<PathBuf>,
    /// Print what would be done, and change nothing
    #[arg(long, help_heading = "Installation")]
    pub dry_run: bool,
    /// Overwrite files that were edited by hand
    #[arg(long, help_heading = "Installation")]
    pub force: bool,
}

impl VmInstallArgs {
    /// Applies `--no-stored-config`, before any proxy starts. A failed installation does not undo it.
    pub(crate) fn switch_off_stored_config(&self) -> Result<()> {
        let text = "# Written by `ursactl vm install --no-stored-config`. To undo it, delete this file and restart the proxies.\n\
            STORE_CONFIG=false\n";
        match self.no_stored_config {
            true => Journal::default().write(&File::new(PROXY_VARIABLES, text, Reader::Proxies)),
            false => Ok(()),
        }
    }
}

/// Validates the name of a zone beside the global control plane, whose context is called `global`.
fn zone(text: &str) -> std::result::Result<String, String> {
    match is_label(text) && text != "global" {
        true => Ok(text.to_owned()),
        false => Err("take a to z, 0 to 9 and -, such as east, but not `global`".to_owned()),
    }
}

/// Validates the name of a relay zone, which may be empty.
fn relay(text: &str) -> std::result::Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match text.len() <= 63 && text.bytes().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => Err("give the name of a zone; `ursactl zone list` lists them".to_owned()),
    }
}

/// Validates a host name or IP address for use in a certificate.
fn host(text: &str) -> std::result::Result<String, String> {
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c));
    match text.parse::<IpAddr>().is_ok() || text.len() <= 253 && text.split('.').all(is_label) {
        true => Ok(text.to_owned()),
        false => Err("give a name or an IP address alone, such as global.example.com".to_owned()),
    }
}

/// Returns this machine's address: the given one, the recorded one, or the source address of the route to the control plane.
pub(crate) fn own_address(given: Option<IpAddr>, record: &Record, control_plane: &str) -> Result<IpAddr> {
    if let Some(address) = given {
        let is_ours = !address.is_unspecified() && UdpSocket::bind((address, 0)).is_ok();
        return if is_ours {
            Ok(address)
        } else {
            Err(InstallError::refused(format!(
                "--address: {address} is not an address of this machine: `ip address` lists them"
            )))
        };
    }
    if let Ok(address) = record.address.parse() {
        return Ok(address);
    }
    let found = system::address_towards(control_plane).filter(|address| !address.is_loopback());
    found.ok_or_else(|| InstallError::refused("at which address do other machines reach this one? Give --address IP"))
}

/// Checks that the ports are free and that the disk has room for the store.
pub(crate) fn check_machine(ports: &[(u16, &str)]) -> Result<()> {
    for (port, unit) in ports {
        if let Some(program) = system::taken_by(*port).filter(|_| !is_active(unit)) {
            return Err(InstallError::refused(format!(
                "port {port} is taken by {program}, and {unit} needs it: stop that first"
            )));
        }
    }
    match system::free_mebibytes("/var/lib") {
        Some(free) if free < NEEDED_MEBIBYTES => Err(InstallError::refused(format!(
            "/var/lib has {free} MiB left, and a control plane needs {NEEDED_MEBIBYTES}"
        ))),
        _ => Ok(()),
    }
}

/// Prints the files and units of a dry run.
pub(crate) fn show(files: &[File], units: &[&str]) -> Result<()> {
    for file in files {
        println!("# {} (mode {:o})\n{}", file.path.display(), file.reader.mode(), file.text);
    }
    println!("# Then, if it is not so already:\nsystemctl enable --now {}", units.join(" "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_must_be_a_dns_name_or_ip_address() {
        for good in ["global.example.com", "10.0.0.5", "fd00::5", "lb_1"] {
            assert_eq!(host(good).as_deref(), Ok(good));
        }
        for wrong in ["", "a b", "https://a", "a:5682", "[fd00::5]", "a..b", &"a".repeat(64)] {
            assert!(host(wrong).is_err(), "{wrong}");
        }
    }
}
