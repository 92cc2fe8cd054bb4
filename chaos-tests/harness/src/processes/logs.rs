//! Checks the programs' logs, in plain or JSON format, for panics and for unexpected WARN and ERROR lines. A line is expected if it matches
//! an `AllowedLogLine` rule, which names the program and gives a reason.
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

/// A WARN or ERROR line that a scenario causes on purpose.
#[derive(Clone, Copy, Debug)]
pub struct AllowedLogLine {
    /// Prefix of the process's name.
    pub process: &'static str,
    /// Text that the line contains.
    pub text: &'static str,
    /// Why this log line is expected in the scenario.
    pub reason: &'static str,
}

/// A line that should not be in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnexpectedLogLine {
    /// Name of the process.
    pub process: String,
    /// Line number, from 1.
    pub line: usize,
    /// The line, cut at 400 characters.
    pub text: String,
}

impl fmt::Display for UnexpectedLogLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.log:{}: {}", self.process, self.line, self.text)
    }
}

/// The results of a scan.
#[derive(Clone, Debug, Default)]
pub struct LogScanResult {
    /// Lines that show a crash, such as a panic, an abort or a crash of Envoy.
    pub crashes: Vec<UnexpectedLogLine>,
    /// The WARN and ERROR lines that match none of the `AllowedLogLine` rules.
    pub warnings: Vec<UnexpectedLogLine>,
}

/// Scans the logs `dir/<name>.log`. Warnings count only up to each log's length in `lengths`, because later lines belong to the
/// shutdown. Crashes count in the whole log. A log that is missing or unreadable is itself a finding.
#[must_use]
pub fn scan_until(dir: &Path, lengths: &BTreeMap<String, u64>, allowed: &[AllowedLogLine]) -> LogScanResult {
    let mut found = LogScanResult::default();
    for (process, length) in lengths {
        match std::fs::read(dir.join(format!("{process}.log"))) {
            Ok(bytes) => scan(process, &bytes, usize::try_from(*length).unwrap_or(usize::MAX), allowed, &mut found),
            Err(error) => found.warnings.push(UnexpectedLogLine {
                process: process.clone(),
                line: 0,
                text: format!("cannot read the log: {error}"),
            }),
        }
    }
    found
}

/// Returns the lines that show a crash in the log file at `path`, for example Envoy's own log. Returns nothing if the file does not exist.
#[must_use]
pub fn crashes_in(name: &str, path: &Path) -> Vec<UnexpectedLogLine> {
    let mut found = LogScanResult::default();
    if let Ok(bytes) = std::fs::read(path) {
        scan(name, &bytes, 0, &[], &mut found);
    }
    found.crashes
}

fn scan(process: &str, bytes: &[u8], until: usize, allowed: &[AllowedLogLine], found: &mut LogScanResult) {
    let mut start = 0;
    for (number, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
        let text = String::from_utf8_lossy(line);
        let finding = || UnexpectedLogLine {
            process: process.to_owned(),
            line: number + 1,
            text: text.chars().take(400).collect(),
        };
        if is_crash(&text) {
            found.crashes.push(finding());
        } else if start < until && is_warning(&text) && !allowed.iter().any(|a| process.starts_with(a.process) && text.contains(a.text)) {
            found.warnings.push(finding());
        }
        start += line.len() + 1;
    }
}

fn is_crash(line: &str) -> bool {
    // These texts come from our panic hook (plain and JSON), Rust's runtime, Envoy's crash handler, and Envoy's RELEASE_ASSERT.
    const SIGNS: [&str; 7] = [
        " panic panic=",
        "\"panic\":",
        "panicked at",
        "fatal runtime error",
        "has overflowed its stack",
        "Caught Segmentation fault",
        "][critical][",
    ];
    SIGNS.iter().any(|sign| line.contains(sign))
}

/// Whether a `tracing` line has the level WARN or ERROR. The level is among the first words of a plain line, or in the field
/// `level` of a JSON line.
fn is_warning(line: &str) -> bool {
    if line.starts_with('{') {
        return ["\"level\":\"WARN\"", "\"level\":\"ERROR\""]
            .iter()
            .any(|level| line.contains(level));
    }
    line.split_whitespace().take(3).any(|word| word == "WARN" || word == "ERROR")
}

/// Returns the text that was added to a file since it had `length` bytes, or an error message if the file cannot be read.
#[must_use]
pub fn since(path: &Path, length: u64) -> String {
    match std::fs::read(path) {
        Ok(bytes) => {
            let from = usize::try_from(length).unwrap_or(usize::MAX).min(bytes.len());
            String::from_utf8_lossy(&bytes[from..]).into_owned()
        }
        Err(error) => format!("(cannot read {}: {error})", path.display()),
    }
}

/// Returns the last `lines` lines of a file, or an error message if the file cannot be read.
#[must_use]
pub fn tail(path: &Path, lines: usize) -> String {
    match std::fs::read(path) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            let all: Vec<&str> = text.lines().collect();
            all[all.len().saturating_sub(lines)..].join("\n")
        }
        Err(error) => format!("(cannot read {}: {error})", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "2026-11-21T04:00:00Z  INFO zone_cp: a WARN in the text is none\n\
        2026-11-21T04:00:01Z  WARN zone_cp: zone stream lost\n\
        {\"timestamp\":\"x\",\"level\":\"ERROR\",\"fields\":{}}\n\
        thread 'main' panicked at src/main.rs:1:1:\n\
        2026-11-21T04:00:01Z ERROR ursa_runtime::telemetry: panic panic=\"boom\" place=\"a.rs:1:1\" thread=\"main\"\n\
        2026-11-21T04:00:02Z  WARN zone_cp: bye\n";

    fn scanned(until: usize, allowed: &[AllowedLogLine]) -> LogScanResult {
        let mut found = LogScanResult::default();
        scan("zone-cp-east", LOG.as_bytes(), until, allowed, &mut found);
        found
    }

    #[test]
    fn log_scan_finds_panics_warnings_and_errors_in_both_formats() {
        let found = scanned(usize::MAX, &[]);
        assert_eq!(found.crashes.iter().map(|f| f.line).collect::<Vec<_>>(), [4, 5]);
        assert_eq!(found.warnings.iter().map(|f| f.line).collect::<Vec<_>>(), [2, 3, 6]);
    }

    #[test]
    fn log_scan_skips_allowed_warnings_and_the_shutdown() {
        let rule = AllowedLogLine {
            process: "zone-cp",
            text: "stream lost",
            reason: "the test cuts it",
        };
        let found = scanned(LOG.find("2026-11-21T04:00:02Z").unwrap(), &[rule]);
        assert_eq!(found.warnings.iter().map(|f| f.line).collect::<Vec<_>>(), [3]);
        assert_eq!(found.crashes.len(), 2);
        let other = AllowedLogLine {
            process: "global-cp",
            ..rule
        };
        assert_eq!(scanned(usize::MAX, &[other]).warnings.len(), 3);
    }

    #[test]
    fn log_is_read_from_the_given_offset() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        std::fs::write(&path, "old\nnew\n").unwrap();
        assert_eq!((since(&path, 4).as_str(), since(&path, 99).as_str()), ("new\n", ""));
        assert!(since(&dir.path().join("none"), 0).contains("cannot read"));
    }

    #[test]
    fn missing_log_is_a_finding() {
        let dir = tempfile::tempdir().unwrap();
        let found = scan_until(dir.path(), &BTreeMap::from([("ghost".to_owned(), 1)]), &[]);
        assert_eq!(found.warnings.len(), 1);
    }
}
