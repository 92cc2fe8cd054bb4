//! Checks the control plane's nodes, and the clocks.
use ursa_diagnosis::{CheckFinding, CheckStatus, check::plane::CLOCK_ADVICE};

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

/// Compares this machine's clock with the control plane's, and adds the wrong clocks that the control plane has found.
pub(super) fn clocks(facts: &Facts) -> Vec<CheckFinding> {
    let own = facts.own_clock.map(|error| {
        let message = format!("The clock of this machine is {error} that of the control plane");
        CheckFinding::new(CheckStatus::Warning, message, CLOCK_ADVICE)
    });
    own.into_iter().chain(facts.reported("clocks")).collect()
}
