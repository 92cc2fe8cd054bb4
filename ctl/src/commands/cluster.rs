//! `ursactl cluster`: shows and changes the nodes of a control plane.
use std::time::Duration;

use clap::Subcommand;
use time::OffsetDateTime;
use ursa_api::cluster::{ClusterView, MemberChangeResponse};
use ursa_client::AdminChangeRequest;
use ursa_ctl_client::client::typed;
use ursa_ctl_client::error::Result;

use crate::access::ConnectionArgs;
use crate::durations::short;
use crate::output::OutputArgs;
use crate::table::{Cell, Table};
use crate::terminal::{Colour, Paint, confirm, line, note, print, width};
use crate::wait::duration;

const MIB: u64 = 1024 * 1024;

#[derive(Subcommand, Clone, Debug)]
pub enum ClusterCommand {
    /// Show the health of the nodes, the leader, and how full the store is
    Status {
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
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
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
    /// Make a new node a voting member, once it has caught up
    Promote {
        /// Node number, as `status` shows it
        id: u64,
        /// Remove this node in the same step; use it to replace a dead node
        #[arg(long, value_name = "N")]
        instead_of: Option<u64>,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
    /// Remove a node permanently; its number is never used again
    Remove {
        /// Node number, as `status` shows it
        id: u64,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
    /// Change the address of a node
    Move {
        /// Node number, as `status` shows it
        id: u64,
        /// New address at which the other nodes will reach the node
        #[arg(long = "member-address", value_name = "HOST:PORT")]
        at: String,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
    /// Transfer leadership to another node
    Transfer {
        /// The new leader [default: the most up-to-date node]
        #[arg(long, value_name = "N")]
        to: Option<u64>,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
}

impl ClusterCommand {
    pub fn access(&mut self) -> &mut ConnectionArgs {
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
        let (Self::Status { output, .. }
        | Self::Add { output, .. }
        | Self::Promote { output, .. }
        | Self::Remove { output, .. }
        | Self::Move { output, .. }
        | Self::Transfer { output, .. }) = self;
        let (access, change) = match self {
            Self::Status { access, .. } => {
                let cluster = access.open()?.get("/cluster")?;
                return match output.is_data() {
                    true => output.print(&cluster),
                    false => print(&status(&typed(&cluster)?)),
                };
            }
            Self::Add {
                id, at, valid_for, access, ..
            } => {
                let valid_for = format!("{}s", valid_for.as_secs());
                (access, AdminChangeRequest::AddNode(*id, at.clone(), valid_for))
            }
            Self::Promote {
                id, instead_of, access, ..
            } => (access, AdminChangeRequest::PromoteNode(*id, *instead_of)),
            Self::Remove { id, access, .. } => (access, AdminChangeRequest::RemoveNode(*id)),
            Self::Move { id, at, access, .. } => (access, AdminChangeRequest::MoveNode(*id, at.clone())),
            Self::Transfer { to, access, .. } => (access, AdminChangeRequest::TransferLead(*to)),
        };
        let mut client = access.open()?;
        if let Self::Remove { id, yes: false, .. } = self
            && !confirm(&format!("Remove node {id} permanently?"), "--yes")?
        {
            return Ok(());
        }
        let answer = client.change(&change)?;
        if output.is_data() {
            output.print(&answer)?;
        } else if let Some(token) = &typed::<MemberChangeResponse>(&answer)?.token {
            print(&format!("{}\n", line(token)))?;
        }
        note(&change.told(&answer));
        Ok(())
    }
}

fn status(cluster: &ClusterView) -> String {
    let paint = Paint::stdout();
    let mut table = Table::new(["NODE", "STATUS", "ROLE", "ADDRESS", "REVISION", "ROUND TRIP", "WHY"]).with_text();
    for member in &cluster.members {
        let why = member.fault().or((member.ready == Some(false)).then_some("it is not ready yet"));
        let state = match (member.healthy, why) {
            (false, _) => Cell::from("unreachable").colour(Colour::Red),
            (true, None) => Cell::from("healthy").colour(Colour::Green),
            (true, _) => Cell::from("degraded").colour(Colour::Yellow),
        };
        table.row([
            format!("{}{}", member.id, if member.this_node { "*" } else { "" }).into(),
            state,
            cluster.role_of(member).into(),
            Cell::from(&member.address),
            member.revision.map_or_else(String::new, |revision| revision.to_string()).into(),
            member
                .round_trip_ms
                .map_or_else(String::new, |millis| format!("{millis} ms"))
                .into(),
            why.unwrap_or_default().into(),
        ]);
    }
    let mut out = table.without_empty().render(width(), paint) + "\n";
    let mut field = |name: &str, value: &str| out += &format!("{:<13} {}\n", format!("{name}:"), line(value));
    field("Majority", if cluster.quorum { "yes" } else { "no: nothing can be changed" });
    if let Some(problem) = cluster.stalled_leader() {
        field("Stalled", &problem);
    }
    if let Some(problem) = &cluster.timings_problem {
        field("Timings", problem);
    }
    for reason in &cluster.not_ready {
        field("Not ready", reason);
    }
    if let Some(reason) = &cluster.disk_refuses {
        field("Disk", reason);
    }
    field("Revision", &format!("{} of history {}", cluster.revision, cluster.history));
    if cluster.store_max_bytes > 0 {
        field(
            "Store",
            &format!("{} of {} MiB", cluster.store_bytes / MIB, cluster.store_max_bytes / MIB),
        );
    }
    if let Some(free) = cluster.disk_free_bytes {
        field("Disk free", &format!("{} MiB", free / MIB));
    }
    if let Some(ends) = cluster
        .certificate_ends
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
    fn status_table_shows_an_unreachable_node() {
        let cluster = json!({"leader": 1, "quorum": true, "revision": 7, "history": "h", "members": [
            {"id": 1, "address": "a:1", "thisNode": true, "leader": true, "healthy": true, "role": "leader", "revision": 7},
            {"id": 2, "address": "b:1", "healthy": false, "unreachable": "refused"}]});
        let shown = status(&typed(&cluster).unwrap());
        let rows: Vec<Vec<&str>> = shown.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1], ["1*", "healthy", "leader", "a:1", "7"]);
        assert_eq!(rows[2], ["2", "unreachable", "b:1", "refused"]);
    }
}
