//! Finds the zones that do not apply a drain's step. Each zone redirects the calls of its own proxies, so a drain needs all zones.

use ursa_model::{Kind, ResourceKey, kind::zone_insight::ZoneInsight};
use ursa_state::ResourceCatalog;

/// Why a zone's proxies may not be applying a step of a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lag {
    Offline,
    /// The zone does not support drains: it runs Kuma.
    Unable,
    /// The zone is connected, and has not stored the step yet.
    Behind,
}

impl Lag {
    pub(super) fn describe(self, zone: &str) -> String {
        match self {
            Self::Offline => format!("zone {zone} is offline, so its callers do not follow until it connects"),
            Self::Unable => {
                format!("the callers in zone {zone} do not follow: it runs Kuma")
            }
            Self::Behind => format!("zone {zone} has not stored the newest step yet"),
        }
    }
}

fn insight(catalog: &ResourceCatalog, zone: &str) -> ZoneInsight {
    let key = ResourceKey::new(Kind::ZoneInsight, "", zone).ok();
    key.and_then(|key| catalog.get(&key)?.spec().ok()).unwrap_or_default()
}

pub(super) fn is_online(catalog: &ResourceCatalog, zone: &str) -> bool {
    insight(catalog, zone).is_online()
}

/// Lists the zones that do not apply the step that was stored at `revision`. With revision 0, no zone is [`Lag::Behind`].
pub(super) fn lagging(catalog: &ResourceCatalog, revision: u64) -> impl Iterator<Item = (&str, Lag)> {
    let history = catalog.durable.history_id().to_string();
    catalog.durable.list(Kind::Zone).filter_map(move |zone| {
        let insight = insight(catalog, zone.name());
        let progress = insight.ursa_progress.as_ref().filter(|progress| progress.history == history);
        let stored = progress.and_then(|progress| progress.stored.as_ref()?.parse().ok());
        let lag = match (insight.is_online(), insight.ursa_zone_drains) {
            (false, _) => Lag::Offline,
            (true, false) => Lag::Unable,
            (true, true) if stored.unwrap_or(0) < revision => Lag::Behind,
            (true, true) => return None,
        };
        Some((zone.name(), lag))
    })
}
