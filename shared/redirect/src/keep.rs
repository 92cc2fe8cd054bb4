//! Restores the redirection when somebody removes it.
//!
//! `nft flush ruleset` removes all tables. Debian's `nftables.service` runs it whenever it starts, stops or reloads, and so do other tools. Until the
//! table is back, callers reach the application without an identity check. So this module follows the kernel's events with `nft monitor`, which works
//! whichever tool removed the table.
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use crate::host::{Error, Host};
use crate::tools;

/// An nft script that creates and deletes a table, to test whether `nft monitor` reports events.
const PROBE: &str = "add table inet ursa_watch\ndelete table inet ursa_watch\n";
/// How long to wait for an event from `nft monitor`. The program starts within milliseconds, but does not report when it is listening.
const ANSWER: Duration = Duration::from_millis(500);
/// Capacity of the event queue. When the queue is full, the reader blocks and the kernel may drop events. nft then reports the lost events,
/// and that report also triggers a check of the table.
const EVENTS: usize = 64;

impl Host {
    /// Calls `install` whenever the nftables table is missing. Returns `Ok` only if `nft monitor` exits.
    ///
    /// # Errors
    /// nft cannot be started or queried, or `install` fails.
    pub(crate) fn keep<E: From<Error>>(&self, install: impl Fn() -> Result<(), E>) -> Result<(), E> {
        let events = self.removals()?;
        loop {
            self.tools.apply(PROBE).map_err(Error::from)?;
            match events.recv_timeout(ANSWER) {
                Ok(()) => break,
                Err(RecvTimeoutError::Timeout) => {}
                // nft has printed the reason to standard error.
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        }
        loop {
            // Empty the queue first, because one change may cause many events.
            while events.try_recv().is_ok() {}
            if self.table().map_err(Error::from)?.is_none() {
                match install() {
                    Ok(()) => eprintln!("somebody removed the redirection of traffic to the sidecar: it is installed again"),
                    // The table was removed again during the installation.
                    Err(_) if events.recv_timeout(ANSWER).is_ok() => continue,
                    Err(why) => return Err(why),
                }
            }
            if events.recv().is_err() {
                return Ok(());
            }
        }
    }

    /// Returns a channel with one message for each table that is created or deleted.
    fn removals(&self) -> Result<Receiver<()>, Error> {
        let mut monitor = Command::new(&self.tools.nft)
            // Do not use `monitor destroy tables`. nft 1.1 parses `destroy` as a command there, and rejects it.
            .args(["monitor", "tables"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|source| tools::Error::Run {
                program: self.tools.nft.display().to_string(),
                source,
            })?;
        let (sender, receiver) = sync_channel(EVENTS);
        let lines = monitor.stdout.take().map(|output| BufReader::new(output).lines());
        std::thread::spawn(move || {
            for _ in lines.into_iter().flatten().map_while(Result::ok) {
                if sender.send(()).is_err() {
                    break;
                }
            }
            let _ = monitor.kill();
            let _ = monitor.wait();
        });
        Ok(receiver)
    }
}
