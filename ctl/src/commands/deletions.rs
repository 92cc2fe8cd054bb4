//! `ursactl zone deletions`: shows the resources that a zone no longer had when it reconnected. Their deletion is pending, and an
//! administrator can confirm or cancel it.
use clap::Args;
use ursa_api::deletions::{DeletionList, DeletionsView};
use ursa_client::Change;
use ursa_ctl_client::client::Client;
use ursa_ctl_client::error::Result;

use crate::access::Access;
use crate::durations::age;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, note, print, width};

#[derive(Args, Clone, Debug)]
pub struct Deletions {
    /// The zone whose resources are missing. At a zone control plane, write `global`, because its copies come from the global control plane
    #[arg(value_name = "ZONE", required_if_eq_any([("confirm", "true"), ("keep", "true")]))]
    zone: Option<String>,
    /// Delete the copies now; use it if the originals were deleted on purpose
    #[arg(long, conflicts_with = "keep")]
    confirm: bool,
    /// Keep the copies until someone confirms their deletion
    #[arg(long)]
    keep: bool,
    /// With --confirm: only this type, such as MeshService
    #[arg(long = "type", value_name = "TYPE", requires = "confirm")]
    kind: Option<String>,
    #[command(flatten)]
    pub access: Access,
}

impl Deletions {
    pub fn run(&self) -> Result<()> {
        let mut client = self.access.open()?;
        let zone = self.zone.clone().unwrap_or_default();
        let change = match (self.confirm, self.keep) {
            (true, _) => Change::ConfirmDeletions(zone, self.kind.clone()),
            (_, true) => Change::CancelDeletions(zone),
            _ => return self.list(&mut client),
        };
        let answer = client.change(&change)?;
        note(&change.told(&answer));
        Ok(())
    }

    fn list(&self, client: &mut Client) -> Result<()> {
        let answer: DeletionList = client.read_as("/held-removals")?;
        let mut table = Table::new(["ZONE", "TYPE", "COUNT", "MISSING FOR", "DELETED", "NAMES"]).with_text();
        let is_wanted = |item: &&DeletionsView| self.zone.as_ref().is_none_or(|zone| item.peer == *zone);
        for item in answer.items.iter().filter(is_wanted) {
            table.row([
                Cell::from(&item.peer),
                Cell::from(&item.kind),
                Cell::from(item.count.to_string()),
                Cell::from(age(&item.since)),
                Cell::from(when(item)),
                Cell::from(item.names.join(", ")),
            ]);
        }
        for node in answer.unreachable_nodes {
            note(&format!("Node {node} did not respond: its pending deletions are not listed."));
        }
        if table.is_empty() {
            note("No deletion is pending.");
            return Ok(());
        }
        print(&table.render(width(), Paint::stdout()))
    }
}

/// Formats the time at which the resources will be deleted.
fn when(item: &DeletionsView) -> String {
    match (item.kept, &item.ends, item.connected) {
        (true, ..) => "never: kept".to_owned(),
        (_, None, false) => "not while the zone is offline".to_owned(),
        (_, None, true) => "when confirmed".to_owned(),
        (_, Some(ends), _) => format!("at {ends}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn it_is_said_what_a_deletion_waits_for() {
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
