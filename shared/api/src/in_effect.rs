//! The response that shows which proxies run a revision, and the sentences in which every client reports it.
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ursa_model::kind::dataplane_insight::LagCause;
use ursa_questions::in_effect::{LaggingProxy, RevisionPair, ZonePropagation};
use ursa_questions::survey::ProxySample;
use ursa_traffic::picture::MissingZone;
use ursa_traffic::verdict::{Assessment, HealthEvidence};

/// Maximum number of proxies that [`PropagationStatus::problems`] names.
const MAX_NAMED: usize = 10;

/// The response of `GET /_in-effect`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "InEffect")]
pub struct PropagationStatus {
    pub history: String,
    pub revision: u64,
    /// Whether every zone has answered, and every connected proxy that the change affects runs it.
    pub in_effect: bool,
    /// Number of connected proxies that the change affects, in the zones that have answered.
    pub affected: usize,
    /// Number of affected proxies that run the change.
    pub running: usize,
    pub zones: Vec<ZonePropagation>,
    /// The connected zones that have not stored the revision yet, or that are too busy to answer. Ask again.
    pub waiting_for: Vec<String>,
    /// The zones that cannot say what their proxies run, such as offline zones and Kuma's zones.
    pub unknown: Vec<MissingZone>,
    /// A sentence for each resource of the revision that a zone refuses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<String>,
    /// For each zone, the proxies that the change may affect, but that cannot be asked. They are not in `affected`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreached: Option<BTreeMap<String, ProxySample>>,
}

impl PropagationStatus {
    /// Says whether every proxy that the change may affect runs it, connected or not.
    pub fn assessment(&self) -> Assessment {
        match self.doubts().into_iter().next() {
            _ if self.is_late() => Assessment::bad(self.problems().into_iter().next().unwrap_or_default()),
            Some(doubt) => Assessment::unknown(doubt),
            None => Assessment::of(HealthEvidence::Proxies(self.running)),
        }
    }

    /// Removes the proxies that count as lagging from `unreached`, so that none counts twice.
    pub fn count_once(&mut self) {
        for zone in &self.zones {
            if let Some(unreached) = self.unreached.as_mut().and_then(|all| all.get_mut(&zone.zone)) {
                let before = unreached.names.len();
                unreached.names.retain(|name| zone.lagging.iter().all(|proxy| proxy.name != *name));
                unreached.count = unreached.count.saturating_sub(before - unreached.names.len());
            }
        }
    }

    /// Whether a zone or a proxy is known to lack the change.
    pub fn is_late(&self) -> bool {
        self.running < self.affected || !self.waiting_for.is_empty() || !self.refusals.is_empty()
    }

    /// Whether a zone or a proxy lacks the change, and may still get it. A proxy that refuses the change will not.
    pub fn is_pending(&self) -> bool {
        let mut lagging = self.zones.iter().flat_map(|zone| &zone.lagging);
        !self.waiting_for.is_empty() || lagging.any(|proxy| proxy.cause != LagCause::Refused)
    }

    /// Keeps waiting for each zone and proxy that was late in an `earlier` answer, and has disconnected since. Otherwise a wait would end
    /// with success just because a frozen peer has lost its connection.
    pub fn keep_waiting(&mut self, earlier: &Self) {
        for MissingZone { zone, .. } in &self.unknown {
            let lagged = earlier.zones.iter().any(|other| other.zone == *zone && other.lagging_count > 0);
            if (lagged || earlier.waiting_for.contains(zone)) && !self.waiting_for.contains(zone) {
                self.waiting_for.push(zone.clone());
            }
        }
        for zone in &mut self.zones {
            let before = earlier
                .zones
                .iter()
                .filter(|other| other.zone == zone.zone)
                .flat_map(|other| &other.lagging);
            let gone =
                before.filter(|proxy| proxy.cause == LagCause::NoAnswer && proxy.seconds > 0 && zone.offline.names.contains(&proxy.name));
            let gone = Vec::from_iter(gone.map(|proxy| LaggingProxy {
                message: "it disconnected before it answered".to_owned(),
                ..proxy.clone()
            }));
            self.affected += gone.len();
            zone.affected += gone.len();
            zone.lagging_count += gone.len();
            zone.lagging.extend(gone);
        }
        self.in_effect &= !self.is_late();
        self.count_once();
    }

    /// Returns a sentence such as `In effect at 41 of 41 proxies`.
    pub fn summary(&self) -> String {
        let unreached: usize = self.unreached.iter().flatten().map(|(_, proxies)| proxies.count).sum();
        match self.affected + unreached {
            0 if self.in_effect => "The change affects no connected proxy".to_owned(),
            0 => "No proxy is known to run the change".to_owned(),
            1 => format!("In effect at {} of 1 proxy", self.running),
            affected => format!("In effect at {} of {affected} proxies", self.running),
        }
    }

    /// Returns a sentence for each zone and each proxy that lacks the change. Only the first few proxies are named.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(
            self.waiting_for
                .iter()
                .map(|zone| format!("zone {zone} has not confirmed the change yet")),
        );
        problems.extend(self.refusals.iter().cloned());
        let lagging = self
            .zones
            .iter()
            .flat_map(|zone| zone.lagging.iter().map(move |proxy| (&zone.zone, proxy)));
        let named = lagging.take(MAX_NAMED);
        problems.extend(named.map(|(zone, proxy)| {
            let (name, why) = (&proxy.name, &proxy.message);
            match proxy.runs.zone_revision.is_some() && !proxy.began_with_change {
                true => format!("{name} in {zone} still lacks an earlier change, so it may run this one only in part: {why}"),
                false => format!("{name} in {zone} does not run the change: {why}"),
            }
        }));
        let more = self.affected.saturating_sub(self.running).saturating_sub(MAX_NAMED);
        problems.extend((more > 0).then(|| format!("{more} more proxies do not run the change")));
        problems
    }

    /// Returns a sentence for each zone that cannot say what its proxies run, and for each zone with proxies that are not connected.
    pub fn doubts(&self) -> Vec<String> {
        let zones = self.unknown.iter();
        let zones = zones.map(|MissingZone { zone, reason, .. }| format!("what the proxies of zone {zone} run is not known: {reason}"));
        let offline = self.zones.iter().filter_map(|ZonePropagation { zone, offline, .. }| {
            let proxies = self.unreached.as_ref().map_or(Some(offline), |all| all.get(zone))?;
            (proxies.count > 0).then(|| format!("these proxies of zone {zone} are not connected, and get the change later: {proxies}"))
        });
        zones.chain(offline).collect()
    }

    /// Returns the revisions that a connected proxy runs, or `None` if they are not known. `name` is the proxy's name in its zone. Use it
    /// only on the response about all changes so far, which lists every proxy that lags.
    pub fn revisions_of(&self, zone: &str, mesh: &str, name: &str) -> Option<RevisionPair> {
        let zone = self.zones.iter().find(|other| other.zone == zone)?;
        match zone.lagging.iter().find(|proxy| proxy.name == name && proxy.mesh == mesh) {
            Some(proxy) => Some(proxy.runs),
            None => (zone.lagging.len() == zone.lagging_count).then_some(zone.runs),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_possibly_affected_offline_proxies_make_the_result_unknown() {
        let offline = json!({"count": 1, "names": ["web-1"]});
        for (unreached, summary, is_good) in [
            (json!({"east": offline}), "1 of 2", false),
            (json!({}), "1 of 1", true),
            (Value::Null, "1 of 1", false),
        ] {
            let answer = json!({"affected": 1, "running": 1, "zones": [{"zone": "east", "offline": offline}], "unreached": unreached});
            let answer: PropagationStatus = serde_json::from_value(answer).unwrap();
            assert!(
                answer.summary().contains(summary) && answer.assessment().is_good() == is_good,
                "{answer:?}"
            );
        }
    }

    #[test]
    fn peer_that_disconnects_while_it_is_late_is_still_waited_for() {
        let read = |answer: Value| serde_json::from_value::<PropagationStatus>(answer).unwrap();
        let lagging = json!([{"name": "web-1", "cause": "noAnswer", "seconds": 2}]);
        let late = read(json!({"affected": 1, "zones": [{"zone": "east", "lagging": lagging, "laggingCount": 1}]}));
        let with_offline = |name: &str| json!({"inEffect": true, "zones": [{"zone": "east", "offline": {"count": 1, "names": [name]}}]});
        let without = |zone: &str| json!({"unknown": [{"zone": zone, "reason": "it is offline"}]});
        for (now, is_pending) in [
            (with_offline("web-1"), true),
            (with_offline("db-1"), false),
            (without("east"), true),
            (without("west"), false),
        ] {
            let (mut second, mut third) = (read(now.clone()), read(now.clone()));
            second.keep_waiting(&late);
            third.keep_waiting(&second);
            assert_eq!((third.is_pending(), third.in_effect && is_pending), (is_pending, false), "{now}");
        }
    }
}
