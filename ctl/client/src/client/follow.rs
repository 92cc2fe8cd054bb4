//! Follows events or a watched list as server-sent events. After a lost connection it reconnects and resumes without a gap.
//! Source: <https://html.spec.whatwg.org/multipage/server-sent-events.html>.
use std::ops::ControlFlow;
use std::time::Duration;

use hyper::{Method, StatusCode};
use serde_json::Value;
use ursa_runtime::lease::Deadline;
use ursa_runtime::{Backoff, CancellationToken};

use super::{Attempt, AttemptError, BlockingClient};
use crate::error::{Error, FailureExitCode, Result};

/// Idle timeout. The control plane sends something at least every 15 s.
const SILENCE: Duration = Duration::from_secs(50);
/// Maximum message size. A resource can be several MiB.
const MAX_MESSAGE: usize = 16 * 1024 * 1024;

/// One message of the stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Event {
    id: String,
    kind: String,
    pub data: Value,
}

/// Assembles messages from chunks of the stream. Does no I/O.
#[derive(Default)]
struct Reader {
    rest: Vec<u8>,
    event: Event,
    data: String,
}

impl Reader {
    /// Adds a chunk of the stream. Returns the messages that are now complete.
    fn take(&mut self, piece: &[u8]) -> std::result::Result<Vec<Event>, Error> {
        self.rest.extend_from_slice(piece);
        if self.rest.len() + self.data.len() > MAX_MESSAGE {
            return Err(Error::failed("the control plane sends events that are too long"));
        }
        let mut found = Vec::new();
        while let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.rest.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line);
            found.extend(self.line(line.trim_end_matches(['\r', '\n'])));
        }
        Ok(found)
    }

    fn line(&mut self, line: &str) -> Option<Event> {
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "" if line.is_empty() && !self.data.is_empty() => {
                let mut event = std::mem::take(&mut self.event);
                event.data = serde_json::from_str(&std::mem::take(&mut self.data)).unwrap_or_default();
                return Some(event);
            }
            "id" => value.clone_into(&mut self.event.id),
            "event" => value.clone_into(&mut self.event.kind),
            "data" => self.data += value,
            // Ignore other lines, such as the comments that the server sends as keep-alives.
            _ => {}
        }
        None
    }
}

impl BlockingClient {
    /// Calls `take` for every event. Returns only when `take` fails or the control plane refuses the request.
    pub fn follow(&mut self, path: &str, mut take: impl FnMut(&Value) -> Result<()>) -> Result<()> {
        self.follow_until(path, None, |event| event.map_or(Ok(()), &mut take).map(ControlFlow::Continue))
    }

    /// Like [`BlockingClient::follow`], but also returns when `take` breaks, or with the first event after `end`. `take` gets `None` when a
    /// connection has ended. Fails if there is no connection at `end`.
    pub fn follow_until(
        &mut self,
        path: &str,
        end: Option<Deadline>,
        mut take: impl FnMut(Option<&Value>) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let is_over = || end.is_some_and(|end| end.has_passed());
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        let mut last = String::new();
        let mut connected = false;
        loop {
            let ended = self.follow_once(path, &mut last, &mut |event| {
                backoff.reset();
                take(Some(event)).map(|flow| if is_over() { ControlFlow::Break(()) } else { flow })
            });
            match ended {
                Err(AttemptError::Fatal(error) | AttemptError::Retry(error) | AttemptError::Unavailable(error)) if is_over() => {
                    return Err(error);
                }
                // The control plane was reachable before and is now unavailable, for example during a leader election. Keep retrying.
                Err(AttemptError::Fatal(error)) if connected && error.exit() == FailureExitCode::Unreachable => {}
                Err(AttemptError::Fatal(error)) => return Err(error),
                // Give up if no connection has ever succeeded: the address may be wrong.
                Err(AttemptError::Retry(error) | AttemptError::Unavailable(error))
                    if !connected && backoff.attempts() as usize >= self.addresses.len() =>
                {
                    return Err(error);
                }
                Err(AttemptError::Retry(_) | AttemptError::Unavailable(_)) => {}
                Ok(flow) if flow.is_break() || take(None)?.is_break() => return Ok(()),
                Ok(_) => connected = true,
            }
            self.addresses.rotate_left(1);
            self.runtime.block_on(backoff.wait(&CancellationToken::new()));
        }
    }

    /// Reads the stream over one connection. Returns `Continue` if the connection was established and then ended.
    fn follow_once(
        &self,
        path: &str,
        last: &mut String,
        take: &mut dyn FnMut(&Value) -> Result<ControlFlow<()>>,
    ) -> Attempt<ControlFlow<()>> {
        let headers = [("accept", "text/event-stream"), ("last-event-id", last.as_str())];
        let request = self.request(&Method::GET, path, None, &headers)?;
        let mut connection = self.connect()?;
        let work = async {
            let mut answer = connection.send(request, SILENCE).await?;
            if answer.status() == StatusCode::GONE && !last.is_empty() {
                // The server cannot resume from the last message, so the next connection starts from the beginning.
                last.clear();
                return Ok(ControlFlow::Continue(()));
            }
            if !answer.status().is_success() {
                let (head, body) = connection.whole(answer, SILENCE).await?;
                return self.read(&head, &body).map(|_| ControlFlow::Continue(()));
            }
            let mut reader = Reader::default();
            while let Ok(Some(piece)) = connection.piece(&mut answer, SILENCE).await {
                for event in reader.take(&piece).map_err(AttemptError::Fatal)? {
                    // The server ends the stream with this message. The next connection resumes after the last event.
                    if event.kind == "end" {
                        return Ok(ControlFlow::Continue(()));
                    }
                    if take(&event.data).map_err(AttemptError::Fatal)?.is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                    *last = event.id;
                }
            }
            Ok(ControlFlow::Continue(()))
        };
        self.runtime.block_on(work)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn server_sent_events_are_reassembled_from_any_chunks() {
        let stream = ":\n\nid: 7\ndata: {\"a\": \"ö\"}\n\nevent: end\r\ndata: {}\r\n\r\n";
        let mut reader = Reader::default();
        let found: Vec<Event> = stream.as_bytes().chunks(3).flat_map(|piece| reader.take(piece).unwrap()).collect();
        assert_eq!((found[0].id.as_str(), &found[0].data), ("7", &json!({"a": "ö"})));
        assert_eq!((found[1].kind.as_str(), found.len()), ("end", 2));
        assert!(reader.take(&vec![b'a'; MAX_MESSAGE + 1]).is_err());
    }
}
