//! Remembers the results of recent requests, so that a retry changes nothing and gets the first result.
//!
//! The content is the same on every replica, because times come from the log entries. An id is kept for as long as a client may retry it. The
//! number of ids is limited, so a very high request rate can evict an id earlier.

use std::sync::Arc;

use rpds::{HashTrieMapSync, RedBlackTreeMapSync};
use serde::{Serialize, Serializer};
use ursa_model::Timestamp;

use crate::change::{ApplyOutcome, RequestId, Revision, WriteOpResult};

/// Minimum time for which a result is kept, in milliseconds, measured by the timestamps of log entries. A proposal is retried for up to 10
/// s, and its caller may then retry again with the same id.
pub const REQUEST_MILLIS: u64 = 60_000;
/// Minimum number of request results that are kept, regardless of age. Without this minimum, one write from a node whose clock is far ahead
/// would expire all results.
pub const MIN_REQUESTS: usize = 8_192;
/// Maximum number of request results that are kept, at about 250 bytes each. This is enough for 10 s of writes at 13,000 changesets per
/// second.
pub const MAX_REQUESTS: usize = 131_072;

/// The results of recent requests by id, so that a retry gets the first result. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    /// The result of each request, by request ID. Never iterate over this map: its order differs between processes.
    answers: HashTrieMapSync<RequestId, Answer>,
    /// The requests by log index, oldest first. Their times never decrease.
    order: RedBlackTreeMapSync<u64, Answered>,
    newest: Timestamp,
}

/// One remembered request and its result.
#[derive(Clone, Debug)]
struct Answered {
    id: RequestId,
    at: Timestamp,
    /// The request's result. It duplicates the entry in `answers`, so that writing a snapshot does not need a map lookup for each of
    /// 100,000 requests.
    answer: Answer,
}

/// The result of a request. The results of the usual writes, which put one resource, take no allocation.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    Created(Revision),
    Updated(Revision),
    Other(Arc<ApplyOutcome>),
}

impl Answer {
    fn of(applied: &ApplyOutcome) -> Self {
        match (&applied.results[..], &applied.rejected) {
            ([WriteOpResult::Created], None) => Self::Created(applied.revision),
            ([WriteOpResult::Updated], None) => Self::Updated(applied.revision),
            _ => Self::Other(Arc::new(applied.clone())),
        }
    }

    fn applied(&self) -> ApplyOutcome {
        let (revision, result) = match self {
            Self::Created(revision) => (*revision, WriteOpResult::Created),
            Self::Updated(revision) => (*revision, WriteOpResult::Updated),
            Self::Other(applied) => return ApplyOutcome::clone(applied),
        };
        ApplyOutcome {
            revision,
            results: vec![result],
            rejected: None,
        }
    }
}

impl Serialize for Answer {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.applied().serialize(serializer)
    }
}

impl Requests {
    pub(crate) fn get(&self, id: &RequestId) -> Option<ApplyOutcome> {
        self.answers.get(id).map(Answer::applied)
    }

    /// Stores the result of a request. Requests without an id are not kept.
    pub(crate) fn remember(&mut self, index: u64, id: RequestId, at: Timestamp, applied: &ApplyOutcome) {
        if id == RequestId::default() {
            return;
        }
        self.newest = self.newest.max(at);
        let answer = Answer::of(applied);
        self.answers.insert_mut(id, answer.clone());
        let at = self.newest;
        self.order.insert_mut(index, Answered { id, at, answer });
        while let Some((oldest, id, at)) = self.order.first().map(|(index, kept)| (*index, kept.id, kept.at)) {
            let known = self.order.size();
            let is_old = self.newest.0.saturating_sub(at.0) > REQUEST_MILLIS;
            if known <= MIN_REQUESTS || !is_old && known <= MAX_REQUESTS {
                break;
            }
            self.order.remove_mut(&oldest);
            self.answers.remove_mut(&id);
        }
    }

    /// Iterates over the requests, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, RequestId, Timestamp, &Answer)> {
        self.order.iter().map(|(index, kept)| (*index, kept.id, kept.at, &kept.answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(count: u64, millis_between: u64) -> Requests {
        let mut requests = Requests::default();
        for n in 1..=count {
            let answer = ApplyOutcome {
                revision: n,
                ..ApplyOutcome::default()
            };
            requests.remember(n, RequestId(n.into()), Timestamp(1_000 + n * millis_between), &answer);
        }
        requests
    }

    #[test]
    fn request_ids_are_kept_by_age_when_busy_and_by_count_when_quiet() {
        // 1,000 requests per second.
        let busy = of(70_000, 1);
        assert!(busy.get(&RequestId(10_001)).is_some_and(|answer| answer.revision == 10_001));
        assert!(busy.get(&RequestId(9_000)).is_none(), "older than a minute");
        assert_eq!(busy.iter().count() as u64, REQUEST_MILLIS + 1);
        // One request per minute.
        let quiet = of(10_000, 60_000);
        assert_eq!(quiet.iter().count(), MIN_REQUESTS);
        assert_eq!(busy.answers.size(), busy.order.size());
    }

    #[test]
    fn request_cache_is_bounded_and_survives_a_clock_jump() {
        let flood = of(MAX_REQUESTS as u64 + 5_000, 0);
        assert_eq!((flood.iter().count(), flood.answers.size()), (MAX_REQUESTS, MAX_REQUESTS));
        let mut ahead = of(20_000, 1);
        let before = ahead.iter().count();
        ahead.remember(20_001, RequestId(1 << 80), Timestamp(u64::MAX), &ApplyOutcome::default());
        assert_eq!((before, ahead.iter().count()), (20_000, MIN_REQUESTS));
        for n in 20_002..=40_000_u64 {
            ahead.remember(n, RequestId(n.into()), Timestamp(n), &ApplyOutcome::default());
        }
        assert!(ahead.get(&RequestId(20_002)).is_some(), "its successors are as new");
    }

    #[test]
    fn cached_results_round_trip_with_the_same_json() {
        let results = [
            vec![WriteOpResult::Created],
            vec![WriteOpResult::Updated],
            vec![WriteOpResult::Deleted(2)],
            vec![WriteOpResult::Created; 2],
        ];
        for results in results {
            let applied = ApplyOutcome {
                revision: 7,
                results,
                rejected: None,
            };
            let answer = Answer::of(&applied);
            assert_eq!(answer.applied(), applied);
            assert_eq!(serde_json::to_string(&answer).unwrap(), serde_json::to_string(&applied).unwrap());
        }
    }

    #[test]
    fn default_request_id_is_not_cached() {
        let mut requests = of(1, 1);
        requests.remember(2, RequestId::default(), Timestamp(5), &ApplyOutcome::default());
        assert_eq!(requests.iter().map(|(index, ..)| index).collect::<Vec<_>>(), [1]);
    }
}
