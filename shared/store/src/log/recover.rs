//! Opens the log: reads and checks every record, rebuilds the index, and truncates an incomplete last write. Any other damage is an error.
//!
//! Only bytes that were never reported as durable are truncated. All recovered entries are on disk afterwards: data that the previous
//! process may have left only in the page cache is written and synced again.
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::memory::{Memory, RecordPosition};
use super::record::{self, Content, Invalid};
use super::rewrite;
use super::segment::{self, Head, Header, Sealing};
use super::segment_file::{SegmentFile, content_len};
use super::writer::{self, Current, Writer};
use super::{Error, WalEntry, WalOptions};
use crate::defects::{self, InjectedDefect};
use crate::disk::{self, DiskFile, FileSystem};
use crate::seal::{DataKey, DataKeyRing};

/// Maximum size of a log file that is read. The writer starts a new file at [`WalOptions::segment_bytes`], so a file exceeds that size by one
/// batch at most.
const MAX_FILE: u64 = 1 << 32;

struct Scan<'a, E> {
    disk: &'a dyn FileSystem,
    dir: &'a Path,
    memory: Memory<E>,
    head: Head,
    newest_in: BTreeMap<u64, Option<u64>>,
    keys: &'a DataKeyRing,
    /// The encryption metadata of the log file that is being read. `None` if the file is not encrypted.
    sealing: Option<Sealing>,
    /// The number of the previous file, and the offset at which its records end. If that file was re-encrypted, this is the offset in the
    /// original file.
    previous: Option<(u64, u64)>,
}

/// The valid part of a file.
struct ValidPrefix {
    file: Arc<dyn DiskFile>,
    key: Option<Arc<DataKey>>,
    /// End of the valid records.
    end: u64,
    len: u64,
    /// All bytes of the file before this offset are known to have been synced.
    proven: u64,
    bytes: Vec<u8>,
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { action, path, source }
}

/// Opens the log in `dir`, and creates an empty one if there is none.
pub(super) fn open<E: WalEntry>(
    disk: &Arc<dyn FileSystem>,
    dir: &Path,
    options: WalOptions,
    keys: &DataKeyRing,
) -> Result<Writer<E>, Error> {
    disk.create_dir(dir).map_err(failed("make", dir))?;
    rewrite::remove_unfinished(&**disk, dir).map_err(failed("clean up", dir))?;
    let mut numbers = numbers(&**disk, dir)?;
    let scan = Scan {
        disk: &**disk,
        dir,
        memory: Memory::new(None, options.cache_bytes),
        head: Head::default(),
        newest_in: BTreeMap::new(),
        keys,
        sealing: None,
        previous: None,
    };
    let Some((scan, seq, good)) = scan.run(&mut numbers)? else {
        return create(disk, dir, options, keys);
    };
    let Scan {
        mut memory,
        head,
        mut newest_in,
        ..
    } = scan;
    newest_in.retain(|seq, _| *seq >= head.first_segment);
    memory.files.retain(|seq, _| *seq >= head.first_segment);
    let current = Current {
        seq,
        file: good.file.clone(),
        key: good.key.clone(),
        written: good.end,
        durable: good.end,
        reserved: good.end,
        named: true,
    };
    let path = segment::path(dir, seq);
    make_durable(&**disk, dir, &good).map_err(failed("rewrite the end of", &path))?;
    let writer = Writer {
        disk: disk.clone(),
        dir: dir.to_owned(),
        options,
        keys: keys.clone(),
        memory: Arc::new(Mutex::new(memory)),
        current,
        head,
        newest_in,
        buf: Vec::new(),
        waiting: Vec::new(),
        batch: None,
        no_room: None,
        guard: None,
    };
    remove_leftovers(&**disk, dir, &numbers, writer.head.first_segment);
    Ok(writer)
}

/// Numbers of the existing segments, ascending.
fn numbers(disk: &dyn FileSystem, dir: &Path) -> Result<Vec<u64>, Error> {
    let names = disk.list(dir).map_err(failed("list", dir))?;
    Ok(names.iter().filter_map(|name| segment::number(name)).collect())
}

fn create<E: WalEntry>(disk: &Arc<dyn FileSystem>, dir: &Path, options: WalOptions, keys: &DataKeyRing) -> Result<Writer<E>, Error> {
    let path = segment::path(dir, 1);
    let current = writer::begin(&**disk, dir, 1, keys.active()).map_err(failed("make", &path))?;
    let mut writer = Writer {
        disk: disk.clone(),
        dir: dir.to_owned(),
        options,
        keys: keys.clone(),
        memory: Arc::new(Mutex::new(Memory::new(None, options.cache_bytes))),
        current,
        head: Head {
            first_segment: 1,
            ..Head::default()
        },
        newest_in: BTreeMap::new(),
        buf: Vec::new(),
        waiting: Vec::new(),
        batch: None,
        no_room: None,
        guard: None,
    };
    writer.open_current();
    writer.flush_head().map_err(failed("write", &path))?;
    Ok(writer)
}

/// Truncates the file after the last valid record, rewrites the data that may not be on disk yet, and syncs. After a failed sync or a
/// killed process, a page can be readable without being on disk. A sync alone would not write such a page, so it must be rewritten.
fn make_durable(disk: &dyn FileSystem, dir: &Path, good: &ValidPrefix) -> io::Result<()> {
    if good.len > good.end {
        good.file.set_len(good.end)?;
    }
    let proven = usize::try_from(good.proven.min(good.end)).map_err(io::Error::other)?;
    let end = usize::try_from(good.end).map_err(io::Error::other)?;
    if let Some(doubtful) = good.bytes.get(proven..end).filter(|bytes| !bytes.is_empty())
        && !defects::on(InjectedDefect::DoubtfulTailKept)
    {
        good.file.write_at(good.proven.min(good.end), doubtful)?;
    }
    good.file.sync_data()?;
    disk.sync_dir(dir)
}

fn remove_leftovers(disk: &dyn FileSystem, dir: &Path, numbers: &[u64], first_needed: u64) {
    for seq in numbers.iter().filter(|seq| **seq < first_needed) {
        let path = segment::path(dir, *seq);
        if let Err(error) = disk.remove(&path) {
            tracing::warn!(path = %path.display(), %error, "cannot remove an old log segment");
        }
    }
}

impl<E: WalEntry> Scan<'_, E> {
    /// Reads the consecutively numbered log files up to the newest one. Returns `None` if there is no log. If the creation of the newest
    /// file was interrupted, that file's number is removed from `numbers`.
    fn run(mut self, numbers: &mut Vec<u64>) -> Result<Option<(Self, u64, ValidPrefix)>, Error> {
        let Some(newest) = numbers.last().copied() else { return Ok(None) };
        let run = run_of(numbers);
        let mut last = None;
        for seq in run.clone() {
            let path = segment::path(self.dir, seq);
            let file = self.disk.open(&path).map_err(failed("open", &path))?;
            let bytes = disk::read_all(&*file, MAX_FILE).map_err(failed("read", &path))?;
            if seq == newest && is_incomplete(&bytes, seq) && (last.is_some() || seq == 1) {
                tracing::warn!(path = %path.display(), bytes = bytes.len(), "removed a log segment whose creation was interrupted");
                self.disk.remove(&path).map_err(failed("remove", &path))?;
                self.disk.sync_dir(self.dir).map_err(failed("sync", self.dir))?;
                numbers.pop();
                break;
            }
            check_header(&bytes, seq, &path)?;
            let (end, proven) = self.records(&bytes, seq, seq == newest, &path)?;
            let key = self.key(&path)?;
            let part = SegmentFile {
                file: file.clone(),
                key: key.clone(),
            };
            self.memory.files.insert(seq, part);
            let len = bytes.len() as u64;
            self.previous = Some((seq, self.known_end(end, &path)?));
            last = Some((
                seq,
                ValidPrefix {
                    file,
                    key,
                    end,
                    len,
                    proven,
                    bytes,
                },
            ));
        }
        let Some((seq, good)) = last else { return Ok(None) };
        if !self.memory.is_whole() || *run.start() > self.head.first_segment {
            let missing = run.start().saturating_sub(1).max(1);
            return Err(Error::Missing {
                path: segment::path(self.dir, missing),
            });
        }
        Ok(Some((self, seq, good)))
    }

    /// Returns the key that decrypts the log file that is being read, or `None` if the file is not encrypted.
    fn key(&self, path: &Path) -> Result<Option<Arc<DataKey>>, Error> {
        let key = self.sealing.map(|sealing| self.keys.get(sealing.key)).transpose();
        key.map_err(|source| Error::Key {
            path: path.to_owned(),
            source,
        })
    }

    /// Each log file records the length of the file before it. Returns the length that the next file must record for the file at `path`. If
    /// that file was re-encrypted, this is its length before the re-encryption.
    fn known_end(&self, end: u64, path: &Path) -> Result<u64, Error> {
        match self.sealing.and_then(|sealing| sealing.instead) {
            None => Ok(end),
            Some((own, of)) if own == end => Ok(of),
            Some((own, _)) => Err(Error::Damaged {
                path: path.to_owned(),
                offset: end.min(own),
                reason: format!("it has {end} bytes, it had {own} when it was written"),
            }),
        }
    }

    /// Reads the records of one file. Returns two offsets: the end of the valid records, and the end of the part that is known to have been
    /// synced.
    fn records(&mut self, bytes: &[u8], seq: u64, newest: bool, path: &Path) -> Result<(u64, u64), Error> {
        self.newest_in.insert(seq, None);
        let mut at = segment::HEADER;
        let mut proven = 0;
        while at < bytes.len() {
            match record::decode(bytes, seq, at) {
                Ok(record) => {
                    if (at == segment::HEADER) != matches!(record.content, Content::Head(_)) {
                        return Err(damaged(path, at, "a file has one head, at its start".to_owned()));
                    }
                    match record.content {
                        Content::Head(head) => self.begin_file(head, path)?,
                        content => {
                            let place = RecordPosition {
                                segment: seq,
                                offset: at as u64,
                                size: record.size,
                            };
                            self.take(&content, place).map_err(|error| damaged(path, at, error.to_string()))?;
                        }
                    }
                    proven = proven.max(record.durable);
                    at += record.size;
                }
                Err(Invalid::Newer { what, found, known }) => {
                    return Err(Error::Newer {
                        path: path.to_owned(),
                        what,
                        found,
                        known,
                    });
                }
                Err(Invalid::Malformed(reason)) => return Err(damaged(path, at, reason.to_owned())),
                // The rest of the file is unused preallocated space. The writer had truncated the file to remove that space, but a failed
                // sync may have undone the truncation. The first record of the next file states where this file really ends.
                Err(Invalid::NotARecord(_)) if !newest && bytes.iter().skip(at).all(|byte| *byte == 0) => break,
                Err(Invalid::NotARecord(reason)) if !newest => {
                    return Err(damaged(
                        path,
                        at,
                        format!("{reason}, and a later file was begun after this one was whole"),
                    ));
                }
                Err(Invalid::NotARecord(reason)) => {
                    if let Some(proof) = record::proof_of_durability(bytes, seq, at) {
                        return Err(damaged(
                            path,
                            at,
                            format!("{reason}, and the record at {proof} was written after this was durable"),
                        ));
                    }
                    if bytes.iter().skip(at).any(|byte| *byte != 0) {
                        tracing::warn!(path = %path.display(), offset = at, bytes = bytes.len() - at, reason, "truncated the torn tail of the log");
                    }
                    break;
                }
            }
        }
        if at == segment::HEADER {
            return Err(damaged(path, at, "the head is missing".to_owned()));
        }
        Ok((at as u64, proven))
    }

    fn take(&mut self, content: &Content<'_>, place: RecordPosition) -> Result<(), Error> {
        match content {
            Content::Head(_) | Content::Close => {}
            Content::Entry(id, payload) => {
                self.memory
                    .push(*id, content_len(self.sealing.is_some(), payload), None, Some(place))?;
                self.head.last = Some(*id);
                let newest = self.newest_in.entry(place.segment).or_default();
                *newest = (*newest).max(Some(id.index));
            }
            Content::Vote(vote) => {
                self.memory.vote = Some(*vote);
                self.head.vote = Some(*vote);
            }
            Content::Committed(id) => {
                self.memory.committed = self.memory.committed.max(Some(*id));
                self.head.committed = self.memory.committed;
            }
            Content::Purge { upto, first_segment } => {
                self.memory.purge(*upto);
                self.head.purged = self.memory.purged;
                self.head.last = self.memory.last();
                self.head.first_segment = *first_segment;
            }
            Content::Truncate(to) => {
                self.memory.truncate_after(*to);
                self.head.last = self.memory.last();
            }
        }
        Ok(())
    }

    /// Reads the `Head` record at the start of a log file. In the oldest file, it provides the initial state of the log. In each later
    /// file, it must match the state that the earlier files produced.
    fn begin_file(&mut self, head: &[u8], path: &Path) -> Result<(), Error> {
        let wrong = |reason: &str| damaged(path, segment::HEADER, reason.to_owned());
        let (head, sealing) = Head::decode(head).ok_or_else(|| wrong("the head cannot be read"))?;
        self.sealing = sealing;
        if let Some((previous, len)) = self.previous {
            let had = head.previous_len.ok_or_else(|| wrong("there should be no file before it"))?;
            if had != len {
                let reason = format!("it has {len} bytes, it had {had} when the next file was begun");
                return Err(Error::Damaged {
                    path: segment::path(self.dir, previous),
                    offset: len.min(had),
                    reason,
                });
            }
            if (head.vote, head.committed, head.purged, head.last)
                != (self.head.vote, self.head.committed, self.head.purged, self.head.last)
            {
                return Err(wrong("the file's head record does not match the earlier files"));
            }
        } else {
            // This is the oldest file, so all earlier entries were purged. If `head` does not record that purge, a later record in the log
            // does.
            self.memory = Memory::new(head.last, self.memory.cache_limit());
            self.memory.purged = head.purged;
            self.memory.vote = head.vote;
            self.memory.committed = head.committed;
        }
        self.head = head;
        Ok(())
    }
}

fn check_header(bytes: &[u8], seq: u64, path: &Path) -> Result<(), Error> {
    match segment::check_header(bytes, seq) {
        Header::Good => Ok(()),
        Header::Bad => Err(damaged(path, 0, "the header is not intact".to_owned())),
        Header::Number(number) => Err(damaged(path, 0, format!("it is segment {number} under another name"))),
        Header::Newer(found) => Err(Error::Newer {
            path: path.to_owned(),
            what: "log format",
            found,
            known: segment::FORMAT,
        }),
    }
}

fn damaged(path: &Path, offset: usize, reason: String) -> Error {
    Error::Damaged {
        path: PathBuf::from(path),
        offset: offset as u64,
        reason,
    }
}

/// Returns the range of consecutive file numbers that ends with the last number. A gap before that range means either that older files were
/// purged, or that a file is missing. The newest purge record shows which case it is.
fn run_of(numbers: &[u64]) -> std::ops::RangeInclusive<u64> {
    let last = numbers.last().copied().unwrap_or(1);
    let mut first = last;
    for seq in numbers.iter().rev().skip(1) {
        if *seq + 1 != first {
            break;
        }
        first = *seq;
    }
    first..=last
}

/// Whether the creation of this log file was interrupted. That is the case if its header or its `Head` record is invalid, and no later
/// record proves that they had been synced.
fn is_incomplete(bytes: &[u8], seq: u64) -> bool {
    let torn = match segment::check_header(bytes, seq) {
        Header::Bad => true,
        Header::Good => matches!(record::decode(bytes, seq, segment::HEADER), Err(Invalid::NotARecord(_))),
        Header::Newer(_) | Header::Number(_) => false,
    };
    torn && record::proof_of_durability(bytes, seq, 0).is_none()
}
