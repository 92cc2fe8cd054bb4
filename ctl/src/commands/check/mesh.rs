//! Checks the meshes: identities, and the proxies of all zones.
use std::collections::BTreeMap;

use serde_json::Value;
use ursa_diagnosis::{Finding, Verdict, check, listed};

use super::Facts;
use crate::health::{Overview, of_conditions};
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
    // A global control plane does not see the status of a MeshIdentity in the zones, so look for warning events from the zones.
    let told = facts.events("/events?type=Warning&reason=CertificateNotIssued&since=1h");
    found.extend(told.filter(|event| !event.zone.is_empty()).map(|event| {
        let (identity, zone, why) = (&event.subject.name, &event.zone, &event.message);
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
pub(super) fn name(resource: &Value) -> &str {
    match label(resource, "kuma.io/display-name") {
        "" => text(resource, "/name"),
        name => name,
    }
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

/// Finds Envoys that rejected a configuration, and proxies that the control plane refused.
pub(super) fn configuration(facts: &Facts) -> Vec<Finding> {
    let proxies = facts.overviews("/dataplanes/_overview");
    let refusing = proxies.filter(|(_, proxy)| proxy.open_connection().refused > 0);
    let refusing: Vec<&str> = refusing.map(|(name, _)| name).collect();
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
    let own = facts.get("/").map_or("", |index| text(index, "/version"));
    let zones = facts.overviews("/zones/_overview");
    let zones: BTreeMap<&str, String> = zones.map(|(name, zone)| (name, zone.open_connection().version)).collect();
    let is_older = |proxy: &&Value| {
        let version = &Overview::of(proxy).open_connection().version;
        let of_zone = zones.get(label(proxy, "kuma.io/zone")).map(String::as_str);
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
