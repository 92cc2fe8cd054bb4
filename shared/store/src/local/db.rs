//! One sled database. Its values have a checksum that is verified when they are read, and are encrypted if the node has data keys.
//!
//! ```text
//! m            the layout, and the key that the values are sealed with
//! <table> key  crc32c (4 bytes, over key and content) and the content, sealed for its key
//! ```
//! When a database is copied from another one, the metadata entry `m` is written last. So an incomplete copy is detected as damaged.
use std::io;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use ursa_runtime::lease::Deadline;

use super::Error;
use crate::disk::is_refusal;
use crate::seal::{DataKey, DataKeyRing, KeyId, Location, OVERHEAD};

/// Size of sled's page cache, in bytes. It is small, because the database is mostly written, and the kernel caches its file too.
const PAGE_CACHE: u64 = 2 << 20;
/// How long to wait for sled's file lock. A database that this process has just dropped keeps the lock for a moment.
const LOCK: Duration = Duration::from_secs(5);
/// Maximum number of changes and of bytes per batch when a whole database is copied. sled keeps a batch in memory.
const BATCH: (usize, usize) = (512, 4 << 20);
const META: &[u8] = b"m";
/// Version of the layout of keys and values in the sled database.
const FORMAT: u32 = 3;

/// The tables of the node's local database. Each table has a separate key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum LocalDbTable {
    /// Events, keyed by their id in big-endian order.
    Events = b'e',
    /// Single values, keyed by name. An example is the newest revision whose changes have been recorded as events.
    Marks = b'p',
    /// One row for each zone. It holds metadata about that zone's rows in the `Observed` table.
    Copies = b'c',
    /// The saved copies of the resources that the zones have observed and reported.
    Observed = b'o',
    /// In a zone: the traffic statistics of its proxies, by minute and by hour.
    Traffic = b't',
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Meta {
    format: u32,
    key: Option<KeyId>,
}

/// Changes that are applied together or not at all. If a key is changed several times, the last change counts.
#[derive(Clone, Debug, Default)]
pub struct LocalWriteBatch(Vec<(Vec<u8>, Option<Vec<u8>>)>);

impl LocalWriteBatch {
    pub fn put(&mut self, table: LocalDbTable, key: &[u8], content: Vec<u8>) {
        self.0.push((whole(table, key), Some(content)));
    }

    pub fn remove(&mut self, table: LocalDbTable, key: &[u8]) {
        self.0.push((whole(table, key), None));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }
}

fn whole(table: LocalDbTable, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key].concat()
}

fn checksum(key: &[u8], content: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), content)
}

fn frame(key: &[u8], content: &[u8]) -> Vec<u8> {
    [&checksum(key, content).to_le_bytes()[..], content].concat()
}

fn unframe<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8], Error> {
    let framed = value.split_first_chunk();
    let content = framed.filter(|(sum, content)| u32::from_le_bytes(**sum) == checksum(key, content));
    let named = || format!("the value of {}", key.escape_ascii());
    content.map(|(_, content)| content).ok_or_else(|| Error::Damaged(named()))
}

/// Turns a panic into an error: sled panics on some kinds of damage, and when a disk refuses writes.
pub(super) fn guarded<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(Error::Damaged("sled panicked".to_owned())))
}

/// One sled database, whose values have checksums and may be encrypted.
pub(crate) struct Db {
    key: Option<Arc<DataKey>>,
    db: sled::Db,
}

/// A value that is not decrypted yet.
pub(crate) struct Value<'a> {
    db: &'a Db,
    key: &'a [u8],
    stored: &'a [u8],
}

impl Value<'_> {
    /// The value's size as computed by [`Db::size_of`].
    pub(crate) fn size(&self) -> u64 {
        self.stored.len() as u64
    }

    pub(crate) fn open(&self) -> Result<Vec<u8>, Error> {
        self.db.opened(self.key, self.stored)
    }
}

impl Db {
    /// Opens the database, or makes an empty one, and checks every value.
    pub(super) fn open(path: &Path, keys: &DataKeyRing) -> Result<Self, Error> {
        guarded(|| {
            let existed = path.exists();
            let db = start(path)?;
            let Some(found) = db.get(META)? else {
                if existed {
                    return Err(Error::Damaged("the copy of the database is incomplete".to_owned()));
                }
                let db = Self { key: keys.active(), db };
                db.complete()?;
                db.flush()?;
                return Ok(db);
            };
            let key = sealed_with(&found, keys)?;
            for item in db.iter() {
                let (key, value) = item?;
                unframe(&key, &value)?;
            }
            Ok(Self { key, db })
        })
    }

    /// Copies the intact values of a possibly damaged database to a new database at `path`. It first copies the events, newest first. Then
    /// it copies the zones' observed resources and the traffic statistics, until `deadline`. The copy of the observed resources is valid
    /// only if every row could be read. Returns the new database and the number of copied events.
    pub(super) fn rescue(from: &Path, path: &Path, keys: &DataKeyRing, deadline: Deadline) -> Result<(Self, usize), Error> {
        guarded(|| {
            let db = start(from)?;
            let meta = db
                .get(META)?
                .ok_or_else(|| Error::Damaged("the copy of the database is incomplete".to_owned()))?;
            let key = sealed_with(&meta, keys)?;
            let old = Self { key, db };
            let (key, db) = (keys.active(), start(path)?);
            let new = Self { key, db };
            let events = old.copy_table(&new, LocalDbTable::Events, None)?.0;
            old.copy_table(&new, LocalDbTable::Marks, None)?;
            if old.copy_table(&new, LocalDbTable::Observed, Some(deadline))?.1 {
                old.copy_table(&new, LocalDbTable::Copies, None)?;
            }
            old.copy_table(&new, LocalDbTable::Traffic, Some(deadline))?;
            new.complete()?;
            new.flush()?;
            old.let_go();
            Ok((new, events))
        })
    }

    /// Copies the intact values of a table, last key first. Returns their number, and whether the whole table was copied.
    fn copy_table(&self, to: &Self, table: LocalDbTable, deadline: Option<Deadline>) -> Result<(usize, bool), Error> {
        let (mut batch, mut bytes) = (LocalWriteBatch::default(), 0);
        let (mut count, mut whole) = (0, true);
        for item in self.db.scan_prefix([table as u8]).rev() {
            // After one error, sled's iterator returns errors forever, so stop at the first one.
            let Ok((key, value)) = item else {
                whole = false;
                break;
            };
            let Ok(content) = self.opened(&key, &value) else {
                whole = false;
                continue;
            };
            count += 1;
            bytes += content.len();
            batch.0.push((key.to_vec(), Some(content)));
            if batch.len() >= BATCH.0 || bytes >= BATCH.1 {
                to.apply(std::mem::take(&mut batch))?;
                bytes = 0;
                if deadline.is_some_and(|deadline| deadline.has_passed()) {
                    return Ok((count, false));
                }
            }
        }
        to.apply(batch)?;
        Ok((count, whole))
    }

    /// Copies everything to `path`, encrypted with `key`.
    pub(super) fn copy(&self, path: &Path, key: Option<Arc<DataKey>>) -> Result<Self, Error> {
        guarded(|| {
            let copy = Self { key, db: start(path)? };
            let (mut batch, mut bytes) = (LocalWriteBatch::default(), 0);
            for item in self.db.iter() {
                let (key, value) = item?;
                if &*key == META {
                    continue;
                }
                let content = self.opened(&key, &value)?;
                bytes += content.len();
                batch.0.push((key.to_vec(), Some(content)));
                if batch.len() >= BATCH.0 || bytes >= BATCH.1 {
                    copy.apply(std::mem::take(&mut batch))?;
                    bytes = 0;
                }
            }
            copy.apply(batch)?;
            copy.complete()?;
            copy.flush()?;
            Ok(copy)
        })
    }

    /// The size of the database's files.
    pub(super) fn file_bytes(&self) -> Result<u64, Error> {
        Ok(self.db.size_on_disk()?)
    }

    /// The size of all keys and values. Reads the whole database.
    pub(super) fn content_bytes(&self) -> Result<u64, Error> {
        let sizes = self.db.iter().map(|item| item.map(|(key, value)| (key.len() + value.len()) as u64));
        Ok(sizes.sum::<Result<u64, _>>()?)
    }

    fn complete(&self) -> Result<(), Error> {
        let meta = Meta {
            format: FORMAT,
            key: self.key_id(),
        };
        let meta = serde_json::to_vec(&meta).map_err(|error| Error::Damaged(error.to_string()))?;
        self.db.insert(META, frame(META, &meta))?;
        Ok(())
    }

    /// Id of the key with which all values are encrypted.
    pub(super) fn key_id(&self) -> Option<KeyId> {
        self.key.as_ref().map(|key| key.id())
    }

    fn opened(&self, key: &[u8], stored: &[u8]) -> Result<Vec<u8>, Error> {
        let content = unframe(key, stored)?;
        match &self.key {
            None => Ok(content.to_vec()),
            Some(seal) => {
                let opened = seal.open(&Location::Value(key), content);
                opened.map_err(|error| Error::Damaged(error.to_string()))
            }
        }
    }

    /// Returns how many bytes a value of `content` bytes takes in the database, including its checksum and the encryption overhead.
    pub(crate) fn size_of(&self, content: usize) -> u64 {
        let sealed = if self.key.is_some() { OVERHEAD } else { 0 };
        (size_of::<u32>() + sealed + content) as u64
    }

    pub(crate) fn get(&self, table: LocalDbTable, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let key = whole(table, key);
        let found = self.db.get(&key)?;
        found.map(|stored| self.opened(&key, &stored)).transpose()
    }

    /// Calls `see` for each value whose key is in `first..=last`, in ascending or descending key order, until `see` returns `Break`.
    pub(crate) fn scan(
        &self,
        table: LocalDbTable,
        (first, last): (&[u8], &[u8]),
        backwards: bool,
        mut see: impl FnMut(&[u8], &Value<'_>) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        let mut range = self.db.range(whole(table, first)..=whole(table, last));
        while let Some(item) = if backwards { range.next_back() } else { range.next() } {
            let (key, stored) = item?;
            let value = Value {
                db: self,
                key: &key,
                stored: &stored,
            };
            if see(key.get(1..).unwrap_or_default(), &value)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn apply(&self, batch: LocalWriteBatch) -> Result<(), Error> {
        let mut changes = sled::Batch::default();
        for (key, content) in batch.0 {
            let Some(content) = content else {
                changes.remove(key);
                continue;
            };
            let framed = match &self.key {
                None => frame(&key, &content),
                Some(seal) => {
                    let sealed = seal.seal(&Location::Value(&key), &content);
                    frame(&key, &sealed.map_err(|error| Error::Damaged(error.to_string()))?)
                }
            };
            changes.insert(key, framed);
        }
        self.db.apply_batch(changes)?;
        Ok(())
    }

    /// Writes everything to the system's page cache, which survives the end of the process but not a power loss.
    pub(crate) fn flush(&self) -> Result<(), Error> {
        self.db.flush()?;
        Ok(())
    }

    /// Drops the database and ignores panics. sled writes once more when it is dropped, and that write can panic.
    pub(super) fn let_go(self) {
        let _ = guarded(|| {
            drop(self);
            Ok(())
        });
    }
}

/// The data key that encrypts the values of a database. `meta` is the database's metadata entry.
fn sealed_with(meta: &[u8], keys: &DataKeyRing) -> Result<Option<Arc<DataKey>>, Error> {
    let damaged = |error: &dyn std::fmt::Display| Error::Damaged(error.to_string());
    let meta: Meta = serde_json::from_slice(unframe(META, meta)?).map_err(|error| damaged(&error))?;
    if meta.format != FORMAT {
        return Err(Error::Damaged(format!("format {}", meta.format)));
    }
    meta.key.map(|id| keys.get(id)).transpose().map_err(|error| damaged(&error))
}

fn start(path: &Path) -> Result<sled::Db, Error> {
    let config = sled::Config::new().path(path).flush_every_ms(None).cache_capacity(PAGE_CACHE);
    let deadline = Deadline::after(LOCK);
    loop {
        match config.open() {
            // sled reports with this error that the file is locked.
            Err(sled::Error::Io(why)) if why.kind() == io::ErrorKind::Other && !is_refusal(&why) && !deadline.has_passed() => {
                std::thread::yield_now();
            }
            opened => return Ok(opened?),
        }
    }
}
