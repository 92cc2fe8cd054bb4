//! Checks the meshes: identities, and the proxies of all zones.
use std::collections::BTreeMap;

use serde_json::Value;
use ursa_api::index::Index;
use ursa_ctl_client::client::typed;
use ursa_diagnosis::{Finding, Verdict, check, listed};
use ursa_model::kind::dataplane_insight::{BEHIND_AFTER, LagCause};

use super::Facts;
use crate::health::Overview;
use crate::resource::{ZONE, display_name, label};

pub(super) fn identities(facts: &Facts) -> Vec<Finding> {
    let all = facts.items("/meshidentities");
    let statuses = all.iter().map(|identity| (display_name(identity), &identity["status"]));
    let mut found = facts.of_itself("identities", || Some(check::unready_identities(statuses)));
    // A global control plane does not see the status of a MeshIdentity in the zones. If a zone's own checks are not known, use its events.
    let report = facts.health.as_ref().filter(|report| report.checks_itself);
    let is_unchecked = |zone: &String| !zone.is_empty() && report.is_none_or(|report| report.unchecked_zones.contains(zone));
    let events = facts.events("/events?type=Warning&reason=CertificateNotIssued&since=1h");
    for event in events.filter(|event| !all.is_empty() && is_unchecked(&event.zone)) {
        let (identity, zone, why) = (&event.subject.name, &event.zone, &event.message);
        let message = format!("MeshIdentity {identity} could not issue certificates in zone {zone} within the last hour: {why}");
        let advice = "`ursactl get meshidentities` at that zone shows its current state";
        found.retain(|finding| finding.verdict > Verdict::Ok);
        found.push(Finding::new(Verdict::Warning, message, advice));
    }
    found
}

pub(super) fn connections(facts: &Facts) -> Vec<Finding> {
    check::connections(&facts.healths("/dataplanes/_overview"))
}

/// Returns a finding that tells the user that calls were not checked. It is used for control planes that run no health checks themselves,
/// such as Kuma.
pub(super) fn unchecked_calls(facts: &Facts) -> Vec<Finding> {
    let message = "Calls, ingresses and rollouts are not checked: the control plane is Kuma or an earlier release";
    Vec::from_iter(
        facts
            .get("/")
            .map(|_| Finding::new(Verdict::Unknown, message, "`ursactl traffic` shows its alarms")),
    )
}

/// Finds Envoys that refuse their configuration. After ten seconds they are behind, and the check `connections` fails for them instead.
fn refusing(facts: &Facts) -> Vec<Finding> {
    let zones = facts.in_effect.as_ref().map_or(&[][..], |answer| &answer.zones);
    let lagging = zones.iter().flat_map(|zone| &zone.lagging);
    let now = lagging.filter(|proxy| proxy.cause == LagCause::Refused && proxy.seconds <= BEHIND_AFTER.as_secs());
    let now: Vec<&str> = now.map(|proxy| proxy.name.as_str()).collect();
    // A zone of an earlier version only counts the refusals since a proxy connected.
    let is_unknown = |proxy: &&Value| !zones.iter().any(|zone| zone.zone == label(proxy, ZONE));
    let others = facts.items("/dataplanes/_overview").iter().filter(is_unknown);
    let earlier: Vec<&str> = others
        .filter(|proxy| Overview::of(proxy).open_connection().refused > 0)
        .map(display_name)
        .collect();
    let all = [
        (now, Verdict::Failed, "refuse a part of their configuration"),
        (
            earlier,
            Verdict::Warning,
            "have refused a configuration since they connected; it is not known whether they still do",
        ),
    ];
    let finding = |(names, verdict, what): (Vec<&str>, Verdict, &str)| {
        let advice = "`ursactl events --reason ConfigRefused` says what they refuse";
        (!names.is_empty()).then(|| Finding::new(verdict, format!("The Envoys of {} {what}", listed(&names)), advice))
    };
    all.into_iter().filter_map(finding).collect()
}

/// Finds Envoys that rejected a configuration, and proxies that the control plane refused.
pub(super) fn configuration(facts: &Facts) -> Vec<Finding> {
    let mut found = refusing(facts);
    let mut refused: Vec<&str> = facts
        .events("/events?type=Warning&reason=ProxyRefused&since=1h")
        .map(|event| event.subject.name.as_str())
        .collect();
    refused.sort_unstable();
    refused.dedup();
    if !refused.is_empty() {
        let message = format!("Proxies that were refused within the last hour: {}", listed(&refused));
        found.push(Finding::new(
            Verdict::Warning,
            message,
            "`ursactl events --reason ProxyRefused` says why",
        ));
    }
    found
}

/// Parses a version into its numbers. In a version such as `3.0.0-preview.ursa.0.1.0`, only the part after `.ursa.` is used: the part
/// before it is the Kuma API version.
fn numbers(version: &str) -> Vec<u64> {
    let own = version.rsplit_once(".ursa.").map_or(version, |(_, own)| own);
    own.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect()
}

/// Finds proxies that are older than the control plane of their zone.
pub(super) fn versions(facts: &Facts) -> Vec<Finding> {
    let index: Index = facts.get("/").and_then(|index| typed(index).ok()).unwrap_or_default();
    let zones = facts.overviews("/zones/_overview");
    // A disconnected zone counts with its last version, because the global control plane may be newer.
    let zones: BTreeMap<&str, String> = zones.map(|(name, zone)| (name, zone.connection().version)).collect();
    let is_older = |proxy: &&Value| {
        let version = &Overview::of(proxy).open_connection().version;
        let of_zone = zones.get(label(proxy, ZONE)).map(String::as_str);
        let wanted = of_zone.filter(|version| !version.is_empty()).unwrap_or(&index.version);
        !version.is_empty() && numbers(version) < numbers(wanted)
    };
    let proxies = facts.items("/dataplanes/_overview");
    let older: Vec<&str> = proxies.iter().filter(is_older).map(display_name).collect();
    match (proxies.is_empty(), older.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Finding::ok("No proxy is older than its control plane")],
        (false, false) => {
            let message = format!("Proxies that are older than their control plane: {}", listed(&older));
            vec![Finding::new(Verdict::Warning, message, "Restart them with the new version")]
        }
    }
}
