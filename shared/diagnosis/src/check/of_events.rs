//! Makes findings of the events that zones report: missing webhooks, wrong clocks and refused proxies.

use std::collections::{BTreeMap, BTreeSet};

use ursa_api::events::EventBody;
use ursa_model::{Kind, ResourceKey, Timestamp, hash::is_hashed_from};
use ursa_state::events::{EventReason, StoredEvent};

use super::plane::CLOCK_ADVICE;
use crate::{CheckFinding, CheckStatus, FindingCode, FindingSubject, IncidentEvidence, health, listed};

/// The reasons that these checks read, each with the age in milliseconds up to which an event counts. A zone repeats `WebhooksMissing` at
/// least once a minute.
pub const REASONS: [(EventReason, u64); 3] = [
    (EventReason::WebhooksMissing, 120_000),
    (EventReason::WebhooksRestored, 3_600_000),
    (EventReason::ProxyRefused, 3_600_000),
];

/// Runs the checks. Returns the name and the findings of each.
pub(super) fn checks(evidence: &IncidentEvidence) -> [(&'static str, Vec<CheckFinding>); 3] {
    let with = |reason: EventReason| evidence.object_events.iter().filter(move |event| event.reason == reason.name());
    let [missing, restored] =
        [EventReason::WebhooksMissing, EventReason::WebhooksRestored].map(|reason| Vec::from_iter(with(reason).map(EventBody::from)));
    let lasts = |event: &&StoredEvent| {
        evidence.mesh.as_ref().is_none_or(|mesh| *mesh == event.subject.mesh) && !has_connected_since(evidence, event)
    };
    let refusals = Vec::from_iter(with(EventReason::ProxyRefused).filter(lasts).map(EventBody::from));
    [
        ("webhooks", webhooks(&missing, &restored)),
        ("clocks", clocks(&Vec::from_iter(evidence.wrong_clocks.iter().map(EventBody::from)))),
        ("configuration", refused(&refusals)),
    ]
}

fn has_connected_since(IncidentEvidence { catalog, .. }: &IncidentEvidence, event: &StoredEvent) -> bool {
    let key = ResourceKey::new(Kind::Dataplane, &event.subject.mesh, &event.subject.name).ok();
    let insight = key.and_then(|key| health::insight_of(catalog, catalog.get(&key)?));
    let streams = insight.iter().flat_map(|insight| &insight.subscriptions);
    let last = streams
        .filter_map(|stream| Timestamp::parse_rfc3339(stream.connect_time.as_deref()?))
        .max();
    last.is_some_and(|connected| connected.0 / 1000 >= event.time.0 / 1000)
}

/// Returns a failure for each event `WebhooksMissing`, and a warning for each event `WebhooksRestored`.
pub fn webhooks(missing: &[EventBody], restored: &[EventBody]) -> Vec<CheckFinding> {
    let finding = |event: &EventBody, verdict: CheckStatus, when: &str, advice: &str| {
        let message = format!("Zone {}, {when}: {}", event.subject.name, event.message);
        CheckFinding::new(verdict, message, advice).about(FindingSubject::zone(&event.subject.name))
    };
    let repair = "`helm upgrade` of the zone's chart creates the objects and the permissions";
    let missing = missing
        .iter()
        .map(|event| finding(event, CheckStatus::Failed, "within the last two minutes", repair));
    let prevent = "Update the chart with `helm upgrade` or `kubectl apply`, which keep the webhooks";
    let restored = restored
        .iter()
        .map(|event| finding(event, CheckStatus::Warning, "within the last hour", prevent));
    missing.chain(restored).collect()
}

/// Returns one warning for each clock in the events `ClockDiffers`. A drifting clock causes several events.
pub fn clocks(events: &[EventBody]) -> Vec<CheckFinding> {
    let mut found = BTreeMap::new();
    for event in events {
        let (zone, message) = (&event.subject.name, &event.message);
        let machine = event.details.as_ref().map(|details| details.machine.as_str());
        found
            .entry((zone, machine.or_else(|| ursa_model::older_messages::differing_clock(message))))
            .or_insert_with(|| {
                let message = format!("Zone {zone}, within the last five minutes: {message}");
                CheckFinding::new(CheckStatus::Warning, message, CLOCK_ADVICE).about(FindingSubject::zone(zone))
            });
    }
    found.into_values().collect()
}

/// Returns a warning that names the proxies in the events `ProxyRefused`, without the hash that zone sync adds.
pub fn refused(events: &[EventBody]) -> Vec<CheckFinding> {
    let title = |EventBody { subject, zone, .. }: &EventBody| match subject.name.rsplit_once('-') {
        Some((name, _)) if is_hashed_from(&subject.name, name) => format!("{name} in {zone}"),
        _ => subject.name.clone(),
    };
    let names: BTreeSet<String> = events.iter().map(title).collect();
    let message = format!("Proxies that were refused within the last hour: {}", listed(&names));
    let advice = "`ursactl events --reason ProxyRefused` says why";
    Vec::from_iter((!names.is_empty()).then(|| CheckFinding::new(CheckStatus::Warning, message, advice).code(FindingCode::ProxiesRefused)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::Labels;
    use ursa_state::events::{self, NewEvent};

    use super::*;
    use crate::why::tests::{Mesh, NOW, labels};

    fn found(mesh: &Mesh, reason: EventReason, subject: events::EventSubject) -> Vec<CheckFinding> {
        let mut evidence = IncidentEvidence::new(mesh.catalog(), None, None, NOW);
        let event = StoredEvent::new(1, 1, NewEvent::new(reason, subject, "why").in_zone("east"));
        evidence.object_events.push(StoredEvent { time: NOW, ..event });
        checks(&evidence).into_iter().flat_map(|(_, found)| found).collect()
    }

    #[test]
    fn missing_webhooks_fail_and_restored_ones_warn() {
        for (reason, verdict) in [
            (EventReason::WebhooksMissing, CheckStatus::Failed),
            (EventReason::WebhooksRestored, CheckStatus::Warning),
        ] {
            let found = found(&Mesh::new(), reason, events::EventSubject::zone("east"));
            assert_eq!((found[0].verdict, &found[0].subject), (verdict, &FindingSubject::zone("east")));
        }
    }

    #[test]
    fn proxy_refused_finding_clears_when_the_proxy_connects() {
        let (mesh, name) = (Mesh::new(), "web-1-4794zvx24vxdvzb9");
        let refused = || {
            found(
                &mesh,
                EventReason::ProxyRefused,
                events::EventSubject::named(Kind::Dataplane, "default", name),
            )
        };
        mesh.proxy(name, labels("east", &[]), json!({"address": "192.0.2.7"}));
        assert!(
            refused()[0].message.ends_with(": web-1 in east"),
            "an earlier connection ends nothing"
        );
        let insight = json!({"subscriptions": [{"connectTime": NOW.rfc3339()}]});
        mesh.observe(Kind::DataplaneInsight, name, Labels::new(), insight);
        assert_eq!(refused(), []);
    }
}
