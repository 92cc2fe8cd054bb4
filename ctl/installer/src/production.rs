//! What `ursactl vm install --production` adds to a control plane.
use std::path::Path;

use base64::{Engine, engine::general_purpose::STANDARD};

use crate::backup;
use crate::files::{CREDENTIALS, File, Journal, Reader};
use crate::plane::Plane;
use crate::record::{Record, Schedule};
use crate::stop::{InstallError, Result};
use crate::system;

/// The private key that opens the backups, until the administrator moves it off this machine.
const BACKUP_KEY: &str = "/root/ursa-backup-key";

fn key_file() -> String {
    format!("{CREDENTIALS}/encryption.key")
}

/// The key-encryption key that a control plane makes if its settings name none.
fn generated_key(plane: Plane) -> String {
    format!("{}/encryption.key", plane.data())
}

/// Returns the lines for the control plane's configuration file. Without `--production` there are none.
pub(crate) fn settings(record: &Record) -> String {
    match record.is_production {
        true => format!("login: {{ anonymous_reads: false }}\nencryption: {{ key_file: {} }}\n", key_file()),
        false => String::new(),
    }
}

/// Writes the key-encryption key. A control plane that already has one keeps it. The file is never rolled back, because data depends on it.
pub(crate) fn prepare(record: &Record, plane: Plane) -> Result<()> {
    if !record.is_production || Path::new(&key_file()).exists() {
        return Ok(());
    }
    let key = match std::fs::read_to_string(generated_key(plane)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => STANDARD.encode(rand::random::<[u8; 32]>()) + "\n",
        read => read.map_err(|error| InstallError::because(format_args!("cannot read {}", generated_key(plane)), &error))?,
    };
    Journal::default().write(&File::new(key_file(), key, Reader::ControlPlane))
}

/// Removes the key from the data folder, and schedules backups. The control plane must be running.
pub(crate) fn finish(record: &mut Record, plane: Plane) -> Result<()> {
    if !record.is_production {
        return Ok(());
    }
    let read = |path: &str| std::fs::read_to_string(path).ok();
    if !read(plane.configuration()).is_some_and(|text| text.contains(&key_file())) {
        eprintln!(
            "warning: {} lacks the settings of --production: add them, or repeat the command with --force",
            plane.configuration()
        );
    } else if read(&generated_key(plane)).is_some_and(|key| Some(key) == read(&key_file())) {
        std::fs::remove_file(generated_key(plane))
            .map_err(|error| InstallError::because("cannot remove the key from the data folder", &error))?;
    }
    // One node's backups have all data.
    if record.backups.is_some() || record.node > 1 {
        return Ok(());
    }
    if !Path::new(BACKUP_KEY).exists() {
        system::run(&plane.program(), &["backup", "keys", "--out", BACKUP_KEY])?;
    }
    let recipient = read(BACKUP_KEY).and_then(|text| text.lines().find_map(|line| line.strip_prefix("# public key: ").map(str::to_owned)));
    let recipient = recipient.ok_or_else(|| {
        InstallError::failed(format!(
            "{BACKUP_KEY} names no public key: run `ursactl vm backup --recipient age1...`"
        ))
    })?;
    backup::schedule(record, plane, Schedule::daily(vec![recipient]))?;
    println!(
        "Move {BACKUP_KEY} off this machine: only that key opens the backups. Keep a copy of {} too.\n",
        key_file()
    );
    Ok(())
}
