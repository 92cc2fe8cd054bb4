//! Asks the zones which of their proxies run a revision, and waits until all do.
//!
//! A zone that gives no answer is listed as unknown, and never counts as running the revision. It is waited for only if it could answer.

use std::time::Duration;

use http::HeaderValue;
use ursa_api::{applied::ZoneSyncState, in_effect::PropagationStatus};
use ursa_model::{Kind, kind::zone::Zone};
use ursa_questions::{
    in_effect::{MAX_WAIT, ZonePropagation},
    question,
    survey::ZoneReplies,
};
use ursa_runtime::{Backoff, lease::Deadline};
use ursa_state::GlobalRevision;
use ursa_traffic::picture::{MissingZone, MissingZoneCause};

use super::stored::{knows_its_proxies, until_stored};
use crate::routing::RequestContext;

/// The response header of a write that waited for proxies. It is `true` if all affected proxies run the change, and `false` if one does
/// not. It is `unknown` if none is known to lag, but a zone cannot say.
pub const IN_EFFECT_HEADER: &str = "ursa-in-effect";
/// Shortest and longest pause before the zones are asked again. A zone waits for its proxies itself, unless too many requests wait there.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// The changes that a request asks about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Changes {
    /// The change that one revision has made. Proxies that it does not affect do not count.
    Of(GlobalRevision),
    /// All changes up to a revision. Every connected proxy counts.
    UpTo(GlobalRevision),
}

impl Changes {
    /// Returns a sentence for each resource of one revision that a zone refuses. The refusal of an unrelated resource fails no wait.
    pub(crate) fn refusals(self, zones: &[ZoneSyncState]) -> Vec<String> {
        let Self::Of(wanted) = self else { return Vec::new() };
        zones
            .iter()
            .flat_map(|zone| zone.refusals(|one| one.revision == wanted.revision))
            .collect()
    }
}

/// Waits up to `time` until every connected proxy runs the changes, or refuses them. Cancel-safe.
pub(crate) async fn until_run(call: &RequestContext, changes: Changes, time: Duration) -> PropagationStatus {
    let (Changes::Of(wanted) | Changes::UpTo(wanted)) = changes;
    let (deadline, mut pause) = (Deadline::after(time), Backoff::new(PAUSE.0, PAUSE.1));
    let mut earlier = PropagationStatus::default();
    loop {
        // Ask a zone only after it has stored the revision. Before that, it would answer for an earlier one.
        let stored = match call.api().site.is_global() {
            true => until_stored(call, wanted, deadline.remaining()).await,
            false => Vec::new(),
        };
        let mut answer = ask(call, changes, &stored, deadline.remaining()).await;
        if !time.is_zero() {
            let observed = call.api().backend.observed().borrow().clone();
            await_silent(&mut answer, |zone| knows_its_proxies(&observed, zone));
        }
        answer.keep_waiting(&earlier);
        if !answer.is_pending() || deadline.has_passed() || !pause.wait(&call.ending.0).await {
            return answer;
        }
        earlier = answer;
    }
}

/// Waits for each zone that has not answered although it `can_answer`, for example after a timeout.
fn await_silent(answer: &mut PropagationStatus, can_answer: impl Fn(&str) -> bool) {
    for MissingZone { zone, .. } in &answer.unknown {
        if can_answer(zone) && !answer.waiting_for.contains(zone) {
            answer.waiting_for.push(zone.clone());
        }
    }
}

async fn ask(call: &RequestContext, changes: Changes, stored: &[ZoneSyncState], wait: Duration) -> PropagationStatus {
    let (Changes::Of(wanted) | Changes::UpTo(wanted)) = changes;
    let question = question::PropagationQuery {
        change: (changes == Changes::Of(wanted)).then_some(wanted),
        wait_ms: u64::try_from(wait.min(MAX_WAIT).as_millis()).unwrap_or(0),
    };
    let mut survey = ZoneReplies::<ZonePropagation>::default();
    match call.api().backend.respondent() {
        Some(zones) => survey = ZoneReplies::ask(&*zones, question).await,
        None => {
            let zone = call.api().site.zone_name().unwrap_or_default().to_string();
            survey.missing = vec![MissingZone::new(zone, "this control plane does not serve proxies yet")];
        }
    }
    let zones = call.catalog.durable.list(Kind::Zone);
    let disabled = zones.filter(|zone| zone.spec::<Zone>().is_ok_and(|zone| !zone.is_enabled()));
    let disabled: Vec<&str> = disabled.map(|zone| zone.name()).collect();
    survey.zones.retain(|one| !disabled.contains(&one.zone.as_str()));
    survey.missing.retain(|one| !disabled.contains(&one.zone.as_str()));
    combine(changes, stored, survey)
}

/// Adds up the zones' answers. `stored` says which zones had the revision before they were asked.
fn combine(changes: Changes, stored: &[ZoneSyncState], survey: ZoneReplies<ZonePropagation>) -> PropagationStatus {
    let (Changes::Of(wanted) | Changes::UpTo(wanted)) = changes;
    let mut all = PropagationStatus {
        history: wanted.history.to_string(),
        revision: wanted.revision,
        zones: survey.zones,
        refusals: changes.refusals(stored),
        ..PropagationStatus::default()
    };
    let state = |zone: &str| stored.iter().find(|state| state.name == zone);
    for proxies in &all.zones {
        // A zone that has only just connected can answer, although `stored` does not list it as online.
        if state(&proxies.zone).is_some_and(|state| state.is_pending() || !state.applied) {
            all.waiting_for.push(proxies.zone.clone());
        } else {
            all.affected += proxies.affected;
            all.running += proxies.affected.saturating_sub(proxies.lagging_count);
        }
    }
    for missing in survey.missing {
        let is_busy = missing.cause == MissingZoneCause::Busy;
        if is_busy || state(&missing.zone).is_some_and(|state| state.is_pending()) {
            all.waiting_for.push(missing.zone.clone());
        }
        all.unknown.extend((!is_busy).then_some(missing));
    }
    all.waiting_for.sort();
    all.in_effect = !all.is_late() && all.unknown.is_empty();
    all
}

/// Returns the value of [`IN_EFFECT_HEADER`].
pub(crate) fn header(answer: &PropagationStatus) -> HeaderValue {
    HeaderValue::from_static(match (answer.in_effect, answer.is_late()) {
        (true, _) => "true",
        (false, true) => "false",
        (false, false) => "unknown",
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_questions::question::DiagnosticQueryError;

    use super::*;

    /// Combines the answer of zone `east`, whose two proxies run the change, with that of zone `west`.
    fn beside(west: Result<usize, DiagnosticQueryError>, online: bool, applied: bool) -> (HeaderValue, String, bool) {
        let zone = |name: &str, online, applied| ZoneSyncState {
            name: name.to_owned(),
            online,
            reports: true,
            applied,
            ..ZoneSyncState::default()
        };
        let answer = |zone: &str, lagging: usize| -> ZonePropagation {
            let listed = vec![json!({"cause": "noAnswer"}); lagging];
            serde_json::from_value(json!({"zone": zone, "affected": 2, "lagging": listed, "laggingCount": lagging})).unwrap()
        };
        let (mut zones, mut missing) = (vec![answer("east", 0)], Vec::new());
        match west {
            Ok(lagging) => zones.push(answer("west", lagging)),
            Err(why) => missing.push(why.of_zone("west".to_owned())),
        }
        let all = combine(
            Changes::Of(GlobalRevision::default()),
            &[zone("east", true, true), zone("west", online, applied)],
            ZoneReplies { zones, missing },
        );
        (header(&all), all.summary(), all.is_pending())
    }

    #[test]
    fn change_is_in_effect_only_in_responsive_zones_with_the_revision() {
        let silent = || Err(DiagnosticQueryError::unanswered("it is of an earlier version, or offline"));
        for (got, header, running, is_pending) in [
            (beside(Ok(0), true, true), "true", "4 of 4", false),
            (beside(Ok(1), true, true), "false", "3 of 4", true),
            (beside(Ok(0), true, false), "false", "2 of 2", true),
            (beside(Ok(0), false, false), "false", "2 of 2", true),
            (beside(Err(DiagnosticQueryError::Busy), true, true), "false", "2 of 2", true),
            (beside(silent(), true, true), "unknown", "2 of 2", false),
            (beside(silent(), false, false), "unknown", "2 of 2", false),
        ] {
            assert_eq!(
                got,
                (
                    HeaderValue::from_static(header),
                    format!("In effect at {running} proxies"),
                    is_pending
                )
            );
        }
    }

    #[test]
    fn refused_resource_is_not_in_effect_but_fails_no_other_revision() {
        let refused = json!([{"type": "MeshTimeout", "mesh": "m", "name": "a", "revision": 7}]);
        let zones: Vec<ZoneSyncState> = serde_json::from_value(json!([{"name": "east", "applied": true, "refused": refused}])).unwrap();
        let of = |revision| {
            combine(
                Changes::Of(GlobalRevision {
                    revision,
                    ..GlobalRevision::default()
                }),
                &zones,
                ZoneReplies::default(),
            )
        };
        assert_eq!((header(&of(7)), of(7).is_pending()), (HeaderValue::from_static("false"), false));
        assert_eq!(of(7).problems(), ["zone east refuses MeshTimeout m/a"]);
        assert!(of(8).in_effect);
    }

    #[test]
    fn silent_zone_is_awaited_only_if_it_can_answer() {
        for can_answer in [true, false] {
            let mut answer = PropagationStatus {
                unknown: vec![MissingZone::new("west", "it did not answer")],
                ..PropagationStatus::default()
            };
            await_silent(&mut answer, |_| can_answer);
            assert_eq!(answer.is_pending(), can_answer);
        }
    }
}
