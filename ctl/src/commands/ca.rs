//! `ursactl ca`: shows the certificate authorities of a mesh, and replaces those that the zones have generated.
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::authorities::{CaRotationView, MeshCaStatus, RotationBlockers};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, Result};
use ursa_model::kind::ca_rotation::CaRotationStep;
use ursa_questions::survey::IdentityCaStatus;

use super::apply::warnings;
use crate::access::MeshArgs;
use crate::kinds::part;
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, note, print, safe, width};

/// Poll interval of `--follow`.
const PAUSE: Duration = Duration::from_secs(1);
/// Number of hexadecimal digits to show of a fingerprint.
const DIGITS: usize = 12;

#[derive(Subcommand, Clone, Debug)]
pub enum CaCommand {
    /// Show each zone's CAs: when they expire, who uses them, and what a rotation waits for
    Status(CaStatusArgs),
    /// Replace the CAs that the zones have generated for a MeshIdentity, step by step
    Rotate(CaRotateArgs),
    /// Abort a rotation; zones that already use their new CA keep it
    Abort(CaAbortArgs),
}

#[derive(Args, Clone, Debug)]
pub struct CaStatusArgs {
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct CaRotateArgs {
    /// The MeshIdentity
    identity: String,
    /// Do not wait for these zones. They keep their CA, and cannot call the others until they are connected again
    #[arg(long, value_name = "ZONE,ZONE", value_delimiter = ',')]
    without: Vec<String>,
    /// Do not wait for proxies that are offline. Their calls fail until they are connected again
    #[arg(long)]
    ignore_offline_proxies: bool,
    /// Only show what the rotation would wait for
    #[arg(long, conflicts_with = "follow")]
    dry_run: bool,
    /// Wait until the rotation is done
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct CaAbortArgs {
    /// The MeshIdentity
    identity: String,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    place: MeshArgs,
}

fn rotation_path(mesh: &str, identity: &str) -> String {
    format!("/meshes/{}/meshidentities/{}/_rotation", part(mesh), part(identity))
}

fn authorities(client: &mut BlockingClient, mesh: &str) -> Result<Value> {
    client.get(&format!("/meshes/{}/_authorities", part(mesh)))
}

/// Describes the current step of a rotation in one line.
fn step(identity: &str, rotation: &CaRotationView) -> String {
    safe(&format!("Rotation of {identity}: {}\n", rotation.message))
}

/// Describes in one line what a rotation is waiting for. Empty if it is not waiting.
fn obstacle(rotation: &CaRotationView) -> String {
    rotation
        .waits_for
        .as_ref()
        .map_or_else(String::new, |why| safe(&format!("  waiting: {why}\n")))
}

impl CaCommand {
    pub fn place(&mut self) -> &mut MeshArgs {
        match self {
            Self::Status(CaStatusArgs { place, .. })
            | Self::Rotate(CaRotateArgs { place, .. })
            | Self::Abort(CaAbortArgs { place, .. }) => place,
        }
    }

    pub fn run(&self) -> Result<()> {
        match self {
            Self::Status(status) => status.run(),
            Self::Rotate(rotate) => rotate.run(),
            Self::Abort(CaAbortArgs { identity, output, place }) => {
                let (mut client, mesh) = place.open()?;
                let answer = client.call(Method::DELETE, &rotation_path(&mesh, identity), None)?;
                match output.is_data() {
                    true => output.print(&answer.body),
                    false => print(&step(identity, &typed(&answer.body)?)),
                }
            }
        }
    }
}

impl CaStatusArgs {
    fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let answer = authorities(&mut client, &mesh)?;
        if self.output.is_data() {
            return self.output.print(&answer);
        }
        let mut table = Table::new(["IDENTITY", "ZONE", "CA", "EXPIRES", "PROXIES", "DETAILS"]).with_text();
        let authorities: MeshCaStatus = typed(&answer)?;
        for zone in &authorities.zones {
            for facts in &zone.identities {
                let first = |text: &str, length| text.chars().take(length).collect::<String>();
                let ca = facts.ca.clone().unwrap_or_default();
                table.row([
                    Cell::from(&facts.identity),
                    Cell::from(&zone.zone),
                    first(&ca.fingerprint, DIGITS).into(),
                    first(&ca.not_after, "2030-01-31".len()).into(),
                    facts.certificates.to_string().into(),
                    details(facts).into(),
                ]);
            }
        }
        match table.is_empty() {
            true => note(&format!("No zone has a MeshIdentity in mesh {mesh}.")),
            false => print(&table.without_empty().render(width(), Paint::stdout()))?,
        }
        for rotation in &authorities.rotations {
            print(&format!("\n{}{}", step(&rotation.identity, rotation), obstacle(rotation)))?;
        }
        for missing in &authorities.missing {
            note(&format!("Zone {} is missing here: {}", missing.zone, missing.reason));
        }
        warnings(&answer);
        Ok(())
    }
}

fn details(facts: &IdentityCaStatus) -> String {
    let old = Some(facts.old_certificates).filter(|old| *old > 0);
    let parts = [
        facts.problem.clone(),
        facts.next.is_some().then(|| "a new CA is ready".to_owned()),
        old.map(|old| format!("{old} proxies have a certificate of an older CA")),
        facts.has_old_roots.then(|| "the old root is still trusted".to_owned()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

impl CaRotateArgs {
    fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let without: Vec<String> = self.without.iter().map(|zone| zone.trim().to_ascii_lowercase()).collect();
        let body = json!({"without": without, "ignoreOfflineProxies": self.ignore_offline_proxies, "dryRun": self.dry_run});
        let answer = client.call(Method::POST, &rotation_path(&mesh, &self.identity), Some(&body))?.body;
        self.output.reserve_stdout();
        if self.follow {
            return self.follow(&mut client, &mesh);
        }
        self.output.print_result(&answer)?;
        if self.dry_run {
            let RotationBlockers {
                dry_run, waits_for: waits, ..
            } = typed(&answer)?;
            if !dry_run {
                return Err(Error::failed(
                    "the control plane has not answered with a dry run: see `ursactl ca status`",
                ));
            }
            return print(&match waits.is_empty() {
                true => "Nothing blocks a rotation.\n".to_owned(),
                false => safe(&format!("A rotation would wait:\n  {}\n", waits.join("\n  "))),
            });
        }
        print(&step(&self.identity, &typed(&answer)?))?;
        note(&format!(
            "The rotation continues in the background. Watch it with `ursactl ca status --mesh {mesh}`."
        ));
        Ok(())
    }

    /// Prints each step until the rotation has ended. As data, it prints only the last one.
    fn follow(&self, client: &mut BlockingClient, mesh: &str) -> Result<()> {
        let (mut last_step, mut last_obstacle) = (String::new(), String::new());
        loop {
            let MeshCaStatus { rotations, .. } = typed(&authorities(client, mesh)?)?;
            let rotation = rotations.iter().find(|rotation| rotation.identity == self.identity);
            let rotation = rotation.ok_or_else(|| Error::failed("the rotation is gone"))?;
            for (now, last) in [
                (step(&self.identity, rotation), &mut last_step),
                (obstacle(rotation), &mut last_obstacle),
            ] {
                if now != *last {
                    print(&now)?;
                    *last = now;
                }
            }
            let result = match rotation.step {
                CaRotationStep::Done => Ok(()),
                CaRotationStep::Aborted => Err(Error::failed("somebody has aborted the rotation")),
                _ => {
                    std::thread::sleep(PAUSE);
                    continue;
                }
            };
            self.output.print_result(&json!(rotation))?;
            return result;
        }
    }
}
