//! Detects a log that has lost its last entries. A node records outside of the log which entries and which vote it has acknowledged to
//! other nodes. It does not start if the log lacks any of them. This record, called the *note*, is the file `confirmed` in the data folder.
//!
//! - The `confirmed` file records only entries and votes that were already durable in the log when the file was written.
//! - Before Raft truncates the log, the last entry in the `confirmed` file is durably lowered to the new end of the log.
//! - All other writes of the `confirmed` file are not synced, so they cost almost nothing.
//!
//! The `confirmed` file has two slots that are written alternately. Each slot has a sequence number and a checksum, so an incomplete write
//! loses only the newest record. The file survives a crash of the process, but a power loss may undo the updates since its last sync. The
//! log loses nothing in that case, because it was synced before anything was acknowledged. If the file is outdated, the other members still
//! know what this node has acknowledged, see `net::acked`.
//!
//! "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018) explains why lost entries must be distinguished from entries that were
//! never written.
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::disk::{self, DiskFile, FileSystem};
use crate::error::StoreOpenError;
use crate::log::{EntryId, LogState, PersistedVote};

const NAME: &str = "confirmed";
const MAGIC: &[u8; 4] = b"UCF1";
/// Size in bytes of one of the two slots in the `confirmed` file. A slot holds a checksum, a magic number, a sequence number, the last
/// acknowledged entry and the vote.
const SLOT: usize = 64;
/// Byte offsets of the two slots in the `confirmed` file. The slots are in different sectors, because a disk writes a sector as a whole.
const SLOTS: [u64; 2] = [0, 4096];
const MAX_FILE: u64 = 64 << 10;

/// The content of the `confirmed` file: the last entry and the vote that this node has confirmed to others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Note {
    /// A sequence number that increases with every write of the `confirmed` file.
    number: u64,
    last: Option<EntryId>,
    vote: Option<PersistedVote>,
}

impl Note {
    fn encode(&self) -> [u8; SLOT] {
        let mut rest = Vec::with_capacity(SLOT);
        rest.extend_from_slice(MAGIC);
        rest.extend_from_slice(&self.number.to_le_bytes());
        let last = self.last.unwrap_or(EntryId { term: 0, index: 0 });
        rest.push(u8::from(self.last.is_some()));
        rest.extend_from_slice(&last.term.to_le_bytes());
        rest.extend_from_slice(&last.index.to_le_bytes());
        let vote = self.vote.map_or((0, 0), |vote| (vote.term, vote.node_id));
        rest.push(u8::from(self.vote.is_some()));
        rest.extend_from_slice(&vote.0.to_le_bytes());
        rest.extend_from_slice(&vote.1.to_le_bytes());
        rest.resize(SLOT - 4, 0);
        let mut slot = [0; SLOT];
        let (sum, to) = slot.split_at_mut(4);
        sum.copy_from_slice(&crc32c::crc32c(&rest).to_le_bytes());
        to.copy_from_slice(&rest);
        slot
    }

    fn decode(slot: &[u8]) -> Option<Self> {
        let (sum, rest) = slot.get(..SLOT)?.split_first_chunk()?;
        if u32::from_le_bytes(*sum) != crc32c::crc32c(rest) || !rest.starts_with(MAGIC) {
            return None;
        }
        let number = |at: usize| rest.get(at..)?.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        let set = |at: usize| rest.get(at).map(|flag| *flag == 1);
        let last = EntryId {
            term: number(13)?,
            index: number(21)?,
        };
        let vote = PersistedVote {
            term: number(30)?,
            node_id: number(38)?,
            committed: false,
        };
        Some(Self {
            number: number(4)?,
            last: set(12)?.then_some(last),
            vote: set(29)?.then_some(vote),
        })
    }

    /// Compares `log` with the last entry and the vote that this node has acknowledged to other nodes. Returns a description of what the
    /// log has lost, or `None` if nothing is missing.
    fn lacking(&self, log: &LogState) -> Option<String> {
        let name = |last: Option<EntryId>| last.map_or_else(|| "none".to_owned(), |id| format!("those up to {id}"));
        if self.last > log.last {
            return Some(format!("of the entries it has {}, and it had {}", name(log.last), name(self.last)));
        }
        let vote = self.vote?;
        // The vote may change within a term: a node that voted for a losing candidate, or was one, later follows the elected leader.
        let kept = log.vote.is_some_and(|log| {
            let same = log.node_id == vote.node_id || log.committed && !vote.committed;
            log.term > vote.term || log.term == vote.term && same
        });
        (!kept).then(|| format!("it lacks the vote of term {} for node {}", vote.term, vote.node_id))
    }
}

#[derive(Debug)]
struct State {
    note: Note,
    /// A counter that increases whenever Raft truncates the log. If an entry was submitted before a truncation and becomes durable after
    /// it, its epoch is outdated, and the entry is not recorded in the `confirmed` file.
    epoch: u64,
}

/// The file `confirmed` in the data folder. It records the end of the log and the vote, so that a shortened log is detected at startup.
#[derive(Debug)]
pub(crate) struct Confirmed {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    state: Mutex<State>,
    failed: AtomicBool,
}

impl Confirmed {
    /// Checks the log against the `confirmed` file in `folder`, and updates that file. Blocks on the disk.
    ///
    /// # Errors
    /// [`StoreOpenError::Shortened`] if the log lacks entries or a vote that the `confirmed` file records. Another error if that file cannot be
    /// read or written.
    pub(crate) fn open(disk: &dyn FileSystem, folder: &Path, log: &LogState) -> Result<Self, StoreOpenError> {
        let path = folder.join(NAME);
        let io = |action| {
            let path = path.clone();
            move |source| StoreOpenError::Io { action, path, source }
        };
        let (file, new) = match disk.open(&path) {
            Ok(file) => (file, false),
            Err(error) if error.kind() == ErrorKind::NotFound => (disk.create(&path).map_err(io("make"))?, true),
            Err(error) => return Err(io("open")(error)),
        };
        let bytes = disk::read_all(&*file, MAX_FILE).map_err(io("read"))?;
        let slots = SLOTS.iter().filter_map(|at| Note::decode(bytes.get(usize::try_from(*at).ok()?..)?));
        let before = slots.max_by_key(|note| note.number).unwrap_or_default();
        if let Some(lacking) = before.lacking(log) {
            return Err(StoreOpenError::Shortened {
                dir: folder.to_owned(),
                log: folder.join("log"),
                lacking,
            });
        }
        let confirmed = Self {
            path: path.clone(),
            file,
            state: Mutex::new(State { note: before, epoch: 0 }),
            failed: AtomicBool::new(false),
        };
        confirmed
            .change(|note| (note.last, note.vote) = (log.last, log.vote))
            .and_then(|()| confirmed.file.sync_data())
            .map_err(io("write"))?;
        if new {
            disk.sync_dir(folder).map_err(io("sync the folder of"))?;
        }
        Ok(confirmed)
    }

    /// Deletes the `confirmed` file. Call it only when no other node relies on this node any more. Blocks on the disk.
    ///
    /// # Errors
    /// After an error, the file still exists, or may reappear after a power loss.
    pub(crate) fn forget(disk: &dyn FileSystem, folder: &Path) -> Result<(), StoreOpenError> {
        let path = folder.join(NAME);
        let removed = disk.remove(&path).and_then(|()| disk.sync_dir(folder));
        let action = "remove";
        removed.map_err(|source| StoreOpenError::Io { action, path, source })
    }

    fn change(&self, change: impl FnOnce(&mut Note)) -> io::Result<()> {
        self.write(&mut self.state.lock(), change)
    }

    fn write(&self, state: &mut State, change: impl FnOnce(&mut Note)) -> io::Result<()> {
        let mut note = state.note;
        change(&mut note);
        note.number += 1;
        let slot = SLOTS[usize::from(note.number % 2 == 1)];
        self.file.write_at(slot, &note.encode())?;
        // Update the state only after a successful write, so that the next attempt after a failure uses the same slot.
        state.note = note;
        Ok(())
    }

    /// Returns the current epoch, a counter of the log's truncations. Read it when you submit entries to the log, and pass it to
    /// [`Confirmed::has`] once they are durable.
    pub(crate) fn epoch(&self) -> u64 {
        self.state.lock().epoch
    }

    /// Records in the `confirmed` file that the entries up to `last` are durable in the log. `epoch` is the result of `epoch()` from when
    /// the entries were submitted. This call is fast, because it does not sync the file.
    pub(crate) fn has(&self, epoch: u64, last: EntryId) {
        let mut state = self.state.lock();
        if state.epoch == epoch && state.note.last < Some(last) {
            let written = self.write(&mut state, |note| note.last = Some(last));
            self.noted(written);
        }
    }

    /// Records that the log durably has this vote.
    pub(crate) fn voted(&self, vote: PersistedVote) {
        let written = self.change(|note| note.vote = Some(vote));
        self.noted(written);
    }

    /// Handles the result of a write to the `confirmed` file. A failure is only logged. An outdated file records fewer entries than the log
    /// has, which is safe.
    fn noted(&self, written: io::Result<()>) {
        match written {
            Ok(()) => self.failed.store(false, Ordering::Relaxed),
            Err(error) if !self.failed.swap(true, Ordering::Relaxed) => {
                tracing::warn!(path = %self.path.display(), %error, "cannot record the last log index: a truncated log might go undetected");
            }
            Err(_) => {}
        }
    }

    /// Durably sets the recorded end of the log back to `to`. Call it before the log is truncated after `to`. Blocks on the disk.
    ///
    /// # Errors
    /// After an error, the log must not be truncated. If the disk refused the write ([`disk::is_refusal`]), try again later.
    pub(crate) fn lower(&self, to: Option<EntryId>) -> io::Result<()> {
        let mut state = self.state.lock();
        state.epoch += 1;
        if state.note.last <= to {
            return Ok(());
        }
        self.write(&mut state, |note| note.last = to)?;
        drop(state);
        // Wrap the error to hide its kind, so that the caller does not treat it as a full disk and retry. A failed sync must never be
        // retried.
        self.file.sync_data().map_err(io::Error::other)
    }

    /// Syncs the `confirmed` file. Blocks on the disk.
    pub(crate) fn settle(&self) {
        self.noted(self.file.sync_data());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const DIR: &str = "/node";

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { term, index }
    }

    fn vote(term: u64, node_id: u64) -> PersistedVote {
        PersistedVote {
            term,
            node_id,
            committed: false,
        }
    }

    fn log(last: Option<EntryId>, vote: Option<PersistedVote>) -> LogState {
        LogState {
            last,
            vote,
            ..LogState::default()
        }
    }

    fn open(disk: &SimDisk, log: &LogState) -> Result<Confirmed, StoreOpenError> {
        disk.create_dir(DIR.as_ref()).unwrap();
        Confirmed::open(disk, DIR.as_ref(), log)
    }

    #[test]
    fn log_that_lost_confirmed_entries_is_rejected_on_every_start() {
        let disk = SimDisk::new(1);
        let confirmed = open(&disk, &log(None, None)).unwrap();
        confirmed.voted(vote(2, 1));
        confirmed.has(confirmed.epoch(), id(2, 7));
        drop(confirmed);
        for short in [
            log(Some(id(2, 6)), Some(vote(2, 1))),
            log(None, Some(vote(2, 1))),
            log(Some(id(1, 9)), Some(vote(2, 1))),
        ] {
            let error = open(&disk, &short).unwrap_err();
            assert!(error.to_string().contains("it had those up to 2.7"), "{error}");
            assert!(
                error.to_string().contains("/node/log/") && error.to_string().contains("empty folder"),
                "{error}"
            );
        }
        for forgotten in [Some(vote(2, 3)), Some(vote(1, 1)), None] {
            let error = open(&disk, &log(Some(id(2, 7)), forgotten)).unwrap_err();
            assert!(error.to_string().contains("the vote of term 2 for node 1"), "{error}");
        }
        // The node had voted for a candidate that lost, and follows the winner.
        let elected = |term, node_id| PersistedVote {
            committed: true,
            ..vote(term, node_id)
        };
        drop(open(&disk, &log(Some(id(2, 7)), Some(elected(2, 3)))).unwrap());
        assert!(open(&disk, &log(Some(id(2, 7)), Some(elected(1, 3)))).is_err());
        // A log may have more entries than the `confirmed` file records. Opening it records those entries too.
        drop(open(&disk, &log(Some(id(3, 8)), Some(vote(3, 2)))).unwrap());
        assert!(open(&disk, &log(Some(id(2, 7)), Some(vote(3, 2)))).is_err());
    }

    #[test]
    fn deliberately_truncated_log_is_accepted() {
        let disk = SimDisk::new(1);
        let confirmed = open(&disk, &log(None, None)).unwrap();
        let before = confirmed.epoch();
        confirmed.has(before, id(2, 7));
        confirmed.lower(Some(id(2, 4))).unwrap();
        // This entry was submitted before the truncation, but is reported as durable only after it. The truncation has removed the entry,
        // so it must not be recorded.
        confirmed.has(before, id(2, 9));
        drop(confirmed);
        let disk = disk.power_loss();
        let confirmed = open(&disk, &log(Some(id(2, 4)), None)).unwrap();
        confirmed.has(confirmed.epoch(), id(3, 5));
        drop(confirmed);
        assert!(open(&disk, &log(Some(id(2, 4)), None)).is_err());
    }

    /// After any power loss, a log that has kept all synced entries is accepted. A log is rejected if it has lost an entry that the
    /// `confirmed` file recorded before the file's last sync.
    #[test]
    fn confirmed_file_never_exceeds_the_log_after_power_loss() {
        for seed in 0..200 {
            let disk = SimDisk::new(seed);
            let confirmed = open(&disk, &log(Some(id(1, 3)), None)).unwrap();
            for index in 4..=4 + seed % 5 {
                confirmed.has(confirmed.epoch(), id(1, index));
            }
            drop(confirmed);
            let disk = disk.power_loss();
            assert!(open(&disk, &log(Some(id(1, 2)), None)).is_err(), "seed {seed}");
            open(&disk, &log(Some(id(1, 4 + seed % 5)), None)).unwrap();
        }
    }

    #[test]
    fn damaged_confirmed_slot_falls_back_to_the_previous_one() {
        let disk = SimDisk::new(1);
        let confirmed = open(&disk, &log(None, None)).unwrap();
        confirmed.has(confirmed.epoch(), id(2, 7));
        confirmed.has(confirmed.epoch(), id(2, 8));
        drop(confirmed);
        let path = Path::new("/node/confirmed");
        // The newest record is in the slot for odd sequence numbers. If that slot is damaged, the previous record is used.
        disk.damage(path, |bytes| bytes[4096] ^= 1).unwrap();
        let error = open(&disk, &log(None, None)).unwrap_err();
        assert!(error.to_string().contains("it had those up to 2.7"), "{error}");
        disk.damage(path, |bytes| bytes[0] ^= 1).unwrap();
        open(&disk, &log(None, None)).unwrap();
    }

    /// Checks the exact bytes of the `confirmed` file, which later versions must still be able to read.
    #[test]
    fn confirmed_file_matches_its_golden_bytes() {
        let note = Note {
            number: 5,
            last: Some(id(2, 7)),
            vote: Some(vote(3, 1)),
        };
        let bytes = note.encode();
        assert_eq!(&bytes[4..24], b"UCF1\x05\0\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0");
        assert_eq!(Note::decode(&bytes), Some(note));
        for bit in 0..SLOT * 8 {
            let mut bad = bytes;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Note::decode(&bad), None, "bit {bit}");
        }
        let none = Note::default();
        assert_eq!(Note::decode(&none.encode()), Some(none));
    }

    /// If the disk rejects a write of the `confirmed` file, the next attempt writes it.
    #[test]
    fn rejected_write_of_the_confirmed_file_is_retried() {
        let disk = SimDisk::new(1);
        let confirmed = open(&disk, &log(Some(id(1, 9)), None)).unwrap();
        disk.refuse(Some(ErrorKind::ReadOnlyFilesystem));
        for _ in 0..2 {
            assert!(disk::is_refusal(&confirmed.lower(Some(id(1, 4))).unwrap_err()));
        }
        disk.refuse(None);
        confirmed.lower(Some(id(1, 4))).unwrap();
        drop(confirmed);
        open(&disk.power_loss(), &log(Some(id(1, 4)), None)).unwrap();
    }
}
