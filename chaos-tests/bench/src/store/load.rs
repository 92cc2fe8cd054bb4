//! Generates closed-loop load: each client has one call in flight, and makes the next call when the response arrives.
//!
//! Connection setup and warm-up are not measured. A failed call is counted as a failure, and its latency is not recorded.
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::times::DurationHistogram;

use super::client::{BenchMemberEndpoint, KeyValueClient};

/// Length of a value, in bytes.
pub const VALUE: usize = 512;
/// Number of keys that each client owns. The client writes its keys in turn.
pub const KEYS: u64 = 16;
/// Duration of the warm-up, in which clients make calls that are not measured.
pub(super) const WARM_UP: Duration = Duration::from_millis(300);

/// The kind of call that the clients make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadOperation {
    /// Store a new value.
    Put,
    /// Read a key linearizably.
    Get,
}

/// The latencies and failures that one load run measured.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LoadMeasurement {
    /// Latencies of the accepted calls.
    pub times: DurationHistogram,
    /// Number of failed calls.
    pub failed: u64,
    /// The first failure.
    pub failure: Option<String>,
    /// Duration of the measured period, without the warm-up.
    pub took: Duration,
}

impl LoadMeasurement {
    /// Accepted calls per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        ratio(self.times.count() as f64, self.took.as_secs_f64())
    }

    /// Adds the results of another time slice of the same measurement.
    pub fn add(&mut self, other: &Self) {
        self.times.add(&other.times);
        self.failed += other.failed;
        self.failure = self.failure.take().or_else(|| other.failure.clone());
        self.took += other.took;
    }
}

/// Returns `a / b`, or 0 if `b` is not positive.
#[must_use]
pub fn ratio(a: f64, b: f64) -> f64 {
    if b > 0.0 { a / b } else { 0.0 }
}

/// Returns a value that no other write has. It is base64 text, as a secret's value must be.
#[must_use]
pub fn value(n: u64) -> Bytes {
    text(n, VALUE).into()
}

/// Returns unique base64 text like [`value`]. `length` must be a multiple of 4 and at least 16.
#[must_use]
pub fn text(n: u64, length: usize) -> String {
    let mut text = format!("{n:016x}");
    // Pseudo-random content, so that no layer can compress it.
    let mut state = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    while text.len() < length {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        text.push(char::from(b'a' + u8::try_from((state >> 33) % 26).unwrap_or_default()));
    }
    text
}

/// Connects `count` clients, spread over these endpoints.
///
/// # Errors
/// If a client cannot connect.
pub async fn connect(endpoints: &[BenchMemberEndpoint], count: usize) -> anyhow::Result<Vec<KeyValueClient>> {
    anyhow::ensure!(!endpoints.is_empty(), "nobody to connect to");
    let mut clients = Vec::with_capacity(count);
    let all: Vec<&BenchMemberEndpoint> = endpoints.iter().cycle().take(count).collect();
    // Connect in batches, because servers limit the rate of handshakes.
    for some in all.chunks(16) {
        clients.extend(try_join_all(some.iter().map(|endpoint| KeyValueClient::open(endpoint))).await?);
    }
    Ok(clients)
}

/// Runs the load for `time`, after a warm-up. Calls the callback `counted` once, when the warm-up ends. Returns the measurements and the
/// value that `counted` returned.
///
/// # Errors
/// If a client panicked, or `counted` failed.
pub async fn run<T>(
    clients: Vec<KeyValueClient>,
    work: LoadOperation,
    time: Duration,
    counted: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(LoadMeasurement, T)> {
    let begin = Instant::now() + WARM_UP;
    let end = begin + time;
    let mut running = JoinSet::new();
    for (n, client) in (0..).zip(clients) {
        running.spawn(one(client, n, work, begin, end));
    }
    ursa_harness::processes::wait::pause_until(begin).await;
    let told = counted()?;
    let mut outcome = LoadMeasurement {
        took: time,
        ..LoadMeasurement::default()
    };
    while let Some(done) = running.join_next().await {
        let part = done.context("a client of the load ended badly")?;
        outcome.add(&part);
    }
    Ok((outcome, told))
}

async fn one(mut client: KeyValueClient, number: u64, work: LoadOperation, begin: Instant, end: Instant) -> LoadMeasurement {
    let mut outcome = LoadMeasurement::default();
    // Start from a random number, so that values also differ between runs.
    let mut n = (rand_seed() << 20) | (number << 40);
    loop {
        let start = Instant::now();
        if start >= end {
            return outcome;
        }
        n += 1;
        let key = number * KEYS + n % KEYS;
        let done = match work {
            LoadOperation::Put => client.put(key, value(n)).await,
            LoadOperation::Get => client.get(key).await,
        };
        let now = Instant::now();
        match done {
            // Count a call if it ends within the measured period. Calls that are in flight at the start or end of the period then do not
            // distort the rate.
            Ok(()) if now >= begin && now < end => outcome.times.record(now - start),
            Ok(()) => {}
            Err(error) => {
                outcome.failed += 1;
                outcome.failure.get_or_insert_with(|| format!("{error:#}"));
                // Pause after a failure, so that a server that refuses at once does not get ten thousand requests a second.
                ursa_harness::processes::wait::pause_until(now + Duration::from_millis(5)).await;
            }
        }
    }
}

fn rand_seed() -> u64 {
    u64::from_be_bytes(uuid::Uuid::new_v4().as_bytes().first_chunk::<8>().copied().unwrap_or_default())
}

/// Stores every key below `count` once, with 64 clients.
///
/// # Errors
/// If a write fails.
pub async fn fill(endpoints: &[BenchMemberEndpoint], count: u64) -> anyhow::Result<Duration> {
    const CLIENTS: u64 = 64;
    let clients = connect(endpoints, usize::try_from(CLIENTS)?).await?;
    let start = Instant::now();
    let seed = rand_seed();
    try_join_all((0..).zip(clients).map(|(first, mut client)| async move {
        for key in (first..count).step_by(usize::try_from(CLIENTS)?) {
            client
                .put(key, value(seed.wrapping_add(key)))
                .await
                .with_context(|| format!("key {key}"))?;
        }
        anyhow::Ok(())
    }))
    .await?;
    Ok(start.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_base64_of_the_right_length_and_all_different() {
        let values: std::collections::BTreeSet<Bytes> = (0..100).map(value).collect();
        assert_eq!(values.len(), 100);
        assert!(
            values
                .iter()
                .all(|v| v.len() == VALUE && VALUE.is_multiple_of(4) && v.iter().all(u8::is_ascii_alphanumeric))
        );
    }

    #[test]
    fn outcomes_sum_their_counts_times_and_failures() {
        let mut part = LoadMeasurement {
            took: Duration::from_secs(2),
            ..LoadMeasurement::default()
        };
        part.times.record(Duration::from_millis(1));
        let mut all = part.clone();
        all.add(&LoadMeasurement {
            failed: 1,
            failure: Some("no".into()),
            ..part
        });
        assert_eq!((all.times.count(), all.failed, all.failure.as_deref()), (2, 1, Some("no")));
        assert!((all.rate() - 0.5).abs() < 1e-9);
        assert!(ratio(1.0, 0.0).abs() < 1e-9);
    }
}
