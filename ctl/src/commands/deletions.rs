//! `ursactl zone deletions`: shows the resources that a zone or the global control plane no longer had when it reconnected. Their deletion
//! is pending, and an administrator can confirm or cancel it.
use clap::Args;
use serde_json::json;
use ursa_api::deletions::{PendingDeletionList, PendingDeletionsView};
use ursa_client::AdminChangeRequest;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, Result};

use crate::access::ConnectionArgs;
use crate::durations::age;
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, note, print, width};

mod held;

/// The name that stands for the global control plane, in place of a zone.
const GLOBAL: &str = "global";

#[derive(Args, Clone, Debug)]
pub struct PendingDeletionsArgs {
    /// The zone whose resources are missing, or `global` for the resources that the global control plane lacks and zones still hold
    #[arg(value_name = "ZONE", required_if_eq_any([("confirm", "true"), ("keep", "true"), ("restore", "true")]))]
    zone: Option<String>,
    /// Delete the copies now; use it if the originals were deleted on purpose
    #[arg(long, conflicts_with = "keep")]
    confirm: bool,
    /// Keep the copies until someone confirms their deletion
    #[arg(long)]
    keep: bool,
    /// With `global`: store the copies of one zone at the global control plane again
    #[arg(long, requires = "holder", conflicts_with_all = ["confirm", "keep"])]
    restore: bool,
    /// With `global`, at the global control plane: only the copies in this zone
    #[arg(long = "in", value_name = "ZONE", requires = "zone")]
    holder: Option<String>,
    /// With --confirm: only this type, such as MeshService
    #[arg(long = "type", value_name = "TYPE", requires = "confirm", conflicts_with = "restore")]
    kind: Option<String>,
    /// With `global --confirm`: even the resources of zones that have not reconnected since a restore
    #[arg(long, requires = "confirm", conflicts_with_all = ["keep", "restore"])]
    force: bool,
    /// With --restore: only show what would be stored
    #[arg(long, conflicts_with_all = ["confirm", "keep"])]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub access: ConnectionArgs,
}

impl PendingDeletionsArgs {
    pub fn run(&self) -> Result<()> {
        let (zone, holder) = (self.zone.clone().unwrap_or_default(), self.holder.as_deref());
        if holder.is_some() && zone != GLOBAL {
            return Err(Error::usage(
                "--in selects copies of the global control plane's resources: write `global` as the zone",
            ));
        }
        if self.dry_run && !self.restore {
            return Err(Error::usage("--dry-run goes together with --restore"));
        }
        if self.output.is_data() && (self.confirm || self.keep || self.restore) {
            return Err(Error::usage(
                "--output formats the list: leave it out with --confirm, --keep and --restore",
            ));
        }
        let mut client = self.access.open()?;
        if let Some(holder) = holder.filter(|_| self.restore) {
            return held::restore(&mut client, holder, self.dry_run);
        }
        let change = match (self.confirm, self.keep) {
            (true, _) => AdminChangeRequest::ConfirmDeletions(zone.clone(), self.kind.clone()),
            (_, true) => AdminChangeRequest::CancelDeletions(zone.clone()),
            _ => return self.list(&mut client),
        };
        if holder.is_some() || (zone == GLOBAL && held::is_for_zones(&mut client)?) {
            return held::decide(&mut client, holder, self.confirm, self.kind.as_deref(), self.force);
        }
        let answer = client.change(&change)?;
        note(&change.told(&answer));
        Ok(())
    }

    fn list(&self, client: &mut BlockingClient) -> Result<()> {
        let answer: PendingDeletionList = client.read_as("/held-removals")?;
        let mut table = Table::new(["ZONE", "TYPE", "COUNT", "MISSING FOR", "DELETED", "NAMES"]).with_text();
        let is_wanted = |item: &&PendingDeletionsView| self.zone.as_ref().is_none_or(|zone| item.peer == *zone);
        let holder = self.holder.as_deref().or(self.zone.as_deref().filter(|zone| *zone != GLOBAL));
        if self.output.is_data() {
            let (items, in_zones) = (Vec::from_iter(answer.items.iter().filter(is_wanted)), held::read(client, holder)?);
            let all = json!({"items": items, "unreachableNodes": answer.unreachable_nodes, "inZones": in_zones});
            return self.output.print(&all);
        }
        for item in answer.items.iter().filter(is_wanted) {
            let names = if item.titles.is_empty() { &item.names } else { &item.titles };
            table.row([
                Cell::from(&item.peer),
                Cell::from(&item.kind),
                Cell::from(item.count.to_string()),
                Cell::from(age(&item.since)),
                Cell::from(when(item)),
                Cell::from(names.join(", ")),
            ]);
        }
        for node in &answer.unreachable_nodes {
            note(&format!("Node {node} did not respond: its pending deletions are not listed."));
        }
        if !table.is_empty() {
            print(&table.render(width(), Paint::stdout()))?;
        }
        let in_zones = held::list(client, holder)?;
        if table.is_empty() && in_zones.zones.iter().all(|zone| zone.count == 0) {
            note(match in_zones.missing.is_empty() && answer.unreachable_nodes.is_empty() {
                true => "No deletion is pending.",
                false => "No pending deletion is known.",
            });
        }
        Ok(())
    }
}

/// Formats the time at which the resources will be deleted.
fn when(item: &PendingDeletionsView) -> String {
    match (item.kept, &item.ends, item.connected) {
        (true, ..) => "never: kept".to_owned(),
        (_, None, false) => "not while the zone is offline".to_owned(),
        (_, None, true) => "when confirmed".to_owned(),
        (_, Some(ends), _) => format!("at {ends}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_deletion_shows_what_it_waits_for() {
        for (item, wanted) in [
            (json!({"kept": true, "ends": "t"}), "never: kept"),
            (json!({"connected": true}), "when confirmed"),
            (json!({"connected": false}), "not while the zone is offline"),
            (json!({"connected": true, "ends": "t"}), "at t"),
        ] {
            assert_eq!(when(&serde_json::from_value(item).unwrap()), wanted);
        }
    }
}
