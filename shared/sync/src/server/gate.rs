//! Decides whether this node may serve zones. It may not while it drains or has no quorum, and its zones then connect to another node.
//!
//! Each stream gets an admission, which later tells it when and why to end. A short loss of quorum, such as a change of leader, ends no stream.
//! A node without a quorum refuses new streams after [`REFUSE_AFTER`], and ends its open streams after [`END_AFTER`]. The host reports the
//! contact with the quorum ([`QuorumMonitor`]). A stream also ends when its token is revoked.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use ursa_runtime::lease::Deadline;

use crate::ports::{QuorumMonitor, ZoneAuthDenied};

/// Without a quorum for this long, new streams are refused. An election takes a second or two.
pub(super) const REFUSE_AFTER: Duration = Duration::from_secs(10);
/// Without a quorum for this long, streams are ended, so that their zones can look for a better node.
pub(super) const END_AFTER: Duration = Duration::from_secs(30);
/// Interval at which the quorum is checked. It does not delay the delivery of changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why this node closes the streams of its zones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Closing {
    NoQuorum,
    Draining,
    Revoked(ZoneAuthDenied),
}

impl Closing {
    pub(super) fn status(self) -> Status {
        Status::unavailable(match self {
            Self::NoQuorum => "this node has no contact with a quorum of its group: connect to another node",
            Self::Draining => "this node is going away: connect to another node",
            Self::Revoked(denied) => return Status::unauthenticated(denied.to_string()),
        })
    }
}

pub(super) struct Gate {
    quorum: Arc<dyn QuorumMonitor>,
    /// The number of times that this node has ended its streams for lack of a quorum, and whether the node is draining.
    state: watch::Sender<(u64, bool)>,
    /// Wakes the streams when a token may have been revoked.
    revocations: watch::Sender<()>,
}

/// Returns the reason if the token of a stream has been revoked.
type TokenCheck = Box<dyn Fn() -> Option<ZoneAuthDenied> + Send + Sync>;

/// Permission for a stream to continue.
pub(super) struct Admission {
    state: watch::Receiver<(u64, bool)>,
    admitted: u64,
    revocations: watch::Receiver<()>,
    revoked: TokenCheck,
}

impl Admission {
    /// Ends the stream too when `revoked` returns a reason.
    pub(super) fn unless(mut self, revoked: impl Fn() -> Option<ZoneAuthDenied> + Send + Sync + 'static) -> Self {
        // The token may have been revoked between its check and the admission.
        self.revocations.mark_changed();
        self.revoked = Box::new(revoked);
        self
    }

    /// Waits until the stream must end. Cancel-safe.
    pub(super) async fn ended(&mut self) -> Closing {
        let admitted = self.admitted;
        loop {
            tokio::select! {
                biased;
                state = self.state.wait_for(|(ends, draining)| *draining || *ends != admitted) => {
                    return if matches!(state.as_deref(), Ok((_, false))) { Closing::NoQuorum } else { Closing::Draining };
                }
                Ok(()) = self.revocations.changed() => {}
            }
            if let Some(denied) = (self.revoked)() {
                return Closing::Revoked(denied);
            }
        }
    }
}

impl Gate {
    pub(super) fn new(quorum: Arc<dyn QuorumMonitor>) -> Self {
        Self {
            quorum,
            state: watch::Sender::new((0, false)),
            revocations: watch::Sender::new(()),
        }
    }

    /// Admits a new stream.
    pub(super) fn admit(&self) -> Result<Admission, Closing> {
        let receiver = self.state.subscribe();
        let (ends, draining) = *receiver.borrow();
        if draining {
            return Err(Closing::Draining);
        }
        if self.quorum.since_contact() >= REFUSE_AFTER {
            return Err(Closing::NoQuorum);
        }
        Ok(Admission {
            state: receiver,
            admitted: ends,
            revocations: self.revocations.subscribe(),
            revoked: Box::new(|| None),
        })
    }

    /// Makes every stream check its token again.
    pub(super) fn check_tokens(&self) {
        self.revocations.send_replace(());
    }

    /// Ends all streams and refuses new ones. Does not wait.
    pub(super) fn drain(&self) {
        self.state.send_modify(|(_, draining)| *draining = true);
    }

    /// Ends streams when there is no quorum for too long. Runs until cancelled.
    pub(super) async fn run(&self, cancel: CancellationToken) {
        let mut ended = false;
        loop {
            let silence = self.quorum.since_contact();
            if silence >= END_AFTER && !ended {
                tracing::warn!(?silence, "no contact with a quorum: closing the streams of all zones");
                self.state.send_modify(|(ends, _)| *ends += 1);
            }
            ended = silence >= END_AFTER;
            let look = Deadline::after(CHECK_INTERVAL);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return self.drain(),
                () = look.passed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use tokio::time::Instant;
    use ursa_runtime::lease::within;

    struct Fake(Mutex<Instant>);

    impl QuorumMonitor for Fake {
        fn since_contact(&self) -> Duration {
            self.0.lock().elapsed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn quorum_loss_rejects_new_streams_first_and_closes_open_ones_later() {
        let quorum = Arc::new(Fake(Mutex::new(Instant::now())));
        let gate = Arc::new(Gate::new(quorum.clone()));
        let cancel = CancellationToken::new();
        let running = tokio::spawn({
            let (gate, cancel) = (gate.clone(), cancel.clone());
            async move { gate.run(cancel).await }
        });
        let mut stream = gate.admit().unwrap();
        tokio::time::sleep(REFUSE_AFTER - CHECK_INTERVAL).await;
        assert!(gate.admit().is_ok(), "an election disturbs nobody");
        tokio::time::sleep(CHECK_INTERVAL).await;
        assert_eq!(gate.admit().err(), Some(Closing::NoQuorum));
        let begin = Instant::now();
        assert_eq!(within(END_AFTER * 2, stream.ended()).await, Ok(Closing::NoQuorum));
        assert!(begin.elapsed() >= END_AFTER - REFUSE_AFTER && begin.elapsed() <= END_AFTER - REFUSE_AFTER + CHECK_INTERVAL);
        // When the quorum is back, new streams are served, and the earlier loss does not end them.
        *quorum.0.lock() = Instant::now();
        let mut stream = gate.admit().unwrap();
        assert!(within(CHECK_INTERVAL * 5, stream.ended()).await.is_err());
        // A second loss of quorum ends the new stream too. Then cancelling the gate drains the node.
        assert_eq!(within(END_AFTER * 2, stream.ended()).await, Ok(Closing::NoQuorum));
        *quorum.0.lock() = Instant::now();
        let mut stream = gate.admit().unwrap();
        cancel.cancel();
        assert_eq!(stream.ended().await, Closing::Draining);
        assert_eq!(gate.admit().err(), Some(Closing::Draining));
        running.await.unwrap();
    }
}
