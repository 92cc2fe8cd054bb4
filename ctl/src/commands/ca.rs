//! `ursactl ca`: shows the certificate authorities of a mesh, and replaces those that the zones have generated.
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};
use ursa_ctl_client::client::Client;
use ursa_ctl_client::error::{Error, Result};

use super::apply::warnings;
use crate::access::InMesh;
use crate::kinds::part;
use crate::resource::{self, items, text};
use crate::table::{Cell, Table};
use crate::terminal::{Paint, note, print, print_data, safe, width};

/// Poll interval of `--follow`.
const PAUSE: Duration = Duration::from_secs(1);
/// Hexadecimal digits of a fingerprint that are shown.
const DIGITS: usize = 12;

#[derive(Subcommand, Clone, Debug)]
pub enum Ca {
    /// Show each zone's CAs: when they expire, who uses them, and what a rotation waits for
    Status(Status),
    /// Replace the CAs that the zones have generated for a MeshIdentity, step by step
    Rotate(Rotate),
    /// Abort a rotation; zones that already use their new CA keep it
    Abort(Abort),
}

#[derive(Args, Clone, Debug)]
pub struct Status {
    /// Print the API response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: InMesh,
}

#[derive(Args, Clone, Debug)]
pub struct Rotate {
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
    place: InMesh,
}

#[derive(Args, Clone, Debug)]
pub struct Abort {
    /// The MeshIdentity
    identity: String,
    #[command(flatten)]
    place: InMesh,
}

fn rotation_path(mesh: &str, identity: &str) -> String {
    format!("/meshes/{}/meshidentities/{}/_rotation", part(mesh), part(identity))
}

fn authorities(client: &mut Client, mesh: &str) -> Result<Value> {
    client.get(&format!("/meshes/{}/_authorities", part(mesh)))
}

/// The step of a rotation, and what it waits for.
fn lines(identity: &str, rotation: &Value) -> String {
    let waits = rotation["waitsFor"]
        .as_str()
        .map(|why| format!("  waiting: {why}\n"))
        .unwrap_or_default();
    safe(&format!("Rotation of {identity}: {}\n{waits}", text(rotation, "/message")))
}

impl Ca {
    pub fn place(&mut self) -> &mut InMesh {
        match self {
            Self::Status(Status { place, .. }) | Self::Rotate(Rotate { place, .. }) | Self::Abort(Abort { place, .. }) => place,
        }
    }

    pub fn run(&self) -> Result<()> {
        match self {
            Self::Status(status) => status.run(),
            Self::Rotate(rotate) => rotate.run(),
            Self::Abort(Abort { identity, place }) => {
                let (mut client, mesh) = place.open()?;
                print(&lines(
                    identity,
                    &client.call(Method::DELETE, &rotation_path(&mesh, identity), None)?.body,
                ))
            }
        }
    }
}

impl Status {
    fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let answer = authorities(&mut client, &mesh)?;
        if self.json {
            return print_data(&resource::json(&answer)?);
        }
        let mut table = Table::new(["IDENTITY", "ZONE", "CA", "EXPIRES", "PROXIES", "DETAILS"]).with_text();
        for zone in items(&answer, "/zones") {
            for facts in items(zone, "/identities") {
                let first = |pointer: &str, length| Cell::from(text(facts, pointer).chars().take(length).collect::<String>());
                let names = [text(facts, "/identity"), text(zone, "/zone")].map(Cell::from);
                let ca = [first("/ca/fingerprint", DIGITS), first("/ca/notAfter", "2030-01-31".len())];
                table.row(
                    names
                        .into_iter()
                        .chain(ca)
                        .chain([facts["certificates"].to_string().into(), details(facts).into()]),
                );
            }
        }
        match table.is_empty() {
            true => note(&format!("No zone has a MeshIdentity in mesh {mesh}.")),
            false => print(&table.without_empty().render(width(), Paint::stdout()))?,
        }
        for rotation in items(&answer, "/rotations") {
            print(&format!("\n{}", lines(text(rotation, "/identity"), rotation)))?;
        }
        for missing in items(&answer, "/missing") {
            note(&format!(
                "Zone {} is missing here: {}",
                text(missing, "/zone"),
                text(missing, "/reason")
            ));
        }
        warnings(&answer);
        Ok(())
    }
}

fn details(facts: &Value) -> String {
    let old = facts["oldCertificates"].as_u64().filter(|old| *old > 0);
    let parts = [
        facts["problem"].as_str().map(str::to_owned),
        facts["next"].is_object().then(|| "a new CA is ready".to_owned()),
        old.map(|old| format!("{old} proxies have a certificate of an older CA")),
        (facts["hasOldRoots"] == true).then(|| "the old root is still trusted".to_owned()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

impl Rotate {
    fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let without: Vec<String> = self.without.iter().map(|zone| zone.trim().to_ascii_lowercase()).collect();
        let body = json!({"without": without, "ignoreOfflineProxies": self.ignore_offline_proxies, "dryRun": self.dry_run});
        let answer = client.call(Method::POST, &rotation_path(&mesh, &self.identity), Some(&body))?.body;
        if self.dry_run {
            let waits: Vec<&str> = items(&answer, "/waitsFor").iter().filter_map(Value::as_str).collect();
            return print(&match waits.is_empty() {
                true => "Nothing blocks a rotation.\n".to_owned(),
                false => safe(&format!("A rotation would wait:\n  {}\n", waits.join("\n  "))),
            });
        }
        if self.follow {
            return self.follow(&mut client, &mesh);
        }
        print(&lines(&self.identity, &answer))?;
        note(&format!(
            "The rotation continues in the background. Watch it with `ursactl ca status --mesh {mesh}`."
        ));
        Ok(())
    }

    fn follow(&self, client: &mut Client, mesh: &str) -> Result<()> {
        let mut printed = String::new();
        loop {
            let answer = authorities(client, mesh)?;
            let rotation = items(&answer, "/rotations")
                .iter()
                .find(|rotation| text(rotation, "/identity") == self.identity);
            let rotation = rotation.ok_or_else(|| Error::failed("the rotation is gone"))?;
            let now = lines(&self.identity, rotation);
            if now != printed {
                print(&now)?;
                printed = now;
            }
            match text(rotation, "/step") {
                "Done" => return Ok(()),
                "Aborted" => return Err(Error::failed("somebody has aborted the rotation")),
                _ => std::thread::sleep(PAUSE),
            }
        }
    }
}
