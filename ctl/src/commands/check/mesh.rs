//! Checks the meshes: identities, and the proxies of all zones.
use std::collections::BTreeMap;

use ursa_api::index::ApiIndex;
use ursa_ctl_client::client::typed;
use ursa_diagnosis::{
    CheckFinding, CheckStatus, FindingSubject,
    check::{self, up_to_date},
};

use super::Facts;
use crate::health::Overview;
use crate::resource::{ZONE, display_name, label};

pub(super) fn identities(facts: &Facts) -> Vec<CheckFinding> {
    let all = facts.items("/meshidentities");
    let statuses = all
        .iter()
        .map(|identity| (FindingSubject::named("MeshIdentity", display_name(identity)), &identity["status"]));
    let report = facts.health.as_ref();
    let mut found = match report {
        Some(_) => facts.reported("identities"),
        None => check::unready_identities(statuses),
    };
    // A global control plane does not see the status of a MeshIdentity in the zones. If a zone's own checks are not known, use its events.
    let is_unchecked = |zone: &String| !zone.is_empty() && report.is_none_or(|report| report.unchecked_zones.contains(zone));
    for event in facts.not_issued.iter().filter(|event| !all.is_empty() && is_unchecked(&event.zone)) {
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

/// Says that Kuma's calls were not checked.
pub(super) fn unchecked_calls(facts: &Facts) -> Vec<CheckFinding> {
    let message = "Calls, ingresses and rollouts are not checked: the control plane is Kuma";
    Vec::from_iter(
        facts
            .get("/")
            .map(|_| CheckFinding::new(CheckStatus::Unknown, message, "`ursactl traffic` shows its alarms")),
    )
}

/// Finds Envoys that have rejected a configuration.
pub(super) fn configuration(facts: &Facts) -> Vec<CheckFinding> {
    let proxies = facts.overviews("/dataplanes/_overview");
    let refusing = proxies.filter(|(_, proxy)| proxy.open_connection().refused > 0);
    Vec::from_iter(up_to_date::have_refused(refusing.map(|(name, _)| name)))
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
