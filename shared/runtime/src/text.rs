//! Reads text files that users write or copy: configuration, certificates, keys, tokens.
//!
//! Byte-order marks, UTF-16 and Windows line ends never change the meaning of a file. Anything that is not text is an error.
use std::fs::File;
use std::io;
use std::path::Path;

mod tokens;

pub use tokens::{TokenTextError, jwt, token};

/// The bytes are not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is not text: neither UTF-8, nor UTF-16 with a byte-order mark")]
pub struct TextDecodeError;

/// Decodes UTF-8, or UTF-16 with a byte-order mark as Notepad and PowerShell write it. Removes byte-order marks anywhere in the text, because files
/// may have been concatenated. Converts CRLF to LF.
///
/// # Errors
/// The bytes are in neither encoding, or the text contains NUL.
pub fn decode(bytes: &[u8]) -> Result<String, TextDecodeError> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => std::str::from_utf8(bytes).ok().map(str::to_owned),
    };
    // UTF-16 without a byte-order mark is often valid UTF-8 that is full of NULs.
    let text = text.filter(|text| !text.contains('\0')).ok_or(TextDecodeError)?;
    Ok(text.replace('\u{feff}', "").replace("\r\n", "\n"))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    String::from_utf16(&units).ok().filter(|_| rest.is_empty())
}

/// Reads a small text file whole. Blocks on the disk.
///
/// # Errors
/// The file cannot be read, is longer than `limit` bytes, or is not text.
pub fn read(path: &Path, limit: u64) -> io::Result<String> {
    read_from(File::open(path)?, limit)
}

/// Reads a small text whole from `source`, such as standard input. A longer text is refused, and never cut.
///
/// # Errors
/// `source` cannot be read, is longer than `limit` bytes, or is not text.
pub fn read_from(source: impl io::Read, limit: u64) -> io::Result<String> {
    let bytes = crate::fs::read_at_most(source, limit)?;
    decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn stream_above_the_limit_is_refused_and_not_cut() {
        assert_eq!(read_from(&b"12345"[..], 5).unwrap(), "12345");
        assert_eq!(read_from(&b"12345"[..], 4).unwrap_err().to_string(), "larger than 4 bytes");
    }

    #[test]
    fn bom_and_utf16_text_decode_like_plain_utf8() {
        let text = "zone: ö\nnode: { id: 1 }\n";
        for (what, bytes) in [
            ("plain", text.as_bytes().to_vec()),
            ("with a mark", format!("\u{feff}{text}").into_bytes()),
            (
                "put together of two with marks",
                "\u{feff}zone: ö\n\u{feff}node: { id: 1 }\n".into(),
            ),
            ("of Windows", text.replace('\n', "\r\n").into_bytes()),
            ("UTF-16, little end first", in_utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)),
            ("UTF-16, big end first", in_utf16(&format!("\u{feff}{text}"), u16::to_be_bytes)),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{what}");
        }
        assert_eq!(decode(b""), Ok(String::new()));
    }

    #[test]
    fn binary_input_is_rejected() {
        let no_mark = in_utf16("zone: a", u16::to_le_bytes);
        for bytes in [
            &[0x30, 0x82, 0x01, 0x0a][..],
            &[0xff, 0xfe, 0x41],
            &[0xff, 0xfe, 0x00, 0xd8],
            no_mark.as_slice(),
        ] {
            assert_eq!(decode(bytes), Err(TextDecodeError), "{bytes:?}");
        }
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f");
        std::fs::write(&file, [0xff, 0xff]).unwrap();
        assert_eq!(read(&file, 9).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(read(&file, 1).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
