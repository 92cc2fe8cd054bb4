//! Turns alarms into events: one with the cause when an alarm begins, and one when it ends. Pure.
use std::collections::BTreeMap;

use ursa_model::Timestamp;
use ursa_state::events::{Reason, Report, Subject};
use ursa_traffic::{
    alarm,
    alarms::{Alarm, Key},
    cause::Cause,
};

/// Returns the events for these alarms, given those already reported in `told`. Notices get no event, because most are harmless; only the page shows
/// them. `subject` returns the local resource that an alarm is about.
pub(super) fn news(told: &mut BTreeMap<Key, Alarm>, alarms: Vec<Alarm>, subject: impl Fn(&Alarm) -> Subject) -> Vec<Report> {
    let mut now: BTreeMap<Key, Alarm> = alarms.into_iter().map(|alarm| (alarm.key(), alarm)).collect();
    // A reported alarm ends only when not even a notice of it is left.
    let over: Vec<Key> = told.keys().filter(|key| !now.contains_key(*key)).cloned().collect();
    let mut reports: Vec<Report> = over
        .iter()
        .filter_map(|key| told.remove(key))
        .map(|alarm| well(&alarm, subject(&alarm)))
        .collect();
    now.retain(|key, alarm| alarm.certain && !told.contains_key(key));
    reports.extend(now.values().map(|alarm| worse(alarm, subject(alarm))));
    told.append(&mut now);
    reports
}

fn worse(alarm: &Alarm, subject: Subject) -> Report {
    let (reason, what) = match alarm.what {
        alarm::Kind::Failed => (Reason::CallsFail, "fail"),
        alarm::Kind::Refused => (Reason::CallsRefused, "are refused"),
        alarm::Kind::Slow => (Reason::CallsSlow, "are slow"),
    };
    let callers: Vec<String> = alarm.callers.iter().map(ToString::to_string).collect();
    let much = match (alarm.p95, alarm.usual_p95) {
        (Some(now), Some(usual)) => format!("95 % of them take up to {now} ms, usually {usual} ms"),
        _ => format!("{:.1} %, usually {:.1} %", alarm.share * 100.0, alarm.usual_share * 100.0),
    };
    let since = Timestamp(alarm.since.saturating_mul(1000)).rfc3339();
    let why = alarm
        .cause
        .as_ref()
        .map_or_else(|| "no change of configuration fits".to_owned(), because);
    let message = format!(
        "calls from {} to {} {what} since {since}: {much}; {why}",
        callers.join(", "),
        alarm.service
    );
    Report::new(reason, subject, message)
}

fn because(cause: &Cause) -> String {
    let revision = &cause.revision;
    match revision.zone.as_str() {
        "" => format!("most likely because of revision {}", revision.revision),
        zone => format!("most likely because of revision {} of zone {zone}", revision.revision),
    }
}

fn well(alarm: &Alarm, subject: Subject) -> Report {
    let what = match alarm.what {
        alarm::Kind::Failed => "fail",
        alarm::Kind::Refused => "are refused",
        alarm::Kind::Slow => "are slow",
    };
    Report::new(
        Reason::CallsWell,
        subject,
        format!("calls to {} no longer {what} more than usual", alarm.service),
    )
}

#[cfg(test)]
mod tests {
    use ursa_model::Kind;
    use ursa_traffic::{Callee, Caller, cause::Revision};

    use super::*;

    fn alarm(certain: bool) -> Alarm {
        Alarm {
            mesh: "default".to_owned(),
            service: Callee {
                kind: "MeshService".to_owned(),
                zone: "west".to_owned(),
                name: "payments".to_owned(),
                ..Callee::default()
            },
            what: alarm::Kind::Failed,
            certain,
            since: 1_800_000_000,
            callers: vec![Caller {
                zone: "east".to_owned(),
                namespace: String::new(),
                workload: "shop".to_owned(),
            }],
            caller_count: 1,
            calls_per_second: 10.0,
            share: 0.31,
            usual_share: 0.001,
            p95: None,
            usual_p95: None,
            cause: Some(Cause {
                revision: Revision {
                    revision: 840,
                    after: 839,
                    zone: String::new(),
                },
                score: 0.9,
                touched: 4,
                worse: 4,
            }),
            others: Vec::new(),
        }
    }

    fn news(told: &mut BTreeMap<Key, Alarm>, alarms: Vec<Alarm>) -> Vec<Report> {
        super::news(told, alarms, |alarm| {
            Subject::named(Kind::MeshService, &alarm.mesh, &alarm.service.name)
        })
    }

    #[test]
    fn an_alarm_is_told_once_and_so_is_its_end() {
        let mut told = BTreeMap::new();
        assert!(news(&mut told, vec![alarm(false)]).is_empty(), "a notice is no event");
        let begun = news(&mut told, vec![alarm(true)]);
        assert_eq!(begun.len(), 1);
        assert_eq!(
            begun[0].message,
            "calls from shop to payments in west fail since 2027-01-15T08:00:00Z: 31.0 %, usually 0.1 %; most likely because of revision 840"
        );
        assert!(news(&mut told, vec![alarm(true)]).is_empty());
        assert!(news(&mut told, vec![alarm(false)]).is_empty(), "it is not over yet");
        assert_eq!(news(&mut told, Vec::new()).len(), 1);
        assert!(news(&mut told, Vec::new()).is_empty());
    }
}
