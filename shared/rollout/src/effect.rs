//! Asks the zones which proxies do not run a wave of a rollout, or a step of a drain, yet.

use std::collections::BTreeSet;

use ursa_model::kind::dataplane_insight::BEHIND_AFTER;
use ursa_questions::{
    in_effect::{LaggingProxy, ZonePropagation},
    question::{self, DiagnosticQueryHandler},
    survey::ZoneReplies,
};
use ursa_state::{GlobalRevision, ResourceCatalog};
use ursa_traffic::{TrafficQuery, picture::MissingZone};

use crate::waves::some_of;

/// Seconds for which a proxy may lag before it pauses a rollout. Envoy waits up to 15 s for the endpoints of a new cluster.
pub(crate) const STAYS_BEHIND: u64 = 30;

/// The zones' answers about which proxies run one revision.
#[derive(Debug, Default)]
pub(crate) struct Effect {
    zones: Vec<ZonePropagation>,
    /// Zones that can answer, but did not this time.
    silent: Vec<MissingZone>,
    /// Zones that cannot answer, because they are offline or run Kuma.
    unknown: Vec<MissingZone>,
}

/// A proxy that does not run the revision, with its zone.
pub(crate) type Lag<'a> = (&'a str, &'a LaggingProxy);

/// Returns for how many seconds a proxy must lag to hold up a change that its zone stored `waited` seconds ago. A proxy that has connected
/// since then needs a moment too, and in a large zone there is always such a proxy.
pub(crate) fn least_lag(waited: u64) -> u64 {
    waited.saturating_sub(2).min(BEHIND_AFTER.as_secs())
}

/// Lists proxies, as in `web-1 in east, web-2 in west`.
pub(crate) fn names(lags: &[Lag<'_>]) -> String {
    let names: Vec<String> = lags.iter().map(|(zone, lag)| format!("{} in {zone}", lag.name)).collect();
    some_of(names.iter().map(String::as_str))
}

/// Says which proxies do not run `what`, and why the first one does not. Returns `None` for an empty list.
pub(crate) fn describe(lags: &[Lag<'_>], what: &str) -> Option<String> {
    let (_, first) = lags.first()?;
    let (names, name, why) = (names(lags), &first.name, &first.message);
    Some(match lags.len() {
        1 => format!("proxy {names} does not run {what}: {why}; see `ursactl get proxies`"),
        _ => format!("proxies {names} do not run {what} ({name}: {why}); see `ursactl get proxies`"),
    })
}

impl Effect {
    /// Without a `revision`, asks about all changes so far.
    pub(crate) async fn ask(revision: Option<u64>, catalog: &ResourceCatalog, respondent: &dyn DiagnosticQueryHandler) -> Self {
        let history = catalog.durable.history_id();
        let question = question::PropagationQuery {
            change: revision.map(|revision| GlobalRevision { history, revision }),
            wait_ms: 0,
        };
        let ZoneReplies { zones, missing } = ZoneReplies::<ZonePropagation>::ask(respondent, question).await;
        // A zone that applies exact queries also knows the question. So its silence must not count as that of Kuma.
        let mut able = BTreeSet::new();
        if !missing.is_empty() {
            let query = TrafficQuery {
                from: Some(String::new()),
                exact: true,
                ..TrafficQuery::default()
            };
            let windows = respondent.traffic(query).await.into_iter().flatten();
            able.extend(windows.filter(|window| window.is_exact).map(|window| window.zone));
        }
        let (silent, unknown) = missing.into_iter().partition(|missing| able.contains(&missing.zone));
        Self { zones, silent, unknown }
    }

    /// Marks every lag as one that another change may have caused.
    pub(crate) fn doubt_causes(&mut self) {
        let lags = self.zones.iter_mut().flat_map(|zone| &mut zone.lagging);
        lags.for_each(|lag| lag.began_with_change = false);
    }

    /// The proxies that have been lagging for at least `seconds`.
    pub(crate) fn lagging(&self, seconds: u64) -> impl Iterator<Item = Lag<'_>> {
        let all = self.zones.iter().flat_map(|zone| zone.lagging.iter().map(|lag| (&*zone.zone, lag)));
        all.filter(move |(_, lag)| lag.seconds >= seconds)
    }

    /// Whether a zone can say which of its proxies lag.
    pub(crate) fn can_answer(&self, zone: &str) -> bool {
        self.zones.iter().any(|one| one.zone == zone) || self.silent.iter().any(|one| one.zone == zone)
    }

    /// Returns a message if the answer of a wanted zone is absent or incomplete, and a later one may be complete.
    pub(crate) fn gap(&self, is_wanted: impl Fn(&str) -> bool) -> Option<String> {
        if let Some(MissingZone { zone, reason, .. }) = self.silent.iter().find(|one| is_wanted(&one.zone)) {
            return Some(format!("zone {zone} does not say what its proxies run: {reason}"));
        }
        let mut zones = self.zones.iter();
        let cut = zones.find(|one| is_wanted(&one.zone) && one.lagging_count > one.lagging.len())?;
        Some(format!("{} proxies in zone {} are behind", cut.lagging_count, cut.zone))
    }

    /// Returns the end of a message that names the wanted zones that cannot answer. It is empty if there are none.
    pub(crate) fn caveat(&self, is_wanted: impl Fn(&str) -> bool) -> String {
        let unknown = self.unknown.iter().map(|one| &*one.zone);
        match some_of(unknown.filter(|zone| is_wanted(zone))) {
            zones if zones.is_empty() => zones,
            zones => format!("; it is not known whether the proxies in {zones} run it (offline, or Kuma)"),
        }
    }
}
