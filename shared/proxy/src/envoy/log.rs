//! Envoy's log, whose last lines are quoted when Envoy dies. In a container it goes to standard output, and otherwise to a file.
//!
//! The file is rotated by size, and one old file is kept. Only this user can read it, since Envoy may print a refused bootstrap into it,
//! including the token.
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use ursa_runtime::fs::PRIVATE;

use super::LogRelay;

/// Bytes to read from the end of the log. A single line can hold a whole configuration.
const TAIL_BYTES: u64 = 64 * 1024;
/// Number of final lines to quote. They usually show why Envoy exited.
pub(super) const TAIL_LINES: usize = 8;
/// Maximum number of characters of one log line that an error message quotes.
pub(super) const LINE_CHARS: usize = 400;
/// The text that replaces a secret.
pub(super) const REDACTED: &str = "***";

/// Where Envoy's log, standard output and standard error go.
#[derive(Clone, Debug)]
pub enum EnvoyLogTarget {
    /// A file in the working folder.
    File(LogFile),
    /// The standard output of this program.
    Stdout(LogRelay),
}

impl EnvoyLogTarget {
    /// The value of Envoy's `--log-path`. With a path, a thread of its own writes the log, and no worker waits for it.
    pub fn path(&self) -> &Path {
        match self {
            Self::File(file) => file.path(),
            Self::Stdout(_) => Path::new("/dev/stdout"),
        }
    }

    /// Opens what Envoy gets as its standard output and error.
    pub(super) fn open(&self) -> io::Result<File> {
        match self {
            Self::File(file) => file.open(),
            Self::Stdout(relay) => relay.take_pipe(),
        }
    }

    /// Waits a short time until the last lines of an Envoy that has exited are written.
    pub async fn flush(&self) {
        if let Self::Stdout(relay) = self {
            relay.flush().await;
        }
    }

    /// Returns the last lines of an Envoy that has exited, as [`LogFile::tail`] does.
    pub async fn tail(&self, secrets: &[&str]) -> String {
        self.flush().await;
        match self {
            Self::File(file) => file.tail(secrets),
            Self::Stdout(relay) => relay.tail(),
        }
    }
}

/// Envoy's log file.
#[derive(Clone, Debug)]
pub struct LogFile {
    path: PathBuf,
}

impl LogFile {
    /// The name of the file in the working folder.
    pub(crate) const NAME: &str = "envoy.log";

    /// Creates a handle without touching the file. [`LogFile::rotate`] and [`LogFile::open`] access the file.
    pub fn new(path: PathBuf) -> Self {
        Self { path }
    }

    /// The file's path, for `--log-path`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the file for appending, and creates it with mode 0600 if it is missing. Envoy appends too, so lines do not overwrite each other.
    ///
    /// # Errors
    /// The file cannot be opened or created.
    pub fn open(&self) -> io::Result<File> {
        OpenOptions::new().create(true).append(true).mode(PRIVATE).open(&self.path)
    }

    /// Renames the file to `….1`, replacing the older one. Does nothing if the file is missing.
    ///
    /// # Errors
    /// The file cannot be renamed.
    pub fn rotate(&self) -> io::Result<()> {
        let mut old = self.path.clone().into_os_string();
        old.push(".1");
        match std::fs::rename(&self.path, old) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the file's last lines, shortened and joined by ` | `. Every string in `secrets` is redacted.
    pub fn tail(&self, secrets: &[&str]) -> String {
        match self.last_bytes() {
            Ok(bytes) => quote(&String::from_utf8_lossy(&bytes), secrets),
            Err(error) => format!("its log cannot be read: {error}"),
        }
    }

    fn last_bytes(&self) -> io::Result<Vec<u8>> {
        let mut file = File::open(&self.path)?;
        let size = file.metadata()?.len();
        file.seek(SeekFrom::Start(size.saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

pub(super) fn quote(text: &str, secrets: &[&str]) -> String {
    let mut text = text.to_owned();
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        text = text.replace(secret, REDACTED);
    }
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let last = lines.get(lines.len().saturating_sub(TAIL_LINES)..).unwrap_or_default();
    let short = |line: &&str| line.chars().filter(|c| !c.is_control()).take(LINE_CHARS).collect::<String>();
    if last.is_empty() {
        "it logged nothing".to_owned()
    } else {
        last.iter().map(short).collect::<Vec<_>>().join(" | ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn log_file_is_private_and_keeps_one_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogFile::new(dir.path().join("envoy.log"));
        log.rotate().unwrap();
        for text in ["first", "second", "third"] {
            log.rotate().unwrap();
            log.open().unwrap().write_all(text.as_bytes()).unwrap();
        }
        assert_eq!(std::fs::metadata(log.path()).unwrap().permissions().mode() & 0o777, PRIVATE);
        assert_eq!(log.tail(&[]), "third");
        assert_eq!(std::fs::read_to_string(dir.path().join("envoy.log.1")).unwrap(), "second");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn tail_is_short_and_holds_no_secret() {
        let lines: String = (0..100).map(|n| format!("line {n}\n\n")).collect();
        let text = format!("{lines}bad: token ey.J.w in {}\n", "x".repeat(10_000));
        let tail = quote(&text, &["ey.J.w", ""]);
        assert!(tail.starts_with("line 93 | line 94"), "{tail}");
        assert!(tail.contains("token *** in") && tail.len() < 1000);
        assert_eq!(quote("\n \n", &[]), "it logged nothing");
    }
}
