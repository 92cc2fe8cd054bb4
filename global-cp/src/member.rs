//! `global-cp member`: shows and changes the members of a running cluster, through its API. When a node is added, only its token
//! is written to stdout.

use anyhow::Result;
use clap::Subcommand;
use futures::future::BoxFuture;
use hyper::Method;
use ursa_api::cluster::{ClusterView, MemberView};
use ursa_client::AdminChangeRequest;
use ursa_plane::commands::admin::AdminConnectionArgs;
use ursa_runtime::address;

use crate::config::Config;

/// Subcommands of `global-cp member`. Each is safe to repeat. The control plane refuses a change that would lose its quorum, and says why.
#[derive(Subcommand)]
pub enum MemberCommand {
    /// List the members with their addresses, roles and health.
    List {
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
    /// Add a node, and print the token that it joins with.
    ///
    /// Make its certificate with `pki node`, give it `cluster.first_start: join` and the token in `cluster.join_token_file`, and start it.
    /// It copies everything, and has no vote until `promote`.
    Add {
        /// Node id; it must never have been used [default: the control plane chooses one and prints it]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        id: Option<u64>,
        /// Address at which the other nodes will reach the new node's `cluster.listen`.
        #[arg(long = "member-address", value_name = "HOST:PORT", value_parser = address)]
        at: String,
        /// How long the token is valid, such as 30m.
        #[arg(long, value_name = "TIME", default_value = "1h")]
        valid_for: String,
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
    /// Make a new node a voting member, once it has caught up.
    Promote {
        id: u64,
        /// Remove this member in the same step; use it to replace a dead node.
        #[arg(long, value_name = "N")]
        instead_of: Option<u64>,
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
    /// Remove a member permanently. Its id is never used again.
    Remove {
        id: u64,
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
    /// Change the address of a member.
    Move {
        id: u64,
        /// New address at which the other nodes will reach the member.
        #[arg(long = "member-address", value_name = "HOST:PORT", value_parser = address)]
        at: String,
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
    /// Transfer leadership to another member.
    Transfer {
        /// The new leader [default: the most up-to-date member]
        #[arg(long, value_name = "N")]
        to: Option<u64>,
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
}

fn address(text: &str) -> Result<String, String> {
    address::parse(text).map_err(|why| format!("it {why}"))
}

/// Runs the command and prints the result.
///
/// # Errors
/// Fails if the control plane is unreachable or refuses the request.
pub fn run(command: MemberCommand) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let (access, change) = match command {
            MemberCommand::List { access } => {
                let cluster = access.open::<Config>()?.call(Method::GET, "/cluster", None).await?;
                print!("{}", shown(&serde_json::from_value(cluster)?));
                return Ok(());
            }
            MemberCommand::Add { id, at, valid_for, access } => (access, AdminChangeRequest::AddNode(id, at, valid_for)),
            MemberCommand::Promote { id, instead_of, access } => (access, AdminChangeRequest::PromoteNode(id, instead_of)),
            MemberCommand::Remove { id, access } => (access, AdminChangeRequest::RemoveNode(id)),
            MemberCommand::Move { id, at, access } => (access, AdminChangeRequest::MoveNode(id, at)),
            MemberCommand::Transfer { to, access } => (access, AdminChangeRequest::TransferLead(to)),
        };
        let answer = access.open::<Config>()?.change(&change).await?;
        match answer["token"].as_str() {
            Some(token) => {
                println!("{token}");
                eprintln!("{}", change.told(&answer));
            }
            None => println!("{}", change.told(&answer)),
        }
        Ok(())
    })
}

fn shown(cluster: &ClusterView) -> String {
    let line = |member: &MemberView| {
        let health = match (member.healthy, &member.problem, &member.unreachable) {
            (_, Some(problem), _) => problem.clone(),
            (true, None, _) => "healthy".to_owned(),
            (_, None, Some(why)) => format!("cannot be reached there ({why})"),
            _ => "does not answer".to_owned(),
        };
        let role = Some(cluster.role_of(member)).filter(|role| !role.is_empty());
        format!("{} {} {}: {health}\n", member.id, member.address, role.unwrap_or("-"))
    };
    cluster.members.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn member_list_has_one_line_per_member() {
        let cluster = json!({"leader": 1, "members": [
            {"id": 1, "address": "a:1", "role": "follower", "leader": true, "healthy": true},
            {"id": 2, "address": "b:1", "role": "learner", "healthy": false},
            {"id": 3, "address": "c:1", "healthy": false, "problem": "it runs twice"},
            {"id": 4, "address": "d:1", "role": "leader", "healthy": false, "unreachable": "refused"},
        ]});
        let expected = "1 a:1 leader: healthy\n2 b:1 learner: does not answer\n3 c:1 -: it runs twice\n\
                        4 d:1 follower: cannot be reached there (refused)\n";
        assert_eq!(shown(&serde_json::from_value(cluster).unwrap()), expected);
    }
}
