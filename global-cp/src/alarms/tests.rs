//! Plays incidents against the tracker, and checks the messages that a chat would get.

use std::time::Duration;

use serde_json::json;
use ursa_api::alarms::{AlarmAcknowledgement, AlarmSeverity, AlarmSilence, AlarmState};
use ursa_diagnosis::{
    AlarmTrigger, CheckFinding, CheckStatus, FindingCode, FindingSubject,
    check::{NamedCheckResult, ZoneChecks},
    incident::{IncidentCauseKind, TrafficIncident},
};
use ursa_model::Timestamp;
use ursa_traffic::{CalledServicePort, TrafficEdge, detector::AlarmKind};

use super::{
    ledger::{Ledger, MAX_OPEN},
    messages,
    problems::{self, Observation, Problem, ROLLBACK, Source, Subject, Trigger},
    settings::{Selector, Selectors},
    tracker::Tracker,
};

mod codes;
mod installation;
mod selection;

const SETTLE: Duration = Duration::from_secs(60);
const NOTHING: [&str; 0] = [];

struct Chat {
    tracker: Tracker,
    selectors: Selectors,
    ledger: Ledger,
    now: Timestamp,
    is_down: bool,
}

impl Chat {
    fn new() -> Self {
        Self::selecting(Selector::default())
    }

    fn selecting(selector: Selector) -> Self {
        let selectors = Selectors::from([("chat".to_owned(), selector)]);
        Self {
            tracker: Tracker::new(SETTLE, selectors.clone()),
            selectors,
            ledger: Ledger::default(),
            now: Timestamp(1_800_000_000_000),
            is_down: false,
        }
    }

    /// Makes a pass every ten seconds, and returns the first line of each message.
    fn during(&mut self, seconds: u64, seen: &Observation) -> Vec<String> {
        let mut lines = Vec::new();
        for _ in 0..seconds / 10 {
            self.now.0 += 10_000;
            self.tracker.advance(&mut self.ledger, seen, self.now);
            self.ledger.prune(&self.selectors, self.now);
            for record in self
                .ledger
                .records
                .iter_mut()
                .filter(|one| !self.is_down && !one.is_sent_to("chat") && one.is_for("chat", &self.selectors["chat"]))
            {
                let sent = record.sent.get("chat").copied();
                record.mark_sent("chat", record.version, self.now);
                let message = messages::slack(record, sent, "");
                lines.extend(message.map(|message| message["text"].as_str().unwrap().lines().next().unwrap().to_owned()));
            }
        }
        lines
    }

    fn change_leader(&mut self) {
        self.tracker = Tracker::new(SETTLE, self.selectors.clone());
        self.ledger = serde_json::from_str(&serde_json::to_string(&self.ledger).unwrap()).unwrap();
    }
}

fn service(name: &str) -> CalledServicePort {
    let (name, namespace) = name.split_once('.').unwrap_or((name, ""));
    serde_json::from_value(json!({"type": "MeshService", "zone": "west", "namespace": namespace, "name": name})).unwrap()
}

fn fails(name: &str) -> TrafficIncident {
    let incident = json!({
        "mesh": "default", "service": service(name), "what": AlarmKind::Failed, "certain": true, "callers": [], "callerCount": 1,
        "callsPerSecond": 1.0, "share": 1.0, "usualShare": 0.0, "since": "", "summary": name, "blame": "application",
    });
    let (mut incident, mut edge): (TrafficIncident, _) = (serde_json::from_value(incident).unwrap(), TrafficEdge::default());
    edge.from.zone = "east".to_owned();
    incident.alarm.edges.push(edge);
    incident
}

fn follows(name: &str, root: &str) -> TrafficIncident {
    let mut incident = fails(name);
    (incident.blame, incident.root) = (IncidentCauseKind::Dependency, Some(service(root)));
    incident
}

fn ingress(names: &[&str]) -> TrafficIncident {
    let mut incident = fails("ingress");
    (incident.blame, incident.services) = (IncidentCauseKind::Ingress, names.iter().map(|name| service(name)).collect());
    incident
}

fn observed(problems: Vec<Problem>) -> Observation {
    Observation {
        problems,
        ..Observation::default()
    }
}

/// Returns the problems of these incidents without baselines, so that their alarms end without good calls.
fn calls(incidents: &[TrafficIncident]) -> Observation {
    let mut problems = problems::of_calls(incidents, &[]);
    problems.iter_mut().for_each(|problem| problem.baselines.clear());
    observed(problems)
}

fn warning(topic: &str, name: &str) -> Problem {
    Problem::new(topic, AlarmSeverity::Warning, Subject::of(&[name]), name, "")
}

#[test]
fn incident_notifies_once_across_diagnosis_and_leader_changes() {
    let mut chat = Chat::new();
    assert_eq!(chat.during(10, &calls(&[fails("checkout")])), ["Critical: checkout"]);
    let chain = calls(&[fails("pay"), follows("checkout", "pay"), follows("web", "pay")]);
    assert_eq!(chat.during(300, &chain), NOTHING);
    let before = chat.ledger.clone();
    chat.change_leader();
    assert_eq!(chat.during(30, &calls(&[])), NOTHING, "a short gap is no end");
    assert_eq!(chat.during(300, &chain), NOTHING);
    assert_eq!(chat.ledger, before, "a steady incident causes no write");
    assert_eq!(chat.during(100, &calls(&[fails("checkout"), fails("web")])), NOTHING);
    assert_eq!(chat.during(70, &calls(&[])), ["Resolved: checkout"]);
    assert_eq!(chat.during(3600, &calls(&[])), NOTHING);
    assert!(chat.ledger.is_empty());
    chat.during(10, &calls(&[fails("checkout")]));
    assert_ne!(chat.ledger.records[0].id, before.records[0].id);
}

#[test]
fn open_alarm_hides_no_other_incident() {
    let mut chat = Chat::new();
    let mut all = vec![fails("pay.a"), follows("checkout", "pay.a")];
    assert_eq!(chat.during(100, &calls(&all)), ["Critical: pay.a"]);
    all[1] = fails("pay.b");
    assert_eq!(chat.during(100, &calls(&all)), ["Critical: pay.b"], "another namespace");
    all.push(fails("checkout"));
    assert_eq!(chat.during(100, &calls(&all)), ["Critical: checkout"], "it had recovered");
    let zone = calls(&[ingress(&["pay.a", "pay.b", "checkout", "db"]), follows("web", "db")]);
    assert_eq!(chat.during(100, &zone), ["Critical: ingress"]);
}

#[test]
fn latency_alarm_escalates_to_failure_without_resolving() {
    let (mut chat, mut slow) = (Chat::new(), fails("pay"));
    slow.alarm.what = AlarmKind::Slow;
    assert_eq!(chat.during(10, &calls(&[slow])), ["Warning: pay"]);
    assert_eq!(chat.during(300, &calls(&[fails("pay")])), ["Critical: pay"]);
    assert_eq!(chat.during(70, &calls(&[])), ["Resolved: pay"; 2]);
}

#[test]
fn notification_begins_with_the_root_cause() {
    let (mut chat, consequence) = (Chat::new(), follows("checkout", "pay"));
    let first = chat.during(100, &calls(std::slice::from_ref(&consequence)));
    assert_eq!(first, ["Critical: pay in west causes an incident. checkout"]);
    assert_eq!(chat.during(100, &calls(&[fails("pay"), consequence])), NOTHING);
}

#[test]
fn notice_and_a_recovery_open_no_alarm() {
    let (mut notice, mut recovering) = (fails("pay"), fails("db"));
    (notice.alarm.certain, recovering.alarm.recovering) = (false, Some(5));
    assert_eq!(Chat::new().during(300, &calls(&[notice, recovering])), NOTHING);
}

#[test]
fn unavailable_zone_does_not_resolve_its_alarms() {
    let (mut chat, mut seen) = (Chat::new(), calls(&[]));
    chat.during(10, &calls(&[fails("pay")]));
    seen.unavailable = [Source::Calls("east".to_owned())].into();
    assert_eq!(chat.during(600, &seen), NOTHING);
    assert_eq!(chat.ledger.records[0].state(&seen).0, AlarmState::Unknown);
    seen.unavailable = [Source::Calls("north".to_owned()), Source::Checks("east".to_owned())].into();
    assert_eq!(chat.during(70, &seen), ["Resolved: pay"]);
}

#[test]
fn failed_check_alarms_after_settle_time_and_per_zone() {
    let failed = |name: &str| Vec::from_iter(NamedCheckResult::all(name, vec![CheckFinding::new(CheckStatus::Failed, name, "")]));
    let zone = |zone: &&str| ZoneChecks {
        zone: (*zone).to_owned(),
        of_mesh: [failed("identities"), failed("calls")].concat(),
        own: failed("disk"),
        held: None,
        production: Vec::new(),
    };
    let seen = |zones: &[&str]| observed(problems::of_checks(&failed("identities"), &Vec::from_iter(zones.iter().map(zone))));
    let mut chat = Chat::new();
    assert_eq!(chat.during(50, &seen(&["east"])), NOTHING);
    assert_eq!(chat.during(50, &seen(&[])), ["Critical: identities"]);
    assert_eq!(chat.during(50, &seen(&["east"])), NOTHING);
    assert_eq!(chat.during(50, &seen(&["east", "west"])), ["Critical: In zone east: disk"]);
    assert_eq!(chat.during(50, &seen(&["east", "west"])), ["Critical: In zone west: disk"]);
}

#[test]
fn receiver_gets_missed_notifications_after_its_outage() {
    let (mut chat, mut seen) = (Chat::new(), calls(&[fails("pay")]));
    let mut rollback = warning(ROLLBACK, "rolled back");
    rollback.trigger = Trigger::AtOnce;
    seen.problems.push(rollback);
    chat.is_down = true;
    chat.during(10, &seen);
    chat.during(7200, &calls(&[]));
    chat.is_down = false;
    let missed = chat.during(10, &calls(&[]));
    assert_eq!(missed, ["Resolved before it could be sent: pay", "Warning: rolled back"]);
    assert_eq!(chat.during(10, &seen), ["Critical: pay", "Warning: rolled back"]);
    assert_eq!(chat.during(70, &calls(&[])), ["Resolved: pay"], "a rollback has no end");
}

#[test]
fn flood_of_warnings_is_bounded_and_keeps_no_critical_alarm_out() {
    let mut chat = Chat::new();
    let mut seen = observed((0..2000).map(|number| warning("Proxies", &format!("w{number}"))).collect());
    let sent = chat.during(150, &seen);
    assert_eq!(sent.len(), MAX_OPEN + 1);
    assert!(sent[MAX_OPEN].starts_with("Warning: More than 50 alarms"), "{sent:?}");
    let (listed, unlisted) = chat.ledger.list(&seen, chat.now);
    assert_eq!((listed.len(), unlisted), (1000, 1001));
    seen.problems.extend(calls(&[fails("pay")]).problems);
    assert_eq!(chat.during(10, &seen), ["Critical: pay"]);
}

#[test]
fn acknowledgement_is_sent_once_and_ends_with_its_incident() {
    let (mut chat, seen) = (Chat::new(), calls(&[fails("pay")]));
    let listed = chat.ledger.list(&seen, chat.now).0;
    chat.during(10, &seen);
    assert_eq!(chat.ledger.records[0].id, listed[0].id);
    for wanted in [&["Acknowledged: pay"][..], &[]] {
        let at = chat.now.rfc3339();
        chat.ledger.records[0].acknowledge(Some(AlarmAcknowledgement { at, ..Default::default() }));
        assert_eq!(chat.during(10, &seen), wanted);
    }
    chat.during(70, &calls(&[]));
    assert_eq!(chat.during(10, &seen), ["Critical: pay"]);
    let again = &chat.ledger.records[1];
    assert!(again.acknowledged.is_none() && again.id != listed[0].id);
}

#[test]
fn notification_escapes_markup_and_truncates_long_text() {
    let text = "/<!channel> @here [bank](http://a) \u{1b}[2J\r\n\u{202e}&".repeat(1500);
    let mut problem = Problem::new("Calls", AlarmSeverity::Critical, Subject(1), &text, &text);
    problem.description.reason = text;
    let record = Ledger::default().record_of(&problem, Timestamp(1));
    let message = messages::slack(&record, None, "https://ursa/gui/").unwrap();
    let (block, fallback) = (&message["blocks"][0]["text"], message["text"].as_str().unwrap());
    let shown = block["text"].as_str().unwrap();
    assert!(block["type"] == "plain_text" && shown.chars().count() < 3000 && shown.lines().count() == 3);
    assert!(shown.starts_with(r"Critical: /<!channel> @here [bank](http://a) \u{1b}[2J\r\n\u{202e}&"));
    for markup in ["<", ">", "@here", "](", "\u{1b}", "\r", "\u{202e}"] {
        assert!(!fallback.contains(markup), "{markup:?} in {fallback}");
    }
}

fn checked(findings: Vec<CheckFinding>) -> Observation {
    observed(problems::of_checks(&Vec::from_iter(NamedCheckResult::all("guards", findings)), &[]))
}

#[test]
fn finding_severity_follows_the_table_of_codes() {
    for &code in FindingCode::ALL {
        let wanted = match code.sent() {
            AlarmTrigger::Failures => ["Critical: x", ""],
            AlarmTrigger::Warnings => ["Critical: x", "Warning: x"],
            AlarmTrigger::AsWarning => ["Warning: x"; 2],
            AlarmTrigger::Never(reason) => {
                assert!(!reason.is_empty());
                [""; 2]
            }
        };
        assert_eq!(FindingCode::find(code.name()), Some(code), "its name is taken");
        for (verdict, wanted) in [CheckStatus::Failed, CheckStatus::Warning].into_iter().zip(wanted) {
            let (mut chat, finding) = (
                Chat::new(),
                CheckFinding::new(verdict, "x", "")
                    .code(code)
                    .about(FindingSubject::mesh("default")),
            );
            assert_eq!(chat.during(70, &checked(vec![finding])).concat(), wanted, "{code:?}");
            for alert in chat
                .ledger
                .records
                .iter()
                .flat_map(|record| messages::alerts(record, "", "", chat.now))
            {
                assert_eq!([&alert["labels"]["code"], &alert["labels"]["mesh"]], [code.name(), "default"]);
            }
        }
    }
}

#[test]
fn each_mesh_has_its_own_alarm_and_new_subjects_renotify() {
    let seen = |all: &[(&str, &str)]| {
        let finding = |(mesh, name): &(&str, &str)| {
            CheckFinding::new(CheckStatus::Failed, *name, "").about(FindingSubject::named("MeshJWT", name).in_mesh(mesh))
        };
        checked(all.iter().map(finding).collect())
    };
    let (mut chat, all) = (Chat::new(), [("a", "x"), ("b", "x"), ("b", "y")]);
    assert_eq!(chat.during(70, &seen(&all[..1])), ["Critical: x (mesh a)"]);
    assert_eq!(chat.during(70, &seen(&all[..2])), ["Critical: x (mesh b)"]);
    assert_eq!(chat.during(50, &seen(&all)), NOTHING, "it has not settled");
    assert_eq!(chat.during(300, &seen(&all)), ["Worse: y (mesh b)"]);
    assert_eq!(chat.during(300, &seen(&all[2..])), ["Resolved: x (mesh a)"]);
}

#[test]
fn alarm_that_gets_worse_is_sent_again_and_loses_its_acknowledgement() {
    let bad = |what, share, summary: &str| {
        let mut incident = fails("pay");
        (incident.alarm.what, incident.alarm.share, incident.summary) = (what, share, summary.to_owned());
        incident
    };
    let (mut chat, denied) = (Chat::new(), bad(AlarmKind::Refused, 0.6, "denied"));
    assert_eq!(chat.during(100, &calls(std::slice::from_ref(&denied))), ["Critical: denied"]);
    chat.ledger.records[0].acknowledge(Some(AlarmAcknowledgement::default()));
    assert_eq!(
        chat.during(100, &calls(&[denied, bad(AlarmKind::Failed, 0.2, "some")])),
        ["Worse: some"]
    );
    assert_eq!(chat.ledger.records[0].acknowledged, None);
    chat.change_leader();
    for (share, wanted) in [(0.3, ""), (1.0, "Worse: more"), (0.2, ""), (1.0, "")] {
        assert_eq!(chat.during(100, &calls(&[bad(AlarmKind::Failed, share, "more")])).concat(), wanted);
    }
    let alerts = messages::alerts(&chat.ledger.records[0], "", "", chat.now);
    let stages = Vec::from_iter(
        alerts
            .iter()
            .map(|alert| [&alert["labels"]["code"], &alert["labels"]["escalation"]]),
    );
    assert_eq!(
        json!(stages),
        json!([["calls-denied", null], ["calls-fail", "1"], ["calls-fail", "2"]])
    );
}

#[test]
fn alarm_that_gets_worse_in_its_first_minute_is_sent_again_once() {
    let mut chat = Chat::new();
    for (seconds, share, wanted) in [(10, 0.2, "Critical: pay"), (10, 0.5, ""), (50, 1.0, "Worse: pay"), (300, 1.0, "")] {
        let mut incident = fails("pay");
        incident.alarm.share = share;
        assert_eq!(chat.during(seconds, &calls(&[incident])).concat(), wanted);
    }
}

#[test]
fn alarm_without_traffic_becomes_unknown_instead_of_resolved() {
    let (mut chat, failing, quiet) = (Chat::new(), observed(problems::of_calls(&[fails("pay")], &[])), calls(&[]));
    chat.during(10, &failing);
    for (pause, wanted) in [(300, ""), (3600, "Worse: pay")] {
        assert_eq!(chat.during(pause, &quiet), NOTHING);
        assert_eq!(chat.ledger.records[0].state(&quiet).0, AlarmState::Unknown);
        assert_eq!(chat.during(100, &failing).concat(), wanted);
    }
    assert_eq!(chat.during(86_000, &quiet), NOTHING);
    chat.change_leader();
    assert_eq!(chat.during(500, &quiet), ["Closed without evidence: pay"]);
}

#[test]
fn silence_covers_a_cause_and_its_consequences_until_it_ends() {
    let mut chat = Chat::new();
    let silence = |service: &str| AlarmSilence {
        service: service.to_owned(),
        until: Timestamp(chat.now.0 + 600_000).rfc3339(),
        ..AlarmSilence::default()
    };
    chat.ledger.silences = ["pay", "cart", "db"].map(silence).into();
    let all = [
        fails("cart"),
        fails("pay"),
        follows("web", "pay"),
        fails("pay.b"),
        follows("db", "pay.b"),
    ];
    assert_eq!(chat.during(300, &calls(&all)), ["Critical: pay.b"]);
    assert_eq!(chat.during(290, &calls(&all[1..])), NOTHING);
    assert_eq!(chat.during(300, &calls(&all[1..])), ["Critical: pay"]);
    assert_eq!(chat.ledger.silences, []);
}

#[test]
fn receiver_gets_the_alarms_that_affect_what_it_selects() {
    let list = |name: &str| Vec::from_iter((!name.is_empty()).then(|| name.to_owned()));
    for (mesh, namespace, service, count) in [
        ("", "shop", "", 1),
        ("default", "", "web", 1),
        ("", "", "web.shop", 1),
        ("other", "shop", "", 0),
    ] {
        let mut chat = Chat::selecting(Selector {
            meshes: list(mesh),
            namespaces: list(namespace),
            services: list(service),
        });
        assert_eq!(chat.during(100, &calls(&[fails("pay"), fails("db")])), NOTHING);
        assert_eq!(
            chat.during(100, &calls(&[fails("pay"), follows("web.shop", "pay")])),
            ["Critical: pay"][..count]
        );
        assert_eq!(chat.during(3700, &calls(&[])), ["Resolved: pay"][..count]);
        assert!(chat.ledger.is_empty());
    }
}

#[test]
fn receiver_missing_on_some_nodes_is_reported() {
    let (mut ledger, without) = (Ledger::default(), problems::NodeReport::default());
    let mut with = without.clone();
    with.receivers.insert("chat".to_owned());
    ledger.report(1, &with, &[1, 2]);
    ledger.report(2, &without, &[1, 2]);
    assert_eq!(
        super::failing_receivers(Ok(ledger.clone()))[0].message,
        "While node 2 leads, nothing is sent to chat"
    );
    ledger.report(2, &without, &[2]);
    assert!(ledger.is_empty());
}

#[test]
fn stored_alarm_format_round_trips_unchanged() {
    let text = concat!(
        r#"{"records":[{"id":"a","description":{"topic":"Zone","code":"zone-offline","severity":"critical","summary":"s","reason":"r","#,
        r#""advice":"a","mesh":"","zone":"east","namespace":"","service":"","page":["zones"]},"since":1,"opened":2,"ended":3,"#,
        r#""acknowledged":null,"version":1,"sent":{"chat":1},"roots":[],"subjects":[],"sources":[],"selected_by":["chat"],"findings":[],"#,
        r#""harm":null,"baselines":[],"escalations":[{"number":1,"at":2,"version":1,"earlier_code":"c"}],"quiet_since":2,"ending":null}],"#,
        r#""failures":{"pager":"down"},"silences":[],"nodes":{},"generation":4}"#
    );
    assert_eq!(serde_json::to_string(&serde_json::from_str::<Ledger>(text).unwrap()).unwrap(), text);
}

#[test]
fn alarm_lists_each_notification_once() {
    let (mut record, now) = (super::ledger::Record::default(), Timestamp(1_800_000_000_000));
    for _ in 0..2 {
        record.mark_sent("chat", record.version, now);
    }
    record.acknowledge(Some(Default::default()));
    record.mark_sent("chat", record.version, now);
    record.resolve(now, None);
    record.mark_sent("chat", record.version, now);
    let sent = record.shown(&Observation::default(), now).notifications;
    assert_eq!(Vec::from_iter(sent.iter().map(|one| &one.about)), ["start", "update", "end"]);
}
