//! Reads and writes PEM, with limits. A damaged PEM section is an error, and is never skipped. Errors never quote the content.
use std::borrow::Cow;

use base64::{Engine, engine::general_purpose::STANDARD};
use pem::{EncodeConfig, LineEnding, Pem};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Maximum size of a PEM text. A key or a CA takes 1 to 4 KB, a bundle of many zones a few hundred KB.
pub(crate) const MAX_PEM_BYTES: usize = 1024 * 1024;

/// The PEM label of a certificate section.
pub(crate) const CERTIFICATE: &str = "CERTIFICATE";

/// The sections of `text`, in order. Text around them is allowed; a broken section is an error.
pub(crate) fn sections(text: &[u8]) -> Result<Vec<Pem>, String> {
    if text.len() > MAX_PEM_BYTES {
        return Err(format!("larger than {MAX_PEM_BYTES} bytes"));
    }
    let text = plain(text);
    // Replace the library's error, because it may quote a section that holds a key.
    let sections = pem::parse_many(&*text).map_err(|_| "a PEM section in it is damaged".to_owned())?;
    let framed = text.windows(BEGIN.len()).filter(|window| *window == BEGIN).count();
    if framed == sections.len() {
        Ok(sections)
    } else {
        Err("a PEM section in it is cut short".to_owned())
    }
}

const BEGIN: &[u8] = b"-----BEGIN ";
/// [`BEGIN`] in base64.
const BEGIN_IN_BASE64: &[u8] = b"LS0tLS1CRUdJTi";

/// Converts other encodings to plain PEM. It handles UTF-16, which Windows tools write. It also handles PEM on a single line, as in an
/// environment variable: either with `\n` in place of line breaks, or entirely encoded in base64.
fn plain(text: &[u8]) -> Cow<'_, [u8]> {
    let text = match text {
        [0xff, 0xfe, rest @ ..] => Cow::Owned(from_utf16(rest, u16::from_le_bytes)),
        [0xfe, 0xff, rest @ ..] => Cow::Owned(from_utf16(rest, u16::from_be_bytes)),
        _ => Cow::Borrowed(text),
    };
    let text = if text.trim_ascii_start().starts_with(BEGIN_IN_BASE64) {
        let packed: Vec<u8> = text.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
        STANDARD.decode(packed).map_or(text, Cow::Owned)
    } else {
        text
    };
    if text.windows(2).any(|pair| pair == br"\n") {
        // Replacing is safe, because base64 and PEM labels contain no backslash.
        Cow::Owned(String::from_utf8_lossy(&text).replace("\\r", "").replace("\\n", "\n").into_bytes())
    } else {
        text
    }
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Vec<u8> {
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    char::decode_utf16(units)
        .map(|character| character.unwrap_or(char::REPLACEMENT_CHARACTER))
        .collect::<String>()
        .into_bytes()
}

/// `der` as PEM with Unix line ends.
pub(crate) fn encode(label: &str, der: &[u8]) -> String {
    pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// Whether this is the label of a private key, in any format, encrypted or not.
pub(crate) fn is_private_key(label: &str) -> bool {
    label.ends_with("PRIVATE KEY")
}

/// A time as text for messages: `2029-02-26 21:49 UTC`.
pub(crate) fn moment(time: &OffsetDateTime) -> String {
    format!("{} {:02}:{:02} UTC", time.date(), time.hour(), time.minute())
}

/// A time as text in the form of RFC 3339: `2029-02-26T21:49:05Z`.
pub(crate) fn rfc3339(time: &OffsetDateTime) -> String {
    time.format(&Rfc3339).unwrap_or_else(|_| moment(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &[u8]) -> Vec<String> {
        sections(text).unwrap().iter().map(|s| s.tag().to_owned()).collect()
    }

    #[test]
    fn pem_allows_surrounding_text_and_rejects_broken_sections() {
        let text = format!("a comment\n{}\nanother\n{}", encode("A", b"1"), encode("B", b"2"));
        assert_eq!(labels(text.as_bytes()), ["A", "B"]);
        assert_eq!(sections(b"").unwrap(), []);
        let cut = &text[..text.len() - 10];
        for broken in [cut, "-----BEGIN A-----\n", "-----BEGIN A-----\n!!!\n-----END A-----\n"] {
            assert!(sections(broken.as_bytes()).is_err(), "{broken}");
        }
        assert!(sections(&vec![b'x'; MAX_PEM_BYTES + 1]).is_err());
    }

    #[test]
    fn pem_parses_in_common_text_encodings() {
        let text = format!("{}{}", encode("A", &[7; 100]), encode("B", b"2"));
        let utf16 = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            let units = text.replace('\n', "\r\n").encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
            [mark.to_vec(), units].concat()
        };
        for (form, given) in [
            ("a byte-order mark", format!("\u{feff}{text}").into_bytes()),
            ("UTF-16 of Windows", utf16([0xff, 0xfe], u16::to_le_bytes)),
            ("UTF-16, big end first", utf16([0xfe, 0xff], u16::to_be_bytes)),
            ("Latin-1 around it", [b"Z\xfcrich\n", text.as_bytes()].concat()),
            ("one line", text.replace('\n', "\\n").into_bytes()),
            ("base64 of it, wrapped", STANDARD.encode(&text).replace("Cg", "Cg\n").into_bytes()),
        ] {
            assert_eq!(labels(&given), ["A", "B"], "{form}");
            assert_eq!(sections(&given).unwrap()[0].contents(), [7; 100], "{form}");
        }
    }

    #[test]
    fn error_never_quotes_a_key() {
        let key = encode("PRIVATE KEY", &[1; 90]);
        let (first, rest) = key.split_at(key.len() / 2);
        for damaged in [format!("{first}\n\n{rest}"), format!("{first}!{rest}"), first.to_owned()] {
            let error = sections(damaged.as_bytes()).unwrap_err();
            assert!(!error.contains("AQEB"), "{error}");
        }
    }
}
