//! The REST routes that list and acknowledge alarms, and that test the receivers.

use std::{cmp::Reverse, sync::Arc};

use futures::future::join_all;
use serde::Deserialize;
use ursa_api::alarms::{Acknowledgement, Alarm, AlarmList, NotificationTest, ReceiverState, Severity};
use ursa_backend::Freshness;
use ursa_model::Timestamp;
use ursa_rest::{Answer, Call, Error, Input, Route, ok, routes};

use super::{
    Alarms,
    ledger::{Ledger, MAX_OPEN, Record, one_line},
    problems::{Observation, Problem, Subject},
    receiver::Receiver,
    settings::Format,
};

/// Maximum number of characters in the comment of an acknowledgement, and in the name of its user.
const MAX_COMMENT: usize = 300;
/// Completes the denial "cannot access …".
const ACKNOWLEDGING: &str = "the acknowledgement of alarms, which needs a role";
/// How long the alert of a test fires, in milliseconds. Alertmanager waits 30 s by default before it passes an alert on.
const TEST_LASTS: u64 = 2 * 60 * 1000;

pub(super) fn routes(alarms: &Arc<Alarms>) -> Vec<Route> {
    routes! { [tag: "Inspect"]
        /// Bad calls, failed checks and rollbacks, with one alarm for each incident
        GET "/alarms" => (alarms.clone(), list), Reader;
        /// Tell the others that you take care of an alarm
        POST "/alarms/{id}/_acknowledge" => (alarms.clone(), acknowledge), AnyRole(ACKNOWLEDGING),
            example: r#"{"comment": "restarting it"}"#;
        /// Remove the acknowledgement of an alarm
        POST "/alarms/{id}/_unacknowledge" => (alarms.clone(), unacknowledge), AnyRole(ACKNOWLEDGING);
        /// Send a test notification from this node to each receiver
        POST "/alarms/_test" => (alarms.clone(), test), Admin("the receivers of notifications");
    }
}

/// The request to acknowledge an alarm.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(default)]
struct AcknowledgeRequest {
    /// A note for the others, of at most 300 characters.
    comment: String,
}

/// Returns the ledger and the present problems. The router has brought this node up to date, unless the client allows a stale read.
async fn present(alarms: &Alarms) -> Result<(Ledger, Observation), Error> {
    let catalog = alarms.catalog(Freshness::Stale).await?;
    let ledger = Ledger::read(&catalog.durable)?;
    let seen = ledger.with_overflow(&alarms.observe(&catalog).await?, Timestamp::now());
    Ok((ledger, seen))
}

async fn list(alarms: Arc<Alarms>, call: Call) -> Answer<AlarmList> {
    let ((ledger, seen), now) = (present(&alarms).await?, Timestamp::now());
    let (mut records, unlisted) = ledger.list(&seen, now);
    records.sort_by_key(|record| (record.ended.map(Reverse), Reverse(record.description.severity)));
    let mut items: Vec<Alarm> = records.iter().map(|record| record.shown(&seen, now)).collect();
    if call.caller.user.is_anonymous() {
        for acknowledged in items.iter_mut().filter_map(|alarm| alarm.acknowledged.as_mut()) {
            (acknowledged.by, acknowledged.comment) = Default::default();
        }
    }
    let state = |name: &str| ReceiverState {
        name: name.to_owned(),
        problem: ledger.failures.get(name).cloned(),
    };
    ok(&AlarmList {
        items,
        unlisted,
        missing: seen.missing,
        receivers: alarms.receiver_names().into_iter().map(state).collect(),
    })
}

async fn acknowledge(alarms: Arc<Alarms>, call: Call, body: Input<AcknowledgeRequest>) -> Answer<Alarm> {
    let AcknowledgeRequest { comment } = body.fields(&call).await?;
    if comment.chars().count() > MAX_COMMENT {
        let limit = format!("must have at most {MAX_COMMENT} characters");
        return Err(Error::invalid_field("Could not acknowledge the alarm", "comment", limit));
    }
    let acknowledgement = Acknowledgement {
        by: one_line(&call.caller.user.name, MAX_COMMENT),
        at: Timestamp::now().rfc3339(),
        comment: one_line(comment.trim(), MAX_COMMENT),
    };
    set_acknowledgement(&alarms, &call, Some(acknowledgement)).await
}

async fn unacknowledge(alarms: Arc<Alarms>, call: Call) -> Answer<Alarm> {
    set_acknowledgement(&alarms, &call, None).await
}

async fn set_acknowledgement(alarms: &Alarms, call: &Call, new: Option<Acknowledgement>) -> Answer<Alarm> {
    let (id, (_, seen)) = (one_line(call.param("id"), 64).to_lowercase(), present(alarms).await?);
    let change = |ledger: &mut Ledger| {
        let now = Timestamp::now();
        let found = ledger.list(&seen, now).0.into_iter().find(|record| record.id == id);
        let mut record = found.ok_or_else(|| Error::no_kind(format!("there is no alarm {id}; `ursactl alarms` lists the open ones")))?;
        if record.ended.is_some() {
            return Err(Error::conflict(format_args!("alarm {id} is resolved already")));
        }
        record.acknowledge(new.clone());
        let (shown, has_room) = (record.shown(&seen, now), ledger.has_room_for(&record.description));
        match ledger.records.iter_mut().find(|stored| stored.id == id) {
            Some(stored) => *stored = record,
            None if new.is_none() => {}
            None if has_room => ledger.records.push(record),
            None => {
                return Err(Error::conflict(format_args!(
                    "at most {MAX_OPEN} alarms of one severity are tracked"
                )));
            }
        }
        Ok(shown)
    };
    let done = alarms.update(&call.caller.user.name, change).await;
    let verb = if new.is_some() { "acknowledge" } else { "unacknowledge" };
    call.audit_write(&format!("{verb} alarm {id}"), done.as_ref().map(|(_, revision)| *revision));
    ok(&done?.0)
}

async fn test(alarms: Arc<Alarms>, call: Call) -> Answer<NotificationTest> {
    let (now, summary) = (Timestamp::now(), format!("This is a test by {}", call.caller.user.name));
    let problem = Problem::new("Test", Severity::Warning, Subject(now.0), summary, "Nothing");
    let record = Ledger::default().record_of(&problem, now);
    let tests = Vec::from_iter(alarms.receivers.iter().map(|receiver| send_test(receiver, record.clone())));
    let receivers = join_all(tests).await;
    ok(&NotificationTest { receivers })
}

async fn send_test(receiver: &Receiver, mut record: Record) -> ReceiverState {
    if receiver.format == Format::Alertmanager {
        record.ended = Some(Timestamp(record.opened.0 + TEST_LASTS));
    }
    ReceiverState {
        name: receiver.name.clone(),
        problem: receiver.send(&[record]).await.err(),
    }
}
