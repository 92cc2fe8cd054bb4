//! Ursa's files on a machine, and a journal that can roll changes back.
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use similar::{ChangeTag, TextDiff};

use crate::stop::{InstallError, Result};
use crate::system;

pub(crate) const CONFIGURATION: &str = "/etc/ursa";
pub(crate) const WORKLOADS: &str = "/etc/ursa/workloads";
pub(crate) const CREDENTIALS: &str = "/etc/ursa/credentials";
pub(crate) const STATE: &str = "/var/lib/ursa";
/// The state folders of the proxies, which have their stored configurations. The proxies' units create them.
pub(crate) const PROXY_STATE: &str = "/var/lib/ursa/proxies";
/// The file with variables for all proxies of this machine.
pub(crate) const PROXY_VARIABLES: &str = "/etc/ursa/proxies.env";
pub(crate) const ZONE_INGRESS: &str = "/etc/ursa/zone-ingress.yaml";

/// The Unix group that may read a file, in addition to root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    Root,
    ControlPlane,
    Proxies,
}

impl Reader {
    fn group(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::ControlPlane => "ursa-cp",
            Self::Proxies => "ursa-proxy",
        }
    }

    pub(crate) fn mode(self) -> u32 {
        if self == Self::Root { 0o600 } else { 0o640 }
    }

    /// Looks up the group's id. The package creates the groups when it is installed.
    pub(crate) fn id(self) -> Result<u32> {
        let groups = fs::read_to_string("/etc/group").map_err(|error| InstallError::because("cannot read /etc/group", &error))?;
        group_id(&groups, self.group()).ok_or_else(|| {
            let name = self.group();
            InstallError::failed(format!(
                "there is no group {name}, which the package makes: `systemd-sysusers ursa.conf`"
            ))
        })
    }
}

fn group_id(groups: &str, name: &str) -> Option<u32> {
    let line = groups.lines().find(|line| line.split(':').next() == Some(name))?;
    line.split(':').nth(2)?.parse().ok()
}

/// A file to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct File {
    pub path: PathBuf,
    pub text: String,
    pub reader: Reader,
}

impl File {
    pub(crate) fn new(path: impl Into<PathBuf>, text: impl Into<String>, reader: Reader) -> Self {
        Self {
            path: path.into(),
            text: text.into(),
            reader,
        }
    }

    /// Returns the file's current content, or `None` if there is no such file. An unreadable file is an error, not a missing one.
    fn current(&self) -> Result<Option<Vec<u8>>> {
        match fs::read(&self.path) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(InstallError::because(format_args!("cannot read {}", self.path.display()), &error)),
        }
    }

    /// Returns the file's current content if it differs from `text`. The content need not be UTF-8.
    fn other(&self) -> Result<Option<String>> {
        let other = self.current()?.filter(|content| content != self.text.as_bytes());
        Ok(other.map(|content| ursa_runtime::text::decode(&content).unwrap_or_else(|_| String::from_utf8_lossy(&content).into_owned())))
    }
}

/// The state of a file before a change, for the rollback.
struct Before {
    path: PathBuf,
    content: Option<(Vec<u8>, u32, u32, u32)>,
}

/// The state of a service before a change, for the rollback.
struct Unit {
    name: String,
    ran: bool,
}

/// Records the changes that a command makes to this machine. [`Journal::undo`] rolls them back; dropping the journal keeps them.
#[derive(Default)]
pub(crate) struct Journal {
    files: Vec<Before>,
    units: Vec<Unit>,
}

impl Journal {
    /// Writes a file, and creates its folder if needed. A file that is already correct is not touched.
    pub(crate) fn write(&mut self, file: &File) -> Result<()> {
        let failed = |error: std::io::Error| InstallError::because(format_args!("cannot write {}", file.path.display()), &error);
        let (group, mode) = (file.reader.id()?, file.reader.mode());
        let before = fs::metadata(&file.path).ok().map(|is| (is.mode() & 0o7777, is.uid(), is.gid()));
        let content = file.current()?;
        if content.as_deref() == Some(file.text.as_bytes()) && before == Some((mode, 0, group)) {
            return Ok(());
        }
        if let Some(folder) = file.path.parent() {
            ursa_runtime::fs::create_dir(folder, 0o755).map_err(failed)?;
        }
        self.files.push(Before {
            path: file.path.clone(),
            content: content
                .zip(before)
                .map(|(content, (mode, owner, group))| (content, mode, owner, group)),
        });
        replace(&file.path, file.text.as_bytes(), mode, 0, group).map_err(failed)
    }

    /// Writes a file that the operator may have edited. Without `force`, an existing file that differs is kept, and the diff is printed.
    pub(crate) fn write_unless_edited(&mut self, file: &File, force: bool) -> Result<()> {
        match file.other()? {
            Some(theirs) if !force => {
                eprintln!("{} is kept as it is. With --force it would change:", file.path.display());
                for change in TextDiff::from_lines(&theirs, &file.text).iter_all_changes() {
                    match change.tag() {
                        ChangeTag::Delete => eprint!("  - {change}"),
                        ChangeTag::Insert => eprint!("  + {change}"),
                        ChangeTag::Equal => {}
                    }
                }
                Ok(())
            }
            _ => self.write(file),
        }
    }

    /// Enables and starts a service. If the service is already running, restarts it when one of `files` has changed.
    pub(crate) fn start(&mut self, unit: &str, files: &[&Path]) -> Result<()> {
        let ran = system::is_active(unit);
        let changed = self.files.iter().any(|before| files.contains(&before.path.as_path()));
        if ran && !changed && system::succeeds("systemctl", &["is-enabled", "--quiet", unit]) {
            return Ok(());
        }
        self.units.push(Unit {
            name: unit.to_owned(),
            ran,
        });
        system::run("systemctl", &["enable", "--now", "--quiet", unit])?;
        if ran && changed {
            system::run("systemctl", &["restart", unit])?;
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.units.is_empty()
    }

    /// Rolls back all changes in reverse order, and warns about those that fail.
    pub(crate) fn undo(self) {
        let warn = |done: Result<String>| done.map_or_else(|why| eprintln!("warning: {why}"), drop);
        for unit in self.units.iter().rev().filter(|unit| !unit.ran) {
            warn(system::run("systemctl", &["disable", "--now", "--quiet", &unit.name]));
        }
        for before in self.files.into_iter().rev() {
            let done = match &before.content {
                Some((content, mode, owner, group)) => replace(&before.path, content, *mode, *owner, *group),
                None => fs::remove_file(&before.path),
            };
            // Remove a workload's folder together with its last file.
            if let Some(folder) = before.path.parent().filter(|folder| folder.starts_with(WORKLOADS)) {
                let _ = fs::remove_dir(folder);
            }
            if let Err(error) = done {
                eprintln!("warning: {} stays as it is: {error}", before.path.display());
            }
        }
        for unit in self.units.iter().filter(|unit| unit.ran) {
            warn(system::run("systemctl", &["restart", &unit.name]));
        }
    }
}

/// Replaces a file atomically, with the owner and mode already set.
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32, owner: u32, group: u32) -> std::io::Result<()> {
    let folder = path.parent().unwrap_or(Path::new("/"));
    let mut file = tempfile::Builder::new().prefix(".ursa-").tempfile_in(folder)?;
    file.write_all(content)?;
    chown(file.path(), Some(owner), Some(group))?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    fs::File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_found_by_their_whole_name() {
        let groups = "root:x:0:\nursa-cp-old:x:7:\nursa-cp:x:998:\n";
        assert_eq!(group_id(groups, "ursa-cp"), Some(998));
        assert_eq!(group_id(groups, "ursa"), None);
    }

    #[test]
    fn edited_file_is_kept_in_any_encoding_and_an_unreadable_one_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let file = File::new(folder.path().join("zone.yaml"), "zone: east\n", Reader::Root);
        assert_eq!(file.other().unwrap(), None);
        for edited in [&b"# M\xfcller\nzone: west\n"[..], b"\xff\xfez\0"] {
            fs::write(&file.path, edited).unwrap();
            Journal::default().write_unless_edited(&file, false).unwrap();
            assert_eq!(fs::read(&file.path).unwrap(), edited);
        }
        assert!(File::new(folder.path(), "", Reader::Root).other().is_err());
    }

    #[test]
    fn file_has_its_mode_and_nothing_is_left_beside_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let me = fs::metadata(folder.path()).unwrap();
        for text in ["old", "new"] {
            replace(&path, text.as_bytes(), 0o640, me.uid(), me.gid()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
