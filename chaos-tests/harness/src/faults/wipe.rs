//! Fault `wipe`: a node's data folder is lost while the node is down, as when a disk is replaced. The folder is moved, not deleted. A
//! scenario can move it back, to simulate a restore from a backup of the machine.
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// A node's data folder that was moved to another path, to simulate a lost disk.
#[derive(Debug)]
pub struct WipedDataFolder {
    folder: PathBuf,
    aside: PathBuf,
}

impl WipedDataFolder {
    /// Moves a node's data folder to another path, so that the node's data seems lost.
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

    /// Restores the original data folder, and deletes the folder that the node has created in its place.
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
