//! Checks the responses to writes with `?wait`: every zone that is connected and reports its progress must have stored the write.
//!
//! A zone's stored revision never decreases while its sync stream stays open. So a zone is checked only if it has the same stream before
//! the write and at the time of the check. `?wait` guarantees nothing for zones that connect or disconnect in between.
use std::collections::BTreeMap;

use serde_json::Value;

/// How far a zone has synced from the global control plane, at the time of one observation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneSyncSample {
    /// ID of the zone's sync stream to the global control plane. The ID changes when the zone reconnects.
    pub stream: String,
    /// The newest revision that the zone reports as stored. `None` if the zone is not connected, or does not report its progress.
    pub stored: Option<u64>,
}

/// A write with `?wait` whose response says that all zones have stored the write.
#[derive(Clone, Debug)]
pub struct ZonesAppliedWrite {
    /// The revision of the write.
    pub revision: u64,
    /// The ID of each zone's sync stream before the write, by zone name.
    pub before: BTreeMap<String, String>,
    /// The sync progress of each zone after the response to the write arrived, by zone name.
    pub after: BTreeMap<String, ZoneSyncSample>,
}

/// Parses a response of `GET /zones/_applied`, and returns the newest revision that each zone has stored. Zones that are offline or do not
/// report their progress are skipped.
#[must_use]
pub fn stored_in(applied: &Value) -> BTreeMap<String, u64> {
    let zones = applied["zones"].as_array().into_iter().flatten();
    zones
        .filter(|zone| zone["online"] == true && zone["reports"] == true)
        .filter_map(|zone| Some((zone["name"].as_str()?.to_owned(), zone["stored"].as_u64().unwrap_or_default())))
        .collect()
}

/// Maximum number of violations whose descriptions are kept for the report.
const KEEP: usize = 20;

/// The result of checking many responses to writes with `?wait`. Each of these responses said that all zones had stored the write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZonesAppliedWriteCounts {
    /// Whether at least one zone was online and reported its progress. Otherwise there was nothing to check.
    pub online: bool,
    /// Number of responses that said that all zones had stored the write.
    pub claims: u64,
    /// Number of times that a zone's stored revision was compared with a write's revision.
    pub looks: u64,
    /// Descriptions of the responses that wrongly said that a zone had stored the write.
    pub wrong: Vec<String>,
}

impl ZonesAppliedWriteCounts {
    /// Checks that every zone has really stored the write that `claim` describes, and records the result. Zones that have reconnected or
    /// disconnected since before the write are skipped.
    pub fn look_into(&mut self, claim: &ZonesAppliedWrite) {
        self.claims += 1;
        for (zone, seen) in &claim.after {
            let Some(stored) = seen.stored.filter(|_| claim.before.get(zone) == Some(&seen.stream)) else {
                continue;
            };
            self.looks += 1;
            if stored < claim.revision && self.wrong.len() < KEEP {
                self.wrong.push(format!(
                    "revision {} was said to be stored in every zone, and {zone} has stored {stored}",
                    claim.revision
                ));
            }
        }
    }

    /// Returns whether the zones had really stored the writes, or `None` if no zone was online. Returns `Some(false)` if zones were online
    /// but none could be checked.
    #[must_use]
    pub fn holds(&self) -> Option<bool> {
        (self.online || self.looks > 0).then_some(self.wrong.is_empty() && self.looks > 0)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claim(before: &str, stream: &str, stored: Option<u64>) -> ZonesAppliedWrite {
        let seen = ZoneSyncSample {
            stream: stream.into(),
            stored,
        };
        ZonesAppliedWrite {
            revision: 7,
            before: BTreeMap::from([("east".to_owned(), before.to_owned())]),
            after: BTreeMap::from([("east".to_owned(), seen)]),
        }
    }

    fn said(claims: &[ZonesAppliedWrite]) -> ZonesAppliedWriteCounts {
        let mut said = ZonesAppliedWriteCounts {
            online: true,
            ..ZonesAppliedWriteCounts::default()
        };
        claims.iter().for_each(|claim| said.look_into(claim));
        said
    }

    #[test]
    fn connected_zone_must_store_each_revision_reported_as_applied() {
        let good = said(&[claim("1", "1", Some(7)), claim("1", "1", Some(9))]);
        assert_eq!((good.looks, good.holds()), (2, Some(true)));
        let bad = said(&[claim("1", "1", Some(6)), claim("1", "1", Some(9))]);
        assert_eq!(bad.wrong, ["revision 7 was said to be stored in every zone, and east has stored 6"]);
        assert_eq!(bad.holds(), Some(false));
    }

    #[test]
    fn oracle_fails_if_no_claim_could_be_checked() {
        // Neither write can be checked against the zone's stored revision. During the first write the zone reconnected, and during the
        // second it disconnected.
        let vacuous = said(&[claim("1", "2", Some(6)), claim("1", "1", None)]);
        assert_eq!((vacuous.claims, vacuous.looks, vacuous.holds()), (2, 0, Some(false)));
        assert_eq!(said(&[]).holds(), Some(false), "zones are online, and not one claim");
        assert_eq!(ZonesAppliedWriteCounts::default().holds(), None, "no zone is online");
    }

    #[test]
    fn only_online_reporting_zones_count() {
        let zone = |name: &str, online: bool, reports: bool| json!({"name": name, "online": online, "reports": reports, "stored": 5});
        let applied = json!({"zones": [zone("a", true, true), zone("b", false, true), zone("c", true, false)]});
        assert_eq!(stored_in(&applied), BTreeMap::from([("a".to_owned(), 5)]));
    }
}
