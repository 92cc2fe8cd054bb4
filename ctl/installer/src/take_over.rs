//! `ursactl vm install --take-over`: replaces a sidecar that was set up by hand, as in a move from Kuma 2, with one that gets upgrades and
//! new tokens. Its Dataplane, its token and its redirection stay the same.
//!
//! Invariant: the redirection is never removed, so no caller bypasses the sidecar. Removing the package would remove it, so all refusals
//! come before the package is installed.
use std::path::{Path, PathBuf};

use clap::Parser;
use hyper::{Method, Uri};
use serde_json::json;
use ursa_ctl_client::addresses;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::Error;
use ursa_runtime::document::from_yaml;

use crate::configuration::{self, ca_file, names};
use crate::files::{File, Journal, Reader};
use crate::packages::{remove, with_package};
use crate::plane::Ports;
use crate::record::{Record, Redirection, Workload};
use crate::setup::{VmInstallArgs, show};
use crate::stop::{InstallError, Result};
use crate::system;
use crate::units::{TIMER, ready};
use crate::workload::{REDIRECT_FILE, install_rules, is_label, redirect_to};

/// Maximum size of each file of the sidecar.
const MAX_BYTES: u64 = 1024 * 1024;
const OTHER_SETTINGS: &str = "Remove other settings from the unit, and add them to the new sidecar's proxy.yaml afterwards";

/// The flags of `dataplane run` that the new sidecar can keep.
#[derive(Parser, Debug)]
#[command(no_binary_name = true, name = "dataplane run")]
struct Flags {
    #[arg(long, required = true, value_delimiter = ',')]
    cp_address: Vec<String>,
    #[arg(long)]
    ca_cert_file: PathBuf,
    #[arg(long)]
    dataplane_file: PathBuf,
    #[arg(long)]
    dataplane_token_file: PathBuf,
    #[arg(long)]
    transparent_proxy: bool,
}

impl Flags {
    /// Reads the property `ExecStart` of a unit, as `systemctl show` prints it.
    fn of(exec_start: &str) -> Result<Self> {
        let command = exec_start.split(" ; ").find_map(|field| field.strip_prefix("argv[]="));
        let (_, flags) = command
            .and_then(|command| command.split_once("dataplane run "))
            .ok_or_else(|| InstallError::refused("--take-over must name the systemd unit that starts `dataplane run`"))?;
        Self::try_parse_from(flags.split_whitespace())
            .map_err(|why| InstallError::refused(format!("the unit's flags cannot be taken over. {OTHER_SETTINGS}\n{why}")))
    }
}

fn read(path: &Path) -> Result<String> {
    ursa_runtime::text::read(path, MAX_BYTES).map_err(|error| InstallError::refused(format!("cannot read {}: {error}", path.display())))
}

/// Takes over the sidecar of the systemd unit `old`.
pub(crate) fn take_over(arguments: &VmInstallArgs, mut record: Record, old: &str) -> Result<()> {
    if record.workloads.iter().any(Workload::is_taken_over) && !system::is_active(old) {
        println!("The sidecar of this machine is taken over already: nothing was changed.");
        return Ok(());
    }
    if record.plane().is_some() || !record.workloads.is_empty() {
        return Err(InstallError::refused(
            "`ursactl vm` manages this machine already, and takes over a sidecar only on a machine of its own",
        ));
    }
    let flags = Flags::of(&system::property(old, "ExecStart"))?;
    if ["Environment", "EnvironmentFiles"]
        .iter()
        .any(|name| !system::property(old, name).is_empty())
    {
        return Err(InstallError::refused(format!(
            "the unit has environment variables. {OTHER_SETTINGS}"
        )));
    }
    let (ca, token, dataplane) = (
        read(&flags.ca_cert_file)?,
        read(&flags.dataplane_token_file)?,
        read(&flags.dataplane_file)?,
    );
    let parsed = from_yaml(&dataplane).map_err(InstallError::refused)?;
    let rules = present_rules(flags.transparent_proxy || parsed["networking"]["transparentProxying"].is_object())?;
    let name = parsed["labels"]["kuma.io/workload"].as_str().filter(|name| is_label(name));
    let workload = Workload {
        name: name
            .ok_or_else(|| InstallError::refused("give the Dataplane the label kuma.io/workload"))?
            .to_owned(),
        mesh: parsed["mesh"].as_str().unwrap_or_default().to_owned(),
        redirection: if rules.is_some() { Redirection::Kept } else { Redirection::Absent },
        ..Workload::default()
    };
    record.entrance = entrance(&flags.cp_address, &ca, &token)?;
    record.control_planes = flags.cp_address;
    let mut files = Vec::from(configuration::taken_over(
        &workload,
        &dataplane,
        flags.transparent_proxy,
        &record.control_planes,
    ));
    if arguments.dry_run {
        return show(&files, &[workload.unit().as_str()]);
    }
    files.extend([
        File::new(ca_file(), ca, Reader::Proxies),
        File::new(workload.token_file(), token, Reader::Proxies),
        names(&workload),
    ]);
    record.workloads.push(workload.clone());
    with_package(arguments.bundle.as_deref(), || {
        arguments.switch_off_stored_config()?;
        let mut journal = Journal::default();
        replace(&mut journal, old, &record, &workload, &files).map_err(|why| {
            journal.undo();
            let _ = remove(&workload.state_dir());
            let restored = rules.as_deref().map_or(Ok(()), |rules| install_rules(rules, &["--persist"]));
            match restored.and(system::run("systemctl", &["enable", "--now", "--quiet", old])) {
                Ok(_) => InstallError::failed(format!("{why}\n{old} runs again")),
                Err(again) => InstallError::failed(format!("{why}\nThe way back to {old} failed too: {again}")),
            }
        })
    })?;
    println!("{} has replaced {old}. You can delete that unit and its files.", workload.unit());
    Ok(())
}

/// Returns the settings of the machine's redirection, if the sidecar has one. The new sidecar runs as another user, which the rules must let out.
fn present_rules(is_redirected: bool) -> Result<Option<String>> {
    let has_kumas = |program: &&str| system::run(program, &[]).is_ok_and(|rules| rules.contains(":KUMA_MESH_"));
    if ["iptables-save", "iptables-legacy-save"].iter().any(has_kumas) || (is_redirected && !Path::new(REDIRECT_FILE).exists()) {
        return Err(InstallError::refused(
            "the machine must have only the rules of `dataplane transparent-proxy install --persist`: see step 4 of docs/guides/migrate-from-kuma.md",
        ));
    }
    if !Path::new(REDIRECT_FILE).exists() {
        return Ok(None);
    }
    let rules = read(Path::new(REDIRECT_FILE))?;
    match is_redirected && from_yaml(&rules).map_err(InstallError::refused)?["other_sidecars"][0].is_null() {
        true => Ok(Some(rules)),
        false => Err(InstallError::refused(format!(
            "{REDIRECT_FILE} serves other sidecars, which would lose their traffic: give each its own machine, or upgrade them by hand"
        ))),
    }
}

/// Returns the URLs of the zone's REST API, at which the token is renewed. Fails unless the zone accepts the token there.
fn entrance(control_planes: &[String], ca: &str, token: &str) -> Result<Vec<String>> {
    let at = |ports: Ports| -> std::result::Result<Vec<String>, Error> {
        let api = |url: &String| Some(format!("https://{}:{}", url.parse::<Uri>().ok()?.host()?, ports.api));
        let urls = Vec::from_iter(control_planes.iter().filter_map(api));
        let context = SavedContext {
            addresses: addresses(&urls)?,
            ca: ca.to_owned(),
            ..SavedContext::default()
        };
        BlockingClient::new(&context)?.call(Method::POST, "/tokens/nodes", Some(&json!({"token": token.trim()})))?;
        Ok(urls)
    };
    at(Ports::USUAL).or_else(|why| {
        at(Ports::BESIDE_GLOBAL)
            .map_err(|_| InstallError::refused(format!("the zone's REST API must renew the sidecar's token, but: {why}")))
    })
}

fn replace(journal: &mut Journal, old: &str, record: &Record, workload: &Workload, files: &[File]) -> Result<()> {
    files.iter().try_for_each(|file| journal.write(file))?;
    eprintln!("Draining {old}");
    system::run("systemctl", &["disable", "--now", "--quiet", old])?;
    redirect_to(&record.workloads)?;
    journal.start(&workload.unit(), &[])?;
    journal.start(TIMER, &[])?;
    ready(&workload.unit(), workload.readiness_port())?;
    record.write()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_systemd_unit_flag_is_kept_or_rejected() {
        let of = |command: &str| {
            let files = "--ca-cert-file /c --dataplane-file /d --dataplane-token-file=/t";
            Flags::of(&format!(
                "{{ path=/p ; argv[]=/opt/{command} --cp-address a,b {files} ; ignore_errors=no }}"
            ))
        };
        let flags = of("dataplane run --transparent-proxy").unwrap();
        assert!(flags.transparent_proxy && flags.cp_address == ["a", "b"] && flags.dataplane_token_file == Path::new("/t"));
        assert!(
            of("dataplane run --bind-outbounds")
                .unwrap_err()
                .to_string()
                .contains("--bind-outbounds")
        );
        assert!(of("kuma-dp run").is_err() && Flags::of("").is_err());
    }
}
