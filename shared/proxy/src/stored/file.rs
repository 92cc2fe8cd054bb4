//! The format of the stored configuration: a log of records, so that a change costs only its own bytes.
//!
//! ```text
//! header   magic (16 bytes)   synced length (8)   CRC-32C of both (4)
//! record   length (4)   CRC-32C (4)   protobuf
//! ```
//! The header gets a new length only after those bytes are on the disk. So a fault below that length is damage, which makes the file
//! unusable. A fault above it is a write that a crash has interrupted, and that the proxy has never acknowledged.
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use prost::Message;
use rustix::fs::{MemfdFlags, memfd_create};
use ursa_runtime::fs;

use super::content::StoredContent;
use super::record::{Envelope, Record};

/// The first bytes of the file. A release with another format needs another number here.
const MAGIC: &[u8; 16] = b"ursa config 001\n";
const HEADER_BYTES: u64 = 28;
const RECORD_HEAD_BYTES: u64 = 8;
/// Maximum size of the file. The configuration for 1,000 services has 11 to 21 MiB.
const MAX_BYTES: u64 = 512 * 1024 * 1024;

/// A log that is open for appending.
pub(super) struct RecordLog {
    file: File,
    length: u64,
    synced: u64,
}

fn damaged() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "it is damaged, or of another release")
}

fn header(length: u64) -> Vec<u8> {
    let start = [&MAGIC[..], &length.to_be_bytes()].concat();
    [&start[..], &crc32c::crc32c(&start).to_be_bytes()].concat()
}

/// Reads the file at `path`, and returns its content and the time of its last write.
pub(super) fn load(path: &Path) -> io::Result<(StoredContent, SystemTime)> {
    // A proxy that cannot change the file could not have kept it up to date.
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut head = [0; HEADER_BYTES as usize];
    file.read_exact_at(&mut head, 0).map_err(|_| damaged())?;
    let length = head[MAGIC.len()..].first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
    let synced = length.filter(|length| head[..] == header(*length)).ok_or_else(damaged)?;
    let metadata = file.metadata()?;
    let mut content = read(&file, synced, metadata.len())?;
    content.accept_unanswered()?;
    Ok((content, metadata.modified()?))
}

/// Folds the records below the offset `end`. Those below `needed` must be intact.
fn read(file: &File, needed: u64, end: u64) -> io::Result<StoredContent> {
    let (mut content, mut at) = (StoredContent::default(), HEADER_BYTES);
    while let Some((record, next)) = read_record(file, at, end.min(MAX_BYTES))? {
        content.apply(record)?;
        at = next;
    }
    if at < needed { Err(damaged()) } else { Ok(content) }
}

/// Returns the record at the offset `at`, and the offset of the next. Returns `None` if no intact record is there.
fn read_record(file: &File, at: u64, end: u64) -> io::Result<Option<(Record, u64)>> {
    let mut head = [0; RECORD_HEAD_BYTES as usize];
    if at + RECORD_HEAD_BYTES > end {
        return Ok(None);
    }
    file.read_exact_at(&mut head, at)?;
    let [a, b, c, d, checksum @ ..] = head;
    let length = u32::from_be_bytes([a, b, c, d]);
    let next = at + RECORD_HEAD_BYTES + u64::from(length);
    if next > end {
        return Ok(None);
    }
    let mut body = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    file.read_exact_at(&mut body, at + RECORD_HEAD_BYTES)?;
    if crc32c::crc32c(&body).to_be_bytes() != checksum {
        return Ok(None);
    }
    Ok(Envelope::decode(Bytes::from(body))?.record.map(|record| (record, next)))
}

/// Removes the file durably. If its folder cannot be changed, it is emptied instead.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Ok(()) => sync_folder(path),
        Err(_) if std::fs::metadata(path).map_or(true, |file| file.len() == 0) => Ok(()),
        Err(_) => File::create(path)?.sync_all(),
    }
}

/// Returns the path at which a new file is written, before it replaces the one at `path`.
pub(super) fn aside(path: &Path) -> PathBuf {
    path.with_extension("tmp")
}

fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path.parent().ok_or(ErrorKind::InvalidInput)?)?.sync_all()
}

/// Whether a running process writes the file at `path`.
pub(super) fn is_in_use(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(file.try_lock_shared(), Err(std::fs::TryLockError::WouldBlock)))
}

impl RecordLog {
    /// Creates a log without a name, in memory.
    pub(super) fn in_memory(content: &StoredContent) -> io::Result<Self> {
        Self::fill(memfd_create(super::FILE, MemfdFlags::CLOEXEC)?.into(), content)
    }

    /// Replaces the file at `path` durably, unless `is_current` denies that at the last moment.
    pub(super) fn on_disk(path: &Path, content: &StoredContent, is_current: impl FnOnce() -> bool) -> io::Result<Self> {
        fs::create_dir(path.parent().ok_or(ErrorKind::InvalidInput)?, 0o700)?;
        let aside = aside(path);
        let _absent = std::fs::remove_file(&aside);
        let write = || {
            let mut options = OpenOptions::new();
            let file = options.read(true).write(true).create_new(true).mode(fs::PRIVATE).open(&aside)?;
            // The lock only tells `is_in_use`, and some file systems have none.
            let _unsupported = file.try_lock();
            let log = Self::fill(file, content)?;
            log.file.sync_all()?;
            if !is_current() {
                return Err(ErrorKind::TimedOut.into());
            }
            std::fs::rename(&aside, path)?;
            sync_folder(path).map(|()| log)
        };
        write().inspect_err(|_| drop(std::fs::remove_file(&aside)))
    }

    fn fill(file: File, content: &StoredContent) -> io::Result<Self> {
        let mut log = Self {
            file,
            length: HEADER_BYTES,
            synced: 0,
        };
        content.records().try_for_each(|record| log.append(&record))?;
        log.write_header().map(|()| log)
    }

    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Whether `path` names this log.
    pub(super) fn is_at(&self, path: &Path) -> bool {
        let id = |file: std::fs::Metadata| (file.dev(), file.ino());
        std::fs::metadata(path).is_ok_and(|named| self.file.metadata().is_ok_and(|own| id(own) == id(named)))
    }

    pub(super) fn content(&self) -> io::Result<StoredContent> {
        read(&self.file, self.length, self.length)
    }

    /// Appends a record. After a failure, the log has the content that it had before.
    pub(super) fn append(&mut self, record: &Record) -> io::Result<()> {
        let length = u32::try_from(record.encoded_len()).map_err(io::Error::other)?;
        let next = self.length + RECORD_HEAD_BYTES + u64::from(length);
        if next > MAX_BYTES {
            return Err(ErrorKind::FileTooLarge.into());
        }
        let mut bytes = Vec::with_capacity(record.encoded_len() + RECORD_HEAD_BYTES as usize);
        bytes.extend_from_slice(&[length.to_be_bytes(), [0; 4]].concat());
        record.encode(&mut bytes);
        let (head, body) = bytes.split_at_mut(RECORD_HEAD_BYTES as usize);
        head[4..].copy_from_slice(&crc32c::crc32c(body).to_be_bytes());
        self.file.write_all_at(&bytes, self.length)?;
        self.length = next;
        Ok(())
    }

    /// Waits until all records are on the disk.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        if self.synced == self.length {
            return Ok(());
        }
        self.file.sync_data()?;
        self.write_header()
    }

    fn write_header(&mut self) -> io::Result<()> {
        self.synced = self.length;
        self.file.write_all_at(&header(self.length), 0)
    }
}
