//! Protects the data of a control plane: keeps its key-encryption key out of the data folder, and schedules backups.
//!
//! `ursactl vm install` does that. So does `ursactl vm renew`, because an upgrade leaves the settings of a machine as they are.
use std::path::Path;

use base64::{Engine, engine::general_purpose::STANDARD};

use crate::backup;
use crate::files::{CREDENTIALS, File, Journal, Reader};
use crate::plane::Plane;
use crate::record::{Record, Schedule};
use crate::stop::{InstallError, Result};
use crate::system;
use crate::units::BACKUP_TIMER;
use crate::upgrade::{PREVIOUS, kept_data};

/// The private key that opens the backups, until the administrator moves it off this machine.
const BACKUP_KEY: &str = "/root/ursa-backup-key";
/// Name of the key-encryption key that a control plane makes in its data folder if its settings name none.
const GENERATED_KEY: &str = "encryption.key";

fn key_file(record: &Record, plane: Plane) -> String {
    let owner = if record.is_global && plane == Plane::Zone { "zone-" } else { "" };
    format!("{CREDENTIALS}/{owner}encryption.key")
}

fn key_setting(key_file: &str) -> String {
    format!("encryption: {{ key_file: {key_file} }}\n")
}

/// Returns the line for the control plane's configuration file.
pub(crate) fn settings(record: &Record, plane: Plane) -> String {
    key_setting(&key_file(record, plane))
}

fn read(path: impl AsRef<Path>) -> Result<Option<String>> {
    let path = path.as_ref();
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(InstallError::because(format_args!("cannot read {}", path.display()), &error)),
    }
}

/// Writes the key-encryption key. A control plane that already has one keeps it. The file is never rolled back, because data depends on it.
pub(crate) fn prepare(record: &Record, plane: Plane) -> Result<()> {
    let file = key_file(record, plane);
    if Path::new(&file).exists() {
        return Ok(());
    }
    let generated = read(Path::new(plane.data()).join(GENERATED_KEY))?;
    let key = generated.unwrap_or_else(|| STANDARD.encode(rand::random::<[u8; 32]>()) + "\n");
    Journal::default().write(&File::new(file, key, Reader::ControlPlane))
}

/// Returns the text of a configuration file that names `key_file`. Returns `None` if the operator has other settings for the encryption,
/// or if the file cannot take another line.
fn with_key_file(configuration: &str, key_file: &str) -> Option<String> {
    let parse = |text: &str| ursa_runtime::document::from_yaml(text).ok();
    let mut expected = parse(configuration)?;
    if let Some(encryption) = expected.get("encryption") {
        return (encryption["key_file"] == key_file).then(|| configuration.to_owned());
    }
    let settings = expected.as_object_mut()?;
    settings.insert("encryption".to_owned(), serde_json::json!({"key_file": key_file}));
    let end = if configuration.ends_with('\n') { "" } else { "\n" };
    let extended = format!("{configuration}{end}{}", key_setting(key_file));
    (parse(&extended)? == expected).then_some(extended)
}

/// Moves the generated key out of the data folder. The key itself stays the same, so the control plane needs no restart.
fn move_key(record: &Record, plane: Plane) -> Result<()> {
    let (generated, file) = (Path::new(plane.data()).join(GENERATED_KEY), key_file(record, plane));
    let (Some(key), Some(configuration)) = (read(&generated)?, read(plane.configuration())?) else {
        return Ok(());
    };
    let text = with_key_file(&configuration, &file).ok_or_else(|| {
        let (path, folder) = (plane.configuration(), plane.data());
        InstallError::failed(format!(
            "the key-encryption key stays in {folder}: set `encryption.key_file` in {path}"
        ))
    })?;
    prepare(record, plane)?;
    if text != configuration {
        Journal::default().write(&File::new(plane.configuration(), text, Reader::ControlPlane))?;
    }
    // If the keys differ, the control plane needs both at its next start. It then deletes the generated one.
    if read(&file)?.as_ref() != Some(&key) {
        return Ok(());
    }
    for copy in [kept_data(PREVIOUS, plane).join(GENERATED_KEY), generated] {
        if read(&copy)?.as_ref() == Some(&key) {
            std::fs::remove_file(&copy).map_err(|error| InstallError::because(format_args!("cannot remove {}", copy.display()), &error))?;
        }
    }
    println!("The key-encryption key has moved to {file}. Keep a copy of it.");
    Ok(())
}

fn schedule_backups(record: &mut Record, plane: Plane) -> Result<()> {
    if record.backups.is_some() {
        // `uninstall --keep-data` keeps the schedule, and stops its timer.
        return Journal::default().start(BACKUP_TIMER, &[]);
    }
    // One node's backups have all data.
    if record.declines_backups || record.node > 1 {
        return Ok(());
    }
    if !Path::new(BACKUP_KEY).exists() {
        system::run(&plane.program(), &["backup", "keys", "--out", BACKUP_KEY])?;
    }
    let text = read(BACKUP_KEY)?.unwrap_or_default();
    let recipient = text.lines().find_map(|line| line.strip_prefix("# public key: ")).ok_or_else(|| {
        InstallError::failed(format!(
            "{BACKUP_KEY} names no public key: run `ursactl vm backup --recipient age1...`"
        ))
    })?;
    backup::schedule(record, plane, Schedule::daily(vec![recipient.to_owned()]))?;
    println!("Move {BACKUP_KEY} off this machine: only that key opens the backups.\n");
    Ok(())
}

/// Removes the key from the data folder, and schedules backups. The control plane must be running. A failure is only printed, because the
/// control plane works, and `ursactl vm renew` tries again every day.
pub(crate) fn finish(record: &mut Record, plane: Plane) {
    let moved = move_key(record, plane);
    let scheduled = (record.plane() == Some(plane)).then(|| schedule_backups(record, plane));
    for why in [Some(moved), scheduled].into_iter().flatten().filter_map(Result::err) {
        eprintln!("warning: {why}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_is_added_only_to_settings_that_say_nothing_of_encryption() {
        let added = "zone: east # mine\nencryption: { key_file: /k }\n";
        for (before, after) in [
            ("zone: east # mine\n", Some(added)),
            ("zone: east # mine", Some(added)),
            (added, Some(added)),
            ("encryption: { key_file: /other }\n", None),
            ("encryption: { enabled: false }\n", None),
            ("{\"zone\": \"east\"}\n", None),
            ("zone: [", None),
        ] {
            assert_eq!(with_key_file(before, "/k").as_deref(), after, "{before}");
        }
    }

    #[test]
    fn zone_beside_the_global_has_its_own_key_file() {
        let record = Record {
            is_global: true,
            ..Record::default()
        };
        assert_ne!(settings(&record, Plane::Zone), settings(&record, Plane::Global));
        assert_eq!(settings(&Record::default(), Plane::Zone), settings(&record, Plane::Global));
    }
}
