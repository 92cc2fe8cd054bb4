//! The response that shows which proxies run a revision, and the sentences in which every client reports it.
use serde::{Deserialize, Serialize};
use ursa_model::kind::dataplane_insight::LagCause;
use ursa_state::in_effect::{Revisions, ZoneProxies};
use ursa_traffic::picture::Missing;

/// Maximum number of proxies that [`InEffect::problems`] names.
const MAX_NAMED: usize = 10;

/// The response of `GET /_in-effect`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct InEffect {
    pub history: String,
    pub revision: u64,
    /// Whether every zone has answered, and every connected proxy that the change affects runs it.
    pub in_effect: bool,
    /// Number of connected proxies that the change affects, in the zones that have answered.
    pub affected: usize,
    /// Number of affected proxies that run the change.
    pub running: usize,
    pub zones: Vec<ZoneProxies>,
    /// The connected zones that have not stored the revision yet, or that are too busy to answer. Ask again.
    pub waiting_for: Vec<String>,
    /// The zones that cannot say what their proxies run, such as offline zones and zones of an older version.
    pub unknown: Vec<Missing>,
}

impl InEffect {
    /// Whether a zone or a proxy is known to lack the change.
    pub fn is_late(&self) -> bool {
        self.running < self.affected || !self.waiting_for.is_empty()
    }

    /// Whether a zone or a proxy lacks the change, and may still get it. A proxy that refuses the change will not.
    pub fn is_pending(&self) -> bool {
        let mut lagging = self.zones.iter().flat_map(|zone| &zone.lagging);
        !self.waiting_for.is_empty() || lagging.any(|proxy| proxy.cause != LagCause::Refused)
    }

    /// Returns a sentence such as `In effect at 41 of 41 proxies`.
    pub fn summary(&self) -> String {
        match self.affected {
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
        let lagging = self
            .zones
            .iter()
            .flat_map(|zone| zone.lagging.iter().map(move |proxy| (&zone.zone, proxy)));
        let named = lagging.take(MAX_NAMED);
        problems.extend(named.map(|(zone, proxy)| format!("{} in {zone} does not run the change: {}", proxy.name, proxy.message)));
        let more = self.affected.saturating_sub(self.running).saturating_sub(MAX_NAMED);
        problems.extend((more > 0).then(|| format!("{more} more proxies do not run the change")));
        problems
    }

    /// Returns a sentence for each zone that cannot say what its proxies run, and for each zone with proxies that are not connected.
    pub fn doubts(&self) -> Vec<String> {
        let zones = self.unknown.iter();
        let zones = zones.map(|Missing { zone, reason }| format!("what the proxies of zone {zone} run is not known: {reason}"));
        let offline = self.zones.iter().filter(|zone| zone.offline.count > 0);
        let offline = offline.map(|zone| {
            format!(
                "these proxies of zone {} are not connected, and get the change later: {}",
                zone.zone, zone.offline
            )
        });
        zones.chain(offline).collect()
    }

    /// Returns the revisions that a connected proxy runs, or `None` if they are not known. `name` is the proxy's name in its zone. Use it
    /// only on the response about all changes so far, which lists every proxy that lags.
    pub fn revisions_of(&self, zone: &str, mesh: &str, name: &str) -> Option<Revisions> {
        let zone = self.zones.iter().find(|other| other.zone == zone)?;
        match zone.lagging.iter().find(|proxy| proxy.name == name && proxy.mesh == mesh) {
            Some(proxy) => Some(proxy.runs),
            None => (zone.lagging.len() == zone.lagging_count).then_some(zone.runs),
        }
    }
}
