//! Reads `GET /stages?since=N` from a process's diagnostics port. Each entry says when a revision reached a stage of its propagation, such
//! as `committed` or `acked`.
//!
//! Each entry is returned once. All processes run on one machine, so their times can be compared. Reading fails if the process
//! has dropped an entry before it was read.
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::Deserialize;

use super::wait::{POLL, PollOutcome, wait_until};
use crate::client::TestHttpClient;

/// Maximum number of `/stages` entries that the reader keeps in memory. This is far more than one call that waits for an entry needs.
const KEEP: usize = 16 * 1024;

/// One entry of `GET /stages`. It records when a revision reached a stage of its propagation, such as `committed` or `acked`.
#[derive(Clone, Debug, Deserialize)]
pub struct PropagationTimestamp {
    /// The sequence number of this entry in the process that recorded it. It increases by one with each entry.
    pub seq: u64,
    /// The revision of the global control plane's store that reached the stage.
    pub revision: u64,
    /// `received`, `committed`, `sent`, `stored`, `built`, `pushed` or `acked`.
    pub stage: String,
    /// The zone or proxy that this entry is about: a zone name for the stage `sent`, and a proxy ID for the stages `built`, `pushed` and
    /// `acked`.
    #[serde(default)]
    pub subject: String,
    /// Time in nanoseconds since 1970.
    pub at_unix_ns: u64,
}

#[derive(Debug, Deserialize)]
struct Page {
    oldest: u64,
    entries: Vec<PropagationTimestamp>,
}

/// Reads `GET /stages` of one process, which reports when each revision reached each stage of its propagation.
#[derive(Debug)]
pub struct PropagationLogReader {
    api: TestHttpClient,
    last: Option<u64>,
    seen: Vec<PropagationTimestamp>,
}

impl PropagationLogReader {
    /// Makes a reader from a client of a diagnostics port.
    #[must_use]
    pub fn new(api: TestHttpClient) -> Self {
        Self {
            api,
            last: None,
            seen: Vec::new(),
        }
    }

    /// Discards all entries that the process has recorded so far, so that later calls see only new entries.
    ///
    /// # Errors
    /// If the port does not answer.
    pub async fn skip(&mut self) -> anyhow::Result<()> {
        self.fetch().await?;
        self.seen.clear();
        Ok(())
    }

    /// Returns the earliest `/stages` entry for which `wanted` returns true, and waits for such an entry if necessary. Entries from before
    /// the last [`PropagationLogReader::skip`] are ignored.
    ///
    /// # Errors
    /// If the deadline passes, the process has dropped unread entries, or the port does not answer.
    pub async fn first(
        &mut self,
        what: &str,
        deadline: Duration,
        wanted: impl Fn(&PropagationTimestamp) -> bool,
    ) -> anyhow::Result<PropagationTimestamp> {
        let (entry, _) = wait_until(what, deadline, POLL, async || {
            if !self.seen.iter().any(&wanted) {
                self.fetch().await?;
            }
            Ok(match self.seen.iter().find(|e| wanted(e)) {
                Some(entry) => PollOutcome::Ready(entry.clone()),
                None => PollOutcome::NotYet(format!("{} entries, the last {:?}", self.seen.len(), self.seen.last())),
            })
        })
        .await?;
        Ok(entry)
    }

    async fn fetch(&mut self) -> anyhow::Result<()> {
        // An answer has a limited number of entries, so requests are repeated until there are no more.
        loop {
            let since = self.last.unwrap_or(0);
            let answer = self
                .api
                .get(&format!("/stages?since={since}"))
                .await
                .with_context(|| format!("stages of {}", self.api.target()))?;
            let page: Page = answer.success()?.json()?;
            if page.entries.is_empty() {
                return Ok(());
            }
            self.take(page)?;
        }
    }

    fn take(&mut self, page: Page) -> anyhow::Result<()> {
        if let Some(last) = self.last
            && page.oldest > last + 1
        {
            bail!(
                "the ring of stages of {} went on from {last} to {} before it was read",
                self.api.target(),
                page.oldest
            );
        }
        for entry in page.entries {
            if self.last.is_none_or(|last| entry.seq > last) {
                self.last = Some(entry.seq);
                self.seen.push(entry);
            }
        }
        if self.seen.len() > KEEP {
            self.seen.drain(..self.seen.len() - KEEP);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::HttpTarget;

    fn page(oldest: u64, seqs: &[u64]) -> Page {
        let entry = |seq: &u64| PropagationTimestamp {
            seq: *seq,
            revision: 9,
            stage: "acked".into(),
            subject: String::new(),
            at_unix_ns: *seq,
        };
        Page {
            oldest,
            entries: seqs.iter().map(entry).collect(),
        }
    }

    #[test]
    fn stage_entries_are_deduplicated_and_a_gap_is_an_error() {
        let mut stages = PropagationLogReader::new(TestHttpClient::new(HttpTarget::Unix("/nowhere".into())));
        stages.take(page(1, &[1, 2, 3])).unwrap();
        stages.take(page(1, &[3, 4])).unwrap();
        assert_eq!(stages.seen.iter().map(|e| e.seq).collect::<Vec<_>>(), [1, 2, 3, 4]);
        stages.take(page(5, &[5])).unwrap();
        assert!(stages.take(page(9, &[9])).is_err());
    }

    #[test]
    fn stage_page_parses_the_diagnostics_port_format() {
        let json = r#"{"oldest":1,"entries":[{"seq":1,"history":"h","revision":7,"stage":"committed","subject":"","at_unix_ns":1763000000000000000}]}"#;
        let page: Page = serde_json::from_str(json).unwrap();
        assert_eq!(
            (page.entries[0].revision, page.entries[0].at_unix_ns),
            (7, 1_763_000_000_000_000_000)
        );
    }
}
