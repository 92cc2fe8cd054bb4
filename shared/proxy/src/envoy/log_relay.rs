//! Copies Envoy's log, standard output and standard error to the standard output of a container, where `kubectl logs` finds them.
//!
//! Envoy does not inherit that output. Its log may contain the token, and the supervisor reads it. And while a write blocks, Envoy buffers
//! access logs without a limit (`AccessLogFileImpl::write` in `source/common/access_log/access_log_manager_impl.cc`).
//!
//! Invariant: the thread that reads from Envoy never waits for the output. It drops the lines for which the queue has no room.
//! Nothing goes to standard error, so a flood cannot block this program's own log.
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use tracing::warn;
use ursa_runtime::lease::within;
use ursa_runtime::throttle::LogThrottle;
use ursa_runtime::{CancellationToken, TaskExitPolicy, TaskGroup};

use super::log::{LINE_CHARS, REDACTED, TAIL_LINES, quote};
use super::refusal;
use crate::token::DataplaneToken;

/// Maximum size of the lines that wait for the output. As much again may be in the write that blocks.
const QUEUE_BYTES: usize = 4 * 1024 * 1024;
/// Maximum size of a line. A longer one is dropped, because a cut could leave a part of the token.
const LINE_BYTES: usize = 1024 * 1024;
/// Size of the read buffer. Envoy flushes a log when it has this many bytes.
const BUFFER: usize = 64 * 1024;
/// Maximum wait for the output after Envoy has exited.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The fields of Ursa's configuration that Envoy calls work in progress.
const OWN_FIELDS: [&str; 2] = ["allow_custom_methods", "use_oghttp2_codec"];

/// Whether a line is Envoy's long warning about one of [`OWN_FIELDS`]. It comes twice for each change of a listener.
fn is_noise(line: &str) -> bool {
    // Only the beginning counts, because an access log can quote a caller's text.
    let fields = Vec::from_iter(line.splitn(5, ']').map(str::trim_start));
    matches!(fields[..], [_, _, "[warning", "[misc", rest] if OWN_FIELDS.iter().any(|field| rest.contains(&format!("{field}' is marked as work-in-progress"))))
}

/// The pipe from one Envoy to the container's output. Clones share it.
#[derive(Clone, Debug)]
pub struct LogRelay {
    /// Envoy's end of the pipe, until Envoy starts.
    pipe: Arc<Mutex<Option<File>>>,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    lines: Mutex<Lines>,
    has_lines: Condvar,
    /// Fires when the pipe is closed and its last line is written.
    flushed: CancellationToken,
    dropped: Counter,
}

#[derive(Debug, Default)]
struct Lines {
    queue: Vec<u8>,
    is_closed: bool,
    /// The beginnings of the last lines, including dropped ones.
    tail: VecDeque<String>,
    /// Why the control plane last refused this proxy.
    refusal: Option<String>,
}

impl LogRelay {
    /// Opens the pipe, and copies its lines to `output` without the token. Counts the lines that it drops in `dropped`.
    ///
    /// # Errors
    /// Envoy could not open the pipe as `/dev/stdout` on this system, or a thread cannot start.
    pub fn start(tasks: &TaskGroup, output: impl Write + Send + 'static, token: DataplaneToken, dropped: Counter) -> io::Result<Self> {
        let (reader, writer) = crate::pipe::open()?;
        let shared = Arc::new(Shared {
            dropped,
            ..Shared::default()
        });
        let (reading, writing) = (shared.clone(), shared.clone());
        // Envoy's bootstrap keeps the first token when the token is replaced.
        let first = token.get();
        tasks.spawn_thread("envoy-log-read", TaskExitPolicy::Ignore, move |_| {
            reading.read(reader, first, &token)
        })?;
        tasks.spawn_thread("envoy-log-write", TaskExitPolicy::Ignore, move |_| writing.write(output))?;
        Ok(Self {
            pipe: Arc::new(Mutex::new(Some(writer))),
            shared,
        })
    }

    /// Returns Envoy's end of the pipe. It does so only once, so that the pipe closes when Envoy exits.
    pub(super) fn take_pipe(&self) -> io::Result<File> {
        self.pipe
            .lock()
            .take()
            .ok_or_else(|| io::Error::other("another Envoy has this log"))
    }

    /// Waits a short time for the last lines of an Envoy that has exited.
    pub(super) async fn flush(&self) {
        let _ = within(FLUSH_TIMEOUT, self.shared.flushed.cancelled()).await;
    }

    /// Returns the last lines, shortened and joined by ` | `.
    pub(super) fn tail(&self) -> String {
        quote(&self.shared.lines.lock().tail.make_contiguous().join("\n"), &[])
    }

    /// Returns the control plane's latest rejection message since the last call.
    pub(super) fn take_refusal(&self) -> Option<String> {
        self.shared.lines.lock().refusal.take()
    }
}

impl Shared {
    fn read(&self, pipe: impl Read, first_token: Option<String>, token: &DataplaneToken) {
        let (mut pipe, mut line) = (BufReader::with_capacity(BUFFER, pipe), Vec::new());
        while let Ok(1..) = pipe.by_ref().take(LINE_BYTES as u64).read_until(b'\n', &mut line) {
            if line.len() == LINE_BYTES && !line.ends_with(b"\n") {
                self.dropped.inc();
                let _ = pipe.skip_until(b'\n');
            } else {
                let mut text = String::from_utf8_lossy(line.strip_suffix(b"\n").unwrap_or(&line));
                for secret in first_token.iter().chain(&token.get()) {
                    if !secret.is_empty() && text.contains(secret) {
                        text = text.replace(secret, REDACTED).into();
                    }
                }
                if !is_noise(&text) {
                    self.push(&text);
                }
            }
            line.clear();
        }
        self.lines.lock().is_closed = true;
        self.has_lines.notify_one();
    }

    fn push(&self, line: &str) {
        let (refusal, start) = (refusal::reason(line), String::from_iter(line.trim().chars().take(LINE_CHARS)));
        let mut lines = self.lines.lock();
        lines.refusal = refusal.or(lines.refusal.take());
        if !start.is_empty() {
            if lines.tail.len() == TAIL_LINES {
                lines.tail.pop_front();
            }
            lines.tail.push_back(start);
        }
        if lines.queue.len() + line.len() < QUEUE_BYTES {
            lines.queue.extend_from_slice(line.as_bytes());
            lines.queue.push(b'\n');
            self.has_lines.notify_one();
        } else {
            self.dropped.inc();
        }
    }

    fn write(&self, mut output: impl Write) {
        let (mut reported, warnings) = (0, LogThrottle::default());
        while let Some(batch) = self.next_batch() {
            if output.write_all(&batch).is_err() {
                self.dropped.inc_by(batch.split_inclusive(|byte| *byte == b'\n').count() as u64);
            }
            let dropped = self.dropped.get();
            if dropped > reported && warnings.pass("dropped").is_some() {
                let lines = dropped - std::mem::replace(&mut reported, dropped);
                warn!(
                    lines,
                    "dropped lines of Envoy's log: standard output is too slow, or they exceed 1 MiB"
                );
            }
        }
        self.flushed.cancel();
    }

    /// Waits for lines, and takes them all. Returns `None` after the last one.
    fn next_batch(&self) -> Option<Vec<u8>> {
        let mut lines = self.lines.lock();
        self.has_lines
            .wait_while(&mut lines, |lines| lines.queue.is_empty() && !lines.is_closed);
        Some(std::mem::take(&mut lines.queue)).filter(|batch| !batch.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use ursa_runtime::config::RedactedValue;
    use ursa_test_kit::wait;

    use super::*;

    /// Starts a relay. Returns it with the reading end of its output.
    fn start(tasks: &TaskGroup) -> (LogRelay, io::PipeReader) {
        let (output, writer) = io::pipe().unwrap();
        let token = DataplaneToken::new(Some(RedactedValue::new("ey.J.w".to_owned())));
        (LogRelay::start(tasks, writer, token, Counter::default()).unwrap(), output)
    }

    #[tokio::test]
    async fn lines_reach_the_output_without_the_token() {
        let (relay, output) = start(&TaskGroup::new());
        let refusal = "Delta gRPC config stream to system_ads closed: 16, revoked";
        let long = "x".repeat(LINE_BYTES - 3);
        write!(relay.take_pipe().unwrap(), "token: ey.J.w\n{long}ey.J.w\n{refusal}\n\nno newline").unwrap();
        assert_eq!(
            io::read_to_string(output).unwrap(),
            format!("token: ***\n{refusal}\n\nno newline\n")
        );
        assert_eq!(relay.tail(), format!("token: *** | {refusal} | no newline"));
        assert_eq!((relay.take_refusal().as_deref(), relay.take_refusal()), (Some("revoked"), None));
        assert_eq!(relay.shared.dropped.get(), 1);
    }

    #[test]
    fn noise_filter_matches_only_envoys_own_warning() {
        let warning = "[2027-01-04 19:39:22.918][14][warning][misc] [message_validator_impl.cc:39] field \
            'envoy.config.core.v3.Http1ProtocolOptions.allow_custom_methods' is marked as work-in-progress.";
        assert!(is_noise(warning));
        assert!(!is_noise(&warning.replace("allow_custom_methods", "other")));
        assert!(!is_noise(&format!("[2027-01-04T19:39:22Z] \"GET /\" 200 \"{warning}\"")));
    }

    #[tokio::test]
    async fn blocked_output_loses_whole_lines_and_never_blocks_envoy() {
        let (relay, output) = start(&TaskGroup::new());
        let (line, count) = ("x".repeat(9_999), 3 * QUEUE_BYTES / 10_000);
        writeln!(relay.take_pipe().unwrap(), "{}why it died", format!("{line}\n").repeat(count)).unwrap();
        wait::until("the last line", async || relay.tail().ends_with("why it died")).await;
        relay.flush().await;

        let written = io::read_to_string(output).unwrap();
        assert!(written.lines().all(|found| found == line || found == "why it died"));
        assert!(written.len() <= 2 * QUEUE_BYTES);
        assert_eq!(written.lines().count() as u64 + relay.shared.dropped.get(), count as u64 + 1);
    }

    #[tokio::test]
    async fn closed_output_counts_its_lines_as_dropped() {
        let tasks = TaskGroup::new();
        let (relay, _) = start(&tasks);
        writeln!(relay.take_pipe().unwrap(), "one\ntwo").unwrap();
        tasks.idle().await;
        assert_eq!((relay.shared.dropped.get(), relay.tail().as_str()), (2, "one | two"));
    }
}
