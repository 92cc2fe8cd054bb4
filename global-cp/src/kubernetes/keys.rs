//! The keys that an installation makes for itself: the key-encryption key of its nodes, and the key of its backups.
//!
//! Each is in a Secret that the first Pod creates, and that nothing changes afterwards. The chart does not render these Secrets. So they remain
//! after an uninstall, as the volumes do, and a tool that renders the chart without a cluster cannot replace them.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};
use tracing::info;
use ursa_pki::age::AgeIdentity;
use ursa_plane::config::EncryptionConfig;
use ursa_runtime::fs::{PRIVATE, write_atomic};
use ursa_store::{
    KeyEncryptionKey,
    seal::{KEK_FILE, RING_FILE},
};

use super::{
    api::{Kubernetes, Texts, text},
    identity::PodIdentity,
};

/// The entry of the key-encryption key, as in the Secret of the value `encryption.existingSecret`.
const KEY: &str = "key";

/// Where the node's key-encryption key comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum KeySource {
    /// The settings. If they name none, the installation makes one.
    Settings,
    /// A variable of the node's container.
    Environment,
}

/// Creates the Secret with the key of the backups, if it is missing.
pub(super) async fn ensure_backup_key(kubernetes: &Kubernetes, place: &PodIdentity) -> Result<()> {
    let name = place.backup_secret();
    if kubernetes.secret(&name).await?.is_none() {
        let identity = AgeIdentity::generate()?;
        let recipient = identity.recipient().to_string();
        let file = format!("# public key: {recipient}\n{}\n", identity.secret_text());
        let texts = Texts::from([("backup-key".to_owned(), file), ("recipient".to_owned(), recipient)]);
        // If another Pod was faster, its key stays.
        kubernetes.store(&name, None, texts).await?;
    }
    Ok(())
}

/// Gives the installation's key-encryption key to the node, through `settings`. The node then deletes a key in its data folder.
///
/// If the user has provided a key, the installation's is only a previous key: it opens the data from before that change.
pub(super) async fn provide(
    kubernetes: &Kubernetes,
    place: &PodIdentity,
    (source, given): (KeySource, &EncryptionConfig),
    settings: &mut Value,
) -> Result<()> {
    if !given.enabled {
        return Ok(());
    }
    let is_given = source == KeySource::Environment || given.key_file.is_some() || given.key.is_some();
    let name = place.key_secret();
    let key = loop {
        match kubernetes.secret(&name).await? {
            Some(secret) => break text(&secret, KEY).with_context(|| format!("Secret {name} has no `{KEY}`: restore its content"))?,
            None if is_given => return Ok(()),
            None => {}
        }
        ensure!(
            !needs_outside_key(&place.data_dir()) || !given.previous_key_files.is_empty(),
            "the volume is encrypted, and the Secret {name} with its key is missing. Restore that Secret, or name the key's Secret in the value encryption.existingSecret"
        );
        let (_, key) = KeyEncryptionKey::make().context("cannot make a key")?;
        if kubernetes
            .store(&name, None, Texts::from([(KEY.to_owned(), key.as_str().to_owned())]))
            .await?
        {
            info!(secret = name, "created the key-encryption key: keep a copy of it");
        }
    };
    let file = place.file(KEK_FILE);
    write_atomic(&file, key.as_bytes(), PRIVATE)?;
    name_key(settings, file, is_given, given);
    Ok(())
}

/// Whether a data folder is encrypted with a key that it does not have.
fn needs_outside_key(folder: &Path) -> bool {
    folder.join(RING_FILE).exists() && !folder.join(KEK_FILE).exists()
}

fn name_key(settings: &mut Value, file: PathBuf, is_previous: bool, given: &EncryptionConfig) {
    if is_previous {
        settings["encryption"]["previous_key_files"] = json!([given.previous_key_files.clone(), vec![file]].concat());
    } else {
        settings["encryption"]["key_file"] = json!(file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installation_key_is_only_a_previous_key_beside_the_users() {
        let mut settings = json!({});
        name_key(&mut settings, "/run/key".into(), false, &EncryptionConfig::default());
        assert_eq!(settings, json!({"encryption": {"key_file": "/run/key"}}));

        let own = json!({"key_file": "/own", "previous_key_files": ["/old"]});
        let mut settings = json!({"encryption": own});
        name_key(&mut settings, "/run/key".into(), true, &serde_json::from_value(own).unwrap());
        assert_eq!(
            settings["encryption"],
            json!({"key_file": "/own", "previous_key_files": ["/old", "/run/key"]})
        );
    }

    #[test]
    fn new_key_is_refused_only_for_data_whose_key_is_gone() {
        let folder = tempfile::tempdir().unwrap();
        assert!(!needs_outside_key(folder.path()), "a new volume");
        std::fs::write(folder.path().join(RING_FILE), "").unwrap();
        assert!(needs_outside_key(folder.path()));
        std::fs::write(folder.path().join(KEK_FILE), "").unwrap();
        assert!(!needs_outside_key(folder.path()), "the folder has its own key");
    }
}
