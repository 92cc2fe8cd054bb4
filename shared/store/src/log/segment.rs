//! A segment is one file of the log, named `<number, 20 digits>.log`. It starts with a fixed header of 24 bytes and a head record.
//!
//! ```text
//! 0  "URSALOG\0"  8
//! 8  format       4   1: not encrypted; 2: the head has [`Sealing`]; a newer one is refused with an error that names it
//! 12 crc32c       4   over the other 20 bytes
//! 16 number       8
//! ```
//! The head record repeats the log's state from earlier files, so that those files can be deleted. It also stores the length of the
//! previous file. With that length, recovery detects a truncated previous file, even if the cut is exactly at the end of a record.
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{EntryId, PersistedVote};
use crate::seal::KeyId;

/// First bytes of every segment.
const MAGIC: &[u8; 8] = b"URSALOG\0";
/// The newest log file format that this program can read. The file header has the same layout in all formats.
pub(super) const FORMAT: u32 = 2;
/// Format of files that are not encrypted.
const PLAIN: u32 = 1;
/// Length of the header.
pub(super) const HEADER: usize = 24;
const SUFFIX: &str = ".log";

/// Payload of the first record: the state at the start of the file. It is encoded with postcard, whose layout for these types is stable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    /// Length of the previous file in bytes; `None` in the first file.
    pub previous_len: Option<u64>,
    pub vote: Option<PersistedVote>,
    pub committed: Option<EntryId>,
    pub purged: Option<EntryId>,
    /// The newest entry. If the log is empty, this is the newest purged entry.
    pub last: Option<EntryId>,
    /// Files before this one are no longer needed.
    pub first_segment: u64,
}

impl Head {
    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain integers always encode")
    }

    /// Decodes the head record, and the file's encryption metadata if the file is encrypted.
    pub(super) fn decode(bytes: &[u8]) -> Option<(Self, Option<Sealing>)> {
        match postcard::take_from_bytes(bytes) {
            Ok((head, [])) => Some((head, None)),
            Ok((head, rest)) => Some((head, Some(Sealing::decode(rest)?))),
            Err(_) => None,
        }
    }
}

/// The encryption metadata that follows the head in an encrypted file. It takes 33 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sealing {
    pub key: KeyId,
    /// Set only if this log file was re-encrypted. Holds the file's new length and its original length. The original length is needed
    /// because the next log file has recorded it.
    pub instead: Option<(u64, u64)>,
}

impl Sealing {
    /// Encodes the metadata. The result always has the same length.
    pub(super) fn encode(&self) -> Vec<u8> {
        let (own, of) = self.instead.unwrap_or_default();
        let parts: [&[u8]; 4] = [
            &self.key.0,
            &[u8::from(self.instead.is_some())],
            &own.to_le_bytes(),
            &of.to_le_bytes(),
        ];
        parts.concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (key, rest) = bytes.split_first_chunk()?;
        let (instead, rest) = rest.split_first()?;
        let (own, rest) = rest.split_first_chunk()?;
        let (of, []) = rest.split_first_chunk()? else { return None };
        let lengths = (u64::from_le_bytes(*own), u64::from_le_bytes(*of));
        Some(Self {
            key: KeyId(*key),
            instead: match instead {
                0 => None,
                1 => Some(lengths),
                _ => return None,
            },
        })
    }
}

/// Result of reading a header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Header {
    Good,
    /// The header is too short or damaged.
    Bad,
    Newer(u32),
    /// The header is intact, but contains the segment number of another file.
    Number(u64),
}

pub(super) fn path(dir: &Path, seq: u64) -> PathBuf {
    dir.join(format!("{seq:020}{SUFFIX}"))
}

/// Number of a segment from its file name; `None` for other files.
pub(super) fn number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    if digits.len() != 20 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok().filter(|seq| *seq > 0)
}

/// The header of a file, encrypted or not.
pub(super) fn header(seq: u64, sealed: bool) -> [u8; HEADER] {
    let written = if sealed { FORMAT } else { PLAIN };
    let mut header = [0; HEADER];
    let (magic, rest) = header.split_at_mut(8);
    magic.copy_from_slice(MAGIC);
    let (format, rest) = rest.split_at_mut(4);
    format.copy_from_slice(&written.to_le_bytes());
    let (crc, number) = rest.split_at_mut(4);
    number.copy_from_slice(&seq.to_le_bytes());
    crc.copy_from_slice(&header_crc(written, seq).to_le_bytes());
    header
}

fn header_crc(format: u32, seq: u64) -> u32 {
    let crc = crc32c::crc32c(MAGIC);
    let crc = crc32c::crc32c_append(crc, &format.to_le_bytes());
    crc32c::crc32c_append(crc, &seq.to_le_bytes())
}

pub(super) fn check_header(file: &[u8], seq: u64) -> Header {
    let Some(header) = file.first_chunk::<HEADER>() else {
        return Header::Bad;
    };
    let u32_at = |at: usize| header.get(at..).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b));
    let format = u32_at(8);
    let number = header.last_chunk().map_or(0, |b| u64::from_le_bytes(*b));
    if !header.starts_with(MAGIC) || u32_at(12) != header_crc(format, number) {
        return Header::Bad;
    }
    if format > FORMAT {
        return Header::Newer(format);
    }
    if number != seq { Header::Number(number) } else { Header::Good }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_file_names_map_to_numbers() {
        let path = path(Path::new("/log"), 42);
        assert_eq!(path.to_str().unwrap(), "/log/00000000000000000042.log");
        assert_eq!(number("00000000000000000042.log"), Some(42));
        for name in [
            "lock",
            "42.log",
            "00000000000000000000.log",
            "0000000000000000004x.log",
            "00000000000000000042.log.new",
        ] {
            assert_eq!(number(name), None, "{name}");
        }
    }

    #[test]
    fn header_check_detects_wrong_number_damage_and_newer_format() {
        assert_eq!(check_header(&header(7, true), 7), Header::Good);
        let good = header(7, false);
        assert_eq!(check_header(&good, 7), Header::Good);
        assert_eq!(check_header(&good, 8), Header::Number(7));
        assert_eq!(check_header(&good[..23], 7), Header::Bad);
        for bit in 0..HEADER * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(check_header(&bad, 7), Header::Bad, "bit {bit}");
        }
        let mut newer = good;
        newer[8] = 3;
        newer[12..16].copy_from_slice(&header_crc(3, 7).to_le_bytes());
        assert_eq!(check_header(&newer, 7), Header::Newer(3));
    }

    /// Checks the exact bytes at the start of a log file, which later versions must still be able to read. Change this test only together
    /// with `FORMAT`.
    #[test]
    fn segment_head_matches_its_golden_bytes() {
        let id = |term, index| Some(EntryId { term, index });
        let head = Head {
            previous_len: Some(300),
            vote: Some(PersistedVote {
                term: 2,
                node_id: 1,
                committed: true,
            }),
            committed: id(2, 9),
            purged: id(1, 4),
            last: id(2, 10),
            first_segment: 3,
        };
        assert_eq!(head.encode(), [1, 0xac, 2, 1, 2, 1, 1, 1, 2, 9, 1, 1, 4, 1, 2, 10, 3]);
        assert_eq!(Head::decode(&head.encode()), Some((head.clone(), None)));
        assert_eq!(Head::decode(&[head.encode(), vec![0]].concat()), None);
        let mut sealing = Sealing {
            key: KeyId([9; 16]),
            instead: None,
        };
        assert_eq!(sealing.encode(), [vec![9; 16], vec![0; 17]].concat());
        sealing.instead = Some((1, 258));
        assert_eq!(
            sealing.encode(),
            [vec![9; 16], vec![1], 1_u64.to_le_bytes().to_vec(), vec![2, 1, 0, 0, 0, 0, 0, 0]].concat()
        );
        let both = [head.encode(), sealing.encode()].concat();
        assert_eq!(Head::decode(&both), Some((head, Some(sealing))));
        assert_eq!(Head::decode(&both[..both.len() - 1]), None);
    }
}
