//! Real files with a hook: a test sees each operation before it happens, and can delay it or make it fail.
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ursa_store::disk::{DiskFile, FileSystem, RealDisk};

/// The operation that is about to happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    Create,
    Open,
    Write,
    /// Preallocates space.
    Reserve,
    Sync,
}

type Hook = Arc<dyn Fn(DiskOperation, &Path) -> io::Result<()> + Send + Sync>;

#[derive(Clone)]
pub struct HookedDisk(Hook);

impl HookedDisk {
    pub fn new(hook: impl Fn(DiskOperation, &Path) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self(Arc::new(hook))
    }

    fn file(&self, path: &Path, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(File {
            hook: self.0.clone(),
            path: path.to_owned(),
            file,
        })
    }
}

impl std::fmt::Debug for HookedDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hooked")
    }
}

impl FileSystem for HookedDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        (self.0)(DiskOperation::Create, path)?;
        Ok(self.file(path, RealDisk.create(path)?))
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        (self.0)(DiskOperation::Open, path)?;
        Ok(self.file(path, RealDisk.open(path)?))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(dir)
    }
    fn real_path(&self, path: &Path) -> Option<PathBuf> {
        RealDisk.real_path(path)
    }
}

struct File {
    hook: Hook,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
}

impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl DiskFile for File {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, buf)
    }
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        (self.hook)(DiskOperation::Write, &self.path)?;
        self.file.write_at(offset, data)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
    fn reserve(&self, from: u64, len: u64) -> io::Result<()> {
        (self.hook)(DiskOperation::Reserve, &self.path)?;
        self.file.reserve(from, len)
    }
    fn sync_data(&self) -> io::Result<()> {
        (self.hook)(DiskOperation::Sync, &self.path)?;
        self.file.sync_data()
    }
}
