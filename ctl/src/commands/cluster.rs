//! `ursactl cluster`: shows and changes the nodes of a control plane.
use std::time::Duration;

use clap::Subcommand;
use serde_json::Value;
use time::OffsetDateTime;
use ursa_client::{Change, role};
use ursa_ctl_client::error::Result;

use crate::access::Access;
use crate::moment::short;
use crate::resource::{items, json as as_json, text};
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, confirm, line, note, print, print_data, width};
use crate::wait::duration;

#[derive(Subcommand, Clone, Debug)]
pub enum Cluster {
    /// Show the health of the nodes, the leader, and how full the store is
    #[command(alias = "members", alias = "list")]
    Status {
        /// Print the full API response as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        access: Access,
    },
    /// Add a node, and print the token that it joins with
    Add {
        /// Address at which the other nodes will reach the new node
        #[arg(long = "member-address", value_name = "HOST:PORT")]
        at: String,
        /// Node number; it must never have been used [default: the control plane chooses]
        #[arg(long, value_name = "N")]
        id: Option<u64>,
        /// How long the token is valid
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
        valid_for: Duration,
        #[command(flatten)]
        access: Access,
    },
    /// Make a new node a voting member, once it has caught up
    Promote {
        /// Node number, as `status` shows it
        id: u64,
        /// Remove this node in the same step; use it to replace a dead node
        #[arg(long, value_name = "N")]
        instead_of: Option<u64>,
        #[command(flatten)]
        access: Access,
    },
    /// Remove a node permanently; its number is never used again
    Remove {
        /// Node number, as `status` shows it
        id: u64,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        access: Access,
    },
    /// Change the address of a node
    Move {
        /// Node number, as `status` shows it
        id: u64,
        /// New address at which the other nodes will reach the node
        #[arg(long = "member-address", value_name = "HOST:PORT")]
        at: String,
        #[command(flatten)]
        access: Access,
    },
    /// Transfer leadership to another node
    Transfer {
        /// The new leader [default: the most up-to-date node]
        #[arg(long, value_name = "N")]
        to: Option<u64>,
        #[command(flatten)]
        access: Access,
    },
}

impl Cluster {
    pub fn access(&mut self) -> &mut Access {
        match self {
            Self::Status { access, .. }
            | Self::Add { access, .. }
            | Self::Promote { access, .. }
            | Self::Remove { access, .. }
            | Self::Move { access, .. }
            | Self::Transfer { access, .. } => access,
        }
    }

    pub fn run(&self) -> Result<()> {
        let (access, change) = match self {
            Self::Status { json, access } => {
                let cluster = access.open()?.get("/cluster")?;
                return match json {
                    true => print_data(&as_json(&cluster)?),
                    false => print(&status(&cluster)),
                };
            }
            Self::Add { id, at, valid_for, access } => {
                let valid_for = format!("{}s", valid_for.as_secs());
                (access, Change::AddNode(*id, at.clone(), valid_for))
            }
            Self::Promote { id, instead_of, access } => (access, Change::PromoteNode(*id, *instead_of)),
            Self::Remove { id, access, .. } => (access, Change::RemoveNode(*id)),
            Self::Move { id, at, access } => (access, Change::MoveNode(*id, at.clone())),
            Self::Transfer { to, access } => (access, Change::TransferLead(*to)),
        };
        let mut client = access.open()?;
        if let Self::Remove { id, yes: false, .. } = self
            && !confirm(&format!("Remove node {id} permanently?"), "--yes")?
        {
            return Ok(());
        }
        let answer = client.change(&change)?;
        if let Some(token) = answer["token"].as_str() {
            print(&format!("{}\n", line(token)))?;
        }
        note(&change.told(&answer));
        Ok(())
    }
}

/// Describes a leader that has committed none of its entries for five seconds, if there is one.
pub(super) fn stalled_leader(cluster: &Value) -> Option<String> {
    let seconds = cluster["commitWaitMs"].as_u64()? / 1000;
    (seconds >= 5).then(|| format!("node {} leads, but has committed nothing for {seconds} s", cluster["leader"]))
}

fn status(cluster: &Value) -> String {
    let paint = Paint::stdout();
    let mut table = Table::new(["NODE", "STATUS", "ROLE", "ADDRESS", "REVISION", "ROUND TRIP", "WHY"]).with_text();
    for member in items(cluster, "/members") {
        let why = match [text(member, "/problem"), text(member, "/unreachable")]
            .into_iter()
            .find(|why| !why.is_empty())
        {
            Some(why) => why,
            None if member["healthy"] != true => "it does not answer",
            None if member["ready"] == false => "it is not ready yet",
            None => "",
        };
        let state = match (member["healthy"] == true, why) {
            (false, _) => Cell::from("unreachable").colour(Colour::Red),
            (true, "") => Cell::from("healthy").colour(Colour::Green),
            (true, _) => Cell::from("degraded").colour(Colour::Yellow),
        };
        let id = format!("{}{}", member["id"], if member["thisNode"] == true { "*" } else { "" });
        let revision = member["revision"]
            .as_u64()
            .map_or_else(String::new, |revision| revision.to_string());
        table.row([
            id.into(),
            state,
            role(cluster, member).into(),
            text(member, "/address").into(),
            revision.into(),
            member["roundTripMs"]
                .as_u64()
                .map_or_else(String::new, |millis| format!("{millis} ms"))
                .into(),
            why.into(),
        ]);
    }
    let mut out = table.without_empty().render(width(), paint) + "\n";
    let mut field = |name: &str, value: &str| out += &format!("{:<13} {}\n", format!("{name}:"), line(value));
    let has_quorum = cluster["quorum"] == true;
    field("Majority", if has_quorum { "yes" } else { "no: nothing can be changed" });
    if let Some(problem) = stalled_leader(cluster) {
        field("Stalled", &problem);
    }
    if !text(cluster, "/timingsProblem").is_empty() {
        field("Timings", text(cluster, "/timingsProblem"));
    }
    for reason in items(cluster, "/notReady") {
        field("Not ready", reason.as_str().unwrap_or_default());
    }
    if !text(cluster, "/diskRefuses").is_empty() {
        field("Disk", text(cluster, "/diskRefuses"));
    }
    let history = text(cluster, "/history");
    field("Revision", &format!("{} of history {history}", cluster["revision"]));
    let mib = |name: &str| cluster[name].as_u64().map(|bytes| bytes / (1024 * 1024));
    if let (Some(used), Some(most)) = (mib("storeBytes"), mib("storeMaxBytes")) {
        field("Store", &format!("{used} of {most} MiB"));
    }
    if let Some(free) = mib("diskFreeBytes") {
        field("Disk free", &format!("{free} MiB"));
    }
    if let Some(ends) = cluster["certificateEnds"]
        .as_i64()
        .and_then(|ends| OffsetDateTime::from_unix_timestamp(ends).ok())
    {
        field("Certificate", &format!("expires in {}", short(ends - OffsetDateTime::now_utc())));
    }
    out + "\n* the node that answered\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_that_is_away_is_seen() {
        let cluster = json!({"leader": 1, "quorum": true, "revision": 7, "history": "h", "members": [
            {"id": 1, "address": "a:1", "thisNode": true, "leader": true, "healthy": true, "role": "leader", "revision": 7},
            {"id": 2, "address": "b:1", "healthy": false, "unreachable": "refused"}]});
        let shown = status(&cluster);
        let rows: Vec<Vec<&str>> = shown.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1], ["1*", "healthy", "leader", "a:1", "7"]);
        assert_eq!(rows[2], ["2", "unreachable", "b:1", "refused"]);
    }
}
