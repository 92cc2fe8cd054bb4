//! Makes findings of the events that zones report: missing webhooks, wrong clocks, refused proxies, and starts from a stored configuration.

use std::collections::{BTreeMap, BTreeSet};

use ursa_api::events::EventBody;
use ursa_model::{Kind, ResourceKey, Timestamp, hash::is_hashed_from};
use ursa_state::events::{EventReason, StoredEvent};

use super::plane::CLOCK_ADVICE;
use crate::{CheckFinding, CheckStatus, FindingCode, FindingSubject, IncidentEvidence, health, listed};

/// The reasons that these checks read, each with the age in milliseconds up to which an event counts. A zone repeats `WebhooksMissing` at
/// least once a minute.
pub const REASONS: [(EventReason, u64); 4] = [
    (EventReason::WebhooksMissing, 120_000),
    (EventReason::WebhooksRestored, 3_600_000),
    (EventReason::ProxyRefused, 3_600_000),
    (EventReason::StartedFromStoredConfig, 24 * 3_600_000),
];

/// Runs the checks. Returns the name and the findings of each.
pub(super) fn checks(evidence: &IncidentEvidence) -> [(&'static str, Vec<CheckFinding>); 4] {
    let with = |reason: EventReason| evidence.object_events.iter().filter(move |event| event.reason == reason.name());
    let [missing, restored] =
        [EventReason::WebhooksMissing, EventReason::WebhooksRestored].map(|reason| Vec::from_iter(with(reason).map(EventBody::from)));
    let is_of_mesh = |event: &&StoredEvent| evidence.mesh.as_ref().is_none_or(|mesh| *mesh == event.subject.mesh);
    let lasts = |event: &&StoredEvent| is_of_mesh(event) && !has_connected_since(evidence, event);
    let refusals = Vec::from_iter(with(EventReason::ProxyRefused).filter(lasts).map(EventBody::from));
    [
        ("webhooks", webhooks(&missing, &restored)),
        ("clocks", clocks(&Vec::from_iter(evidence.wrong_clocks.iter().map(EventBody::from)))),
        ("configuration", refused(&refusals)),
        (
            "stored-config",
            stored_config_starts(with(EventReason::StartedFromStoredConfig).filter(is_of_mesh)),
        ),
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
        found.entry((zone, machine)).or_insert_with(|| {
            let message = format!("Zone {zone}, within the last five minutes: {message}");
            CheckFinding::new(CheckStatus::Warning, message, CLOCK_ADVICE).about(FindingSubject::zone(zone))
        });
    }
    found.into_values().collect()
}

/// Returns the name of an event's proxy, with its zone in place of the hash that zone sync adds.
fn proxy_title(EventBody { subject, zone, .. }: &EventBody) -> String {
    match subject.name.rsplit_once('-') {
        Some((name, _)) if is_hashed_from(&subject.name, name) => format!("{name} in {zone}"),
        _ => subject.name.clone(),
    }
}

/// Returns a notice that names the proxies in the events `StartedFromStoredConfig`, each with its last start, the latest first. The
/// notice passes, because these proxies have reached their control plane since.
fn stored_config_starts<'a>(events: impl Iterator<Item = &'a StoredEvent>) -> Vec<CheckFinding> {
    let start = |event: &StoredEvent| {
        let details = event.details.as_ref()?;
        Some((details.started?, proxy_title(&EventBody::from(event)), details.written?))
    };
    let starts: BTreeSet<_> = events.filter_map(start).collect();
    let describe = |(started, proxy, written): &(u64, String, u64)| {
        let age = match started.saturating_sub(*written) / 1000 {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds / 60),
            seconds => format!("{} h", seconds / 3600),
        };
        format!("{proxy} at {} (from a file {age} old)", Timestamp(*started).rfc3339())
    };
    let mut named = BTreeSet::new();
    let last_starts = Vec::from_iter(starts.iter().rev().filter(|(_, proxy, _)| named.insert(proxy)));
    let message = format!(
        "Proxies that started from their stored configuration while no control plane answered: {}",
        listed(last_starts.into_iter().map(describe))
    );
    let advice = "`ursactl events --reason StartedFromStoredConfig` lists them all";
    Vec::from_iter((!starts.is_empty()).then(|| CheckFinding::new(CheckStatus::Ok, message, advice).code(FindingCode::StoredConfig)))
}

/// Returns a warning that names the proxies in the events `ProxyRefused`.
pub fn refused(events: &[EventBody]) -> Vec<CheckFinding> {
    let names: BTreeSet<String> = events.iter().map(proxy_title).collect();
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
    fn clock_events_are_grouped_by_machine() {
        let event =
            |machine, message| serde_json::json!({"subject": {"name": "east"}, "message": message, "details": {"machine": machine}});
        let events = [event("10.0.0.7", "a"), event("10.0.0.7", "b"), event("10.0.0.8", "c")];
        let found = clocks(&events.map(|event| serde_json::from_value(event).unwrap()));
        assert_eq!(String::from_iter(found.into_iter().filter_map(|mut one| one.message.pop())), "ac");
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
    fn stored_config_notice_passes_and_names_each_proxy_of_its_mesh_once() {
        let mut evidence = IncidentEvidence::new(Mesh::new().catalog(), None, Some("default"), NOW);
        let web = ("default", "web-1-4794zvx24vxdvzb9", NOW.0 - 60_000, 9_000_000);
        for (mesh, name, started, age) in [
            web,
            (web.0, web.1, web.2 - 1_000, 0),
            ("default", "db", NOW.0, 5_000),
            ("other", "job", NOW.0, 0),
        ] {
            let subject = events::EventSubject::named(Kind::Dataplane, mesh, name);
            let event = NewEvent::new(EventReason::StartedFromStoredConfig, subject, "").with_details(events::EventDetails {
                started: Some(started),
                written: Some(started - age),
                ..Default::default()
            });
            evidence.object_events.push(StoredEvent::new(1, 1, event.in_zone("east")));
        }
        let found = Vec::from_iter(checks(&evidence).into_iter().flat_map(|(_, found)| found));
        let (now, before) = (NOW.rfc3339(), Timestamp(web.2).rfc3339());
        let expected = format!(": db at {now} (from a file 5 s old), web-1 in east at {before} (from a file 2 h old)");
        assert!(found[0].message.ends_with(&expected), "{found:?}");
        assert_eq!((found.len(), found[0].verdict), (1, CheckStatus::Ok));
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
