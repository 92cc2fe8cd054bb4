//! Checks the meshes: identities, and the proxies of all zones.
use std::collections::BTreeMap;

use serde_json::Value;

use super::{Facts, listed};
use crate::health::{State, connection, of_conditions, of_proxy};
use crate::report::{Finding, Verdict};
use crate::resource::{label, text};

pub(super) fn identities(facts: &Facts) -> Vec<Finding> {
    let all = facts.items("/meshidentities");
    let unready = all
        .iter()
        .filter_map(|identity| Some((identity, of_conditions(identity).into_iter().next()?)));
    let finding = |(identity, why): (&Value, String)| {
        let message = format!("MeshIdentity {} cannot issue certificates: {why}", name(identity));
        Finding::new(
            Verdict::Failed,
            message,
            "Fix the MeshIdentity: proxies that have no certificate yet accept no calls",
        )
    };
    let mut found: Vec<Finding> = unready.map(finding).collect();
    // A global control plane learns the state of an identity in a zone from that zone's events.
    let told = facts.items("/events?type=Warning&reason=CertificateNotIssued&since=1h").iter();
    found.extend(told.filter(|event| !text(event, "/zone").is_empty()).map(|event| {
        let (identity, zone, why) = (text(event, "/subject/name"), text(event, "/zone"), text(event, "/message"));
        let message = format!("MeshIdentity {identity} could not issue certificates in zone {zone} within the last hour: {why}");
        Finding::new(
            Verdict::Warning,
            message,
            "`ursactl get meshidentities` at that zone shows its current state",
        )
    }));
    match (all.len(), found.is_empty()) {
        (0, _) => Vec::new(),
        (_, true) => vec![Finding::ok("No MeshIdentity is known to have a problem")],
        (_, false) => found,
    }
}

/// The display name, or the stored name if there is none.
fn name(resource: &Value) -> &str {
    match label(resource, "kuma.io/display-name") {
        "" => text(resource, "/name"),
        name => name,
    }
}

pub(super) fn connections(facts: &Facts) -> Vec<Finding> {
    let all = facts.items("/dataplanes/_overview");
    if all.is_empty() {
        return Vec::new();
    }
    let healths: Vec<(&Value, State)> = all.iter().map(|proxy| (proxy, of_proxy(proxy).state)).collect();
    let names = |state: State| -> Vec<&str> {
        healths
            .iter()
            .filter(|(_, is)| *is == state)
            .map(|(proxy, _)| name(proxy))
            .collect()
    };
    let (offline, degraded) = (names(State::Offline), names(State::Degraded));
    let mut found = Vec::new();
    if !offline.is_empty() {
        let message = format!("{} of {} proxies are offline: {}", offline.len(), all.len(), listed(&offline));
        found.push(Finding::new(
            Verdict::Failed,
            message,
            "`ursactl proxies` says why, `ursactl describe proxy NAME` what happened",
        ));
    }
    if !degraded.is_empty() {
        let message = format!("{} proxies are degraded: {}", degraded.len(), listed(&degraded));
        found.push(Finding::new(Verdict::Warning, message, "`ursactl proxies` says why"));
    }
    if found.is_empty() {
        found.push(Finding::ok(format!("All {} proxies are connected and ready", all.len())));
    }
    found
}

/// Finds Envoys that rejected a configuration, and proxies that the control plane refused.
pub(super) fn configuration(facts: &Facts) -> Vec<Finding> {
    let has_refused = |proxy: &&Value| {
        let open = connection(&proxy["dataplaneInsight"]).filter(|(_, is_open)| *is_open);
        open.is_some_and(|(open, _)| !matches!(text(open, "/status/total/responsesRejected"), "" | "0"))
    };
    let refusing: Vec<&str> = facts.items("/dataplanes/_overview").iter().filter(has_refused).map(name).collect();
    let mut found = Vec::new();
    if !refusing.is_empty() {
        let message = format!(
            "The Envoys of {} have refused a configuration and keep the previous one",
            listed(&refusing)
        );
        found.push(Finding::new(
            Verdict::Warning,
            message,
            "`ursactl events --reason ConfigRefused` says what they refuse",
        ));
    }
    let mut refused: Vec<&str> = facts
        .items("/events?type=Warning&reason=ProxyRefused&since=1h")
        .iter()
        .map(|event| text(event, "/subject/name"))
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

/// The version of a zone's control plane; empty if it is not connected.
fn version_of(zone: &Value) -> &str {
    let open = connection(&zone["zoneInsight"]).filter(|(_, is_open)| *is_open);
    open.map_or("", |(open, _)| text(open, "/version/kumaCp/version"))
}

/// Parses a version into numbers. Ursa's version follows the Kuma API version: `3.0.0-preview.ursa.0.1.0`.
fn numbers(version: &str) -> Vec<u64> {
    let own = version.rsplit_once(".ursa.").map_or(version, |(_, own)| own);
    own.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect()
}

/// Finds proxies that are older than the control plane of their zone.
pub(super) fn versions(facts: &Facts) -> Vec<Finding> {
    let own = facts.get("/").map_or("", |index| text(index, "/version"));
    let zones = facts.items("/zones/_overview").iter();
    let zones: BTreeMap<&str, &str> = zones.map(|zone| (text(zone, "/name"), version_of(zone))).collect();
    let is_older = |proxy: &&Value| {
        let open = connection(&proxy["dataplaneInsight"]).filter(|(_, is_open)| *is_open);
        let version = open.map_or("", |(open, _)| text(open, "/version/kumaDp/version"));
        let of_zone = zones.get(label(proxy, "kuma.io/zone")).copied();
        let wanted = of_zone.filter(|version| !version.is_empty()).unwrap_or(own);
        !version.is_empty() && numbers(version) < numbers(wanted)
    };
    let proxies = facts.items("/dataplanes/_overview");
    let older: Vec<&str> = proxies.iter().filter(is_older).map(name).collect();
    match (proxies.is_empty(), older.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Finding::ok("No proxy is older than its control plane")],
        (false, false) => {
            let message = format!("Proxies that are older than their control plane: {}", listed(&older));
            vec![Finding::new(Verdict::Warning, message, "Restart them with the new version")]
        }
    }
}
