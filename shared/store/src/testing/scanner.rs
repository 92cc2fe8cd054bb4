//! Searches every byte of a folder for values that must not be readable there, for tests of encryption. It finds a value as plain bytes, as
//! hexadecimal digits, and as base64 of a text that contains it.
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Length of the lookup key in `SecretScanner::needles`. The key is this many bytes from the middle of a value to search for.
const SIGN: usize = 8;

/// One encoding (plain, hexadecimal or base64) of a value that the scanner searches for.
#[derive(Debug)]
struct Needle {
    bytes: Vec<u8>,
    name: String,
}

/// The values to search for.
#[derive(Debug, Default)]
pub struct SecretScanner {
    /// The encoded values to search for. The map key is a few bytes from the middle of the value, because many values begin with the same
    /// bytes.
    needles: HashMap<[u8; SIGN], Vec<Needle>>,
    drawn: u128,
}

impl SecretScanner {
    /// Creates a random value, adds it to the values to search for, and returns it.
    pub fn draw(&mut self) -> Vec<u8> {
        self.drawn += 1;
        let value: Vec<u8> = (0..3).flat_map(|_| uuid::Uuid::new_v4().into_bytes()).collect();
        self.search(&value, &format!("value {}", self.drawn));
        value
    }

    /// Adds a value to search for. `name` identifies it in the results, so it must not be secret. Values of less than 16 bytes are ignored.
    pub fn search(&mut self, value: &[u8], name: &str) {
        let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
        let mut forms = vec![value.to_vec(), hex.to_uppercase().into_bytes(), hex.into_bytes()];
        // Also search for the value inside base64 text, at each of the three alignments. Leave out the characters that depend on the
        // surrounding bytes.
        for (shift, undecided) in [(0, 0), (1, 2), (2, 3)] {
            let text = STANDARD.encode([&vec![0; shift], value].concat()).into_bytes();
            forms.extend(text.get(undecided..text.len().saturating_sub(4)).map(<[u8]>::to_vec));
        }
        for bytes in forms {
            let sign = bytes.get(bytes.len() / 2..).and_then(<[u8]>::first_chunk).copied();
            let name = name.to_owned();
            if let Some(sign) = sign {
                self.needles.entry(sign).or_default().push(Needle { bytes, name });
            }
        }
    }

    /// Returns file, offset and name of each match below `dir`. Every file is read as a whole.
    ///
    /// # Errors
    /// Errors of the file system.
    pub fn scan(&self, dir: &Path) -> io::Result<Vec<String>> {
        // Rule out most offsets by their first two bytes, before hashing. The files are long, and tests are not optimised.
        let pair = |sign: &[u8]| usize::from(sign[0]) << 8 | usize::from(sign[1]);
        let mut begins = vec![false; 1 << 16];
        for sign in self.needles.keys() {
            begins[pair(sign)] = true;
        }
        let mut found = Vec::new();
        for path in files(dir)? {
            let bytes = std::fs::read(&path)?;
            let path = path.strip_prefix(dir).unwrap_or(&path);
            for (at, window) in bytes.windows(SIGN).enumerate().filter(|(_, window)| begins[pair(window)]) {
                for needle in self.needles.get(window).into_iter().flatten() {
                    let begin = at.checked_sub(needle.bytes.len() / 2);
                    if let Some(begin) = begin.filter(|begin| bytes.get(*begin..).is_some_and(|rest| rest.starts_with(&needle.bytes))) {
                        found.push(format!(
                            "{}:{begin}: {} as {} bytes",
                            path.display(),
                            needle.name,
                            needle.bytes.len()
                        ));
                    }
                }
            }
        }
        Ok(found)
    }
}

/// All files below a folder.
///
/// # Errors
/// Errors of the file system.
pub fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        match path.is_dir() {
            true => found.extend(files(&path)?),
            false => found.push(path),
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scanner_finds_a_planted_secret_in_each_encoding() {
        let dir = tempfile::tempdir().unwrap();
        let mut scanner = SecretScanner::default();
        let value = scanner.draw();
        let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
        let around = |shift: usize| STANDARD.encode([&b"ab"[..shift], &value, b"tail"].concat()).into_bytes();
        let forms = [
            value.clone(),
            hex.to_uppercase().into_bytes(),
            hex.into_bytes(),
            around(0),
            around(1),
            around(2),
        ];
        for (nth, form) in forms.iter().enumerate() {
            assert_eq!(scanner.scan(dir.path()).unwrap(), Vec::<String>::new());
            let path = dir.path().join("a/deep/place");
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, [&vec![7; 100_001 + nth][..], form, b"end"].concat()).unwrap();
            assert_eq!(scanner.scan(dir.path()).unwrap().len(), 1, "form {nth}");
            let mut other = form.clone();
            other[20] ^= 1;
            std::fs::write(&path, other).unwrap();
        }
    }
}
