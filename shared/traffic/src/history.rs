//! A zone's traffic history as database rows: one day by minute, and one week by hour. Also sums the rows for queries.
//!
//! ```text
//! key     tier (1 byte) | shard (1 byte) | begin (8 bytes, big-endian, seconds since 1970)
//! value   format (1 byte) | LZ4 block of the flows, then of their outcomes, then of their hosts outside of the mesh, in postcard
//! ```
//! The shard is a hash of the called service's name, so a query for one service reads a sixteenth of the rows. Each row contains the names of its
//! edges, so losing one row does not affect the others.
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::counts::{AttemptCounts, CallCounts};
use crate::edge::TrafficEdge;
use crate::latency::LatencyHistogram;
use crate::ledger::{EdgeTraffic, MAX_EDGES, MAX_IDENTITIES, TrafficWindow};
use crate::outside::PassthroughHostTraffic;
use crate::picture::TrafficQuery;
use crate::reason::Reason;

/// Number of rows over which the edges of one minute or hour are spread.
pub const SHARDS: u8 = 16;
/// The version of the format in which a row's value is encoded.
const FORMAT: u8 = 1;
/// Maximum number of separate edges in a sum of rows. Further edges are summed as `others`. The limit is higher than that of the in-memory
/// `TrafficCounters`, because a long period includes workloads that no longer exist.
const MAX_SUMMED: usize = 2 * MAX_EDGES;
/// Windows longer than this many seconds are summed from hourly rows.
const FROM_MINUTES: u64 = 6 * 3600;

/// The time resolution of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum TrafficHistoryResolution {
    Minutes = b'm',
    Hours = b'h',
}

impl TrafficHistoryResolution {
    pub const ALL: [Self; 2] = [Self::Minutes, Self::Hours];

    /// Seconds that one row covers.
    pub const fn length(self) -> u64 {
        match self {
            Self::Minutes => 60,
            Self::Hours => 3600,
        }
    }

    /// How long the rows of this resolution are kept, in seconds. It is the longest period that a query can read from them.
    pub const fn kept(self) -> u64 {
        match self {
            Self::Minutes => 24 * 3600,
            Self::Hours => TrafficQuery::MAX_WINDOW,
        }
    }

    /// The start time of the row that contains `time`.
    pub fn begin(self, time: u64) -> u64 {
        time - time % self.length()
    }
}

/// Where a row is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TrafficHistoryRowKey {
    pub tier: TrafficHistoryResolution,
    pub shard: u8,
    pub begin: u64,
}

impl TrafficHistoryRowKey {
    pub fn bytes(self) -> Vec<u8> {
        [&[self.tier as u8, self.shard][..], &self.begin.to_be_bytes()].concat()
    }

    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let ([tier, shard], begin) = bytes.split_first_chunk()?;
        Some(Self {
            tier: TrafficHistoryResolution::ALL.into_iter().find(|known| *known as u8 == *tier)?,
            shard: *shard,
            begin: u64::from_be_bytes(begin.try_into().ok()?),
        })
    }
}

/// Returns the shard that stores the calls to a service. The result is part of the storage format, so this function must never change.
pub(crate) fn shard(service: &str) -> u8 {
    let hash = service
        .bytes()
        .fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    hash.to_be_bytes().into_iter().fold(0, |folded, byte| folded ^ byte) % SHARDS
}

/// The summed traffic of a period, with one entry per edge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficSums(BTreeMap<TrafficEdge, (CallCounts, BTreeSet<String>)>);

/// The stored form of a flow. Adding a field requires a new [`FORMAT`].
#[derive(Serialize, Deserialize)]
struct Record<'a> {
    #[serde(borrow)]
    names: [&'a str; 9],
    #[serde(borrow)]
    identities: Vec<&'a str>,
    numbers: [u64; 11],
    latency: LatencyHistogram,
    zones: BTreeMap<String, AttemptCounts>,
}

/// The stored counts of how an edge's calls ended. These records follow the list of `Record`s in a row, so that older releases ignore them.
#[derive(Default, Serialize, Deserialize)]
struct OutcomeRecord {
    classified: u64,
    inconclusive: u64,
    tls_failures: u64,
    reasons: BTreeMap<Reason, u64>,
}

impl TrafficSums {
    pub fn add(&mut self, flow: EdgeTraffic) {
        let (edge, identities) = match self.0.len() < MAX_SUMMED || self.0.contains_key(&flow.edge) {
            true => (flow.edge, flow.identities),
            false => (flow.edge.into_others(), BTreeSet::new()),
        };
        let (counts, known) = self.0.entry(edge).or_default();
        counts.add(&flow.counts);
        for identity in identities {
            if known.len() < MAX_IDENTITIES {
                known.insert(identity);
            }
        }
    }

    pub fn into_flows(self) -> impl Iterator<Item = EdgeTraffic> {
        self.0.into_iter().map(|(edge, (counts, identities))| EdgeTraffic {
            edge,
            counts,
            identities,
            ..EdgeTraffic::default()
        })
    }

    /// Encodes the flows as a row value.
    pub fn encode(&self) -> Vec<u8> {
        let records = self.0.iter().map(|(edge, (counts, identities))| Record {
            names: edge.names(),
            identities: identities.iter().map(String::as_str).collect(),
            numbers: counts.numbers(),
            latency: counts.latency.coarse(),
            zones: counts.zones.clone(),
        });
        let outcomes = self.0.values().map(|(counts, _)| OutcomeRecord {
            classified: counts.classified,
            inconclusive: counts.inconclusive,
            tls_failures: counts.tls_failures,
            reasons: counts.reasons.clone(),
        });
        let hosts = Vec::from_iter(self.0.values().map(|(counts, _)| &counts.hosts));
        let lists = (records.collect::<Vec<_>>(), outcomes.collect::<Vec<_>>());
        let retries = Vec::from_iter(self.0.values().map(|(counts, _)| counts.retries));
        let plain = match hosts.iter().all(|hosts| hosts.is_empty()) && retries.iter().all(|retries| *retries == 0) {
            true => postcard::to_vec(&lists),
            false => postcard::to_vec(&(lists, hosts, retries)),
        };
        let plain = plain.expect("texts and numbers can always be written");
        [&[FORMAT][..], &lz4_flex::block::compress_prepend_size(&plain)].concat()
    }
}

/// Decodes a row value. Returns `None` if it has another format or is damaged.
pub fn decode(value: &[u8]) -> Option<Vec<EdgeTraffic>> {
    let packed = value.strip_prefix(&[FORMAT])?;
    let plain = lz4_flex::block::decompress_size_prepended(packed).ok()?;
    let (records, rest): (Vec<Record<'_>>, _) = postcard::take_from_bytes(&plain).ok()?;
    let (outcomes, rest): (Vec<OutcomeRecord>, _) = postcard::take_from_bytes(rest).unwrap_or_default();
    let mut outcomes = outcomes.into_iter();
    let (hosts, rest): (Vec<Vec<PassthroughHostTraffic>>, _) = postcard::take_from_bytes(rest).unwrap_or_default();
    let mut hosts = hosts.into_iter();
    let mut retries = postcard::from_bytes::<Vec<u64>>(rest).unwrap_or_default().into_iter();
    let flow = |record: Record<'_>| {
        let outcomes = outcomes.next().unwrap_or_default();
        let mut counts = CallCounts {
            latency: record.latency,
            zones: record.zones,
            classified: outcomes.classified,
            inconclusive: outcomes.inconclusive,
            tls_failures: outcomes.tls_failures,
            reasons: outcomes.reasons,
            retries: retries.next().unwrap_or_default(),
            hosts: hosts.next().unwrap_or_default(),
            ..CallCounts::default()
        };
        for (number, stored) in counts.numbers_mut().into_iter().zip(record.numbers) {
            *number = stored;
        }
        EdgeTraffic {
            edge: TrafficEdge::from_names(record.names.map(str::to_owned)),
            counts,
            identities: record.identities.into_iter().map(str::to_owned).collect(),
            ..EdgeTraffic::default()
        }
    };
    Some(records.into_iter().map(flow).collect())
}

/// Groups the per-minute traffic of edges by database row. Returns the sums to add to each minute row and each hour row.
pub fn rows(minutes: Vec<(u64, EdgeTraffic)>) -> BTreeMap<TrafficHistoryRowKey, TrafficSums> {
    let mut rows: BTreeMap<TrafficHistoryRowKey, TrafficSums> = BTreeMap::new();
    for (minute, flow) in minutes {
        let shard = shard(&flow.edge.to.name);
        for tier in TrafficHistoryResolution::ALL {
            let begin = tier.begin(minute);
            rows.entry(TrafficHistoryRowKey { tier, shard, begin })
                .or_default()
                .add(flow.clone());
        }
    }
    rows
}

/// Accumulates the result of a query from rows.
#[derive(Debug)]
pub struct TrafficHistoryAccumulator {
    query: TrafficQuery,
    /// The end of the window.
    until: u64,
    /// The tier to read.
    pub tier: TrafficHistoryResolution,
    /// The start time of the first row to read. The queried period is extended to whole rows, or to whole steps if the query has a step.
    pub from: u64,
    sums: TrafficSums,
    steps: BTreeMap<u64, CallCounts>,
}

impl TrafficHistoryAccumulator {
    pub fn new(query: TrafficQuery, now: u64) -> Self {
        let tier = match query.step {
            Some(step) if step.is_multiple_of(TrafficHistoryResolution::Hours.length()) => TrafficHistoryResolution::Hours,
            None if query.window > FROM_MINUTES => TrafficHistoryResolution::Hours,
            _ => TrafficHistoryResolution::Minutes,
        };
        // Round the end of a past window down to a whole row.
        let until = query.ago.map_or(now, |ago| tier.begin(now.saturating_sub(ago)));
        let from = until.saturating_sub(query.window.min(tier.kept()));
        Self {
            from: from - from % query.step.unwrap_or(0).max(tier.length()),
            query,
            until,
            tier,
            sums: TrafficSums::default(),
            steps: BTreeMap::new(),
        }
    }

    /// The shards that can contain matching edges.
    pub fn shards(&self) -> Vec<u8> {
        self.query
            .to
            .as_ref()
            .map_or_else(|| (0..SHARDS).collect(), |to| vec![shard(&to.name)])
    }

    /// Adds an edge's traffic for the period that starts at `begin`. It comes from a stored row, or from a minute that is not saved yet.
    pub fn add(&mut self, begin: u64, flow: EdgeTraffic) {
        if begin < self.from || (self.query.ago.is_some() && begin >= self.until) || !self.query.wants(&flow.edge) {
            return;
        }
        match self.query.step {
            Some(step) => self.steps.entry(begin - begin % step.max(1)).or_default().add_calls(&flow.counts),
            None => self.sums.add(flow),
        }
    }

    /// Returns the result of the query. `since` is the time at which the zone's data begins. `recent` is the traffic of the last few
    /// seconds, from which the numbers of open connections are taken.
    pub fn finish(mut self, since: u64, recent: Vec<EdgeTraffic>) -> TrafficWindow {
        let mut open = BTreeMap::new();
        for flow in recent.into_iter().filter(|flow| flow.open > 0 && self.query.step.is_none()) {
            open.insert(flow.edge.clone(), flow.open);
            // Include edges whose open connections were idle for the whole window.
            self.sums.add(EdgeTraffic {
                counts: CallCounts::default(),
                ..flow
            });
        }
        let flows = self.sums.into_flows().map(|flow| EdgeTraffic {
            open: open.get(&flow.edge).copied().unwrap_or(0),
            ..flow
        });
        TrafficWindow {
            zone: String::new(),
            until: self.until,
            seconds: self.until.saturating_sub(self.from.max(since)).max(1),
            flows: flows.collect(),
            steps: self.steps,
            findings: None,
            is_exact: false,
            failed_handshakes: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::CalledServicePort;

    /// The start of an hour.
    const HOUR: u64 = 1_800_000_000;

    fn flow(service: &str, requests: u64) -> EdgeTraffic {
        let mut flow = EdgeTraffic::default();
        flow.edge.mesh = "default".to_owned();
        flow.edge.from.workload = "web".to_owned();
        flow.edge.to.name = service.to_owned();
        flow.counts.requests = requests;
        flow
    }

    #[test]
    fn retries_are_stored() {
        let (mut sums, mut retried) = (TrafficSums::default(), flow("shop", 5));
        retried.counts.retries = 3;
        sums.add(retried.clone());
        assert_eq!(decode(&sums.encode()), Some(vec![retried]));
    }

    /// A release must read what earlier releases wrote, so these bytes must never change.
    #[test]
    fn stored_history_bytes_are_unchanged() {
        let mut full = flow("shop", 0);
        let TrafficEdge { from, to, .. } = &mut full.edge;
        (from.zone, from.namespace) = ("a".into(), "b".into());
        (to.kind, to.zone, to.namespace, to.port) = ("c".into(), "d".into(), "e".into(), "f".into());
        for (number, value) in full.counts.numbers_mut().into_iter().zip(1..) {
            *number = value;
        }
        full.counts.latency.count(5.0, 12);
        full.counts.add_tries("z", AttemptCounts { calls: 14, failed: 13 });
        full.identities.insert("id".to_owned());
        let plain = b"\x01\x07default\x01a\x01b\x03web\x01c\x01d\x01e\x04shop\x01f\x01\x02id\x01\x02\x03\x04\x05\x06\x07\x08\x09\x0a\x0b\x01\x29\x0c\x01\x01z\x0e\x0d";
        let stored = [&[1][..], &lz4_flex::block::compress_prepend_size(plain)].concat();
        assert_eq!(decode(&stored), Some(vec![full.clone()]));
        assert_eq!(
            (full.counts.requests, full.counts.status_5xx, full.counts.received_bytes),
            (1, 3, 11)
        );
        full.counts.classified = 15;
        full.counts.add_reason(Reason::Timeout, 16);
        let with_outcomes = [&plain[..], b"\x01\x0f\x00\x00\x01\x07timeout\x10"].concat();
        assert!(
            postcard::from_bytes::<Vec<Record<'_>>>(&with_outcomes).is_ok(),
            "as earlier releases read it"
        );
        let stored = [&[1][..], &lz4_flex::block::compress_prepend_size(&with_outcomes)].concat();
        assert_eq!(decode(&stored), Some(vec![full.clone()]));
        let rows = rows(vec![(HOUR + 60, full)]);
        let (key, sums) = rows.iter().find(|(key, _)| key.tier == TrafficHistoryResolution::Minutes).unwrap();
        assert_eq!(key.bytes(), [b'm', 9, 0, 0, 0, 0, 0x6b, 0x49, 0xd2, 0x3c]);
        assert_eq!(
            (TrafficHistoryRowKey::parse(&key.bytes()), sums.encode()),
            (Some(*key), stored.clone())
        );
        for damaged in [&stored[..stored.len() - 1], &stored[1..], &[]] {
            assert_eq!(decode(damaged), None);
        }
    }

    fn read(query: TrafficQuery, now: u64) -> TrafficWindow {
        let minutes = (0..150).flat_map(|minute| [flow("shop", 1), flow("bank", 10)].map(|flow| (HOUR + 60 * minute, flow)));
        let mut reading = TrafficHistoryAccumulator::new(query, now);
        for (key, sums) in rows(minutes.collect()) {
            if key.tier == reading.tier && reading.shards().contains(&key.shard) {
                decode(&sums.encode())
                    .unwrap()
                    .into_iter()
                    .for_each(|flow| reading.add(key.begin, flow));
            }
        }
        reading.finish(HOUR, Vec::new())
    }

    #[test]
    fn minutes_and_hours_give_the_same_sums() {
        let now = HOUR + 150 * 60;
        let sums = |window| {
            let window = read(
                TrafficQuery {
                    window,
                    ..TrafficQuery::default()
                },
                now,
            );
            (
                window.seconds,
                window.flows.iter().map(|flow| flow.counts.requests).collect::<Vec<_>>(),
            )
        };
        assert_eq!(sums(590), (600, vec![100, 10]), "whole minutes");
        assert_eq!(sums(FROM_MINUTES), (9000, vec![1500, 150]), "only since the zone counts");
        assert_eq!(sums(TrafficQuery::MAX_WINDOW), sums(FROM_MINUTES));
        let steps = |step| {
            let query = TrafficQuery {
                to: Some(flow("shop", 0).edge.to.into()),
                window: 7200,
                step: Some(step),
                ..TrafficQuery::default()
            };
            read(query, now).steps.values().map(|counts| counts.requests).collect::<Vec<_>>()
        };
        assert_eq!((steps(3600), steps(1800)), (vec![60, 60, 30], vec![30; 4]));
    }

    #[test]
    fn edges_beyond_the_limit_are_summed() {
        let mut sums = TrafficSums::default();
        (0..MAX_SUMMED + 7).for_each(|number| sums.add(flow(&number.to_string(), 1)));
        let others = sums.into_flows().find(|flow| flow.edge.to == CalledServicePort::others()).unwrap();
        assert_eq!(others.counts.requests, 7);
    }

    #[test]
    fn services_are_spread_over_the_shards() {
        let mut counts = [0; SHARDS as usize];
        (0..1600).for_each(|number| counts[usize::from(shard(&format!("svc-{number}")))] += 1);
        assert!(counts.iter().all(|count| (50..200).contains(count)), "{counts:?}");
    }
}
