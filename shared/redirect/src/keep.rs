//! Restores the redirection when somebody removes it.
//!
//! `nft flush ruleset` removes the tables of everybody. Debian's `nftables.service` runs it whenever it starts, stops and reloads, and so do other
//! tools. Until the table is back, callers reach the application without their identity being checked. So this waits for the kernel's events, by
//! `nft monitor`, and does not depend on which tool it was.
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use crate::host::{Error, Host};
use crate::tools;

/// A table that is made and deleted at once, to learn whether the events arrive.
const PROBE: &str = "add table inet ursa_watch\ndelete table inet ursa_watch\n";
/// Timeout for an event. `nft monitor` starts within milliseconds, but does not report when it is listening.
const ANSWER: Duration = Duration::from_millis(500);
/// Capacity of the event queue. When it is full the reader blocks, and the kernel reports lost events, which is an event too.
const EVENTS: usize = 64;

impl Host {
    /// Calls `install` whenever the table is missing. Returns only if the events end.
    ///
    /// # Errors
    /// nft cannot be run or asked, or `install` fails.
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
            // One change may be many events.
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
            // Not `monitor destroy tables`: nft 1.1 takes `destroy` for a command there, and refuses it.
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
