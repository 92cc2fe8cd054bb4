//! Decides how far away each other zone is, from the time that probes of its ingresses take. Pure.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;
use ursa_zone_world::addresses::{DistanceByZone, ZoneDistance};

/// A zone is classified as nearer only after all of its probes have been fast enough for this long. The delay prevents frequent changes,
/// because each change of a zone's `ZoneDistance` replaces Envoy's clusters.
const HOLD: Duration = Duration::from_secs(300);

/// The distance class of each known zone, and the time of the last probe that confirmed it.
#[derive(Debug, Default)]
pub(super) struct ZoneDistances(BTreeMap<Arc<str>, (ZoneDistance, Instant)>);

impl ZoneDistances {
    /// Adds a zone, and returns whether it is new. A zone counts as near until it is measured.
    pub(super) fn add(&mut self, zone: &Arc<str>, now: Instant) -> bool {
        let is_new = !self.0.contains_key(zone);
        self.0.entry(zone.clone()).or_insert((ZoneDistance::Region, now));
        is_new
    }

    pub(super) fn measured(&mut self, zone: &str, round_trip: Duration, now: Instant) {
        let distance = ZoneDistance::of(round_trip);
        if let Some(known) = self.0.get_mut(zone)
            && (distance >= known.0 || now.saturating_duration_since(known.1) >= HOLD)
        {
            *known = (distance, now);
        }
    }

    pub(super) fn retain(&mut self, is_wanted: impl Fn(&Arc<str>) -> bool) {
        self.0.retain(|zone, _| is_wanted(zone));
    }

    pub(super) fn far_zones(&self) -> DistanceByZone {
        let far = self.0.iter().filter(|(_, (distance, _))| *distance > ZoneDistance::Region);
        far.map(|(zone, (distance, _))| (zone.clone(), *distance)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_distance_rises_at_once_and_falls_after_five_minutes() {
        let (mut zones, west, now) = (ZoneDistances::default(), Arc::from("west"), Instant::now());
        assert!(zones.add(&west, now) && !zones.add(&west, now));
        for (seconds, millis, distance) in [
            (0, 5, None),
            (1, 80, Some(ZoneDistance::Continent)),
            (2, 280, Some(ZoneDistance::World)),
            (301, 5, Some(ZoneDistance::World)),
            (302, 5, None),
        ] {
            zones.measured(&west, Duration::from_millis(millis), now + Duration::from_secs(seconds));
            assert_eq!(zones.far_zones().get(&west).copied(), distance, "after {seconds} s");
        }
    }
}
