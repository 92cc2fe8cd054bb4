//! `ursactl zone list` shows whether the zones are connected and have the newest changes. `ursactl zone enroll` issues a token for a new zone.
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::applied::{ZoneSyncState, ZoneSyncStateList};
use ursa_api::writes::EnrolmentToken;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{FailureExitCode, Result};
use ursa_diagnosis::health::HealthState;

use super::deletions::PendingDeletionsArgs;
use super::drain::{DrainArgs, DrainStatusArgs, DrainStepArgs};
use crate::access::ConnectionArgs;
use crate::durations::age;
use crate::health::{self, Overview};
use crate::kinds::part;
use crate::output::OutputArgs;
use crate::resource::meta;
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, note, print, width};
use crate::wait::duration;

#[derive(Args, Clone, Debug)]
pub struct ZonesArgs {
    /// Only these zones
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

#[derive(Subcommand, Clone, Debug)]
pub enum ZoneCommand {
    /// Show the zones: whether they are connected and have the newest changes
    List(ZonesArgs),
    /// Print a single-use token. With it, `ursactl vm install` sets up a machine as a zone
    Enroll(ZoneEnrollArgs),
    /// Move the calls that a zone serves to other zones, in steps; roll back if the calls get worse
    Drain(DrainArgs),
    /// Let a drained zone serve calls again, in steps
    Undrain(DrainStepArgs),
    /// Show the progress and the report of a zone's drain
    DrainStatus(DrainStatusArgs),
    /// Show, confirm, cancel or undo pending deletions. If a zone or the global control plane reconnects without some of its resources, the other
    /// side waits before it deletes its copies
    Deletions(PendingDeletionsArgs),
}

#[derive(Args, Clone, Debug)]
pub struct ZoneEnrollArgs {
    /// The zone's name
    zone: String,
    /// How long the token is valid, at most 30d
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    valid_for: Duration,
    /// Replace an existing zone of this name whose machine is gone
    #[arg(long)]
    replace: bool,
    /// URL at which the new machine reaches the control plane, if it differs from the address that this command uses; may be repeated
    #[arg(long, value_name = "URL")]
    reached_at: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

impl ZoneCommand {
    pub fn access(&mut self) -> &mut ConnectionArgs {
        match self {
            Self::List(list) => &mut list.access,
            Self::Enroll(enroll) => &mut enroll.access,
            Self::Drain(DrainArgs { steps, .. }) | Self::Undrain(steps) => &mut steps.access,
            Self::DrainStatus(status) => &mut status.access,
            Self::Deletions(deletions) => &mut deletions.access,
        }
    }

    pub fn run(&self) -> Result<()> {
        let enroll = match self {
            Self::List(list) => return list.run(),
            Self::Enroll(enroll) => enroll,
            Self::Drain(drain) => return drain.run(),
            Self::Undrain(steps) => return steps.undrain(),
            Self::DrainStatus(status) => return status.run(),
            Self::Deletions(deletions) => return deletions.run(),
        };
        let context = enroll.access.resolve()?;
        if context.forward.is_some() && enroll.reached_at.is_empty() {
            return Err(ursa_ctl_client::error::Error::usage(
                "this context goes through kubectl, which a machine cannot do: run `ursactl install` with --set api.service.type=LoadBalancer, and add \
                 --reached-at https://HOST:5682 here",
            ));
        }
        // List the addresses of all known nodes, so that the new machine can join even if one node is unreachable.
        let addresses = match enroll.reached_at.as_slice() {
            [] => context.addresses.iter().map(|address| format!("https://{address}")).collect(),
            given => given.to_vec(),
        };
        if addresses.iter().all(|address| address.starts_with("https://localhost:")) {
            note("This context uses localhost, which other machines cannot reach: add --reached-at https://HOST:5682.");
        }
        let body = json!({"name": enroll.zone, "validFor": format!("{}s", enroll.valid_for.as_secs()), "replace": enroll.replace, "addresses": addresses});
        let answer = BlockingClient::new(&context)?.call(Method::POST, "/enrolments", Some(&body))?.body;
        let (EnrolmentToken { token, expires, .. }, zone) = (typed(&answer)?, &enroll.zone);
        enroll.output.print_token(&token)?;
        note(&format!("The token lets one machine join as zone {zone}, until {expires}."));
        Ok(())
    }
}

impl ZonesArgs {
    pub fn run(&self) -> Result<()> {
        let mut client = self.access.open()?;
        let mut zones = match self.names.as_slice() {
            [] => client.list("/zones/_overview", usize::MAX)?,
            names => {
                let get = |name: &String| {
                    client
                        .get(&format!("/zones/{}/_overview", part(name)))
                        .map_err(|error| error.about(format!("Zone {name}")))
                };
                names.iter().map(get).collect::<Result<Vec<_>>>()?
            }
        };
        if zones.is_empty() && !self.output.is_data() {
            note("There are no zones.");
            return Ok(());
        }
        health::judge(&mut client, "Zone", "", &mut zones)?;
        // Only Ursa's global control plane has this route.
        let applied = match client.read_as("/zones/_applied") {
            Ok(applied) => applied,
            Err(error) if matches!(error.exit(), FailureExitCode::NotFound | FailureExitCode::Failed) => ZoneSyncStateList::default(),
            Err(error) => return Err(error),
        };
        if self.output.is_data() {
            let drains = health::drains(&mut client)?;
            return self.output.print(&json!({"items": zones, "applied": applied, "drains": drains}));
        }
        print(&table(&zones, &applied).render(width(), Paint::stdout()))
    }
}

fn table(zones: &[Value], applied: &ZoneSyncStateList) -> Table {
    let mut table = Table::new(["NAME", "STATUS", "DRAINED", "CHANGES", "CONNECTED", "VERSION", "WHY"]).with_text();
    for zone in zones {
        let overview = Overview::of(zone);
        let (health, connection) = (overview.health(), overview.open_connection());
        let progress = applied.zones.iter().find(|other| other.name == meta(zone).name);
        table.row([
            Cell::from(meta(zone).name),
            health::cell(health.state),
            overview.drained_cell(),
            progress.map_or_else(Cell::default, |progress| behind(progress, applied.revision, health.state)),
            Cell::from(age(&connection.open_since.unwrap_or_default())),
            Cell::from(connection.version),
            Cell::from(health::reason(&health)),
        ]);
    }
    table.without_empty()
}

/// Formats whether the zone is up to date, and if not, which revision it has.
fn behind(zone: &ZoneSyncState, newest: u64, state: HealthState) -> Cell {
    if zone.applied && state == HealthState::Behind {
        return Cell::from("deletions pending").colour(Colour::Yellow);
    }
    if zone.applied {
        return Cell::from("all");
    }
    match zone.stored {
        Some(stored) => Cell::from(format!("up to {stored} of {newest}")).colour(Colour::Yellow),
        None => Cell::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_table_shows_a_lagging_zone() {
        let zone =
            |name: &str| json!({"name": name, "zone": {}, "zoneInsight": {"subscriptions": [{"connectTime": "2026-01-01T00:00:00Z"}]}});
        let applied = json!({"revision": 9, "zones": [{"name": "a", "applied": true, "stored": 9}, {"name": "b", "applied": false, "stored": 7},
            {"name": "d", "applied": false}]});
        let applied = serde_json::from_value(applied).unwrap();
        let shown = table(&[zone("a"), zone("b"), json!({"name": "d", "zone": {}})], &applied).render(None, Paint(false));
        let rows: Vec<String> = shown
            .lines()
            .map(|line| line.split_whitespace().take(6).collect::<Vec<_>>().join(" "))
            .collect();
        assert!(rows[1].starts_with("a online all"), "{shown}");
        assert!(rows[2].starts_with("b online up to 7 of"), "{shown}");
        assert!(rows[3].starts_with("d offline it was never"), "{shown}");
    }
}
