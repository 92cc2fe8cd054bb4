//! Checks the control plane's nodes and its zones.
use ursa_diagnosis::{
    CheckFinding, CheckStatus,
    check::{self, up_to_date},
};

use super::Facts;

pub(super) fn nodes(facts: &Facts) -> Vec<CheckFinding> {
    let finding = |(address, silent): &(String, Option<String>)| match silent {
        None => CheckFinding::ok(format!("{address} answers")),
        Some(why) => CheckFinding::new(
            CheckStatus::Warning,
            format!("{address} does not answer: {why}"),
            "Start the node again, or take its address out of the context: `ursactl login`",
        ),
    };
    let unread = facts.unread.iter().map(|(path, error)| {
        let message = format!("The checks that need {path} did not run: {error}");
        CheckFinding::new(CheckStatus::Unknown, message, "Check again as a user who may read it")
    });
    facts.nodes.iter().map(finding).chain(unread).collect()
}

pub(super) fn zone_round_trips(facts: &Facts) -> Vec<CheckFinding> {
    let connected = facts
        .overviews("/zones/_overview")
        .filter(|(_, zone)| zone.connection().open_since.is_some());
    let measured = connected.filter_map(|(name, zone)| Some((zone.zone_insight?.ursa_round_trip_ms?, name)));
    up_to_date::round_trips(measured)
}

pub(super) fn zones(facts: &Facts) -> Vec<CheckFinding> {
    // A zone control plane does not know the other zones.
    if facts.applied.is_none() {
        return Vec::new();
    }
    check::zones(&facts.healths("/zones/_overview"))
}

pub(super) fn changes(facts: &Facts) -> Vec<CheckFinding> {
    facts.applied.as_ref().map(up_to_date::changes).unwrap_or_default()
}

pub(super) fn deletions(facts: &Facts) -> Vec<CheckFinding> {
    facts.of_itself("deletions", || facts.deletions.as_ref().map(check::plane::deletions))
}
