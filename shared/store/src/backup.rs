//! A backup: the whole state at one revision, with its history, in one file that is encrypted to recipients (`ursa_pki::age`).
//!
//! ```text
//! "URSABACK"       8
//! format           4   a newer one is refused with an error that names it
//! length of head   4
//! head             JSON, see [`BackupHeader`]
//! content          the state's own document
//! length           8   of the content
//! sha256          32   over everything before it
//! "URSAEND\n"      8
//! ```
//! Integers are little-endian.
//!
//! - Plaintext never leaves the process that writes the backup.
//! - A file that is incomplete, changed or of a newer version is refused before anything is restored from it. The error says what to do.
//! - Writing needs little memory, because the state is shared with the running store and not copied.
//!
//! [`StateExport`] writes a backup while the store runs. [`restore`] creates a new node from a backup. [`recover`] creates one from the data
//! folder of a group that lost its majority.
mod disk;
mod export;
mod offline;
pub mod recover;
pub mod restore;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use ursa_model::Timestamp;
use ursa_pki::age;
use ursa_runtime::tls::ServerCa;
use ursa_state::{HistoryId, HistoryOrigin, Revision, SnapshotError, StoreState};

pub(crate) use disk::Overlay;
pub use export::StateExport;
use offline::raise;
pub(crate) use offline::settle;
pub(crate) use restore::is_finished;

const MAGIC: &[u8; 8] = b"URSABACK";
const END: &[u8; 8] = b"URSAEND\n";
/// The format version that this program writes.
const FORMAT: u32 = 1;
/// Maximum size of the header, in bytes. The header holds only a few node addresses and the counts of a few dozen kinds.
const MAX_HEAD: u32 = 1 << 20;
const TRAILER: usize = 8 + 32 + 8;
/// Bytes per read.
const CHUNK: usize = 64 << 10;

/// The header of a backup, which describes its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupHeader {
    /// Version of the program that wrote the backup.
    pub program: String,
    pub history: HistoryId,
    pub revision: Revision,
    /// Oldest revision that can still be read from the backup.
    pub oldest: Revision,
    /// Time of the newest change to the resources in the backup.
    pub changed: Timestamp,
    pub taken: Timestamp,
    /// The node that wrote the backup, and that node's term.
    pub node: u64,
    pub term: u64,
    /// The ids and addresses of the Raft group's members, as known to the node that wrote the backup.
    pub members: BTreeMap<u64, String>,
    pub feature_level: u32,
    /// Number of resources of each kind.
    pub kinds: BTreeMap<String, u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<HistoryOrigin>,
    /// The CA that the control plane has generated for its own servers. Proxies, zones and clients trust only this CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_ca: Option<ServerCa>,
}

impl BackupHeader {
    /// Number of all resources.
    pub fn resources(&self) -> u64 {
        self.kinds.values().sum()
    }
}

/// Why a backup cannot be written or used. Each message tells the operator what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it is not a backup ({0}): name a file that `global-cp backup` or `zone-cp backup` made")]
    NotABackup(&'static str),
    #[error("the backup has format {found}, this program knows up to {known}: use the version that wrote it, or a newer one")]
    Newer { found: u32, known: u32 },
    #[error(
        "the backup ends too early: it was cut short, or its end was changed; use another copy or another backup, this one cannot be trusted"
    )]
    CutShort,
    #[error("the backup was changed or damaged ({0}): use another copy or another backup, this one cannot be trusted")]
    Damaged(String),
    /// An encryption error: the backup is encrypted to other recipients, the recipients are invalid, or the system provides no random
    /// numbers.
    #[error(transparent)]
    Sealed(age::Error),
    /// Error of the file or the connection.
    #[error("the backup cannot be read or written")]
    Io(#[source] io::Error),
}

impl From<age::Error> for Error {
    fn from(error: age::Error) -> Self {
        match error {
            age::Error::CutShort => Self::CutShort,
            age::Error::Damaged(what) => Self::Damaged(what.to_owned()),
            age::Error::Format(_) => Self::NotABackup("it is not an age file"),
            age::Error::Io(error) => error.into(),
            error => Self::Sealed(error),
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        if !error.get_ref().is_some_and(|inner| inner.is::<age::Error>()) {
            return match error.kind() {
                io::ErrorKind::UnexpectedEof => Self::CutShort,
                _ => Self::Io(error),
            };
        }
        match error.into_inner().map(|inner| inner.downcast::<age::Error>()) {
            Some(Ok(inner)) => (*inner).into(),
            _ => Self::Damaged("it cannot be decrypted".to_owned()),
        }
    }
}

impl From<SnapshotError> for Error {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Io(error) => error.into(),
            SnapshotError::Format { found, known } => Self::Newer { found, known },
            error @ (SnapshotError::Json(_) | SnapshotError::History(_)) => Self::Damaged(error.to_string()),
        }
    }
}

/// Writes a backup without flushing. An interrupted write leaves a file without an end marker, which is refused when it is read.
///
/// # Errors
/// See [`Error`].
pub fn write(head: &BackupHeader, state: &StoreState, recipients: &[age::AgeRecipient], out: impl Write) -> Result<(), Error> {
    let mut out = Summed {
        out: age::EncryptingWriter::new(recipients, out)?,
        sum: Sha256::new(),
        written: 0,
    };
    let encoded = serde_json::to_vec(head).map_err(|error| Error::Io(error.into()))?;
    let length = u32::try_from(encoded.len()).unwrap_or(u32::MAX);
    out.write_all(MAGIC)?;
    out.write_all(&FORMAT.to_le_bytes())?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&encoded)?;
    let before = out.written;
    state.write_snapshot(&mut out)?;
    let content = out.written - before;
    out.write_all(&content.to_le_bytes())?;
    let Summed { mut out, sum, .. } = out;
    out.write_all(&sum.finalize())?;
    out.write_all(END)?;
    out.finish()?;
    Ok(())
}

/// A writer that computes a checksum of all bytes that pass through it.
struct Summed<W> {
    out: W,
    sum: Sha256,
    written: u64,
}

impl<W: Write> Write for Summed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = self.out.write(bytes)?;
        self.sum.update(bytes.get(..taken).unwrap_or_default());
        self.written += taken as u64;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A backup that is being read. Its header has been read, and the file can be decrypted. The rest of the file is not checked yet.
pub struct BackupReader<R: BufRead> {
    pub head: BackupHeader,
    body: Body<age::DecryptingReader<R>>,
}

impl<R: BufRead> std::fmt::Debug for BackupReader<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupReader").field("head", &self.head).finish_non_exhaustive()
    }
}

impl<R: BufRead> BackupReader<R> {
    /// Opens a backup and reads its header. Like all methods of this type, it blocks on the reader.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn open(identities: &[age::AgeIdentity], input: R) -> Result<Self, Error> {
        let mut body = Body {
            input: age::DecryptingReader::new(identities, input)?,
            ahead: Vec::new(),
            given: 0,
            sum: Sha256::new(),
            passed: 0,
            ended: false,
        };
        let mut begin = [0; 16];
        body.read_exact(&mut begin)?;
        if !begin.starts_with(MAGIC) {
            return Err(Error::NotABackup("it has no backup header"));
        }
        let number = |at: usize| {
            begin
                .get(at..)
                .and_then(|rest| rest.first_chunk())
                .map_or(0, |b| u32::from_le_bytes(*b))
        };
        let (found, length) = (number(8), number(12));
        if found > FORMAT {
            return Err(Error::Newer { found, known: FORMAT });
        }
        if length > MAX_HEAD {
            return Err(Error::Damaged("its head is too long".to_owned()));
        }
        let mut head = vec![0; usize::try_from(length).unwrap_or_default()];
        body.read_exact(&mut head)?;
        let head = serde_json::from_slice(&head).map_err(|error| Error::Damaged(format!("its head: {error}")))?;
        body.passed = 0;
        Ok(Self { head, body })
    }

    /// Reads and checks the whole file and returns the length of its content. It needs little memory.
    ///
    /// # Errors
    /// The file is incomplete or damaged.
    pub fn check(mut self) -> Result<u64, Error> {
        io::copy(&mut self.body, &mut io::sink())?;
        self.body.end()
    }

    /// Reads the state, after checking the whole file.
    ///
    /// # Errors
    /// The file is incomplete, damaged, or of a newer version.
    pub fn state(mut self) -> Result<StoreState, Error> {
        let read = StoreState::read_snapshot(&mut self.body);
        // Parsing a damaged file often fails before the checksum is verified. Report the checksum error in that case, because it is more
        // useful than the parse error.
        let state = match read {
            Ok(state) => state,
            Err(SnapshotError::Io(error)) => return Err(error.into()),
            Err(error) => {
                io::copy(&mut self.body, &mut io::sink())?;
                self.body.end()?;
                return Err(error.into());
            }
        };
        self.body.end()?;
        let view = state.view();
        if (view.history_id(), view.revision()) != (self.head.history, self.head.revision) {
            return Err(Error::Damaged("its header does not match its content".to_owned()));
        }
        Ok(state)
    }
}

/// A reader for the content of a backup. It does not return the trailer at the end of the file, but keeps it to check the content.
struct Body<R> {
    input: R,
    ahead: Vec<u8>,
    given: usize,
    sum: Sha256,
    /// Bytes returned so far.
    passed: u64,
    ended: bool,
}

impl<R: Read> Body<R> {
    /// Checks the trailer. Everything before it must have been read.
    fn end(mut self) -> Result<u64, Error> {
        if self.read(&mut [0])? != 0 {
            return Err(Error::Damaged("it has extra data after its end".to_owned()));
        }
        let trailer: [u8; TRAILER] = self
            .ahead
            .get(self.given..)
            .and_then(|rest| rest.try_into().ok())
            .ok_or(Error::CutShort)?;
        let (length, rest) = trailer.split_at(8);
        let (sum, end) = rest.split_at(32);
        self.sum.update(length);
        if end != END {
            return Err(Error::CutShort);
        }
        if self.sum.finalize().as_slice() != sum || length != self.passed.to_le_bytes() {
            return Err(Error::Damaged("its checksum does not match".to_owned()));
        }
        Ok(self.passed)
    }
}

impl<R: Read> Read for Body<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while !self.ended && self.ahead.len() - self.given <= TRAILER {
            self.ahead.drain(..self.given);
            self.given = 0;
            let before = self.ahead.len();
            self.ahead.resize(before + CHUNK, 0);
            let read = self.input.read(self.ahead.get_mut(before..).unwrap_or_default());
            self.ahead.truncate(before + *read.as_ref().unwrap_or(&0));
            self.ended = read? == 0;
        }
        let room = (self.ahead.len() - self.given).saturating_sub(TRAILER);
        let taken = room.min(buf.len());
        let from = self.ahead.get(self.given..self.given + taken).unwrap_or_default();
        if let Some(to) = buf.get_mut(..taken) {
            to.copy_from_slice(from);
        }
        self.sum.update(from);
        self.given += taken;
        self.passed += taken as u64;
        Ok(taken)
    }
}
