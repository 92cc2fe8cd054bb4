//! Re-encrypts the snapshots with another key, one file at a time. Each file is replaced atomically, and its plaintext does not change.
use std::path::PathBuf;

use super::file::Intact;
use super::{DAMAGED, Error, NEW, SUFFIX, SnapshotFolder};
use crate::seal;

impl SnapshotFolder {
    /// Returns the snapshot files that are not encrypted with the active key. The call does blocking disk I/O, and also waits for a
    /// snapshot that is being written.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub(crate) fn foreign(&self) -> Result<Vec<PathBuf>, Error> {
        let Some(active) = self.keys.active_id() else {
            return Ok(Vec::new());
        };
        let failed = |action, path: PathBuf| move |source| Error::Io { action, path, source };
        // Wait for a snapshot that is being written, because it may use the previous key.
        let _files = self.files.lock();
        let mut foreign = Vec::new();
        for name in self.disk.list(&self.dir).map_err(failed("list", self.dir.clone()))? {
            let is_ours = name.ends_with(SUFFIX) || name.ends_with(DAMAGED);
            let path = self.dir.join(&name);
            if !is_ours || name.ends_with(NEW) {
                continue;
            }
            let key = match self.disk.open(&path).and_then(|file| seal::file::key_of(&*file)) {
                Ok(key) => key,
                // A newer snapshot has replaced this file in the meantime.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => None,
                Err(error) => return Err(failed("read", path)(error)),
            };
            if key != Some(active) {
                foreign.push(path);
            }
        }
        Ok(foreign)
    }

    /// Encrypts everything with the active key. Damaged files that were kept for analysis are deleted, because they could not be read any
    /// more. Blocks on the disk.
    ///
    /// # Errors
    /// After an error, some files may still use an old key. No data is lost.
    pub(crate) fn reseal(&self) -> Result<(), Error> {
        for path in self.foreign()? {
            let _files = self.files.lock();
            let is_known = self.known.lock().iter().any(|(_, known)| *known == path);
            let failed = |action| {
                let path = path.clone();
                move |source| Error::Io { action, path, source }
            };
            if is_known {
                let intact = Intact::check(super::file::open(&*self.disk, &path, &self.keys)?, &path)?;
                self.put(&path, |file, _| intact.copy_to(file).map_err(failed("encrypt anew")))?;
                continue;
            }
            if path.to_string_lossy().ends_with(DAMAGED) {
                tracing::warn!(path = %path.display(), "a damaged snapshot is removed: the key that encrypts it is being deleted");
            }
            // Any other unknown file is an old snapshot that newer ones have replaced.
            match self.disk.remove(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed("remove")(error)),
                _ => {}
            }
        }
        Ok(())
    }
}
