//! `global-cp encryption`: shows a node's encryption at rest and rotates its data key, through the node's API. It prints only key ids.

use anyhow::{Result, bail};
use clap::Subcommand;
use futures::future::BoxFuture;
use hyper::Method;
use serde_json::Value;
use ursa_plane::commands::admin::AdminConnectionArgs;

use crate::config::Config;

/// Subcommands of `global-cp encryption`. Each affects only the node that it calls.
#[derive(Subcommand)]
pub enum EncryptionCommand {
    /// Show which data key is in use, and what is still to be encrypted with it.
    Status {
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
    /// Create a new data key for the called node, re-encrypt its data, and drop the old key.
    ///
    /// The node keeps serving. An interrupted rotation continues at the next start. Rotate one node at a time.
    Rotate {
        /// Do not wait until the old key is dropped.
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        access: AdminConnectionArgs,
    },
}

/// Runs the command and prints the result.
///
/// # Errors
/// Fails if the control plane is unreachable or refuses the request.
pub fn run(command: &EncryptionCommand) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        match command {
            EncryptionCommand::Status { access } => {
                let now = access.open::<Config>()?.call(Method::GET, "/encryption", None).await?;
                print!("{}", shown(&now));
            }
            EncryptionCommand::Rotate { no_wait, access } => {
                let admin = access.open::<Config>()?;
                let mut now = admin.call(Method::POST, "/encryption/rotate", None).await?;
                let key = now["key"].clone();
                while !no_wait && now["settled"] != Value::Bool(true) {
                    now = admin.call(Method::GET, "/encryption?wait=20s", None).await?;
                    if let Some(problem) = now["problem"].as_str() {
                        print!("{}", shown(&now));
                        bail!(
                            "the rotation is stuck ({problem}); the node keeps trying, `global-cp encryption status` shows how far it is"
                        );
                    }
                    if now["key"] != key {
                        bail!("somebody has asked for another new key meanwhile; `global-cp encryption status` shows how far it is");
                    }
                }
                print!("{}", shown(&now));
            }
        }
        Ok(())
    })
}

fn shown(now: &Value) -> String {
    if now["enabled"] != Value::Bool(true) {
        return "Encryption is off: the data of this node is in the clear.\n".to_owned();
    }
    let text = |field: &str| now[field].as_str().unwrap_or_default();
    let mut lines = format!(
        "data key            {}\nkey-encryption key  {}\n",
        text("key"),
        text("keyEncryptionKey")
    );
    if now["settled"] == Value::Bool(true) {
        lines.push_str("Everything on disk is encrypted with this key; there is no other.\n");
    } else {
        lines.push_str(&format!(
            "Re-encrypting: {} files of the log and {} snapshots are left.\n",
            now["logFilesLeft"], now["snapshotsLeft"]
        ));
    }
    for key in now["oldKeys"].as_array().into_iter().flatten() {
        lines.push_str(&format!("old key             {}\n", key.as_str().unwrap_or_default()));
    }
    if !text("problem").is_empty() {
        lines.push_str(&format!("Problem: {}\n", text("problem")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn encryption_status_shows_keys_progress_and_problems() {
        assert!(shown(&json!({"enabled": false})).contains("in the clear"));
        let settled = shown(&json!({"enabled": true, "settled": true, "key": "k", "keyEncryptionKey": "e", "oldKeys": []}));
        assert!(
            settled.contains("data key            k\n") && settled.contains("there is no other"),
            "{settled}"
        );
        let left = json!({
            "enabled": true, "settled": false, "key": "k", "keyEncryptionKey": "e", "oldKeys": ["a", "b"], "logFilesLeft": 3,
            "snapshotsLeft": 2, "problem": "no space"
        });
        let left = shown(&left);
        assert!(
            left.contains("3 files of the log and 2 snapshots") && left.contains("old key             b\n"),
            "{left}"
        );
        assert!(left.contains("Problem: no space"), "{left}");
    }
}
