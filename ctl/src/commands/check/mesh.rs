//! Checks the meshes: identities, and the proxies of all zones.
use std::collections::BTreeMap;

use serde_json::Value;
use ursa_api::index::ApiIndex;
use ursa_ctl_client::client::typed;
use ursa_diagnosis::{
    CheckFinding, CheckStatus, FindingSubject,
    check::{self, of_events, up_to_date},
};

use super::Facts;
use crate::health::Overview;
use crate::resource::{ZONE, display_name, label};

pub(super) fn identities(facts: &Facts) -> Vec<CheckFinding> {
    let all = facts.items("/meshidentities");
    let statuses = all
        .iter()
        .map(|identity| (FindingSubject::named("MeshIdentity", display_name(identity)), &identity["status"]));
    let mut found = facts.of_itself("identities", || Some(check::unready_identities(statuses)));
    // A global control plane does not see the status of a MeshIdentity in the zones. If a zone's own checks are not known, use its events.
    let report = facts.health.as_ref().filter(|report| report.checks_itself);
    let is_unchecked = |zone: &String| !zone.is_empty() && report.is_none_or(|report| report.unchecked_zones.contains(zone));
    let events = facts.events("/events?type=Warning&reason=CertificateNotIssued&since=1h");
    for event in events.iter().filter(|event| !all.is_empty() && is_unchecked(&event.zone)) {
        let (identity, zone, why) = (&event.subject.name, &event.zone, &event.message);
        let message = format!("MeshIdentity {identity} could not issue certificates in zone {zone} within the last hour: {why}");
        let advice = "`ursactl get meshidentities` at that zone shows its current state";
        found.retain(|finding| finding.verdict > CheckStatus::Ok);
        found.push(CheckFinding::new(CheckStatus::Warning, message, advice));
    }
    found
}

pub(super) fn connections(facts: &Facts) -> Vec<CheckFinding> {
    check::proxies::connections(facts.healths("/dataplanes/_overview").chunks(1))
}

/// Returns a finding that tells the user that calls were not checked. It is used for control planes that run no health checks themselves,
/// such as Kuma.
pub(super) fn unchecked_calls(facts: &Facts) -> Vec<CheckFinding> {
    let message = "Calls, ingresses and rollouts are not checked: the control plane is Kuma or an earlier release";
    Vec::from_iter(
        facts
            .get("/")
            .map(|_| CheckFinding::new(CheckStatus::Unknown, message, "`ursactl traffic` shows its alarms")),
    )
}

/// Finds Envoys that rejected a configuration, and proxies that the control plane refused.
pub(super) fn configuration(facts: &Facts) -> Vec<CheckFinding> {
    let in_effect = facts.in_effect.clone().unwrap_or_default();
    let mut found = up_to_date::refusing(&in_effect, None);
    let is_unknown = |proxy: &&Value| !in_effect.zones.iter().any(|zone| zone.zone == label(proxy, ZONE));
    let others = facts.items("/dataplanes/_overview").iter().filter(is_unknown);
    let earlier = others.filter(|proxy| Overview::of(proxy).open_connection().refused > 0);
    found.extend(up_to_date::have_refused(earlier.map(display_name)));
    found.extend(of_events::refused(
        facts.events("/events?type=Warning&reason=ProxyRefused&since=1h"),
    ));
    found
}

/// Finds proxies that are older than the control plane of their zone.
pub(super) fn versions(facts: &Facts) -> Vec<CheckFinding> {
    let index: ApiIndex = facts.get("/").and_then(|index| typed(index).ok()).unwrap_or_default();
    let zones = facts.overviews("/zones/_overview");
    // A disconnected zone counts with its last version, because the global control plane may be newer.
    let zones: BTreeMap<&str, String> = zones.map(|(name, zone)| (name, zone.connection().version)).collect();
    up_to_date::versions(facts.items("/dataplanes/_overview").iter().map(|proxy| {
        let of_zone = zones.get(label(proxy, ZONE)).filter(|version| !version.is_empty());
        let wanted = of_zone.unwrap_or(&index.version).as_str();
        (display_name(proxy), Overview::of(proxy).open_connection().version, wanted)
    }))
}
