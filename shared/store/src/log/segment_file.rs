//! Encrypts and decrypts the entries of one log file. The ciphertext is bound to the entry's id and position, so it cannot be decrypted
//! anywhere else.
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::memory::RecordPosition;
use super::record::{self, Content};
use super::{EntryId, Error, WalEntry};
use crate::disk::DiskFile;
use crate::seal::{self, DataKey, KeyId, OVERHEAD};

/// A file of the log with its key.
#[derive(Clone, Debug)]
pub(super) struct SegmentFile {
    pub file: Arc<dyn DiskFile>,
    /// The key of the file's entries, or `None` if they are not encrypted.
    pub key: Option<Arc<DataKey>>,
}

impl SegmentFile {
    pub(super) fn key_id(&self) -> Option<KeyId> {
        self.key.as_ref().map(|key| key.id())
    }

    /// Reads the entry `id` at the given position in the file.
    pub(super) fn read<E: WalEntry>(&self, id: EntryId, place: RecordPosition, path: &Path) -> Result<E, Error> {
        let mut bytes = vec![0; place.size];
        let read = self.file.read_at(place.offset, &mut bytes);
        read.map_err(|source| Error::Io {
            action: "read",
            path: path.to_owned(),
            source,
        })?;
        let damaged = |reason: String| Error::Damaged {
            path: path.to_owned(),
            offset: place.offset,
            reason,
        };
        match record::decode_at(&bytes, place.segment, place.offset).map(|record| record.content) {
            Ok(Content::Entry(found, payload)) if found == id => {
                let content = unseal(self.key.as_deref(), id, place.segment, place.offset, payload);
                E::decode(id, &content.map_err(|error| damaged(error.to_string()))?).map_err(damaged)
            }
            Ok(_) => Err(damaged(format!("this is not entry {id}"))),
            Err(invalid) => Err(damaged(format!("entry {id}: {invalid:?}"))),
        }
    }
}

/// Builds the payload of an entry whose record will start at `offset`. The payload is encrypted if there is a key.
pub(super) fn seal(key: Option<&DataKey>, id: EntryId, segment: u64, offset: u64, content: Bytes) -> io::Result<Bytes> {
    match key {
        None => Ok(content),
        Some(key) => Ok(key.seal(&seal::Location::Entry { id, segment, offset }, &content)?.into()),
    }
}

/// Reverses [`seal`].
pub(super) fn unseal(key: Option<&DataKey>, id: EntryId, segment: u64, offset: u64, payload: &[u8]) -> Result<Bytes, seal::DecryptError> {
    match key {
        None => Ok(Bytes::copy_from_slice(payload)),
        Some(key) => Ok(key.open(&seal::Location::Entry { id, segment, offset }, payload)?.into()),
    }
}

/// Returns the length of a payload without the encryption overhead.
pub(super) fn content_len(sealed: bool, payload: &[u8]) -> usize {
    payload.len().saturating_sub(if sealed { OVERHEAD } else { 0 })
}
