//! Shows problems that zones in Kubernetes report about their admission webhooks.
use ursa_api::events::EventBody;
use ursa_diagnosis::{Finding, Verdict};

use super::Facts;

/// The query for `WebhooksMissing` events. A zone repeats the event at least once a minute while the problem lasts.
pub(super) const MISSING: &str = "/events?type=Warning&reason=WebhooksMissing&since=2m";
pub(super) const RESTORED: &str = "/events?type=Warning&reason=WebhooksRestored&since=1h";

pub(super) fn problems(facts: &Facts) -> Vec<Finding> {
    let finding = |event: &EventBody, verdict: Verdict, when: &str, advice: &str| {
        let message = format!("Zone {}, {when}: {}", event.subject.name, event.message);
        Finding::new(verdict, message, advice)
    };
    let repair = "`helm upgrade` of the zone's chart creates the objects and the permissions";
    let missing = facts.events(MISSING);
    let missing = missing.map(|event| finding(event, Verdict::Failed, "within the last two minutes", repair));
    let prevent = "Update the chart with `helm upgrade` or `kubectl apply`, which keep the webhooks";
    let restored = facts.events(RESTORED);
    let restored = restored.map(|event| finding(event, Verdict::Warning, "within the last hour", prevent));
    missing.chain(restored).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_webhooks_fail_and_restored_ones_warn() {
        assert!(problems(&Facts::default()).is_empty());
        let events = json!({"items": [{"subject": {"name": "east"}, "message": "no sidecar"}]});
        let facts = Facts::of([(MISSING, events.clone()), (RESTORED, events)].into()).unwrap();
        let found = problems(&facts);
        assert!(found.iter().map(|finding| finding.verdict).eq([Verdict::Failed, Verdict::Warning]));
        assert_eq!(found[0].message, "Zone east, within the last two minutes: no sidecar");
    }
}
