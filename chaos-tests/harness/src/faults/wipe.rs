//! Fault `wipe`: a node's data folder is lost while the node is down, as when a disk is replaced. The folder is only moved away, so that it
//! can be put back, as from a backup of the machine.
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// A folder that was moved away.
#[derive(Debug)]
pub struct Wiped {
    folder: PathBuf,
    aside: PathBuf,
}

impl Wiped {
    /// Moves the folder away.
    ///
    /// # Errors
    /// If the folder cannot be moved.
    pub fn begin(folder: &Path) -> anyhow::Result<Self> {
        let aside = folder.with_extension("aside");
        std::fs::rename(folder, &aside).with_context(|| format!("cannot move {}", folder.display()))?;
        Ok(Self {
            folder: folder.to_owned(),
            aside,
        })
    }

    /// Puts the folder back, and deletes the one that was created in its place.
    ///
    /// # Errors
    /// If the new folder cannot be removed, or the old one cannot be moved back.
    pub fn end(self) -> anyhow::Result<()> {
        if self.folder.exists() {
            std::fs::remove_dir_all(&self.folder).with_context(|| format!("cannot remove {}", self.folder.display()))?;
        }
        std::fs::rename(&self.aside, &self.folder).with_context(|| format!("cannot move {}", self.aside.display()))
    }
}
