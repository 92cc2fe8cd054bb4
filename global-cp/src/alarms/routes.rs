//! The REST routes that list, acknowledge and silence alarms, and that test the receivers.

use std::{cmp::Reverse, sync::Arc};

use futures::future::join_all;
use serde::Deserialize;
use ursa_api::alarms::{AlarmAcknowledgement, AlarmList, AlarmReceiverState, AlarmSeverity, AlarmSilence, NotificationTest, OnCallAlarm};
use ursa_backend::ReadFreshness;
use ursa_model::{Timestamp, kind::access_role::RequestedAction};
use ursa_rest::{ApiRoute, Error, HandlerResult, RequestContext, TypedBody, ok, routes};
use ursa_state::ResourceCatalog;

use super::{
    Alarms,
    ledger::{Ledger, MAX_OPEN, Record, one_line},
    problems::{Observation, Problem, Subject},
    receiver::Receiver,
    settings::{Format, Selector},
    silences::{self, MAX_SILENCES, SilenceRequest},
};

/// Maximum number of characters in the comment of an acknowledgement, and in the name of its user.
const MAX_COMMENT: usize = 300;
/// Completes the denial "cannot access …".
const ACKNOWLEDGING: &str = "the acknowledgement of alarms, which needs a role";
/// Completes the denial "cannot access …" for a silence.
const SILENCING: &str = "this silence, which needs the access UPDATE to all MeshServices that it covers";
/// How long the alert of a test fires, in milliseconds. Alertmanager waits 30 s by default before it passes an alert on.
const TEST_LASTS: u64 = 2 * 60 * 1000;

pub(super) fn routes(alarms: &Arc<Alarms>) -> Vec<ApiRoute> {
    routes! { [tag: "Inspect"]
        /// Bad calls, failed checks and rollbacks, with one alarm for each incident
        GET "/alarms" => (alarms.clone(), list), Reader;
        /// Tell the others that you take care of an alarm
        POST "/alarms/{id}/_acknowledge" => (alarms.clone(), acknowledge), AnyRole(ACKNOWLEDGING),
            example: r#"{"comment": "restarting it"}"#;
        /// Remove the acknowledgement of an alarm
        POST "/alarms/{id}/_unacknowledge" => (alarms.clone(), unacknowledge), AnyRole(ACKNOWLEDGING);
        /// Send no new alarms of a service or a zone for a time; this needs the access UPDATE to these MeshServices
        POST "/alarms/_silences" => (alarms.clone(), silence), AnyRole(SILENCING),
            example: r#"{"name": "west", "seconds": 7200, "comment": "new switches"}"#;
        /// End a silence
        DELETE "/alarms/_silences/{id}" => (alarms.clone(), unsilence), AnyRole(SILENCING);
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
    let catalog = alarms.catalog(ReadFreshness::Stale).await?;
    let ledger = Ledger::read(&catalog.durable)?;
    let seen = ledger.completed(&alarms.observe(&catalog).await?, Timestamp::now());
    Ok((ledger, seen))
}

async fn list(alarms: Arc<Alarms>, call: RequestContext) -> HandlerResult<AlarmList> {
    let ((ledger, seen), now) = (present(&alarms).await?, Timestamp::now());
    let (mut records, unlisted) = ledger.list(&seen, now);
    records.sort_by_key(|record| (record.ended.map(Reverse), Reverse(record.description.severity)));
    let mut items: Vec<OnCallAlarm> = records.iter().map(|record| record.shown(&seen, now)).collect();
    let mut silences = Vec::from_iter(ledger.silences.iter().filter(|one| silences::is_active(one, now)).cloned());
    if call.caller.user.is_anonymous() {
        for silence in &mut silences {
            (silence.by, silence.comment) = Default::default();
        }
        for acknowledged in items.iter_mut().filter_map(|alarm| alarm.acknowledged.as_mut()) {
            (acknowledged.by, acknowledged.comment) = Default::default();
        }
    }
    let catalog = alarms.catalog(ReadFreshness::Stale).await?;
    let state = |(name, selector): (String, Selector)| AlarmReceiverState {
        problem: ledger.failures.get(&name).cloned(),
        warning: selector.warning(&name, &catalog),
        name,
    };
    ok(&AlarmList {
        items,
        unlisted,
        missing: seen.missing,
        receivers: alarms.selectors().into_iter().map(state).collect(),
        silences,
    })
}

fn checked_comment(title: &'static str, comment: &str) -> Result<String, Error> {
    match comment.chars().count() > MAX_COMMENT {
        true => Err(Error::invalid_field(
            title,
            "comment",
            format!("must have at most {MAX_COMMENT} characters"),
        )),
        false => Ok(one_line(comment.trim(), MAX_COMMENT)),
    }
}

/// Requires the right to change all services that the silence covers, because it hides their outages from everybody.
fn require_services(call: &RequestContext, silence: &AlarmSilence) -> Result<(), Error> {
    call.require(
        &[RequestedAction::on_alarms(&silence.mesh, &silences::name_in_roles(silence))],
        SILENCING,
    )
}

async fn silence(alarms: Arc<Alarms>, call: RequestContext, body: TypedBody<SilenceRequest>) -> HandlerResult<AlarmSilence> {
    let (request, catalog) = (body.fields(&call).await?, alarms.catalog(ReadFreshness::Stale).await?);
    let silence = AlarmSilence {
        by: one_line(&call.caller.user.name, MAX_COMMENT),
        comment: checked_comment(silences::TITLE, &request.comment)?,
        ..request.resolve(&catalog, Timestamp::now())?
    };
    require_services(&call, &silence)?;
    let change = |ledger: &mut Ledger| {
        ledger.silences.retain(|other| other.id != silence.id);
        if ledger.silences.len() >= MAX_SILENCES {
            return Err(Error::conflict(format_args!("there are {MAX_SILENCES} silences already: end one")));
        }
        ledger.silences.push(silence.clone());
        Ok(())
    };
    let done = alarms.update(&call.caller.user.name, change).await;
    call.audit_write(
        &format!("silence {silence} until {}", silence.until),
        done.as_ref().map(|((), revision)| *revision),
    );
    done?;
    ok(&silence)
}

async fn unsilence(alarms: Arc<Alarms>, call: RequestContext) -> HandlerResult<AlarmSilence> {
    let id = one_line(call.param("id"), 64).to_lowercase();
    let change = |ledger: &mut Ledger| {
        let found = ledger.silences.iter().position(|silence| silence.id == id);
        let silence = ledger
            .silences
            .remove(found.ok_or_else(|| Error::no_kind(format!("there is no silence {id}; `ursactl alarms` lists them")))?);
        require_services(&call, &silence).map(|()| silence)
    };
    let done = alarms.update(&call.caller.user.name, change).await;
    call.audit_write(&format!("end silence {id}"), done.as_ref().map(|(_, revision)| *revision));
    ok(&done?.0)
}

async fn acknowledge(alarms: Arc<Alarms>, call: RequestContext, body: TypedBody<AcknowledgeRequest>) -> HandlerResult<OnCallAlarm> {
    let AcknowledgeRequest { comment } = body.fields(&call).await?;
    let acknowledgement = AlarmAcknowledgement {
        by: one_line(&call.caller.user.name, MAX_COMMENT),
        at: Timestamp::now().rfc3339(),
        comment: checked_comment("Could not acknowledge the alarm", &comment)?,
    };
    set_acknowledgement(&alarms, &call, Some(acknowledgement)).await
}

async fn unacknowledge(alarms: Arc<Alarms>, call: RequestContext) -> HandlerResult<OnCallAlarm> {
    set_acknowledgement(&alarms, &call, None).await
}

async fn set_acknowledgement(alarms: &Alarms, call: &RequestContext, new: Option<AlarmAcknowledgement>) -> HandlerResult<OnCallAlarm> {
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
            None if shown.silence.is_some() => {
                return Err(Error::conflict(format_args!("alarm {id} is silenced, so nobody was told of it")));
            }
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

async fn test(alarms: Arc<Alarms>, call: RequestContext) -> HandlerResult<NotificationTest> {
    let (now, summary) = (Timestamp::now(), format!("This is a test by {}", call.caller.user.name));
    let problem = Problem::new("Test", AlarmSeverity::Warning, Subject(now.0), summary, "Nothing");
    let record = Ledger::default().record_of(&problem, now);
    let catalog = alarms.catalog(ReadFreshness::Stale).await?;
    let tests = Vec::from_iter(
        alarms
            .receivers
            .iter()
            .map(|receiver| send_test(receiver, record.clone(), &catalog)),
    );
    let receivers = join_all(tests).await;
    call.audit_write("test the receivers", Ok(alarms.plane.store.view().revision()));
    ok(&NotificationTest { receivers })
}

async fn send_test(receiver: &Receiver, mut record: Record, catalog: &ResourceCatalog) -> AlarmReceiverState {
    if receiver.format == Format::Alertmanager {
        record.ended = Some(Timestamp(record.opened.0 + TEST_LASTS));
    }
    AlarmReceiverState {
        name: receiver.name.clone(),
        problem: receiver.send(&[record], "").await.err().map(|failure| failure.reason),
        warning: receiver.selector.warning(&receiver.name, catalog),
    }
}
