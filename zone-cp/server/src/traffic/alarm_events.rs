//! Turns traffic alarms into events. One event names the cause when an alarm begins, and another is recorded when the alarm ends. This
//! module does no I/O.
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_diagnosis::{DenialClassifier, incident::ResourceHistory};
use ursa_model::{Timestamp, kind::dataplane::Dataplane};
use ursa_policy::ParsedResource;
use ursa_state::{
    ControlPlaneRole, ResourceCatalog, StoreView,
    events::{EventReason, EventSubject, NewEvent},
};
use ursa_traffic::{
    TrafficEdge, TrafficWindow,
    alarms::{AlarmKey, TrafficAlarm},
    cause::SuspectedCause,
    detector,
    verdict::HealthEvidence,
};

/// Removes the refusals that a user intends from this zone's findings, so that they get no event. Returns their edges.
pub(super) fn take_intended(
    window: &mut TrafficWindow,
    view: StoreView,
    proxies: Vec<Arc<ParsedResource<Dataplane>>>,
) -> BTreeSet<TrafficEdge> {
    let catalog = ResourceCatalog {
        role: ControlPlaneRole::Zone,
        durable: view,
        observed: Default::default(),
    };
    let intended = DenialClassifier::new(&catalog)
        .with_proxies(proxies)
        .take_intended(std::slice::from_mut(window));
    intended.into_values().flatten().map(|one| one.edge).collect()
}

/// Removes the alarms from `told` whose calls are now all refused on purpose, so that no event calls them well.
pub(super) fn forget_intended(told: &mut BTreeMap<AlarmKey, TrafficAlarm>, intended: &BTreeSet<TrafficEdge>) {
    told.retain(|_, alarm| !alarm.edges.iter().all(|edge| intended.contains(edge)));
}

/// Removes the causes without evidence from the alarms that will get an event. `view` has this zone's resources and their history.
pub(super) fn examined(
    mut alarms: Vec<TrafficAlarm>,
    told: &BTreeMap<AlarmKey, TrafficAlarm>,
    view: &StoreView,
    here: &str,
) -> Vec<TrafficAlarm> {
    let now = view.time();
    for alarm in alarms.iter_mut().filter(|alarm| alarm.certain && !told.contains_key(&alarm.key())) {
        ResourceHistory { view, here, now }.examine(alarm, |_| true);
    }
    alarms
}

/// Removes the alarms from `told` that have ended without good calls, so that no event calls them well.
pub(super) fn forget_unproven(told: &mut BTreeMap<AlarmKey, TrafficAlarm>, alarms: &[TrafficAlarm], window: &TrafficWindow) {
    let ended = window.findings.iter().flat_map(|findings| &findings.ended);
    for end in ended.filter(|end| !matches!(end.proof, Some(HealthEvidence::Calls(_)))) {
        let key = (end.mesh.clone(), end.service.clone(), end.kind);
        if told.get(&key).is_some_and(|alarm| alarm.since < end.at) && alarms.iter().all(|alarm| alarm.key() != key) {
            told.remove(&key);
        }
    }
}

/// Returns the events for alarms that began or ended, and updates `told`, the alarms already
/// reported. Uncertain alarms (notices) get no event, because most are harmless. They appear only
/// on the traffic page.
///
/// `zone` is this zone. `subject` returns the local resource that an alarm is about.
pub(super) fn news(
    told: &mut BTreeMap<AlarmKey, TrafficAlarm>,
    alarms: Vec<TrafficAlarm>,
    zone: &str,
    subject: impl Fn(&TrafficAlarm) -> EventSubject,
) -> Vec<NewEvent> {
    let mut now: BTreeMap<AlarmKey, TrafficAlarm> = alarms.into_iter().map(|alarm| (alarm.key(), alarm)).collect();
    // A reported alarm ends only when it is no longer in `alarms`. It does not end when it merely becomes uncertain.
    let over: Vec<AlarmKey> = told.keys().filter(|key| !now.contains_key(*key)).cloned().collect();
    let mut reports: Vec<NewEvent> = over
        .iter()
        .filter_map(|key| told.remove(key))
        .map(|alarm| well(&alarm, subject(&alarm)))
        .collect();
    now.retain(|key, alarm| alarm.certain && !told.contains_key(key));
    reports.extend(now.values().map(|alarm| worse(alarm, zone, subject(alarm))));
    told.append(&mut now);
    reports
}

fn worse(alarm: &TrafficAlarm, zone: &str, subject: EventSubject) -> NewEvent {
    let reason = match alarm.what {
        detector::AlarmKind::Failed => EventReason::CallsFail,
        detector::AlarmKind::Refused => EventReason::CallsRefused,
        detector::AlarmKind::Slow => EventReason::CallsSlow,
    };
    let callers: Vec<String> = alarm.callers.iter().map(ToString::to_string).collect();
    let since = Timestamp(alarm.since.saturating_mul(1000)).rfc3339();
    let why = match &alarm.cause {
        Some(cause) => because(cause),
        None if alarm.service.zone == zone => "no configuration change that is in effect matches".to_owned(),
        // The called service is in another zone. If a change affected only that service's proxies, this zone does not know about the
        // change.
        None => "`ursactl traffic` at the global control plane names the cause".to_owned(),
    };
    let symptoms = alarm.symptoms().map(|symptoms| symptoms + "; ").unwrap_or_default();
    let (callers, service, verb, extent) = (callers.join(", "), &alarm.service, alarm.verb(), alarm.extent());
    let message = format!("calls from {callers} to {service} {verb} since {since}: {extent}; {symptoms}{why}");
    NewEvent::new(reason, subject, message)
}

fn because(cause: &SuspectedCause) -> String {
    let revision = &cause.revision;
    match revision.zone.as_str() {
        "" => format!("most likely because of revision {}", revision.revision),
        zone => format!("most likely because of revision {} of zone {zone}", revision.revision),
    }
}

fn well(alarm: &TrafficAlarm, subject: EventSubject) -> NewEvent {
    let message = format!("calls to {} no longer {} more than usual", alarm.service, alarm.verb());
    NewEvent::new(EventReason::CallsWell, subject, message)
}

#[cfg(test)]
mod tests {
    use ursa_model::Kind;
    use ursa_traffic::{CalledServicePort, CallingWorkload, cause::ChangeId};

    use super::*;

    fn alarm(certain: bool) -> TrafficAlarm {
        TrafficAlarm {
            last_bad: None,
            mesh: "default".to_owned(),
            service: CalledServicePort {
                kind: "MeshService".to_owned(),
                zone: "west".to_owned(),
                name: "payments".to_owned(),
                ..CalledServicePort::default()
            },
            what: detector::AlarmKind::Failed,
            certain,
            since: 1_800_000_000,
            callers: vec![CallingWorkload {
                zone: "east".to_owned(),
                namespace: String::new(),
                workload: "shop".to_owned(),
            }],
            caller_count: 1,
            calls_per_second: 10.0,
            share: 0.31,
            usual_share: 0.001,
            expected_share: 0.001,
            p95: None,
            usual_p95: None,
            cause: Some(SuspectedCause {
                revision: ChangeId {
                    revision: 840,
                    after: 839,
                    zone: String::new(),
                },
                at: 0,
                score: 0.9,
                touched: 4,
                worse: 4,
            }),
            others: Vec::new(),
            recovering: None,
            unknown: None,
            edges: Vec::new(),
            counts: ursa_traffic::CallCounts::default(),
        }
    }

    fn news(told: &mut BTreeMap<AlarmKey, TrafficAlarm>, alarms: Vec<TrafficAlarm>) -> Vec<NewEvent> {
        super::news(told, alarms, "east", |alarm| {
            EventSubject::named(Kind::MeshService, &alarm.mesh, &alarm.service.name)
        })
    }

    #[test]
    fn alarm_emits_one_event_at_its_start_and_one_at_its_end() {
        let mut told = BTreeMap::new();
        assert!(news(&mut told, vec![alarm(false)]).is_empty(), "a notice is no event");
        let begun = news(&mut told, vec![alarm(true)]);
        assert_eq!(begun.len(), 1);
        assert_eq!(
            begun[0].message,
            "calls from shop to payments in west fail since 2027-01-15T08:00:00Z: 31%, usually almost none; most likely because of revision 840"
        );
        assert!(news(&mut told, vec![alarm(true)]).is_empty());
        assert!(news(&mut told, vec![alarm(false)]).is_empty(), "it is not over yet");
        assert_eq!(news(&mut told, Vec::new()).len(), 1);
        assert!(news(&mut told, Vec::new()).is_empty());
    }
}
