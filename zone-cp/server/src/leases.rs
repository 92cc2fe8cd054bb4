//! When a proxy that is not connected loses its Dataplane, and with it its place among the endpoints.
//! In: the zone's Dataplanes, and who is connected. Out: deletes, and an event for each proxy that is lost. Invariant: a Dataplane goes because its proxy is gone, and never because this
//! control plane, its machine or the network was away: one that left in order goes at once, any other after a lease. Tests: `tests/it/leases.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tracing::info;
use ursa_model::{Kind, Resource, ResourceKey, labels};
use ursa_state::{
    Op, View,
    events::{Reason, Recorder, Report, Subject},
};
use ursa_zone_world::{
    phase::{self, Phase},
    proxy::{ProxyId, ProxyProcess},
};

use crate::connections::Connected;

/// How long a Dataplane outlives its proxy's connection, and this process' start.
pub const LEASE: Duration = Duration::from_secs(60);
/// The same while many are away, which has one reason: they come back as fast as this control plane can take them in.
pub const LEASE_OF_MANY: Duration = Duration::from_secs(600);
/// More than so many, and more than a fifth of the zone's proxies, are many.
const MANY: usize = 10;

/// See the module's text.
pub(crate) struct Leases {
    away: BTreeMap<ProxyId, Away>,
    /// Those of them that left in order.
    in_order: BTreeSet<ProxyId>,
    /// Who was connected at the last look.
    before: Connected,
    /// Leases run from here on at the earliest: until then many were away, or nobody was there.
    anew: Instant,
    /// The same for the longest lease.
    longest_anew: Instant,
    /// Many were away at the last look: those that still are have a whole lease from now on.
    were_many: bool,
    events: Recorder,
}

#[derive(Debug)]
struct Away {
    since: Instant,
    /// Whose stream this process saw end.
    left: Option<ProxyProcess>,
}

impl Away {
    /// It is the one that asked to drain. What a stock proxy wanted is told by the drain alone.
    fn left_in_order(&self, stored: &Resource) -> bool {
        let drained = || Phase::of(stored) == Phase::Draining;
        match self.left.as_ref().map(|peer| peer.instance.as_deref()) {
            Some(Some(run)) => phase::is_drained_by(stored, run),
            Some(None) => drained(),
            None => false,
        }
    }
}

impl Leases {
    pub(crate) fn new(events: Recorder) -> Self {
        Self {
            events,
            away: BTreeMap::new(),
            in_order: BTreeSet::new(),
            before: Connected::default(),
            anew: Instant::now(),
            longest_anew: Instant::now(),
            were_many: false,
        }
    }

    /// Deletes of Dataplanes whose proxy has been away for a whole lease, or left in order. `touched`: whose Dataplane or connection changed since
    /// the last look. A proxy that is seen away for the first time (also after a start) gets a whole lease. With nobody connected leases do not
    /// run, for then it is this control plane that is cut off, or nobody is there who could be told; they begin anew when the first comes back,
    /// and when those that are away are not many any more.
    pub(crate) fn expired<'a>(&mut self, view: &View, connected: &Connected, touched: impl IntoIterator<Item = &'a ProxyId>) -> Vec<Op> {
        let now = Instant::now();
        let mut ops = Vec::new();
        for proxy in touched {
            self.in_order.remove(proxy);
            let key = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).ok();
            let stored = key.and_then(|key| view.get(&key));
            let is_by_proxy = |d: &&std::sync::Arc<Resource>| phase::is_by_proxy(d) && d.label(labels::ZONE).is_some();
            let Some(stored) = stored.filter(is_by_proxy).filter(|_| !connected.contains_key(proxy)) else {
                self.away.remove(proxy);
                continue;
            };
            let away = self.away.entry(proxy.clone()).or_insert(Away { since: now, left: None });
            if let Some(before) = self.before.get(proxy) {
                away.left = Some(before.new.peer.clone());
            }
            if away.left_in_order(stored) {
                self.in_order.insert(proxy.clone());
            }
        }
        let nobody = connected.is_empty() || self.before.is_empty();
        let many = self.away.len() > MANY && self.away.len() * 5 > self.away.len() + connected.size();
        if nobody || many || self.were_many {
            self.anew = now;
        }
        if nobody {
            self.longest_anew = now;
        }
        // After a restart all are away, and this runs for each that comes back.
        let may_have_ended = self.away.iter().take_while(|_| self.earliest() <= now);
        let ended = may_have_ended.filter(|(proxy, away)| self.end(away) <= now && !self.in_order.contains(proxy));
        for (proxy, in_order) in self
            .in_order
            .iter()
            .map(|proxy| (proxy, true))
            .chain(ended.map(|(proxy, _)| (proxy, false)))
        {
            let why = if in_order {
                "it left in order"
            } else {
                "its proxy has been away for too long"
            };
            info!(%proxy, "{why}, the Dataplane is removed");
            let Ok(key) = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name) else {
                continue;
            };
            // One that drained while this control plane was away is not lost.
            if let Some(stored) = view.get(&key).filter(|stored| !in_order && Phase::of(stored) != Phase::Draining) {
                self.events
                    .record(Report::new(Reason::ProxyLost, Subject::from(&key), lost(stored)));
            }
            ops.push(Op::delete(key));
        }
        self.before = connected.clone();
        self.were_many = many;
        ops
    }

    /// When the Dataplane of one that is away is removed.
    fn end(&self, away: &Away) -> Instant {
        let lease = away.since.max(self.anew) + LEASE;
        lease.min(away.since.max(self.longest_anew) + LEASE_OF_MANY)
    }

    /// No lease ends before this.
    fn earliest(&self) -> Instant {
        (self.anew + LEASE).min(self.longest_anew + LEASE_OF_MANY)
    }

    /// Time until the next lease ends; while many are away, until it may.
    pub(crate) fn next(&self) -> Option<Duration> {
        let now = Instant::now();
        if self.were_many && self.earliest() > now {
            return Some(self.earliest() - now);
        }
        let ends = self.away.values().map(|away| self.end(away)).filter(|end| *end > now);
        ends.min().map(|end| end - now)
    }
}

/// Says what is gone: the Dataplane cannot be looked at any more.
fn lost(dataplane: &Resource) -> String {
    let workload = dataplane.label(labels::WORKLOAD).map(|workload| format!(" of workload {workload}"));
    let address = dataplane.spec["networking"]["address"]
        .as_str()
        .map(|address| format!(" at {address}"));
    let (workload, address) = (workload.unwrap_or_default(), address.unwrap_or_default());
    format!("the proxy{workload}{address} ended without a drain and did not come back, so its Dataplane was removed")
}
