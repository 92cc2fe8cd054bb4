//! Checks the control plane's nodes and its zones.
use ursa_api::applied::ZoneState;
use ursa_diagnosis::{Finding, Verdict, check, listed};

use super::Facts;

pub(super) fn nodes(facts: &Facts) -> Vec<Finding> {
    let finding = |(address, silent): &(String, Option<String>)| match silent {
        None => Finding::ok(format!("{address} answers")),
        Some(why) => Finding::new(
            Verdict::Warning,
            format!("{address} does not answer: {why}"),
            "Start the node again, or take its address out of the context: `ursactl login`",
        ),
    };
    facts.nodes.iter().map(finding).collect()
}

pub(super) fn zone_round_trips(facts: &Facts) -> Vec<Finding> {
    let connected = facts
        .overviews("/zones/_overview")
        .filter(|(_, zone)| zone.connection().open_since.is_some());
    let measured = connected.filter_map(|(name, zone)| Some((zone.zone_insight?.ursa_round_trip_ms?, name)));
    let describe = |(millis, zone)| Finding::ok(format!("The longest round trip to a zone is {millis} ms, to {zone}"));
    Vec::from_iter(measured.max().map(describe))
}

pub(super) fn zones(facts: &Facts) -> Vec<Finding> {
    // A zone control plane does not know the other zones.
    if facts.applied.is_none() {
        return Vec::new();
    }
    check::zones(&facts.healths("/zones/_overview"))
}

pub(super) fn changes(facts: &Facts) -> Vec<Finding> {
    let Some(applied) = &facts.applied else {
        return Vec::new();
    };
    let online = applied.zones.iter().filter(|zone| zone.online && zone.reports);
    let (behind, current): (Vec<&ZoneState>, Vec<&ZoneState>) = online.partition(|zone| !zone.applied);
    if behind.is_empty() {
        return match current.is_empty() {
            true => Vec::new(),
            false => vec![Finding::ok(format!(
                "Every connected zone has revision {}, the newest",
                applied.revision
            ))],
        };
    }
    let shown = behind.iter().map(|zone| format!("{} has {}", zone.name, zone.stored.unwrap_or(0)));
    let shown: Vec<String> = shown.collect();
    let message = format!("Not every zone has revision {}: {}", applied.revision, listed(&shown));
    let advice = "Look for a finding about that zone, such as a full disk. If there is none, wait a moment and check again";
    vec![Finding::new(Verdict::Warning, message, advice)]
}

pub(super) fn deletions(facts: &Facts) -> Vec<Finding> {
    facts.of_itself("deletions", || facts.deletions.as_ref().map(check::plane::deletions))
}
