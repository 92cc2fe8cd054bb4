//! `ursactl vm backup`: backs up the control plane of this machine. A timer runs the command often, and it acts when a backup is due.
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::files::Journal;
use crate::plane::Plane;
use crate::record::{Record, Schedule};
use crate::stop::{InstallError, Result};
use crate::system;
use crate::units::BACKUP_TIMER;

const HOUR: u64 = 3600;
/// The interval of the timer. A backup is made up to this much early, so that it is never late.
const TICK: Duration = Duration::from_secs(15 * 60);

#[derive(Args, Clone, Debug)]
pub struct VmBackupArgs {
    /// Encrypt to this key, as `global-cp backup keys` prints it, and start the schedule; may be repeated
    #[arg(long = "recipient", value_name = "AGE1...")]
    recipients: Vec<String>,
    /// Time between two backups, such as 6h or 7d [default: 24h]
    #[arg(long, value_name = "TIME", value_parser = hours)]
    every: Option<u64>,
    /// Number of backups to keep [default: 14]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Folder for the backups [default: /var/backups/ursa]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// End the schedule; the backups stay
    #[arg(long, exclusive = true)]
    off: bool,
    /// Make a backup only if one is due; the timer passes this flag
    #[arg(long, exclusive = true)]
    if_due: bool,
}

fn hours(text: &str) -> std::result::Result<u64, String> {
    let count = |unit: char, hours: u64| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(hours);
    let hours = count('h', 1).or(count('d', 24)).filter(|hours| (1..=365 * 24).contains(hours));
    hours.ok_or_else(|| "give whole hours or days, from 1h to 365d".to_owned())
}

impl Schedule {
    pub(crate) fn daily(recipients: Vec<String>) -> Self {
        Self {
            recipients,
            hours: 24,
            keep: 14,
            dir: "/var/backups/ursa".into(),
        }
    }

    /// Whether the folder has no backup that is younger than the interval.
    fn is_due(&self) -> bool {
        let interval = Duration::from_secs(self.hours.saturating_mul(HOUR)).saturating_sub(TICK);
        let is_backup = |entry: &std::fs::DirEntry| {
            entry
                .file_name()
                .to_str()
                .is_some_and(|name| name.starts_with("ursa-") && name.ends_with(".age"))
        };
        let backups = self.dir.read_dir().into_iter().flatten().flatten().filter(is_backup);
        !backups
            .filter_map(|entry| entry.metadata().ok()?.modified().ok()?.elapsed().ok())
            .any(|age| age < interval)
    }

    fn make(&self, plane: Plane) -> Result<()> {
        let dir = self.dir.display().to_string();
        ursa_runtime::fs::create_dir(&self.dir, 0o700).map_err(|error| InstallError::because(format_args!("cannot make {dir}"), &error))?;
        let (ca, token, keep) = (plane.ca(), plane.administrator_file(), self.keep.to_string());
        let mut arguments = vec![
            "backup",
            "--address",
            "localhost:5682",
            "--ca-file",
            &ca,
            "--token-file",
            &token,
            "--out-dir",
            &dir,
            "--keep",
            &keep,
        ];
        arguments.extend(self.recipients.iter().flat_map(|recipient| ["--recipient", recipient]));
        let made = std::process::Command::new(plane.program()).args(arguments).status();
        match made
            .map_err(|error| InstallError::because(format_args!("cannot run {}", plane.program()), &error))?
            .success()
        {
            true => Ok(()),
            false => Err(InstallError::failed("no backup was made")),
        }
    }
}

/// Makes a backup, which proves the settings, and then starts the timer.
pub(crate) fn schedule(record: &mut Record, plane: Plane, schedule: Schedule) -> Result<()> {
    schedule.make(plane)?;
    let Schedule { hours, keep, dir, .. } = &schedule;
    println!(
        "A backup is made every {hours} hours, and {} keeps the last {keep}. Copy them off this machine.",
        dir.display()
    );
    (record.backups, record.declines_backups) = (Some(schedule), false);
    record.write()?;
    Journal::default().start(BACKUP_TIMER, &[])
}

/// `ursactl vm backup`
pub(crate) fn backup(arguments: &VmBackupArgs) -> Result<()> {
    system::check_rights()?;
    let mut record = Record::read()?;
    let plane = record
        .plane()
        .ok_or_else(|| InstallError::refused("this machine has no control plane, so it has nothing to back up"))?;
    if arguments.if_due {
        return record
            .backups
            .filter(Schedule::is_due)
            .map_or(Ok(()), |schedule| schedule.make(plane));
    }
    if arguments.off {
        system::run("systemctl", &["disable", "--now", "--quiet", BACKUP_TIMER])?;
        (record.backups, record.declines_backups) = (None, true);
        println!("No more backups are made.");
        return record.write();
    }
    let mut wanted = record.backups.clone().unwrap_or_else(|| Schedule::daily(Vec::new()));
    if !arguments.recipients.is_empty() {
        wanted.recipients.clone_from(&arguments.recipients);
    } else if wanted.recipients.is_empty() {
        return Err(InstallError::usage(format!(
            "--recipient is needed, because a backup is always encrypted: `{} backup keys --out FILE` makes a key, and prints its recipient",
            plane.program()
        )));
    }
    if let Some(dir) = &arguments.dir {
        wanted.dir = std::path::absolute(dir).map_err(|error| InstallError::usage(format!("--dir: {error}")))?;
    }
    (wanted.hours, wanted.keep) = (arguments.every.unwrap_or(wanted.hours), arguments.keep.unwrap_or(wanted.keep));
    schedule(&mut record, plane, wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_unless_the_folder_has_a_recent_one() {
        let folder = tempfile::tempdir().unwrap();
        let schedule = Schedule {
            dir: folder.path().into(),
            ..Schedule::daily(Vec::new())
        };
        let with = |name: &str, hours: u64| {
            let file = std::fs::File::create(folder.path().join(name)).unwrap();
            file.set_modified(std::time::SystemTime::now() - Duration::from_secs(hours * HOUR))
                .unwrap();
            schedule.is_due()
        };
        assert!(schedule.is_due() && with("ursa-1.age", 24) && with("ursa-2.age.1.part", 1) && !with("ursa-3.age", 23));
        assert_eq!(
            ["6h", "7d", "0h", "30m"].map(|text| hours(text).ok()),
            [Some(6), Some(168), None, None]
        );
    }
}
