//! Causes the fault behind each code that is sent, and follows it through the real checks to a receiver.

use serde_json::{Value, json};
use time::{Duration, OffsetDateTime};
use ursa_api::deletions::{ResourcePendingDeletion, ZonePendingDeletions};
use ursa_diagnosis::{
    AlarmTrigger, FindingCode, LostProxy,
    check::{NamedCheckResult, of_record, tokens},
};
use ursa_model::{
    Kind, Timestamp,
    kind::{rollout::RolloutPhase, secret},
    labels,
    proxy_faults::{LATENCY_UNMEASURED, STORED_CONFIG_STALE},
    relay::RELAY,
};
use ursa_state::{
    events::{self, StoredEvent},
    records::{InternalRecordKind, UnreadableRecord},
};
use ursa_traffic::{
    CallCounts, CalledServicePort, Reason, TrafficReport, TrafficWindow,
    diverted::{AvoidanceCause, DivertedCalls},
    findings::{DegradedEdge, DivertingEdge},
    ledger::ReportingProxy,
    monitor::TrafficMonitor,
    report::ClusterTraffic,
};

use super::{Chat, Ledger, MAX_OPEN, NOTHING, Observation, installation::Installation, messages};

/// The codes whose checks are part of the zone's program. They reach a receiver as its `deletions` do.
const OF_ZONE_PROGRAM: [FindingCode; 4] = [
    FindingCode::VirtualIps,
    FindingCode::Kubernetes,
    FindingCode::WebhooksUnreachable,
    FindingCode::TokenBinding,
];

impl Installation {
    /// Lets `web` call `pay` well for 40 seconds, and then for 20 with this status and latency.
    fn call(&mut self, status: u16, milliseconds: f64) {
        let (mut ledger, mut monitor, mut source) = (
            ursa_traffic::TrafficCounters::default(),
            TrafficMonitor::default(),
            ReportingProxy::default(),
        );
        (source.caller.zone, source.caller.workload) = ("east".to_owned(), "web".to_owned());
        let pay: CalledServicePort =
            serde_json::from_value(json!({"type": "MeshService", "zone": "east", "name": "pay", "port": "80"})).unwrap();
        let until = self.evidence.now.0 / 2000 * 2;
        for now in (until - 60..=until).step_by(2) {
            let (status, milliseconds) = if now + 20 > until { (status, milliseconds) } else { (200, 5.0) };
            let [status_4xx, status_5xx] = [4, 5].map(|class| if status / 100 == class { 20 } else { 0 });
            let mut counts = CallCounts {
                requests: 20,
                status_4xx,
                status_5xx,
                ..CallCounts::default()
            };
            counts.add_reason(Reason::Status(status), status_4xx + status_5xx);
            counts.latency.count(milliseconds, 20);
            let clusters = vec![ClusterTraffic {
                counts,
                ..ClusterTraffic::default()
            }];
            let report = TrafficReport {
                mesh: "default".to_owned(),
                number: now,
                clusters,
                ..TrafficReport::default()
            };
            ledger.take(now, &source, &report, |_| Some(pay.clone()));
            monitor.check_outages(now, &ledger);
        }
        let findings = Some(monitor.findings(until, &ledger, |_| true, |_, _| Vec::new()));
        self.evidence.findings = vec![TrafficWindow {
            zone: "east".to_owned(),
            until,
            findings,
            ..TrafficWindow::default()
        }];
    }

    fn event(&mut self, reason: events::EventReason, subject: events::EventSubject) {
        self.evidence.object_events.push(StoredEvent::new(
            1,
            1,
            events::NewEvent::new(reason, subject, "why").in_zone("east"),
        ));
    }

    /// Sets one field of the status of a leading global node.
    fn node(&mut self, field: &str, value: Value) {
        let mut status = json!({"nodeId": 1, "quorum": true, "leader": 1});
        status[field] = value;
        self.global.cluster = serde_json::from_value(status).unwrap();
    }
}

/// Returns a CA that expires tomorrow, as PEM.
fn expiring_ca() -> String {
    let made = OffsetDateTime::now_utc() - ursa_pki::ca::CA_LIFETIME + Duration::days(1);
    ursa_pki::CertificateAuthority::generate(&"old.example".parse().unwrap(), made)
        .unwrap()
        .cert_pem
}

fn with_fault(code: FindingCode) -> Observation {
    let mut all = Installation::new();
    let web = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "web"}});
    match code {
        FindingCode::CallsFail => all.call(500, 5.0),
        FindingCode::CallsDenied => all.call(403, 5.0),
        FindingCode::CallsSlow => all.call(200, 900.0),
        FindingCode::InstanceFailing => {
            all.call(500, 5.0);
            let findings = all.evidence.findings[0].findings.as_mut().unwrap();
            let DegradedEdge { edge, mut counts, .. } = findings.edges.remove(0);
            counts.add_diverted("192.0.2.1:80", DivertedCalls::new(AvoidanceCause::Failing, 9));
            findings.diverting = vec![DivertingEdge {
                edge,
                since: 1,
                counts,
                seconds: 60,
            }];
        }
        FindingCode::ZoneOffline => all.put(Kind::Zone, "west", &[], json!({})),
        FindingCode::IngressDown => {
            all.proxy("gate", &[(labels::LISTENER_ZONE_INGRESS, "enabled")]);
            all.disconnect("gate");
        }
        FindingCode::HiddenZones | FindingCode::PlainText => {
            all.put(
                Kind::MeshZoneAddress,
                "gate",
                &[(labels::ZONE, "east"), (RELAY, "hub")],
                json!({"address": "192.0.2.9", "port": 443}),
            );
            all.put(Kind::MeshTLS, "open", &[], json!({"rules": [{"default": {"mode": "Permissive"}}]}));
        }
        FindingCode::Deletions => {
            let items = vec![ResourcePendingDeletion {
                kind: Kind::MeshTrafficPermission.name().to_owned(),
                ..ResourcePendingDeletion::default()
            }];
            all.zone.held = Some(ZonePendingDeletions {
                count: 1,
                items,
                needs_decision: true,
                ..ZonePendingDeletions::default()
            });
        }
        FindingCode::ProxiesCutOff => ["web", "pay"].into_iter().for_each(|proxy| all.disconnect(proxy)),
        FindingCode::ProxiesOffline => all.disconnect("pay"),
        FindingCode::ProxiesBehind => all.insight("pay", "ursaBehind", json!({"since": "", "cause": "refused", "message": "why"})),
        FindingCode::StaleConfigs => all.proxy("pay", &[STORED_CONFIG_STALE]),
        FindingCode::HotRestarts => all.proxy("pay", &[LATENCY_UNMEASURED]),
        FindingCode::Webhooks => all.event(events::EventReason::WebhooksMissing, events::EventSubject::zone("east")),
        FindingCode::Objects => all.event(
            events::EventReason::ObjectInvalid,
            events::EventSubject::named(Kind::MeshTLS, "default", "shop/a"),
        ),
        FindingCode::Guards => all.put(
            Kind::MeshPassthrough,
            "shut",
            &[],
            json!({"targetRef": web, "default": {"passthroughMode": "None"}}),
        ),
        FindingCode::Authorization => {
            let pay = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "pay"}, "port": 80});
            let ask = json!({"externalAuth": {"backendRef": pay, "protocol": "GRPC", "failOpen": true}});
            all.put(
                Kind::MeshTrafficPermission,
                "ask",
                &[],
                json!({"targetRef": web, "rules": [{"default": ask}]}),
            );
        }
        FindingCode::RolledBack => all.put(Kind::Rollout, "bad", &[], json!({"status": {"phase": RolloutPhase::TakenBack}})),
        FindingCode::Identities => all.put(
            Kind::MeshIdentity,
            "other",
            &[],
            json!({"status": {"conditions": [{"status": "False"}]}}),
        ),
        FindingCode::Authorities => all.put(
            Kind::MeshTrust,
            "old",
            &[],
            json!({"caBundles": [{"pem": {"value": expiring_ca()}}]}),
        ),
        FindingCode::Ca => all.global.ca_pem = expiring_ca(),
        FindingCode::Certificate => all.node("certificateEnds", json!(1)),
        FindingCode::Tokens => all
            .zone
            .more
            .extend(NamedCheckResult::all("tokens", tokens::findings(&[Default::default()], 1))),
        FindingCode::ZoneSecrets => all.put(
            Kind::Secret,
            "dataplane-token-signing-key-default-1",
            &[(secret::PRIVATE_KEY, secret::GLOBAL_ONLY)],
            json!({}),
        ),
        FindingCode::DisclosedSecrets => all.put(
            Kind::Secret,
            "key",
            &[(labels::ORIGIN, "global"), ("ursa.io/zones", "west")],
            json!({}),
        ),
        FindingCode::Leader => all.node("quorum", json!(false)),
        FindingCode::Members => all.node("members", json!([{"id": 2}])),
        FindingCode::Store => return Observation::of_store(1, Some("it has no quorum")),
        FindingCode::Records => {
            let (kind, name) = (InternalRecordKind::Recovery, "ursa-recovery".to_owned());
            all.zone
                .more
                .extend(NamedCheckResult::all("records", vec![of_record(&UnreadableRecord { kind, name })]));
        }
        FindingCode::Disk => all.node("diskFreeBytes", json!(0)),
        FindingCode::Notifications => {
            let mut ledger = Ledger::default();
            ledger.failures.insert("pager".to_owned(), "it does not answer".to_owned());
            all.global
                .more
                .extend(NamedCheckResult::all("notifications", crate::alarms::failing_receivers(Ok(ledger))));
        }
        FindingCode::TooMany => (0..=MAX_OPEN).for_each(|number| all.put(Kind::Zone, &format!("zone-{number}"), &[], json!({}))),
        _ => {}
    }
    all.observe()
}

#[test]
fn every_finding_code_reaches_a_receiver_or_is_exempt() {
    assert_eq!(Chat::new().during(150, &Installation::new().observe()), NOTHING);
    let mut missed = Vec::new();
    for code in FindingCode::ALL
        .iter()
        .filter(|code| !matches!(code.sent(), AlarmTrigger::Never(_)) && !OF_ZONE_PROGRAM.contains(code))
    {
        let mut chat = Chat::new();
        let sent = chat.during(150, &with_fault(*code));
        let mut alerts = chat
            .ledger
            .records
            .iter()
            .flat_map(|record| messages::alerts(record, "", "", chat.now));
        if sent.is_empty() || !alerts.any(|alert| alert["labels"]["code"] == code.name()) {
            missed.push((code, sent));
        }
    }
    assert!(missed.is_empty(), "`with_fault` causes no alarm with these codes: {missed:#?}");
}

#[test]
fn alarm_of_a_vanished_workload_is_closed_without_evidence() {
    for (hours, is_forgotten, wanted) in [
        (0, false, ""),
        (2, false, "Closed without evidence"),
        (0, true, "Closed without evidence"),
    ] {
        let (mut chat, mut before, mut after) = (Chat::new(), Installation::new(), Installation::new());
        before.proxy("cart", &[]);
        before.disconnect("cart");
        assert_eq!(chat.during(100, &before.observe()).len(), 1);
        let time = Timestamp(after.evidence.now.0 - hours * 3_600_000).rfc3339();
        let [mesh, zone, workload] = ["default", "east", "cart"].map(str::to_owned);
        after.evidence.lost.push(LostProxy {
            mesh,
            zone,
            workload,
            time,
            is_forgotten,
            ..LostProxy::default()
        });
        assert_eq!(chat.during(100, &after.observe()).concat().split(':').next(), Some(wanted));
    }
}
