//! Finds wrong clocks: on this machine, on the control plane's nodes, in zones, and on machines with proxies.
use ursa_diagnosis::{
    CheckFinding, CheckStatus,
    check::{of_events, plane},
};
use ursa_runtime::clock::ClockSkew;

use super::Facts;

/// The query for `ClockDiffers` events. A zone repeats the event every minute or two while a clock is wrong.
pub(super) const EVENTS: &str = "/events?type=Warning&reason=ClockDiffers&since=5m";

pub(super) fn differences(facts: &Facts) -> Vec<CheckFinding> {
    let own = facts
        .own_clock
        .map(|error| format!("The clock of this machine is {error} that of the control plane"));
    let nodes = facts.of_nodes("clocks", |cluster| plane::clocks(cluster, ClockSkew::new));
    let warning = |message| CheckFinding::new(CheckStatus::Warning, message, plane::CLOCK_ADVICE);
    let of_zones = of_events::clocks(facts.events(EVENTS));
    own.map(warning).into_iter().chain(nodes).chain(of_zones).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn clock_events_are_grouped_by_machine() {
        let event = |machine, message| json!({"subject": {"name": "east"}, "message": message, "details": {"machine": machine}});
        let events = [event("10.0.0.7", "a"), event("10.0.0.7", "b"), event("10.0.0.8", "c")];
        let facts = Facts::of([(EVENTS, json!({"items": events}))].into()).unwrap();
        let messages = differences(&facts).into_iter().filter_map(|mut finding| finding.message.pop());
        assert_eq!(String::from_iter(messages), "ac");
    }

    #[test]
    fn each_wrong_clock_is_named_once() {
        assert!(differences(&Facts::default()).is_empty());
        let members = [(2, -140), (3, -40_000)].map(|(id, ahead)| json!({"id": id, "clockAheadMs": ahead}));
        let event = |error| json!({"subject": {"name": "east"}, "message": format!("the clock of the machine 10.0.0.7 is {error} that")});
        let answers = [
            ("/cluster", json!({"nodeId": 1, "members": members})),
            (EVENTS, json!({"items": [event("20 s behind"), event("15 s behind")]})),
        ];
        let facts = Facts {
            own_clock: ClockSkew::new(600_000),
            ..Facts::of(answers.into()).unwrap()
        };
        let found: Vec<String> = differences(&facts).into_iter().map(|finding| finding.message).collect();
        let expected = [
            "The clock of this machine is 10 min ahead of that of the control plane",
            "The clock of node 3 is 40 s behind that of node 1",
            "Zone east, within the last five minutes: the clock of the machine 10.0.0.7 is 20 s behind that",
        ];
        assert_eq!(found, expected);
    }
}
