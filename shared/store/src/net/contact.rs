//! Tracks when this node was last in contact with a majority. A leader learns this from acknowledgements, and a follower from the leader's
//! messages. The recorded time is never later than the real contact, because a follower subtracts the time since the leader's own last
//! contact with a majority.
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// The last known contact with a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumContact(Option<Instant>);

impl QuorumContact {
    /// The value for a single-node group, which is always in contact with its majority.
    pub(crate) const ALWAYS: Self = Self(None);

    /// Time since the last contact with a majority. It is zero in a single-node group. Before the first contact, it counts from the start
    /// of the store.
    pub fn age(&self) -> Duration {
        self.0.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Time of the last contact with a majority, or `None` in a single-node group.
    pub fn at(&self) -> Option<Instant> {
        self.0
    }
}

/// Stores and publishes the time of the last contact with a majority.
#[derive(Debug)]
pub(crate) struct Contact(watch::Sender<QuorumContact>);

impl Contact {
    pub(crate) fn new(sole: bool) -> Self {
        let first = if sole {
            QuorumContact::ALWAYS
        } else {
            QuorumContact(Some(Instant::now()))
        };
        Self(watch::Sender::new(first))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<QuorumContact> {
        self.0.subscribe()
    }

    pub(crate) fn now(&self) -> QuorumContact {
        *self.0.borrow()
    }

    /// Records a contact with a majority at `at`.
    fn seen(&self, at: Instant) {
        self.0.send_if_modified(|last| match last.0 {
            Some(known) if known < at => {
                last.0 = Some(at);
                true
            }
            _ => false,
        });
    }

    /// Records a contact with a majority `age` ago.
    pub(crate) fn seen_ago(&self, age: Duration) {
        if let Some(at) = Instant::now().checked_sub(age) {
            self.seen(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn last_contact_only_advances_and_subtracts_the_reported_age() {
        let contact = Contact::new(false);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(contact.now().age(), Duration::from_secs(10));
        contact.seen_ago(Duration::from_secs(3));
        contact.seen_ago(Duration::from_secs(7));
        assert_eq!(contact.now().age(), Duration::from_secs(3));
        assert_eq!(Contact::new(true).now().age(), Duration::ZERO);
    }
}
