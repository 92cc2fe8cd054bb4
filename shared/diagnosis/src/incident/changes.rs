//! Examines the changes that came just before an alarm. A change is blamed only if it can cause such calls, and is still in effect.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use ursa_model::{Kind, Resource, ResourceKey, ResourceOrigin, Timestamp};
use ursa_rollout::ActiveRollout;
use ursa_state::{RevisionChanges, StoreView};
use ursa_traffic::{
    alarms::{TrafficAlarm, describe_silence},
    cause::{ChangeId, SuspectedCause},
    detector,
};

use super::{
    IncidentCauseKind,
    effects::{Suspicion, lacks_instances},
};
use crate::hazards::UNLOCKED;
use crate::{listed, service_changes};

/// The advice for calls that a lock refuses. Rolling it back opens the whole namespace.
const AFTER_LOCK: &str = "`ursactl lock` refuses the callers that it had not seen, and `ursactl traffic` names them. Let one in with \
    `ursactl allow CALLER SERVICE`: a rollback lets everybody in";
/// Maximum number of resources that are named for one cause.
const NAMED: usize = 3;
/// Maximum number of causes that an alarm lists in addition to the most likely one.
const OTHERS: usize = 3;
/// Maximum number of changes that are examined for one alarm. The most likely ones come first.
const MAX_EXAMINED: usize = 64;
/// Maximum number of seconds between a zone's change and its copy at the global control plane, which has another revision number.
const SYNC_SECONDS: u64 = 10;
/// A change of a service's ports or selector may explain the alarms that begin within this many seconds.
const SERVICE_CHANGED_WITHIN: u64 = 120;
/// For this many milliseconds after a change was undone, its failures can still be in an alarm that does not recover yet.
const AFTERMATH: u64 = 30_000;

/// A resource that changed in the revision that is an alarm's suspected cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ChangedResource {
    #[serde(rename = "type")]
    pub kind: String,
    pub name: String,
    /// The newest later revision that changed this resource again, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_again: Option<u64>,
}

/// The history of a control plane's resources.
#[derive(Clone, Copy)]
pub struct ResourceHistory<'a> {
    pub view: &'a StoreView,
    /// The zone of this control plane. Empty at a global one.
    pub here: &'a str,
    pub now: Timestamp,
}

/// The result of examining the changes before an alarm.
pub struct ChangeDiagnosis {
    pub blame: IncidentCauseKind,
    /// The change and its role, as the start of a sentence.
    pub reason: String,
    pub advice: String,
    pub changes: Vec<ChangedResource>,
}

/// The change of one resource within the revisions of a cause.
struct Edit {
    key: ResourceKey,
    before: Option<Arc<Resource>>,
    after: Option<Arc<Resource>>,
    /// The rollout that made the change.
    rollout: Option<ResourceKey>,
    /// The revision of this control plane that has the change.
    revision: u64,
}

impl Edit {
    /// Whether `ursactl lock` has deleted the permission that let all callers in.
    fn is_of_lock(&self) -> bool {
        let was_opening = self.before.as_ref().is_some_and(|before| before.label(UNLOCKED).is_some());
        self.key.kind() == Kind::MeshTrafficPermission && was_opening && self.after.is_none()
    }

    fn name(&self) -> &str {
        let resource = self.after.as_ref().or(self.before.as_ref());
        resource.map_or(self.key.name(), |resource| resource.display_name())
    }

    fn title(&self) -> String {
        format!("{} {}", self.key.kind(), self.name())
    }
}

impl ResourceHistory<'_> {
    /// Keeps those of an alarm's causes for which there is evidence, and explains the best one. `applies` says whether a policy selects a
    /// proxy that handles the alarm's calls. Returns `None` if no change has to do with the alarm.
    pub fn examine(&self, alarm: &mut TrafficAlarm, applies: impl Fn(&Resource) -> bool) -> Option<ChangeDiagnosis> {
        let causes = alarm.cause.take().into_iter().chain(std::mem::take(&mut alarm.others));
        let causes = causes.chain(self.changes_of_service(alarm));
        let causes = causes.filter(|cause| cause.revision.after < cause.revision.revision);
        let (mut proven, mut otherwise, lacks_instances) = (Vec::new(), None, lacks_instances(alarm, self.view));
        for cause in Vec::from_iter(causes.take(MAX_EXAMINED)) {
            let suspicion = Suspicion {
                alarm,
                view: self.view,
                at: cause.at,
                lacks_instances,
            };
            let can_cause = |edit: &Edit, after: Option<&Resource>| {
                let before = edit.before.as_deref();
                suspicion.can_cause(before, after) && before.into_iter().chain(after).any(&applies)
            };
            let able = self.edits(&cause).into_iter().filter(|edit| can_cause(edit, edit.after.as_deref()));
            let (in_effect, undone): (Vec<Edit>, Vec<Edit>) = able.partition(|edit| can_cause(edit, self.present(edit).as_deref()));
            // A change of a service can come as two causes, in the numbering of its zone and in this one.
            let is_known = |edit: &Edit| {
                let mut known = proven.iter().flat_map(|(_, edits): &(SuspectedCause, Vec<Edit>)| edits);
                edit.key.kind() == Kind::MeshService && known.any(|other| (&other.key, other.revision) == (&edit.key, edit.revision))
            };
            if !in_effect.is_empty() && in_effect.iter().all(is_known) {
                continue;
            }
            if !in_effect.is_empty() {
                proven.push((cause, in_effect));
            } else if otherwise.is_none() {
                otherwise = self.undone(alarm, &cause, &undone).or_else(|| self.forgotten(&cause));
            }
        }
        let judgement = proven.first().map(|(cause, edits)| self.blame(&cause.revision, edits));
        let mut causes = proven.into_iter().map(|(cause, _)| cause);
        (alarm.cause, alarm.others) = (causes.next(), causes.take(OTHERS).collect());
        // Answers such as 404 are an alarm only if a change has caused them.
        alarm.certain &= alarm.what != detector::AlarmKind::Refused || judgement.is_some() || alarm.counts.has_denials();
        judgement.or(otherwise)
    }

    /// Returns the changes of an alarm's own service just before it, the newest first. They may change only endpoints, which no zone
    /// suspects.
    fn changes_of_service(&self, alarm: &TrafficAlarm) -> Vec<SuspectedCause> {
        let since = Timestamp(alarm.since.saturating_sub(SERVICE_CHANGED_WITHIN).saturating_mul(1000));
        let changes = service_changes::since(self.view, &alarm.mesh, &alarm.service, since)
            .into_iter()
            .rev();
        let earlier = changes.filter(|change| change.at.0 / 1000 <= alarm.since + SYNC_SECONDS);
        Vec::from_iter(earlier.map(|change| SuspectedCause {
            revision: ChangeId {
                revision: change.revision,
                after: change.revision.saturating_sub(1),
                zone: self.here.to_owned(),
            },
            score: 1.0,
            touched: alarm.edges.len(),
            worse: alarm.edges.len(),
            at: change.at.0 / 1000,
        }))
    }

    fn since(&self, revision: u64) -> impl Iterator<Item = &Arc<RevisionChanges>> {
        self.view.changes_since(revision.max(self.view.floor())).into_iter().flatten()
    }

    /// Translates a revision of this control plane into the numbering of `blamed`, if it has a number there.
    fn number(&self, blamed: &ChangeId, changes: &RevisionChanges) -> Option<u64> {
        match blamed.zone.as_str() {
            zone if zone == self.here => Some(changes.revision),
            // An empty zone name means the global control plane. Changes that were synced from there also record their global revision.
            "" => changes.global.map(|global| global.revision),
            _ => None,
        }
    }

    /// Returns the net changes in the revisions of a cause. The changes of a rollout count from the start of a wave.
    fn edits(&self, SuspectedCause { revision: blamed, at, .. }: &SuspectedCause) -> Vec<Edit> {
        let mut edits: BTreeMap<ResourceKey, Edit> = BTreeMap::new();
        let mut add = |edit: Edit| {
            let (before, rollout) = match edits.remove(&edit.key) {
                Some(earlier) => (earlier.before, earlier.rollout.or(edit.rollout)),
                None => (edit.before, edit.rollout),
            };
            edits.insert(edit.key.clone(), Edit { before, rollout, ..edit });
        };
        let is_included = |changes: &&Arc<RevisionChanges>| match self.number(blamed, changes) {
            Some(number) => number > blamed.after && number <= blamed.revision,
            None => (changes.at.0 / 1000).abs_diff(*at) <= SYNC_SECONDS,
        };
        let is_written_there = |resource: &Resource| match (blamed.zone.as_str(), resource.kind()) {
            // Zones derive these kinds, and get those of other zones through the global control plane.
            ("", Kind::MeshService | Kind::MeshTrust) => true,
            ("", _) => resource.origin() != Some(ResourceOrigin::Zone),
            (zone, _) => resource.zone() == Some(zone),
        };
        for changes in self.since(0).filter(is_included) {
            let rollouts = changes.changes.iter().filter(|change| change.key.kind() == Kind::Rollout);
            let ending = Vec::from_iter(rollouts.filter_map(|change| ActiveRollout::of(change.before.as_ref()?)));
            for change in &changes.changes {
                if !change.after.iter().chain(&change.before).any(|resource| is_written_there(resource)) {
                    continue;
                }
                if change.key.kind() == Kind::Rollout {
                    let [before, after] = [&change.before, &change.after].map(|resource| resource.as_ref().and_then(ActiveRollout::of));
                    let begun = after.filter(|after| before.is_none_or(|before| before.status.wave != after.status.wave));
                    begun
                        .iter()
                        .flat_map(|rollout| self.of_wave(rollout, changes.revision))
                        .for_each(&mut add);
                    continue;
                }
                add(Edit {
                    key: change.key.clone(),
                    before: change.before.clone(),
                    after: change.after.clone(),
                    rollout: ending
                        .iter()
                        .find(|one| one.changes(&change.key))
                        .map(|one| one.resource.key.clone()),
                    revision: changes.revision,
                });
            }
        }
        edits.into_values().collect()
    }

    /// Returns the changes that a wave of a rollout sends to the zones at `revision`.
    fn of_wave(&self, rollout: &ActiveRollout, revision: u64) -> Vec<Edit> {
        let mesh = rollout.resource.mesh();
        let edits = rollout.spec.changes.iter().filter_map(|change| {
            let key = change.key(mesh)?;
            let next = self.since(revision).flat_map(|later| &later.changes).find(|later| later.key == key);
            Some(Edit {
                before: next.map_or_else(|| self.view.get(&key).cloned(), |next| next.before.clone()),
                after: change.resource(mesh).map(Arc::new),
                rollout: Some(rollout.resource.key.clone()),
                key,
                revision,
            })
        });
        edits.collect()
    }

    fn running_rollout(&self, edit: &Edit) -> Option<ActiveRollout> {
        ActiveRollout::of(self.view.get(edit.rollout.as_ref()?)?).filter(|rollout| rollout.changes(&edit.key))
    }

    /// Returns the version of a changed resource that the proxies get now.
    fn present(&self, edit: &Edit) -> Option<Arc<Resource>> {
        match self.running_rollout(edit) {
            Some(_) => edit.after.clone(),
            None => self.view.get(&edit.key).cloned(),
        }
    }

    /// Returns the newest later revision that changed the resource or its rollout again.
    fn last_change(&self, edit: &Edit) -> Option<&Arc<RevisionChanges>> {
        let is_own = |key: &ResourceKey| *key == edit.key || Some(key) == edit.rollout.as_ref();
        let later = self.since(edit.revision);
        later.filter(|later| later.changes.iter().any(|change| is_own(&change.key))).last()
    }

    fn blame(&self, blamed: &ChangeId, edits: &[Edit]) -> ChangeDiagnosis {
        let edits = &edits[..edits.len().min(NAMED)];
        let changed = |edit: &Edit| {
            let is_same = self.present(edit).as_ref().map(|now| now.spec.value()) == edit.after.as_ref().map(|then| then.spec.value());
            let again = self.last_change(edit).filter(|_| !is_same);
            ChangedResource {
                kind: edit.key.kind().name().to_owned(),
                name: edit.name().to_owned(),
                changed_again: again.and_then(|again| self.number(blamed, again)),
            }
        };
        let mut changes: Vec<ChangedResource> = edits.iter().map(changed).collect();
        let name = |change: &ChangedResource| match change.changed_again {
            Some(again) => format!("{} {}, changed again in revision {again}", change.kind, change.name),
            None => format!("{} {}", change.kind, change.name),
        };
        let (mut reason, mut advice) = describe(blamed, &listed(changes.iter().map(name)));
        // Only the control plane that numbered a revision can roll it back, and no user writes the kinds that zones derive.
        let is_written = |edit: &&Edit| !matches!(edit.key.kind(), Kind::MeshService | Kind::MeshTrust);
        for edit in edits.iter().filter(is_written) {
            advice += &format!("; roll it back: `ursactl rollback {} {}`", blamed.after, edit.title());
        }
        let of_services = edits.iter().filter(|edit| edit.key.kind() == Kind::MeshService);
        for summary in of_services.filter_map(|edit| service_changes::difference(edit.before.as_ref()?, edit.after.as_ref()?)) {
            reason += &format!(": {summary}");
        }
        if edits.iter().any(Edit::is_of_lock) {
            advice = format!("{AFTER_LOCK}. {advice}");
        }
        if let Some((edit, rollout)) = edits.iter().find_map(|edit| Some((edit, edit.rollout.as_ref()?))) {
            let (rollout, mesh) = (rollout.name(), rollout.mesh());
            reason = format!("most likely because of rollout {rollout} ({})", listed(changes.iter().map(name)));
            if self.running_rollout(edit).is_some() {
                advice = format!("Abort it: `ursactl rollout abort {rollout} --mesh {mesh}`");
            } else {
                let stored = self.last_change(edit).map_or(edit.revision, |last| last.revision);
                advice = advice.replace(&format!("--to {}`", blamed.revision), &format!("--to {stored}`"));
            }
            let itself = ChangedResource {
                kind: Kind::Rollout.name().to_owned(),
                name: rollout.to_owned(),
                changed_again: None,
            };
            changes.insert(0, itself);
        }
        ChangeDiagnosis {
            blame: IncidentCauseKind::Change,
            reason,
            advice,
            changes,
        }
    }

    /// Explains an alarm whose possible cause has been undone, unless the calls have gone on failing since then.
    fn undone(&self, alarm: &mut TrafficAlarm, cause: &SuspectedCause, edits: &[Edit]) -> Option<ChangeDiagnosis> {
        let last = edits.iter().filter_map(|edit| self.last_change(edit)).map(|last| last.at.0).max()?;
        let subject = match edits.iter().find_map(|edit| edit.rollout.as_ref()) {
            Some(rollout) => format!("rollout {}", rollout.name()),
            None => title(&cause.revision),
        };
        let names = listed(edits.iter().map(Edit::title));
        // Callers that have stopped cannot show a recovery. But no call has failed after the change's effect, so nothing else is to blame.
        let has_settled = last + AFTERMATH <= self.now.0 || alarm.unknown.is_some();
        let last_bad = alarm
            .last_bad
            .map(|at| at.saturating_mul(1000))
            .filter(|at| *at <= last + AFTERMATH / 2 && has_settled);
        if let (Some(at), None, None) = (last_bad, alarm.recovering, &alarm.unknown) {
            alarm.unknown = Some(describe_silence(at / 1000, alarm.what, &alarm.counts).replace("no call", "too few calls"));
        }
        let (blame, reason, advice) = match alarm.recovering.or(last_bad) {
            Some(_) => (IncidentCauseKind::Change, format!("{subject} ({names}) has been undone"), ""),
            None if last + AFTERMATH > self.now.0 => {
                let reason = format!("{subject} ({names}) has just been undone, and the calls have not recovered yet");
                (IncidentCauseKind::Unknown, reason, "Look again in half a minute")
            }
            None => return None,
        };
        Some(ChangeDiagnosis {
            blame,
            reason,
            advice: advice.to_owned(),
            changes: Vec::new(),
        })
    }

    /// Explains an alarm whose possible cause is older than the recent history, so that it cannot be examined.
    fn forgotten(&self, cause: &SuspectedCause) -> Option<ChangeDiagnosis> {
        let is_forgotten = self.view.floor() > 0 && self.since(0).next().is_none_or(|oldest| oldest.at.0 / 1000 > cause.at);
        is_forgotten.then(|| ChangeDiagnosis {
            blame: IncidentCauseKind::Unknown,
            reason: format!("{} came just before, but is too old to be examined", title(&cause.revision)),
            advice: describe(&cause.revision, "").1,
            changes: Vec::new(),
        })
    }
}

fn title(ChangeId { revision, zone, .. }: &ChangeId) -> String {
    match zone.as_str() {
        "" => format!("revision {revision}"),
        zone => format!("revision {revision} of zone {zone}"),
    }
}

/// Returns the reason and the advice for an alarm whose cause is the revisions in `blamed`. `names` lists the changed resources, or is empty.
pub(super) fn describe(blamed: &ChangeId, names: &str) -> (String, String) {
    let ChangeId { revision, after, zone } = blamed;
    let there = match zone.as_str() {
        "" => String::new(),
        zone => format!("At the control plane of zone {zone}: "),
    };
    let names = if names.is_empty() { String::new() } else { format!(" ({names})") };
    (
        format!("most likely because of {}{names}", title(blamed)),
        format!("{there}See it: `ursactl diff --from {after} --to {revision}`"),
    )
}
