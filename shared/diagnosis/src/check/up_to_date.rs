//! Checks that zones and proxies have the newest changes and the newest version.

use std::{collections::BTreeMap, sync::Arc};

use ursa_api::{
    applied::{ZoneSyncState, ZoneSyncStateList},
    in_effect::PropagationStatus,
};
use ursa_model::{
    Kind, Resource,
    kind::dataplane_insight::{BEHIND_AFTER, LagCause},
};

use crate::{CheckFinding, CheckStatus, IncidentEvidence, health, listed};

/// The advice for an Envoy that has refused a configuration.
const REFUSAL_ADVICE: &str = "`ursactl events --reason ConfigRefused` says what they refuse";

/// Runs the checks that need only the catalog. Returns the name and the findings of each.
pub(super) fn checks(evidence: &IncidentEvidence) -> [(&'static str, Vec<CheckFinding>); 3] {
    let (catalog, mut of_zones, mut distances, mut kuma) = (&evidence.catalog, BTreeMap::new(), Vec::new(), Vec::new());
    let (zones, proxies) = (catalog.list(Kind::Zone), evidence.list(Kind::Dataplane));
    for zone in zones.iter().filter(|_| evidence.here.is_none()) {
        let insight = health::zone_insight(catalog, zone.name()).unwrap_or_default();
        distances.extend(insight.ursa_round_trip_ms.filter(|_| insight.is_online()).zip(Some(zone.name())));
        kuma.extend(insight.release().is_none().then_some(zone.name()));
        // A disconnected zone counts with its last version, because the global control plane may be newer.
        let last = insight
            .subscriptions
            .into_iter()
            .max_by_key(|stream| stream.disconnect_time.is_none());
        of_zones.extend(last.and_then(|stream| Some((zone.name(), stream.version?.kuma_cp?.version))));
    }
    let open_stream = |proxy: &Resource| {
        let mut streams = health::insight_of(catalog, proxy)?.subscriptions.into_iter();
        streams.rfind(|stream| stream.disconnect_time.is_none())
    };
    let has_refused = |proxy: &&Arc<Resource>| {
        let refusals = || open_stream(proxy)?.status.total.responses_rejected.parse::<u64>().ok();
        proxy.zone().is_some_and(|zone| kuma.contains(&zone)) && refusals() > Some(0)
    };
    let refused = have_refused(proxies.iter().filter(has_refused).map(|proxy| proxy.display_name()));
    let of_proxies = proxies.iter().map(|proxy| {
        let own = open_stream(proxy).and_then(|stream| stream.version?.kuma_dp);
        let wanted = proxy.zone().and_then(|zone| of_zones.get(zone));
        let wanted = wanted.map_or(env!("CARGO_PKG_VERSION"), String::as_str);
        (proxy.display_name(), own.map(|own| own.version).unwrap_or_default(), wanted)
    });
    [
        ("versions", versions(of_proxies)),
        ("zone-round-trips", round_trips(distances)),
        ("configuration", Vec::from_iter(refused)),
    ]
}

/// Names the farthest zone. `zones` has the round trip in milliseconds, and the name, of each.
pub fn round_trips<'a>(zones: impl IntoIterator<Item = (u32, &'a str)>) -> Vec<CheckFinding> {
    let describe = |(millis, zone)| CheckFinding::ok(format!("The longest round trip to a zone is {millis} ms, to {zone}"));
    Vec::from_iter(zones.into_iter().max().map(describe))
}

/// Returns Ursa's own part of a version such as `3.0.0-preview.ursa.0.7.0`. The part before it is for Kuma's tools.
pub fn own_version(version: &str) -> &str {
    version.rsplit_once(".ursa.").map_or(version, |(_, own)| own)
}

/// Finds old proxies. `proxies` has the name and the version of each, and the version of its control plane.
pub fn versions<'a>(proxies: impl ExactSizeIterator<Item = (&'a str, String, &'a str)>) -> Vec<CheckFinding> {
    let numbers = |version: &str| Vec::<u64>::from_iter(own_version(version).split(['.', '-', '+']).map_while(|part| part.parse().ok()));
    let count = proxies.len();
    let older = proxies.filter(|(_, version, wanted)| !version.is_empty() && numbers(version) < numbers(wanted));
    match listed(older.map(|(name, ..)| name)).as_str() {
        _ if count == 0 => Vec::new(),
        "" => vec![CheckFinding::ok("No proxy is older than its control plane")],
        older => {
            let message = format!("Proxies that are older than their control plane: {older}");
            vec![CheckFinding::new(
                CheckStatus::Warning,
                message,
                "Restart them with the new version",
            )]
        }
    }
}

/// Finds the Envoys of one mesh, or of all, that refuse their configuration. After ten seconds, they are reported as behind instead.
pub fn refusing(in_effect: &PropagationStatus, mesh: Option<&str>) -> Vec<CheckFinding> {
    let lagging = in_effect.zones.iter().flat_map(|zone| &zone.lagging);
    let refusing = lagging.filter(|proxy| proxy.cause == LagCause::Refused && proxy.seconds <= BEHIND_AFTER.as_secs());
    let names = listed(
        refusing
            .filter(|proxy| mesh.is_none_or(|mesh| mesh == proxy.mesh))
            .map(|proxy| &proxy.name),
    );
    let message = format!("The Envoys of {names} refuse a part of their configuration");
    Vec::from_iter((!names.is_empty()).then(|| CheckFinding::new(CheckStatus::Failed, message, REFUSAL_ADVICE)))
}

/// Warns of proxies whose zone runs Kuma, and so only counts the refusals since they connected.
pub fn have_refused<'a>(proxies: impl Iterator<Item = &'a str>) -> Option<CheckFinding> {
    let names = Some(listed(proxies)).filter(|names| !names.is_empty())?;
    let message = format!("The Envoys of {names} have refused a configuration since they connected; it is not known whether they still do");
    Some(CheckFinding::new(CheckStatus::Warning, message, REFUSAL_ADVICE))
}

/// Checks that the connected zones have stored the newest revision.
pub fn changes(applied: &ZoneSyncStateList) -> Vec<CheckFinding> {
    let online = applied.zones.iter().filter(|zone| zone.online && zone.reports);
    let (behind, current): (Vec<&ZoneSyncState>, Vec<&ZoneSyncState>) = online.partition(|zone| !zone.applied);
    if behind.is_empty() {
        return match current.is_empty() {
            true => Vec::new(),
            false => vec![CheckFinding::ok(format!(
                "Every connected zone has revision {}, the newest",
                applied.revision
            ))],
        };
    }
    let shown = behind.iter().map(|zone| format!("{} has {}", zone.name, zone.stored.unwrap_or(0)));
    let shown: Vec<String> = shown.collect();
    let message = format!("Not every zone has revision {}: {}", applied.revision, listed(&shown));
    let advice = "Look for a finding about that zone, such as a full disk. If there is none, wait a moment and check again";
    vec![CheckFinding::new(CheckStatus::Warning, message, advice)]
}
