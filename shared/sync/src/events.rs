//! The events that zones report to the global: problems that need attention and that the global cannot detect itself.
//!
//! Invariant: a zone can report only its own events, and only with the reasons in [`REPORTED_REASONS`].

use futures::future::BoxFuture;
use ursa_model::{Kind, Timestamp};
use ursa_proto::peer::{EventReport, EventReports};
use ursa_state::events::{EventReason, EventSeverity, EventSubject, NewEvent, StoredEvent};

/// Maximum number of reports in one request.
pub const MAX_REPORTS: usize = 100;

/// The event reasons that zones report to the global. All are warnings, except those that clear an earlier
/// warning. Events for a proxy that connects or rejects its configuration are not listed, because the global detects those itself.
pub const REPORTED_REASONS: [EventReason; 27] = [
    EventReason::CaAging,
    EventReason::CertificateExpiring,
    EventReason::ProxyDisconnected,
    EventReason::ProxyLost,
    EventReason::ProxyRefused,
    EventReason::StartedFromStoredConfig,
    EventReason::ConfigIncomplete,
    EventReason::ProxyBehind,
    EventReason::ProxyCaughtUp,
    EventReason::FirstCallFailed,
    EventReason::AddressesScanned,
    EventReason::CertificateNotIssued,
    EventReason::CertificateExpired,
    EventReason::IngressSilent,
    EventReason::ClockDiffers,
    EventReason::ResourceNotStored,
    EventReason::CallsFail,
    EventReason::CallsRefused,
    EventReason::CallsSlow,
    EventReason::CallsWell,
    EventReason::WebhooksRestored,
    EventReason::WebhooksMissing,
    EventReason::GlobalObjectsFailed,
    EventReason::GlobalResourcesKept,
    EventReason::ObjectInvalid,
    EventReason::ObjectCorrected,
    EventReason::ObjectsUnreadable,
];

/// The severity that an event must have for a zone to report it.
fn severity(reason: EventReason) -> EventSeverity {
    if matches!(
        reason,
        EventReason::CallsWell | EventReason::ObjectCorrected | EventReason::ProxyCaughtUp
    ) {
        EventSeverity::Normal
    } else {
        EventSeverity::Warning
    }
}

/// Receives the events that zones report.
pub trait ZoneEventListener: Send + Sync + 'static {
    /// Stores the events. Events that cannot be stored are dropped.
    fn told(&self, reports: EventReports) -> BoxFuture<'static, ()>;

    /// Stores an event that this node has found about a zone.
    fn record(&self, report: NewEvent);
}

/// Converts an event to a report for the global. `name` is the name that the event's subject has at the global. Returns `None` if zones do
/// not report this kind of event.
pub fn to_global(event: &StoredEvent, name: String) -> Option<EventReport> {
    let reason = REPORTED_REASONS.iter().find(|reason| reason.name() == event.reason)?;
    (event.severity == severity(*reason)).then(|| EventReport {
        at: event.time.0,
        reason: reason.name().into(),
        kind: event.subject.kind.clone(),
        mesh: event.subject.mesh.clone(),
        name,
        message: event.message.clone(),
        details: event.details.iter().flat_map(serde_json::to_string).collect(),
    })
}

/// Converts a zone's reports to the form in which the global stores them.
pub fn of_zone(told: &EventReports) -> impl Iterator<Item = NewEvent> {
    told.reports.iter().take(MAX_REPORTS).filter_map(|report| {
        let reason = REPORTED_REASONS.into_iter().find(|reason| reason.name() == report.reason)?;
        let subject = EventSubject::named(report.kind.parse::<Kind>().ok()?, &report.mesh, &report.name);
        let mut kept = NewEvent::new(reason, subject, &report.message).in_zone(&told.zone);
        if let Ok(details) = serde_json::from_str(&report.details) {
            kept = kept.with_details(details);
        }
        // Limit the event's time to the global's current time, because the zone's clock may be ahead.
        let at = Timestamp(report.at).min(kept.at);
        Some(NewEvent {
            at,
            severity: severity(reason),
            ..kept
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(reason: &str, kind: &str) -> EventReport {
        EventReport {
            at: u64::MAX,
            reason: reason.into(),
            kind: kind.into(),
            mesh: "default".into(),
            name: "web-1".into(),
            message: "its token has expired".into(),
            details: String::new(),
        }
    }

    #[test]
    fn event_details_reach_the_global_unchanged() {
        let lost = NewEvent::new(
            EventReason::ProxyLost,
            EventSubject::named(Kind::Dataplane, "default", "gate-1"),
            "",
        );
        let details = ursa_state::events::EventDetails {
            labels: [("team".into(), "edge".into())].into(),
            workload: "gate".into(),
            ingress: true,
            ..Default::default()
        };
        for sent in [lost.clone().with_details(details), lost] {
            let told = EventReports {
                zone: "east".into(),
                reports: Vec::from_iter(to_global(&StoredEvent::new(1, 1, sent.clone()), "gate-1".into())),
            };
            assert_eq!(of_zone(&told).next().unwrap().details, sent.details);
        }
    }

    #[test]
    fn zone_events_are_limited_to_its_own_problems() {
        let told = EventReports {
            zone: "east".into(),
            reports: vec![
                report("ProxyDisconnected", "Dataplane"),
                report("LeaderLost", "Node"),
                report("AccessDenied", "User"),
                report("ProxyRefused", "User"),
                report("OfANewerVersion", "Dataplane"),
            ],
        };
        let kept: Vec<NewEvent> = of_zone(&told).collect();
        let [only] = kept.as_slice() else { panic!("{kept:?}") };
        assert_eq!(
            (only.reason, only.severity, only.zone.as_str()),
            (EventReason::ProxyDisconnected, EventSeverity::Warning, "east")
        );
        assert_eq!(only.subject, EventSubject::named(Kind::Dataplane, "default", "web-1"));
        assert!(only.at <= Timestamp::now());
        let many = EventReports {
            reports: vec![report("ProxyRefused", "Dataplane"); MAX_REPORTS + 1],
            ..told
        };
        assert_eq!(of_zone(&many).count(), MAX_REPORTS);
    }
}
