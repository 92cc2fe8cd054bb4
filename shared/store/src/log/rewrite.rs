//! Re-encrypts a finished log file with another key. The re-encrypted copy is written while the log's writer keeps running. The writer then
//! only has to rename the copy over the old file.
//!
//! The file name always refers to a complete file, because the new file is synced before the rename. Readers that have the old file open
//! can continue. The next log file has recorded the length of the old file, so the `Head` record of the new file stores both the old and
//! the new length.
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::oneshot;

use super::memory::{Memory, RecordPosition};
use super::record::{self, Content, Invalid};
use super::segment::{self, Head, Sealing};
use super::segment_file::{self, SegmentFile};
use super::{EntryId, Error};
use crate::disk::{self, FileSystem};
use crate::seal::DataKey;

/// Suffix of a file that is being written.
const NEW: &str = ".new";
/// Maximum size of a log file that is read.
const MAX_FILE: u64 = 1 << 32;

/// A re-encrypted file that is durable under a temporary name, ready to replace the old file.
pub(super) struct Rewritten {
    pub seq: u64,
    aside: PathBuf,
    part: SegmentFile,
    /// The old and the new position of each entry.
    places: Vec<(EntryId, RecordPosition, RecordPosition)>,
    /// Channel for reporting whether the re-encrypted file was renamed over the old file.
    pub done: Option<oneshot::Sender<io::Result<()>>>,
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { action, path, source }
}

fn aside(dir: &Path, seq: u64) -> PathBuf {
    let mut name = segment::path(dir, seq).into_os_string();
    name.push(NEW);
    name.into()
}

/// Removes files that an earlier process left unfinished.
pub(super) fn remove_unfinished(disk: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    for name in disk.list(dir)? {
        if name.strip_suffix(NEW).and_then(segment::number).is_some() {
            disk.remove(&dir.join(name))?;
        }
    }
    Ok(())
}

/// Writes a copy of log file `seq` under a temporary name, encrypted with `key`. Blocks on the disk.
pub(super) fn rewrite(disk: &dyn FileSystem, dir: &Path, seq: u64, old: &SegmentFile, key: Arc<DataKey>) -> Result<Rewritten, Error> {
    let path = segment::path(dir, seq);
    let bytes = disk::read_all(&*old.file, MAX_FILE).map_err(failed("read", &path))?;
    let (content, places) = reseal(&bytes, &path, seq, old, &key)?;
    let aside = aside(dir, seq);
    match disk.remove(&aside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("remove", &aside)(error)),
        _ => {}
    }
    let file = disk.create(&aside).map_err(failed("make", &aside))?;
    if let Err(source) = file.write_at(0, &content).and_then(|()| file.sync_data()) {
        // Remove the unfinished file, to free its space on a disk that may be full. If that fails, the next attempt removes it.
        let _ = disk.remove(&aside);
        return Err(failed("write", &aside)(source));
    }
    Ok(Rewritten {
        seq,
        aside,
        part: SegmentFile { file, key: Some(key) },
        places,
        done: None,
    })
}

type Resealed = (Vec<u8>, Vec<(EntryId, RecordPosition, RecordPosition)>);

fn reseal(bytes: &[u8], path: &Path, seq: u64, old: &SegmentFile, key: &DataKey) -> Result<Resealed, Error> {
    let damaged = |at: usize, reason: &str| Error::Damaged {
        path: path.to_owned(),
        offset: at as u64,
        reason: reason.to_owned(),
    };
    let mut buf = segment::header(seq, true).to_vec();
    let mut head = None;
    let mut places = Vec::new();
    let mut at = segment::HEADER;
    while at < bytes.len() {
        let record = match record::decode(bytes, seq, at) {
            Ok(record) => record,
            Err(Invalid::NotARecord(_)) if bytes.iter().skip(at).all(|byte| *byte == 0) => break,
            Err(invalid) => return Err(damaged(at, &format!("{invalid:?}"))),
        };
        match record.content {
            Content::Head(payload) if head.is_none() => {
                let (known, sealing) = Head::decode(payload).ok_or_else(|| damaged(at, "the head cannot be read"))?;
                put_head(&mut buf, seq, &known, key, (0, 0));
                head = Some((known, sealing));
            }
            Content::Entry(id, payload) => {
                let content = segment_file::unseal(old.key.as_deref(), id, seq, at as u64, payload);
                let content = content.map_err(|error| damaged(at, &error.to_string()))?;
                let sealed = segment_file::seal(Some(key), id, seq, buf.len() as u64, content).map_err(failed("encrypt", path))?;
                let (offset, size) = record::encode(&mut buf, seq, 0, 0, &Content::Entry(id, &sealed));
                let place = |offset, size| RecordPosition {
                    segment: seq,
                    offset,
                    size,
                };
                places.push((id, place(at as u64, record.size), place(offset, size)));
            }
            content => {
                record::encode(&mut buf, seq, 0, 0, &content);
            }
        }
        at += record.size;
    }
    let Some((head, sealing)) = head else {
        return Err(damaged(segment::HEADER, "the head is missing"));
    };
    let known_as = sealing.and_then(|sealing| sealing.instead).map_or(at as u64, |(_, of)| of);
    let mut first = segment::header(seq, true).to_vec();
    put_head(&mut first, seq, &head, key, (buf.len() as u64, known_as));
    match buf.get_mut(..first.len()) {
        Some(place) => place.copy_from_slice(&first),
        None => return Err(damaged(segment::HEADER, "the head is missing")),
    }
    Ok((buf, places))
}

fn put_head(buf: &mut Vec<u8>, seq: u64, head: &Head, key: &DataKey, instead: (u64, u64)) {
    let sealing = Sealing {
        key: key.id(),
        instead: Some(instead),
    };
    let payload = [head.encode(), sealing.encode()].concat();
    record::encode(buf, seq, 0, 0, &Content::Head(&payload));
}

impl Rewritten {
    /// Renames the new file over the old one. If the old file was purged meanwhile, deletes the new one instead. The writer calls this
    /// between two batches.
    pub(super) fn take_place<E>(self, disk: &dyn FileSystem, dir: &Path, is_there: bool, memory: &parking_lot::Mutex<Memory<E>>) {
        let path = segment::path(dir, self.seq);
        let done = if is_there {
            let renamed = disk.rename(&self.aside, &path);
            if renamed.is_ok() {
                memory.lock().moved(self.seq, self.part, &self.places);
            }
            renamed.and_then(|()| disk.sync_dir(dir))
        } else {
            disk.remove(&self.aside)
        };
        if let Some(told) = self.done {
            // The caller may have given up waiting.
            let _ = told.send(done);
        }
    }
}
