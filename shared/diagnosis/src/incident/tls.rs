//! Explains failed TLS handshakes that are caused by an expired certificate or a wrong clock.

use ursa_model::Kind;
use ursa_traffic::detector;

use super::{IncidentCauseKind, TrafficIncident, instances};
use crate::{
    IncidentEvidence,
    evidence::caller,
    health::{expired_at, insight_of},
    services::ServiceHealth,
};

/// Returns the kind of cause, the reason and the advice, if failed TLS handshakes explain the incident. This explanation takes precedence
/// over a configuration change as the cause.
pub(super) fn explain(
    incident: &TrafficIncident,
    service: Option<&ServiceHealth>,
    evidence: &IncidentEvidence,
) -> Option<(IncidentCauseKind, String, String)> {
    let alarm = &incident.alarm;
    // Treat TLS as a possible cause if the number of TLS failures is at least one fifth of the number of failed calls. The threshold is low
    // because one failed handshake fails all requests that wait for its connection.
    if alarm.what != detector::AlarmKind::Failed || alarm.counts.tls_failures * 5 < alarm.counts.failed().max(1) {
        return None;
    }
    let mut proxies = evidence.catalog.list_in(Kind::Dataplane, &alarm.mesh);
    proxies.retain(|proxy| alarm.callers.contains(&caller(proxy)));
    proxies.extend(service.into_iter().flat_map(|service| instances::behind(service, evidence)));
    let expired = proxies.iter().find_map(|proxy| {
        let insight = insight_of(&evidence.catalog, proxy)?;
        let reason = format!(
            "the certificate of {} expired at {}",
            proxy.display_name(),
            expired_at(&insight, evidence.now)?
        );
        let advice = format!(
            "Only the control plane of zone {} renews it: see that it runs, and that the proxy is connected",
            proxy.zone()?
        );
        Some((IncidentCauseKind::Certificate, reason, advice))
    });
    let is_involved = |zone: &str| alarm.service.zone == zone || alarm.callers.iter().any(|caller| caller.zone == zone);
    let clock = evidence
        .wrong_clocks
        .iter()
        .find(|event| is_involved(&event.subject.name))
        .map(|event| {
            let reason = format!(
                "certificates are rejected, because in zone {} {}",
                event.subject.name, event.message
            );
            (
                IncidentCauseKind::Clock,
                reason,
                "Synchronise the clocks with NTP: `timedatectl set-ntp true`".to_owned(),
            )
        });
    let unexplained = || {
        let advice = "Compare the clocks of both machines; `ursactl ca status` shows whether each zone trusts the other's CA";
        (IncidentCauseKind::Certificate, "TLS handshakes fail".to_owned(), advice.to_owned())
    };
    expired.or(clock).or_else(|| alarm.cause.is_none().then(unexplained))
}
