//! Finds out why the control plane rejects this proxy. The control plane sends the reason when it closes Envoy's xDS stream, so this
//! program can read the reason only from Envoy's log.
//!
//! Envoy writes `<method> gRPC config stream to <cluster> closed: <status>, <message>`, with gRPC's status numbers; Envoy 1.40 adds details in
//! braces. Source: Envoy, `source/extensions/config_subscription/grpc/grpc_stream.h`, `logClose`.
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use super::EnvoyLogTarget;

/// Text in every log line about a closed configuration stream.
const STREAM: &str = " gRPC config stream to ";
/// gRPC codes that mean a refusal: invalid argument, not found, already exists, permission denied, failed precondition, unimplemented,
/// unauthenticated. Other codes mean a broken connection, or a control plane that is busy or shutting down. These are temporary, and Envoy retries.
const REFUSALS: [u32; 7] = [3, 5, 6, 7, 9, 12, 16];
/// Maximum number of log bytes to read per call. More than this accumulates between two calls only at log level `trace`. Reading only the
/// end of the log is then enough, because Envoy retries every two seconds and logs the rejection again.
const MAX_READ: u64 = 256 * 1024;
/// Maximum length of the control plane's rejection message in the log, in characters.
const MAX_REASON: usize = 600;

/// Tails Envoy's log to find the messages with which the control plane rejected this proxy.
#[derive(Debug)]
pub struct RejectionLogTail {
    log: EnvoyLogTarget,
    /// Number of bytes read so far from a file.
    read: u64,
}

impl RejectionLogTail {
    /// Follows the log from its start. Its file need not exist yet.
    pub fn new(log: EnvoyLogTarget) -> Self {
        Self { log, read: 0 }
    }

    /// Returns the control plane's latest rejection message that Envoy has logged since the last call. Returns `None` if there is none or
    /// the log cannot be read.
    pub fn newest(&mut self) -> Option<String> {
        if let EnvoyLogTarget::Stdout(relay) = &self.log {
            return relay.take_refusal();
        }
        let added = self.added().ok()?;
        let text = String::from_utf8_lossy(&added);
        text.lines().rev().find_map(reason)
    }

    /// Reads the whole lines that were appended since the last call.
    fn added(&mut self) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.log.path())?;
        let size = file.metadata()?.len();
        if size < self.read {
            self.read = 0; // the log was rotated, so this is a new file
        }
        if size == self.read {
            return Ok(Vec::new());
        }
        let from = self.read.max(size.saturating_sub(MAX_READ));
        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.take(MAX_READ).read_to_end(&mut bytes)?;
        // Envoy may still be writing the last line. Leave an incomplete line for the next call.
        let whole = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        bytes.truncate(whole);
        self.read = from + u64::try_from(whole).unwrap_or(u64::MAX);
        Ok(bytes)
    }
}

/// The control plane's message in a line of Envoy's log, if the line is about a refusal.
pub(super) fn reason(line: &str) -> Option<String> {
    let (_, closed) = line.split_once(STREAM)?.1.split_once(" closed")?;
    // The text after "closed" is `: 16, reason` or `since 40s ago: 16, reason`.
    let (status, message) = closed.split_once(": ")?.1.split_once(", ")?;
    let status: u32 = status.parse().ok()?;
    // The first brace starts Envoy's details, because braces in the message are percent-encoded.
    let message = decode(message.split('{').next()?.trim());
    let message: String = message.chars().filter(|c| !c.is_control()).take(MAX_REASON).collect();
    (REFUSALS.contains(&status) && !message.is_empty()).then_some(message)
}

/// Decodes a gRPC status message. Envoy logs it percent-encoded, as it was sent (gRPC over HTTP2, "Responses").
fn decode(message: &str) -> String {
    let mut bytes = Vec::with_capacity(message.len());
    let mut rest = message.as_bytes();
    while let [first, after @ ..] = rest {
        let encoded = (*first == b'%').then(|| message_byte(after)).flatten();
        bytes.push(encoded.unwrap_or(*first));
        rest = if encoded.is_some() {
            after.get(2..).unwrap_or_default()
        } else {
            after
        };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The byte that two hexadecimal digits stand for.
fn message_byte(digits: &[u8]) -> Option<u8> {
    let digit = |at: usize| char::from(*digits.get(at)?).to_digit(16);
    u8::try_from(digit(0)? * 16 + digit(1)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn line(rest: &str) -> String {
        let head = "[2026-01-02 03:04:05.678][9][warning][config] [./source/extensions/config_subscription/grpc/grpc_stream.h:189]";
        format!("{head} DeltaAggregatedResources gRPC config stream to system_ads closed{rest}\n")
    }

    #[test]
    fn xds_rejection_is_distinguished_from_a_broken_connection() {
        let denied = "the token is for workload \"a\", the proxy is \"b\": c, d";
        assert_eq!(reason(&line(&format!(": 16, {denied}"))).as_deref(), Some(denied));
        let encoded = denied.replace(' ', "%20").replace('"', "%22") + "{via_upstream}";
        assert_eq!(reason(&line(&format!(" since 40s ago: 16, {encoded}"))).as_deref(), Some(denied));
        assert_eq!(decode("90% of %C3%A9%zz%2"), "90% of é%zz%2");
        for other in [
            ": 13, upstream_reset_after_response_started{connection_termination}",
            ": 14, the zone control plane is stopping",
            ": 0, ",
            ": 16, ",
            " gracefully",
        ] {
            assert_eq!(reason(&line(other)), None, "{other}");
        }
        assert_eq!(reason("[info] closed: 16, of another stream"), None);
    }

    #[test]
    fn each_logged_rejection_is_found_once_across_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("envoy.log");
        let mut refusals = RejectionLogTail::new(EnvoyLogTarget::File(crate::envoy::LogFile::new(path.clone())));
        assert_eq!(refusals.newest(), None, "there is no log yet");
        let mut file = File::create(&path).unwrap();
        let (first, second) = (line(": 16, first"), line(": 16, second"));
        file.write_all(first.as_bytes()).unwrap();
        file.write_all(&second.as_bytes()[..100]).unwrap();
        assert_eq!(refusals.newest().as_deref(), Some("first"));
        assert_eq!(refusals.newest(), None);
        file.write_all(&second.as_bytes()[100..]).unwrap();
        assert_eq!(refusals.newest().as_deref(), Some("second"));

        std::fs::write(&path, line(": 5, third")).unwrap();
        assert_eq!(refusals.newest().as_deref(), Some("third"), "the log is a new file");
        file = File::options().append(true).open(&path).unwrap();
        file.write_all(&vec![b'x'; 2 * 256 * 1024]).unwrap();
        file.write_all(format!("\n{}", line(": 3, last")).as_bytes()).unwrap();
        assert_eq!(refusals.newest().as_deref(), Some("last"));
    }
}
