//! A disk wrapper for one simulated process of a node. After the node is killed, the wrapper refuses to create, rename or remove files.
//!
//! In a test, the threads of a killed node keep running. Without this wrapper, such a thread could finish a snapshot and rename a file that
//! the restarted node is writing under the same name.
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use ursa_store::disk::{DiskFile, FileSystem};

#[derive(Debug)]
pub struct ProcessDisk {
    disk: Arc<dyn FileSystem>,
    killed: RwLock<bool>,
}

impl ProcessDisk {
    pub fn new(disk: Arc<dyn FileSystem>) -> Self {
        let killed = RwLock::new(false);
        Self { disk, killed }
    }

    /// Marks the process as killed. Waits for the file operations in progress, and refuses all later attempts to create, rename or remove a
    /// file.
    pub fn kill(&self) {
        *self.killed.write() = true;
    }

    fn change<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let killed = self.killed.read();
        if *killed {
            Err(io::Error::other("the node was killed"))
        } else {
            change()
        }
    }
}

impl FileSystem for ProcessDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(|| self.disk.create_dir(dir))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.change(|| self.disk.create(path))
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.change(|| self.disk.open(path))
    }
    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open_to_read(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|| self.disk.rename(from, to))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(|| self.disk.remove(path))
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }
    fn free(&self, path: &Path) -> Option<u64> {
        self.disk.free(path)
    }
    fn real_path(&self, path: &Path) -> Option<PathBuf> {
        self.disk.real_path(path)
    }
}
