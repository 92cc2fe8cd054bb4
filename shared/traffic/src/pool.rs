//! Detects that a TCP service hangs behind a pool of connections, although each connection has had an answer once.
//!
//! Envoy does not see the queries, so a sidecar judges from the bytes and connections between two readings. It does so only for a pool,
//! which it knows by answers that keep coming on old connections. There are two signs:
//!
//! - **The caller gives up**: it replaces all its connections again and again, and gets only greetings. Only the new connections show
//!   that, because Envoy keeps an abandoned one half open until the service closes it too.
//! - **The pool stalls**: nothing comes back, although the kernel says that the caller spoke last on each connection. On a single
//!   connection that could be one long query, so there the caller must keep sending.
//!
//! One long query sends once, and an idle pool sends nothing, so neither is a sign.
use crate::counts::CallCounts;
use crate::reason::Reason;

/// Number of readings in a row with answers on old connections that show a pool.
const POOL_READINGS: u32 = 3;
/// Number of readings with unanswered bytes that show a stall.
const STALL_READINGS: u32 = 4;
/// Number of readings between two looks at the sockets of a healthy pool.
const SAMPLE_READINGS: u32 = 30;
/// A stall counts twice in a reading that covers more than this many seconds.
const LONG_READING: f64 = 15.0;
/// Maximum size of a greeting, with a chain of TLS certificates, in bytes.
const MAX_GREETING: f64 = 16_384.0;
/// The longest timeout of a caller that is recognised, in seconds. Pools renew their connections after longer times.
const MAX_TIMEOUT: f64 = 45.0;
/// A connection that ends within this many milliseconds has not waited for a timeout.
pub const BRIEF_MS: f64 = 900.0;
/// Seconds after which brief connections are known. Envoy merges its histograms only every five seconds.
const SETTLED: f64 = 8.0;
/// The factor by which a rate must differ from the usual one to be unusual.
const UNUSUAL: f64 = 4.0;

/// The activity of one caller towards one TCP port, between two readings.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpActivitySample {
    pub seconds: f64,
    /// Connections that are open now.
    pub open: u64,
    /// Connections that have ended within [`BRIEF_MS`].
    pub brief: u64,
}

/// The behaviour of a pool while it gets answers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Baseline {
    open: f64,
    sent_rate: f64,
    received_rate: f64,
}

/// The time since a caller began to replace its connections.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Churn {
    seconds: f64,
    opened: f64,
    brief: f64,
    /// Bytes per new connection, in the last readings that had one. They differ if a greeting comes in the reading after its connection.
    greetings: [f64; 3],
    /// Whether the pool counts as hung. It stays so when the service runs out of connections, and begins to refuse them at once.
    is_hung: bool,
    /// Rises with each reading that does not look like a hang, and falls with each that does.
    doubts: u32,
}

/// The state of the test for one caller and one TCP port.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TcpPoolDetector {
    /// `None` unless the caller keeps a pool.
    usual: Option<Baseline>,
    answered_in_a_row: u32,
    /// Readings with sent bytes since the last answer.
    unanswered: u32,
    /// The moving share of the earlier readings with sent bytes that had no answer. It is high for a caller that only publishes.
    one_way: f64,
    /// The new connections and the seconds of the healthy past, which fades. A pool with a short maximum lifetime always replaces some.
    renewals: (f64, f64),
    churn: Option<Churn>,
    /// Readings without an answer. `None` unless the pool had answers in each reading until then.
    silent: Option<u32>,
    /// The moving share of the connections on which the service spoke last, while the pool was healthy. It is low for consumers that
    /// wait for work or acknowledge messages.
    resting: Option<f64>,
    /// Whether the caller waits on all connections. `None` if the sockets were not read since the caller last sent.
    is_waiting: Option<bool>,
}

#[expect(clippy::cast_precision_loss, reason = "counts of seconds are far below 2^52")]
fn number(count: u64) -> f64 {
    count as f64
}

impl TcpPoolDetector {
    /// Takes the counts of one reading, and adds to them the failures that only this test can see.
    pub fn judge(&mut self, counts: &mut CallCounts, reading: TcpActivitySample) {
        let seconds = reading.seconds.max(0.1);
        let now = Baseline {
            open: number(reading.open),
            sent_rate: number(counts.sent_bytes) / seconds,
            received_rate: number(counts.received_bytes) / seconds,
        };
        let is_answered = counts.received_bytes > 0 && counts.connections == 0 && reading.open > 0;
        self.silent = match counts.received_bytes == 0 && reading.open > 0 {
            true if self.answered_in_a_row >= POOL_READINGS => Some(1),
            true => self.silent.map(|readings| readings.saturating_add(1)),
            false => None,
        };
        if self.silent.is_none() || counts.sent_bytes > 0 {
            self.is_waiting = None;
        }
        self.answered_in_a_row = if is_answered { self.answered_in_a_row.saturating_add(1) } else { 0 };
        if self.answered_in_a_row >= POOL_READINGS {
            let before = self.usual.unwrap_or(now);
            let mean = |before: f64, now: f64| 0.8 * before + 0.2 * now;
            self.usual = Some(Baseline {
                open: now.open,
                sent_rate: mean(before.sent_rate, now.sent_rate),
                received_rate: mean(before.received_rate, now.received_rate),
            });
            let harmless = self.churn.take().filter(|churn| !churn.is_hung).unwrap_or_default();
            let (opened, past) = self.renewals;
            self.renewals = (
                0.99 * opened + harmless.opened - harmless.brief,
                0.99 * past + harmless.seconds + seconds,
            );
        }
        if self.is_stalled(now) || self.is_waiting == Some(true) {
            // A sidecar that reports rarely would otherwise never have enough failures for an outage.
            counts.add_reason(Reason::Stalled, if seconds > LONG_READING { 2 } else { 1 });
        }
        // Connections without a greeting fail by their own outcome.
        if self.gives_up(counts, reading, now) && counts.received_bytes > 0 {
            let replaced = counts.connections.saturating_sub(counts.connect_failures);
            counts.add_reason(Reason::Abandoned, replaced);
            counts.connect_failures += replaced;
        }
    }

    /// Whether the test needs [`TcpPoolDetector::take_sockets`] before the next reading.
    pub fn needs_sockets(&self) -> bool {
        match self.silent {
            Some(readings) => readings >= 2 && self.is_waiting.is_none() && self.resting.is_some_and(|share| share >= 0.25),
            None => (POOL_READINGS..2 * POOL_READINGS).contains(&(self.answered_in_a_row % SAMPLE_READINGS)),
        }
    }

    /// Takes the number of the caller's connections, and of those on which it spoke last.
    pub fn take_sockets(&mut self, open: u32, waiting: u32) {
        if self.silent.is_some() {
            self.is_waiting = Some(waiting >= 2 && waiting == open);
        } else if open > 0 {
            let share = 1.0 - f64::from(waiting) / f64::from(open);
            self.resting = Some(0.7 * self.resting.unwrap_or(share) + 0.3 * share);
        }
    }

    fn is_stalled(&mut self, now: Baseline) -> bool {
        let was_stalled = self.unanswered >= STALL_READINGS;
        if now.received_rate > 0.0 || now.open == 0.0 {
            let silent = std::mem::take(&mut self.unanswered).min(STALL_READINGS);
            self.one_way = 0.95 * self.one_way + 0.05 * f64::from(silent);
            return false;
        }
        // An upload, such as PostgreSQL's COPY, gets its answer only at its end.
        let is_upload = self
            .usual
            .is_some_and(|usual| now.sent_rate > (UNUSUAL * usual.sent_rate).max(MAX_GREETING));
        if now.sent_rate > 0.0 && !is_upload && !was_stalled {
            self.unanswered += 1;
        }
        self.usual.is_some() && self.unanswered >= STALL_READINGS && self.one_way < 0.25
    }

    fn gives_up(&mut self, counts: &CallCounts, reading: TcpActivitySample, now: Baseline) -> bool {
        let Some(usual) = self.usual.filter(|_| counts.connections > 0 || self.churn.is_some()) else {
            return false;
        };
        let churn = self.churn.get_or_insert_default();
        churn.seconds += reading.seconds;
        churn.opened += number(counts.connections);
        churn.brief += number(reading.brief);
        let greeting = number(counts.received_bytes) / number(counts.connections.max(1));
        // A signature of TLS varies by a few bytes.
        let is_same = counts.connections > 0 && churn.greetings.iter().any(|earlier| (greeting - earlier).abs() <= 0.003 * greeting);
        let has_only_greetings = greeting <= MAX_GREETING && (is_same || now.received_rate * UNUSUAL <= usual.received_rate);
        if counts.connections > 0 {
            churn.greetings = [greeting, churn.greetings[0], churn.greetings[1]];
        }
        // A hang fills a pool. A pool that shrinks has little to do.
        let fits = has_only_greetings && now.open * 2.0 > usual.open;
        churn.doubts = if fits { churn.doubts.saturating_sub(1) } else { churn.doubts + 1 };
        let replaced = if churn.is_hung { churn.opened } else { churn.opened - churn.brief };
        let is_quick = usual.open * churn.seconds <= MAX_TIMEOUT * replaced;
        let is_replaced_twice = replaced >= (2.0 * usual.open).max(3.0) && replaced > 2.0 * churn.brief && churn.seconds >= SETTLED;
        let is_unusual = replaced * self.renewals.1 > UNUSUAL * self.renewals.0 * churn.seconds;
        churn.is_hung |= fits && churn.doubts <= 1 && is_replaced_twice && is_quick && is_unusual;
        let gives_up = churn.is_hung && churn.doubts <= 2;
        if churn.doubts > 5 {
            (self.usual, self.churn) = (None, None);
        } else if churn.seconds > 2.0 * MAX_TIMEOUT && !is_quick {
            self.churn = None;
        }
        gives_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Open, new and brief connections, and sent and received bytes of one reading.
    type Activity = [u64; 5];
    const BUSY: Activity = [10, 0, 0, 800, 2000];

    /// Plays ten readings of `before` and a hundred of `after`. Returns the readings of `after` that have a failure.
    fn failures(before: impl Fn(u64) -> Activity, after: impl Fn(u64) -> Activity) -> Vec<(i32, Reason)> {
        let mut pool = TcpPoolDetector::default();
        let judge = |(at, [open, connections, brief, sent_bytes, received_bytes]): (i32, Activity)| {
            let mut counts = CallCounts {
                connections,
                sent_bytes,
                received_bytes,
                ..CallCounts::default()
            };
            pool.judge(&mut counts, TcpActivitySample { seconds: 2.0, open, brief });
            Some((at, counts.reasons.into_keys().next()?))
        };
        (-10..)
            .zip((0..10).map(before).chain((0..100).map(after)))
            .filter_map(judge)
            .collect()
    }

    fn every(period: u64, activity: Activity) -> impl Fn(u64) -> Activity {
        move |n| if n % period == 0 { activity } else { [10, 0, 0, 0, 0] }
    }

    #[test]
    fn abandoned_or_stalled_pool_connections_count_as_failures() {
        let busy = |_| BUSY;
        let from = |first, reason| Vec::from_iter((first..100).map(|at| (at, reason)));
        assert_eq!(failures(busy, |_| [10, 7, 0, 700, 2800]), from(3, Reason::Abandoned));
        let until_full = |n| {
            if n < 12 {
                [10 + 7 * n, 7, 0, 700, 2800]
            } else {
                [100, 20, 20, 900, 1800]
            }
        };
        assert_eq!(
            failures(busy, until_full),
            from(3, Reason::Abandoned),
            "half-open connections fill the service"
        );
        assert_eq!(
            failures(busy, every(15, [10, 10, 0, 1000, 4000]))[0],
            (15, Reason::Abandoned),
            "a timeout of 30 s"
        );
        assert_eq!(failures(busy, |_| [10, 0, 0, 40, 0]), from(3, Reason::Stalled));
    }

    #[test]
    fn pool_is_stalled_if_all_connections_unusually_await_a_response() {
        for (name, open, usually_waiting, waiting, sent, stalls) in [
            ("locked", 4, 0, 4, 0, 8),
            ("idle", 4, 0, 0, 0, 0),
            ("long queries", 4, 0, 3, 0, 0),
            ("one connection", 1, 0, 1, 0, 0),
            ("uploads", 4, 0, 4, 9_000_000, 0),
            ("consumers that wait for work", 4, 4, 4, 0, 0),
        ] {
            let (mut pool, mut sum) = (TcpPoolDetector::default(), CallCounts::default());
            for (sent_bytes, received_bytes, waiting) in [[(80, 200, usually_waiting); 10], [(sent, 0, waiting); 10]].concat() {
                let mut counts = CallCounts {
                    sent_bytes,
                    received_bytes,
                    ..CallCounts::default()
                };
                pool.judge(
                    &mut counts,
                    TcpActivitySample {
                        seconds: 2.0,
                        open: open.into(),
                        brief: 0,
                    },
                );
                if pool.needs_sockets() {
                    pool.take_sockets(open, waiting);
                }
                sum.add(&counts);
            }
            assert_eq!(sum.stalls(), stalls, "{name}");
        }
    }

    #[test]
    fn ordinary_uses_of_a_pool_do_not_fail() {
        let cases: [(&str, &dyn Fn(u64) -> Activity); 8] = [
            ("idle", &|_| [10, 0, 0, 0, 0]),
            ("a long query", &every(1000, [10, 0, 0, 90, 0])),
            ("an upload", &|_| [10, 0, 0, 9_000_000, 0]),
            ("idle, and renewed every two minutes", &every(60, [10, 10, 0, 1000, 4000])),
            ("idle beside a health check", &|_| [10, 1, 1, 80, 400]),
            ("shrunk, with a connection for each query", &|_| [2, 1, 0, 100, 460]),
            ("a peak with extra connections", &|n| {
                [30, 20 + n % 3, 0, 8000, 30_000 + n % 5 * 4000]
            }),
            ("short connections that are known late", &|n| {
                [10, 40, if n % 3 == 2 { 120 } else { 0 }, 4000, 18_400]
            }),
        ];
        for (name, after) in cases {
            assert_eq!(failures(|_| BUSY, after), [], "{name}");
        }
        let renewed = |n: u64| {
            let (new, is_busy) = (if n.is_multiple_of(15) { 10 } else { 0 }, u64::from(n < 40));
            [10, new, 0, new * 100 + is_busy * 800, new * 400 + is_busy * 2000]
        };
        assert_eq!(failures(|_| BUSY, renewed), [], "a lifetime of 30 s, busy and then idle");
        let publisher = |n| [1, 0, 0, 500, if n % 15 == 0 { 8 } else { 0 }];
        assert_eq!(failures(publisher, publisher), []);
        assert_eq!(failures(|_| [3, 6, 0, 600, 2400], |_| [3, 6, 0, 600, 2400]), [], "no pool");
    }
}
