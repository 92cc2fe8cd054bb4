//! Stores the [`history`] of the zone's traffic in the node's local database, and answers queries on it. A query result sums the per-minute
//! call counts on disk and those that are still in memory, in the `TrafficCounters`.
//!
//! Invariant: the calls of each minute are counted exactly once. Queries take the same lock as the code that moves a minute's counts from
//! memory to disk.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use ursa_store::local::{Error, LocalDb, LocalDbTable, LocalWriteBatch};
use ursa_traffic::{
    TrafficCounters, TrafficQuery, TrafficWindow,
    coverage::CoveredPeriods,
    history::{self, SHARDS, TrafficHistoryAccumulator, TrafficHistoryResolution, TrafficHistoryRowKey, TrafficSums},
    ledger::{EdgeTraffic, RECENT_SECONDS},
    monitor::PersistedAlarmState,
};

/// The key of the stored alarms among the marks of the local database.
const ALARMS: &[u8] = b"traffic-alarms";
/// Extra retention beyond the longest query window, in seconds. It is needed because windows are rounded up.
const MARGIN: u64 = 3600;

/// The traffic history of one zone: its call counts per minute and per hour.
pub(super) struct Archive {
    ledger: Arc<Mutex<TrafficCounters>>,
    /// The node's local database. If it is `None`, only the call counts that are still in memory (in the `TrafficCounters`) are available.
    local: Option<LocalDb>,
    max_bytes: u64,
    /// When this process began to count calls.
    pub(super) started: u64,
    rows: tokio::sync::Mutex<Rows>,
    /// Keeps an older state of the alarms from replacing a newer one.
    remembering: tokio::sync::Mutex<()>,
}

/// An index of the traffic history rows on disk, with their sizes.
#[derive(Default)]
struct Rows {
    /// The value of [`LocalDb::loss_count`] when the sizes were read, or `None` if they must still be read.
    read_at: Option<u64>,
    /// Bytes in each shard, by tier and start time.
    sizes: BTreeMap<(TrafficHistoryResolution, u64), [u64; SHARDS as usize]>,
}

impl Rows {
    fn set(&mut self, key: TrafficHistoryRowKey, bytes: usize) {
        if let Some(size) = self.sizes.entry((key.tier, key.begin)).or_default().get_mut(usize::from(key.shard)) {
            *size = bytes as u64;
        }
    }

    fn oldest(&self, tier: TrafficHistoryResolution) -> Option<u64> {
        self.sizes.range((tier, 0)..=(tier, u64::MAX)).next().map(|((_, begin), _)| *begin)
    }

    /// Returns the time of the oldest data in a tier (the per-minute or the per-hour rows). The oldest hourly row may cover only part of
    /// its hour. So if the oldest per-minute row is in that hour, the time of that row is returned.
    fn since(&self, tier: TrafficHistoryResolution) -> Option<u64> {
        let oldest = self.oldest(tier)?;
        let minute = self
            .oldest(TrafficHistoryResolution::Minutes)
            .filter(|minute| tier.begin(*minute) == oldest);
        Some(minute.unwrap_or(oldest))
    }

    /// Returns the time in which the rows of a tier prove that the zone has counted calls. Where per-minute rows exist, they decide,
    /// because they also show short gaps.
    fn coverage(&self, tier: TrafficHistoryResolution) -> CoveredPeriods {
        let [minutes, hours] = [TrafficHistoryResolution::Minutes, TrafficHistoryResolution::Hours].map(|tier| {
            let rows = self.sizes.range((tier, 0)..=(tier, u64::MAX));
            CoveredPeriods::of_rows(rows.map(|((_, begin), _)| *begin), tier.length())
        });
        let earlier = hours.between(0, self.oldest(TrafficHistoryResolution::Minutes).unwrap_or(u64::MAX));
        minutes.union(&earlier).between(self.oldest(tier).unwrap_or(u64::MAX), u64::MAX)
    }

    /// Removes the history rows that are too old, and returns the keys of all removed rows. If the remaining rows exceed `max_bytes`, it
    /// also removes the oldest rows of the tier (per-minute or per-hour) that uses more space, so that neither tier displaces the other.
    fn expire(&mut self, now: u64, max_bytes: u64) -> Vec<TrafficHistoryRowKey> {
        let mut gone = Vec::new();
        let mut take = |rows: &mut Self, tier: TrafficHistoryResolution, begin: u64| -> u64 {
            let sizes = rows.sizes.remove(&(tier, begin)).unwrap_or_default();
            gone.extend(
                (0..SHARDS)
                    .zip(sizes)
                    .filter(|(_, size)| *size > 0)
                    .map(|(shard, _)| TrafficHistoryRowKey { tier, shard, begin }),
            );
            sizes.iter().sum()
        };
        for tier in TrafficHistoryResolution::ALL {
            while let Some(begin) = self.oldest(tier).filter(|begin| begin + tier.kept() + MARGIN < now) {
                take(self, tier, begin);
            }
        }
        let bytes_of = |tier| {
            self.sizes
                .range((tier, 0)..=(tier, u64::MAX))
                .flat_map(|(_, sizes)| sizes)
                .sum::<u64>()
        };
        let [mut minutes, mut hours] = [TrafficHistoryResolution::Minutes, TrafficHistoryResolution::Hours].map(bytes_of);
        while minutes + hours > max_bytes {
            let (tier, bytes) = if minutes >= hours {
                (TrafficHistoryResolution::Minutes, &mut minutes)
            } else {
                (TrafficHistoryResolution::Hours, &mut hours)
            };
            let Some(begin) = self.oldest(tier) else { break };
            *bytes -= take(self, tier, begin);
        }
        gone
    }
}

/// Returns the key range of one shard, starting at the time `from`.
fn range(tier: TrafficHistoryResolution, shard: u8, from: u64) -> (Vec<u8>, Vec<u8>) {
    let key = |begin| TrafficHistoryRowKey { tier, shard, begin }.bytes();
    (key(from), key(u64::MAX))
}

/// Decodes one row of the traffic history, and calls `see` with the row's start time and each `EdgeTraffic` in it. A row that a newer version of
/// Ursa wrote is skipped.
fn flows_of(key: &[u8], value: &[u8], mut see: impl FnMut(u64, EdgeTraffic)) {
    if let Some((key, flows)) = TrafficHistoryRowKey::parse(key).zip(history::decode(value)) {
        flows.into_iter().for_each(|flow| see(key.begin, flow));
    }
}

impl Archive {
    pub(super) fn new(ledger: Arc<Mutex<TrafficCounters>>, local: Option<LocalDb>, max_bytes: u64, now: u64) -> Self {
        Self {
            ledger,
            local,
            max_bytes,
            started: now,
            rows: tokio::sync::Mutex::default(),
            remembering: tokio::sync::Mutex::default(),
        }
    }

    /// Takes the lock, and reads the row sizes if they were not read since the database was last recreated.
    async fn lock(&self, local: &LocalDb) -> Result<tokio::sync::MutexGuard<'_, Rows>, Error> {
        let mut rows = self.rows.lock().await;
        if rows.read_at != Some(local.loss_count()) {
            let mut found = Rows::default();
            for (tier, shard) in TrafficHistoryResolution::ALL
                .into_iter()
                .flat_map(|tier| (0..SHARDS).map(move |shard| (tier, shard)))
            {
                let note = |found: &mut Rows, key: &[u8], value: &[u8]| {
                    TrafficHistoryRowKey::parse(key)
                        .into_iter()
                        .for_each(|key| found.set(key, value.len()))
                };
                found = local.fold(LocalDbTable::Traffic, range(tier, shard, 0), found, note).await?;
            }
            found.read_at = Some(local.loss_count());
            *rows = found;
        }
        Ok(rows)
    }

    /// Moves the call counts of the minutes that start before the time `before` from memory (the `TrafficCounters`) to disk. Also deletes rows that
    /// exceed the age or size limit. After an error, the counts are still in memory.
    pub(super) async fn save(&self, now: u64, before: u64) -> Result<(), Error> {
        let Some(local) = &self.local else { return Ok(()) };
        let mut rows = self.lock(local).await?;
        let (ledger, is_kept) = (self.ledger.clone(), self.max_bytes > 0);
        let new = tokio::task::spawn_blocking(move || {
            let minutes = ledger.lock().unsaved(0..before, |_| is_kept);
            history::rows(minutes)
        });
        let mut batch = LocalWriteBatch::default();
        // Mark the cached row sizes as invalid until the batch is written. If the write fails, they are read from disk again.
        let read_at = rows.read_at.take();
        for (key, sums) in new.await.map_err(|_| Error::Closed)? {
            let add = |sums: &mut TrafficSums, key: &[u8], value: &[u8]| flows_of(key, value, |_, flow| sums.add(flow));
            let value = local
                .fold(LocalDbTable::Traffic, (key.bytes(), key.bytes()), sums, add)
                .await?
                .encode();
            rows.set(key, value.len());
            batch.put(LocalDbTable::Traffic, &key.bytes(), value);
        }
        for key in rows.expire(now, self.max_bytes) {
            batch.remove(LocalDbTable::Traffic, &key.bytes());
        }
        if batch.is_empty() {
            rows.read_at = read_at;
            return Ok(());
        }
        local.apply(batch).await?;
        rows.read_at = read_at;
        if is_kept {
            self.ledger.lock().saved(before);
        }
        local.flush().await
    }

    /// Stores the open alarms, or removes the stored ones if there are none.
    pub(super) async fn remember(&self, memory: impl FnOnce() -> Option<PersistedAlarmState>) -> Result<(), Error> {
        let Some(local) = &self.local else { return Ok(()) };
        let (_turn, mut batch) = (self.remembering.lock().await, LocalWriteBatch::default());
        match memory().and_then(|memory| serde_json::to_vec(&memory).ok()) {
            Some(bytes) => batch.put(LocalDbTable::Marks, ALARMS, bytes),
            None if local.get(LocalDbTable::Marks, ALARMS.to_vec()).await?.is_some() => batch.remove(LocalDbTable::Marks, ALARMS),
            None => return Ok(()),
        }
        local.apply(batch).await?;
        local.flush().await
    }

    /// Reads the stored alarms. `None` if there are none, or if they cannot be read.
    pub(super) async fn memory(&self) -> Option<PersistedAlarmState> {
        let bytes = self.local.as_ref()?.get(LocalDbTable::Marks, ALARMS.to_vec()).await.ok()??;
        serde_json::from_slice(&bytes).ok()
    }

    /// Answers a query for which [`TrafficQuery::needs_history`] is true.
    pub(super) async fn read(&self, query: &TrafficQuery, now: u64) -> Result<TrafficWindow, Error> {
        let mut reading = TrafficHistoryAccumulator::new(query.clone(), now);
        let (tier, from) = (reading.tier, reading.from);
        let mut rows = None;
        if let Some(local) = &self.local {
            rows = Some(self.lock(local).await?);
            for shard in reading.shards() {
                let add = |reading: &mut TrafficHistoryAccumulator, key: &[u8], value: &[u8]| {
                    flows_of(key, value, |begin, flow| reading.add(begin, flow))
                };
                reading = local.fold(LocalDbTable::Traffic, range(tier, shard, from), reading, add).await?;
            }
        }
        let (unsaved, recent) = {
            let (ledger, wanted) = (self.ledger.lock(), |edge: &_| query.wants(edge));
            (ledger.unsaved(from..u64::MAX, wanted), ledger.window(now, RECENT_SECONDS, wanted))
        };
        let oldest_unsaved = unsaved.iter().map(|(begin, _)| *begin).min();
        unsaved.into_iter().for_each(|(begin, flow)| reading.add(begin, flow));
        // Report from which time data exists, so that a period whose counts were deleted or dropped does not look like a period without
        // calls.
        let since = match rows.and_then(|rows| rows.since(tier)) {
            Some(saved) => saved,
            None => oldest_unsaved.unwrap_or(0).max(self.started),
        };
        Ok(reading.finish(since, recent.flows))
    }

    /// Returns the time in which the stored rows of a tier prove that the zone has counted calls. It is empty if they cannot be read.
    pub(super) async fn coverage(&self, tier: TrafficHistoryResolution) -> CoveredPeriods {
        let Some(local) = &self.local else {
            return CoveredPeriods::default();
        };
        self.lock(local).await.map(|rows| rows.coverage(tier)).unwrap_or_default()
    }

    /// Calls `see` with each per-minute call count that was saved since the time `from`. The counts of one edge (a caller and a called
    /// service) arrive in time order.
    pub(super) async fn minutes<T: Send + 'static>(&self, from: u64, mut state: T, see: fn(&mut T, EdgeTraffic)) -> Result<T, Error> {
        let Some(local) = &self.local else { return Ok(state) };
        for shard in 0..SHARDS {
            let pass = move |state: &mut T, key: &[u8], value: &[u8]| flows_of(key, value, |_, flow| see(state, flow));
            state = local
                .fold(
                    LocalDbTable::Traffic,
                    range(TrafficHistoryResolution::Minutes, shard, from),
                    state,
                    pass,
                )
                .await?;
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time at the start of an hour.
    const NOW: u64 = 1_800_000_000;

    /// Builds rows of 100 bytes each, all in one shard.
    fn rows(minutes: u64, hours: u64) -> Rows {
        let mut rows = Rows::default();
        for (tier, count) in [
            (TrafficHistoryResolution::Minutes, minutes),
            (TrafficHistoryResolution::Hours, hours),
        ] {
            for begin in (1..=count).map(|age| NOW - age * tier.length()) {
                rows.set(TrafficHistoryRowKey { tier, shard: 3, begin }, 100);
            }
        }
        rows
    }

    #[test]
    fn archive_keeps_a_day_of_minutes_and_a_week_of_hours() {
        let mut rows = rows(2000, 200);
        let gone = rows.expire(NOW, u64::MAX);
        assert_eq!(gone.len(), 2000 - 25 * 60 + 200 - 169);
        assert!(gone.iter().all(|key| key.shard == 3));
        assert_eq!(
            TrafficHistoryResolution::ALL.map(|tier| rows.since(tier)),
            [Some(NOW - 25 * 3600), Some(NOW - 169 * 3600)]
        );
    }

    #[test]
    fn size_limit_evicts_from_the_larger_tier_first() {
        let mut rows = rows(100, 10);
        assert_eq!(rows.expire(NOW, 3000).len(), 80);
        assert_eq!(
            TrafficHistoryResolution::ALL.map(|tier| rows.since(tier)),
            [Some(NOW - 20 * 60), Some(NOW - 10 * 3600)]
        );
        rows.expire(NOW, 600);
        assert_eq!(
            TrafficHistoryResolution::ALL.map(|tier| rows.since(tier)),
            [Some(NOW - 3 * 60), Some(NOW - 3 * 3600)]
        );
    }

    #[test]
    fn coverage_of_the_history_omits_the_hours_without_a_zone() {
        let mut rows = rows(600, 48);
        rows.sizes.retain(|(_, begin), _| !(NOW - 5 * 3600..NOW - 2 * 3600).contains(begin));
        let seconds = TrafficHistoryResolution::ALL.map(|tier| rows.coverage(tier).seconds());
        assert_eq!(seconds, [7 * 3600 - 4 * 60, (37 + 7) * 3600 - 4 * 60]);
    }

    #[test]
    fn hourly_tier_begins_at_its_first_recorded_minute() {
        assert_eq!(rows(5, 1).since(TrafficHistoryResolution::Hours), Some(NOW - 300));
    }
}
