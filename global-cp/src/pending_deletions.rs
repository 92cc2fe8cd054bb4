//! `global-cp held-removals`: shows pending deletions, and lets the operator confirm or cancel them through the API of a running control
//! plane. A deletion is pending if a zone has reconnected and no longer sends a resource that it sent before.

use anyhow::Result;
use clap::Subcommand;
use futures::future::BoxFuture;
use hyper::Method;
use serde_json::Value;
use ursa_client::AdminChangeRequest;
use ursa_plane::commands::admin::AdminConnectionArgs;

use crate::config::Config;

/// Subcommands of `global-cp held-removals`.
#[derive(Subcommand)]
pub enum HeldRemovalsCommand {
    /// List pending deletions by zone and kind, with when they began and when they are due.
    ///
    /// A zone that reconnects with fewer resources may have lost its store, so the missing resources are not deleted at once.
    List {
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
    /// Carry out a zone's pending deletions now, because the zone has really deleted the resources.
    Confirm {
        /// Name of the zone; `global` at a zone control plane.
        zone: String,
        /// Only resources of this kind, such as MeshService.
        #[arg(long, value_name = "KIND")]
        kind: Option<String>,
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
    /// Hold a zone's current and future pending deletions until `confirm`, or until the label ursa.io/held-removals is removed from its Zone.
    Keep {
        /// Name of the zone; `global` at a zone control plane.
        zone: String,
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
}

/// Runs the command and prints the result.
///
/// # Errors
/// Fails if the control plane is unreachable or refuses the request.
pub fn run(command: HeldRemovalsCommand) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let (access, change) = match command {
            HeldRemovalsCommand::List { access } => {
                let pending = access.open::<Config>()?.call(Method::GET, "/held-removals", None).await?;
                print!("{}", shown(&pending));
                return Ok(());
            }
            HeldRemovalsCommand::Confirm { zone, kind, access } => (access, AdminChangeRequest::ConfirmDeletions(zone, kind)),
            HeldRemovalsCommand::Keep { zone, access } => (access, AdminChangeRequest::CancelDeletions(zone)),
        };
        let answer = access.open::<Config>()?.change(&change).await?;
        println!("{}", change.told(&answer));
        Ok(())
    })
}

fn shown(pending: &Value) -> String {
    let mut out = String::new();
    for item in pending["items"].as_array().into_iter().flatten() {
        let text = |field: &str| item[field].as_str();
        let when = match (text("ends"), item["kept"] == true, item["connected"] == true) {
            (_, true, _) => "kept".to_owned(),
            (Some(ends), ..) => format!("deleted at {ends}"),
            (None, _, false) => "timer paused: not connected".to_owned(),
            (None, ..) => "waits for confirm".to_owned(),
        };
        let names = item["names"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let [peer, kind, since] = ["peer", "kind", "since"].map(|field| text(field).unwrap_or("-"));
        out += &format!(
            "{peer} {kind} {}: since {since}, {when}, at node {}: {}\n",
            item["count"],
            item["node"],
            names.collect::<Vec<_>>().join(" ")
        );
    }
    if out.is_empty() {
        out += "No deletion is pending.\n";
    }
    if let Some(missing) = pending.get("unreachableNodes") {
        out += &format!("Nodes {missing} did not answer; their pending deletions are not listed.\n");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_pending_deletion_state_is_described() {
        let item = |more: Value| {
            let mut item = json!({"peer": "east", "kind": "MeshService", "count": 2, "names": ["default/a", "default/b"],
                "since": "S", "waitsFor": "time", "connected": true, "kept": false, "node": 1});
            item.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            shown(&json!({"total": 1, "items": [item]}))
        };
        assert_eq!(
            item(json!({"ends": "E"})),
            "east MeshService 2: since S, deleted at E, at node 1: default/a default/b\n"
        );
        assert!(item(json!({})).contains("waits for confirm"));
        assert!(item(json!({"connected": false})).contains("not connected"));
        assert!(item(json!({"kept": true})).contains("kept"));
        assert_eq!(
            shown(&json!({"items": [], "unreachableNodes": [3]})),
            "No deletion is pending.\nNodes [3] did not answer; their pending deletions are not listed.\n"
        );
    }
}
