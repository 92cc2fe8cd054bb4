//! The resources that zones hold although the global control plane lacks them, as after a restore. In a zone they are pending deletions.
//!
//! A restore treats the zone's answer as untrusted input: it passes the validation of every write, and it changes no resource that was
//! written after the backup.

use std::{collections::BTreeSet, time::Duration};

use serde_json::{Value, json};
use ursa_api::deletions::{BackupDifference, HeldDrain, ResourcePendingDeletion, RestoredResources, ZonePendingDeletions};
use ursa_backend::validation::token_family;
use ursa_model::{
    Kind, ResourceKey, Timestamp,
    drain::{DRAINED, TrafficShift},
    duration::GoDuration,
    kind::{SpecEncoding, zone_insight::ZoneInsight},
    labels,
};
use ursa_questions::{
    question::{self, PendingDeletionAction},
    survey::ZoneReplies,
};
use ursa_rollout::drain::{DrainDirection, DrainPhase, DrainRecord, ZoneDrain};
use ursa_state::{ApplyOutcome, ResourceCatalog, WriteOp, WritePrecondition};

use super::changesets;
use super::write::{Write, WriteId, commit_with};
use crate::base::{Error, HandlerResult, ok};
use crate::routing::{ApiRoute, RequestContext};
use crate::{reading::wait, routes};

const TITLE: &str = "Could not restore the resources";
const ACCESS: &str = "pending deletions";

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Changes", global_only: true]
        /// The resources that zones hold although this control plane lacks them
        GET "/zones/_held" => list, Reader, query: [ZONE], condition: "Only administrators see the names of secrets.";
        /// Delete the resources that zones hold
        POST "/zones/_held/_confirm" => confirm, Admin(ACCESS), query: [ZONE, TYPE, flag("force", "Also for the resources of zones that have not reconnected")];
        /// Let zones keep the resources that they hold
        POST "/zones/_held/_keep" => keep, Admin(ACCESS), query: [ZONE];
        /// Store the resources that one zone holds
        POST "/zones/_held/_restore" => restore, Admin(ACCESS), query: [ZONE, DRY_RUN, WAIT, WAIT_FOR_PROXIES, FORCE];
    }
}

/// Asks these zones about the resources that they hold. An empty list asks all zones.
async fn ask(call: &RequestContext, zones: Vec<String>, action: PendingDeletionAction) -> ZoneReplies<ZonePendingDeletions> {
    call.survey(question::PendingDeletionsQuery { zones, action }).await
}

/// Returns the zone in the parameter `zone`, or no zone if the parameter is absent.
fn selected(call: &RequestContext) -> Result<Vec<String>, Error> {
    let exists = |zone| ResourceKey::new(Kind::Zone, "", zone).is_ok_and(|key| call.catalog.get(&key).is_some());
    match call.query.first("zone") {
        "" if call.query.names().any(|name| name == "zone") => Err(Error::bad_request("the parameter zone is empty")),
        "" => Ok(Vec::new()),
        zone if exists(zone) => Ok(vec![zone.to_owned()]),
        zone => Err(Error::bad_request(format_args!("there is no zone {zone:?}"))),
    }
}

/// Sends the action to the selected zones, and answers with their lists.
async fn act(call: &RequestContext, action: PendingDeletionAction) -> HandlerResult<ZoneReplies<ZonePendingDeletions>> {
    let mut survey = ask(call, selected(call)?, action).await;
    let is_admin = call.is_admin();
    for item in survey.zones.iter_mut().flat_map(|zone| &mut zone.items) {
        item.content = None;
        if item.is_secret() && !is_admin {
            item.name.clear();
        }
    }
    ok(&survey)
}

async fn list(call: RequestContext) -> HandlerResult<ZoneReplies<ZonePendingDeletions>> {
    act(&call, PendingDeletionAction::List).await
}

async fn decide(call: &RequestContext, action: PendingDeletionAction, event: &str) -> HandlerResult<ZoneReplies<ZonePendingDeletions>> {
    require_writes(call)?;
    let answer = act(call, action).await?;
    let (zone, kind) = (call.query.first("zone"), call.query.first("type"));
    tracing::info!(target: "audit", event, user = %call.caller.user.name, peer_name = "global", zone, kind);
    Ok(answer)
}

fn require_writes(call: &RequestContext) -> Result<(), Error> {
    match call.api().read_only {
        true => Err(Error::read_only("this control plane takes no writes by its API")),
        false => Ok(()),
    }
}

/// Refuses a confirmation while zones hold the resources of a zone that has not reconnected. It would take that zone's services and newest
/// root certificate away from its callers.
async fn require_owners(call: &RequestContext, kind: Option<Kind>) -> Result<(), Error> {
    if kind.is_some_and(|kind| !kind.descriptor().flags.across_zones() || kind.descriptor().policy.is_some()) {
        return Ok(());
    }
    let is_online = |zone: &String| {
        let insight = ResourceKey::new(Kind::ZoneInsight, "", zone)
            .ok()
            .and_then(|key| call.catalog.get(&key)?.spec::<ZoneInsight>().ok());
        insight.is_some_and(|insight| insight.is_online())
    };
    let held = ask(call, selected(call)?, PendingDeletionAction::List).await.zones;
    let absent: BTreeSet<&String> = held
        .iter()
        .flat_map(|held| &held.of_zones)
        .filter(|zone| !is_online(zone))
        .collect();
    match absent.is_empty() {
        true => Ok(()),
        false => Err(Error::conflict(format_args!(
            "calls to {} would fail, because these zones have not reconnected since the restore: wait for them, or add --force if they are gone",
            ursa_diagnosis::listed(absent)
        ))),
    }
}

async fn confirm(call: RequestContext) -> HandlerResult<ZoneReplies<ZonePendingDeletions>> {
    let kind = match call.query.first("type") {
        "" => None,
        text => Some(
            text.parse()
                .map_err(|_| Error::bad_request(format_args!("there is no type {text:?}")))?,
        ),
    };
    if call.catalog.durable.origin().is_some() && !call.query.flag("force")? {
        require_owners(&call, kind).await?;
    }
    decide(&call, PendingDeletionAction::Confirm(kind), "held_removals_confirmed").await
}

async fn keep(call: RequestContext) -> HandlerResult<ZoneReplies<ZonePendingDeletions>> {
    decide(&call, PendingDeletionAction::Keep, "held_removals_kept").await
}

/// Returns the record that continues a drain at the step that zones still follow. A drain in part is paused, because its gates have lost
/// their baseline.
fn adopted(shift: TrafficShift) -> DrainRecord {
    let (percent, now) = (shift.percent.min(DRAINED), Timestamp::now().rfc3339());
    let (goal, phase, state) = match percent {
        0 => (DrainDirection::Undrain, DrainPhase::Undrained, "undrained".to_owned()),
        DRAINED => (DrainDirection::Drain, DrainPhase::Drained, "drained".to_owned()),
        _ => (
            DrainDirection::Drain,
            DrainPhase::Paused,
            format!("paused while {percent} % of its calls go to other zones"),
        ),
    };
    DrainRecord {
        shift: TrafficShift { percent, ..shift },
        goal,
        phase,
        message: format!("{state}: zones had held a drain that this control plane lacked"),
        started: now.clone(),
        step_started: now,
        from: percent,
        bake: GoDuration(Duration::from_secs(60)),
        extra_latency: GoDuration(Duration::from_millis(200)),
        ..DrainRecord::default()
    }
}

/// A drain that zones may follow although the global control plane has none for that zone.
pub(super) struct LostDrain {
    /// The step that all answering zones follow. So one zone cannot make the others move their calls.
    pub(super) record: DrainRecord,
    /// The zones that are known to move calls because of the drain.
    pub(super) followers: Vec<String>,
}

/// Asks the zones whether they hold a drain of `zone` that is not stored here. After a restore, a zone that gives no answer may hold one.
pub(super) async fn lost_drain(call: &RequestContext, zone: &str) -> Option<LostDrain> {
    if ZoneDrain::get(&call.catalog.durable, zone).is_some() {
        return None;
    }
    let survey = ask(call, Vec::new(), PendingDeletionAction::List).await;
    let shift = |held: &ZonePendingDeletions| {
        let mut drains = held.items.iter().filter_map(|item| item.drain.as_ref());
        drains.find(|drain| drain.zone == zone).map(|drain| drain.shift.clone())
    };
    let may_be_held = !survey.missing.is_empty() && call.catalog.durable.origin().is_some();
    if !may_be_held && survey.zones.iter().all(|held| shift(held).is_none()) {
        return None;
    }
    let shifts = survey.zones.iter().map(|held| shift(held).unwrap_or_default());
    let followers = survey
        .zones
        .iter()
        .filter(|held| shift(held).is_some_and(|shift| shift.percent > 0));
    Some(LostDrain {
        record: adopted(shifts.min_by_key(|shift| shift.percent).unwrap_or_default()),
        followers: followers.map(|held| held.zone.clone()).collect(),
    })
}

/// Returns the document that stores a held resource, or the reason why the resource is left out.
fn document(item: &ResourcePendingDeletion, catalog: &ResourceCatalog) -> Result<Value, &'static str> {
    let kind = item.kind.parse::<Kind>().map_err(|_| "this version does not know its type")?;
    let descriptor = kind.descriptor();
    let key = ResourceKey::new(kind, &item.mesh, &item.name).map_err(|_| "its name is invalid")?;
    let (mut given, spec) = item
        .content
        .clone()
        .ok_or("the zone has not sent it: repeat the command, or see `ursactl check`")?;
    if item.rollout.is_some() {
        return Err("the rollout had not ended, so it was never stored. Start the rollout again, or confirm the deletion");
    } else if !item.zone.is_empty() {
        return Err("it returns when its own zone connects");
    } else if given.contains_key(labels::MANAGED_BY) || descriptor.read_only || descriptor.internal {
        return Err("a control plane generates it");
    } else if kind == Kind::GlobalSecret || !descriptor.flags.global_to_zones() {
        return Err("resources of this type are not taken from a zone");
    } else if catalog
        .get(&key)
        .is_some_and(|stored| item.in_backup.is_none() || !catalog.durable.is_from_backup(stored))
    {
        return Err("the global control plane has a resource of this name");
    }
    given.retain(|label, _| ![labels::ORIGIN, labels::DISPLAY_NAME, labels::MESH].contains(&label.as_str()));
    let mut fields = match (descriptor.encoding, spec) {
        (SpecEncoding::Proto(_), Value::Object(fields)) => fields,
        (_, spec) => [("spec".to_owned(), spec)].into_iter().collect(),
    };
    let identity = [
        ("type", json!(kind)),
        ("mesh", json!(item.mesh)),
        ("name", json!(item.name)),
        ("labels", json!(given)),
    ];
    fields.extend(identity.map(|(field, value)| (field.to_owned(), value)));
    Ok(Value::Object(fields))
}

/// Returns the operation that deletes a resource again which the backup has brought back, or the reason why it is left out.
fn deletion(item: &ResourcePendingDeletion, catalog: &ResourceCatalog) -> Result<WriteOp, &'static str> {
    let key = item
        .kind
        .parse()
        .ok()
        .and_then(|kind| ResourceKey::new(kind, &item.mesh, &item.name).ok());
    let stored = key
        .and_then(|key| catalog.get(&key))
        .filter(|stored| catalog.durable.is_from_backup(stored));
    match stored {
        _ if !item.zone.is_empty() => Err("it ends when its own zone connects"),
        _ if item.drain.is_some() => Err("end the drain with `ursactl zone undrain`"),
        _ if item.rollout.is_some() => Err("end the rollout with `ursactl rollout abort`"),
        Some(stored) if !matches!(stored.kind(), Kind::Mesh | Kind::GlobalSecret | Kind::Config) => Ok(WriteOp::Delete {
            key: stored.key.clone(),
            expect: WritePrecondition::Version(stored.version),
        }),
        _ => Err("delete it with `ursactl delete`"),
    }
}

/// Whether a zone holds the deletion of a Secret that may only have been limited to other zones. The zone cannot tell these apart.
fn may_be_withdrawn(item: &ResourcePendingDeletion) -> bool {
    item.in_backup == Some(BackupDifference::DeletedSince)
        && item.kind == Kind::Secret.name()
        && token_family(Kind::Secret, &item.mesh, &item.name).is_none()
}

/// Whether every zone is known to hold the same change.
fn is_held_by_all(item: &ResourcePendingDeletion, all: &ZoneReplies<ZonePendingDeletions>) -> bool {
    let is_same = |other: &ResourcePendingDeletion| {
        (&other.kind, &other.mesh, &other.name, &other.in_backup) == (&item.kind, &item.mesh, &item.name, &item.in_backup)
    };
    all.missing.is_empty() && all.zones.iter().all(|zone| zone.items.iter().any(is_same))
}

/// Whether a drain of the zone is stored, and does not come from a backup.
fn has_newer_drain(catalog: &ResourceCatalog, zone: &str) -> bool {
    ZoneDrain::get(&catalog.durable, zone).is_some_and(|drain| !catalog.durable.is_from_backup(&drain.resource))
}

async fn restore(call: RequestContext) -> HandlerResult<RestoredResources> {
    let (zones, dry_run, wait) = (selected(&call)?, call.query.flag("dryRun")?, wait::asked(&call)?);
    if zones.is_empty() {
        return Err(Error::bad_request(
            "the parameter zone must name the zone whose resources are stored",
        ));
    }
    let mut survey = ask(&call, zones, PendingDeletionAction::Export).await;
    let Some(held) = survey.zones.pop() else {
        let why = survey.missing.pop().map(|missing| missing.reason).unwrap_or_default();
        return Err(Error::conflict(format_args!("the zone's resources are not known: {why}")));
    };
    let (mut result, mut documents, mut ops) = (RestoredResources::default(), Vec::new(), Vec::new());
    let view = &call.catalog.durable;
    let of_all = match held.items.iter().any(may_be_withdrawn) {
        true => Some(ask(&call, Vec::new(), PendingDeletionAction::List).await),
        false => None,
    };
    for item in &held.items {
        let planned = match &item.drain {
            _ if may_be_withdrawn(item) && !of_all.as_ref().is_some_and(|all| is_held_by_all(item, all)) => {
                Err("another zone may still have it. Restore it from there, or delete it with `ursactl delete`")
            }
            _ if item.in_backup == Some(BackupDifference::DeletedSince) => deletion(item, &call.catalog).map(|op| ops.push(op)),
            Some(HeldDrain { zone, .. }) if has_newer_drain(&call.catalog, zone) => Err("the global control plane has another drain of it"),
            Some(HeldDrain { zone, .. }) if !view.list(Kind::Zone).any(|one| one.name() == zone) => Err("that zone has not connected"),
            Some(HeldDrain { zone, shift }) => adopted(shift.clone()).put(zone, view).map(|op| ops.push(op)).ok_or("it is invalid"),
            None => document(item, &call.catalog).map(|document| documents.push(document)),
        };
        match planned {
            Ok(()) => result.restored.push(item.title()),
            Err(why) => result.left_out.push(format!("{}: {why}", item.title())),
        }
    }
    if let more @ 1.. = held.count.saturating_sub(held.items.len()) {
        result.left_out.push(format!(
            "{more} more resources: the zone sends a limited number at once; repeat the command"
        ));
    }
    if !documents.is_empty() {
        let (planned, warnings) = changesets::Request::restoring(documents)?.plan(&call, "", TITLE).await?;
        // A new Mesh brings default policies. Leave out those that the zone does not hold, because a user has deleted them.
        let is_held = |key: &ResourceKey| {
            let is_it =
                |item: &ResourcePendingDeletion| item.name == key.name() && item.mesh == key.mesh() && item.kind == key.kind().name();
            key.kind().descriptor().policy.is_none() || held.items.iter().any(is_it)
        };
        ops.extend(planned.into_iter().filter(|op| is_held(op.key())));
        result.warnings = warnings;
    }
    if dry_run || ops.is_empty() {
        return ok(&result);
    }
    require_writes(&call)?;
    let subject = format!("{} resources of zone {}", result.restored.len(), held.zone);
    let write = Write::new(subject, ops, std::mem::take(&mut result.warnings), WriteId::of(&call, &[])?, wait);
    let answer = |applied: &ApplyOutcome, _: Option<&ResourceCatalog>, warnings| match &applied.rejected {
        None => ok(&RestoredResources {
            warnings,
            ..result.clone()
        }),
        Some((_, why)) => Err(Error::conflict(format_args!("nothing was stored; try again: {why}"))),
    };
    commit_with(&call, write, answer).await
}

#[cfg(test)]
mod tests {
    use ursa_state::{ControlPlaneRole, ObservedStateView, PutOp, StoreView, WriteOp, WritePrecondition};

    use super::*;

    #[test]
    fn zone_cannot_replace_a_resource_or_supply_a_key_of_the_global() {
        let put = PutOp {
            key: ResourceKey::new(Kind::MeshTimeout, "default", "stored").unwrap(),
            labels: Default::default(),
            spec: json!({}),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        };
        let catalog = ResourceCatalog {
            role: ControlPlaneRole::Global,
            durable: StoreView::default().preview(vec![WriteOp::Put(put)]).unwrap().0,
            observed: ObservedStateView::default(),
        };
        let of = |kind: &str, mesh: &str, name: &str, spec: Value| {
            let item = json!({"type": kind, "mesh": mesh, "name": name, "content": [{"kuma.io/origin": "global", "team": "a"}, spec]});
            document(&serde_json::from_value(item).unwrap(), &catalog)
        };
        let wanted = json!({"type": "MeshTimeout", "mesh": "default", "name": "new", "labels": {"team": "a"}, "spec": {}});
        assert_eq!(of("MeshTimeout", "default", "new", json!({})), Ok(wanted));
        of("MeshTimeout", "default", "stored", json!({})).unwrap_err();
        for kind in ["GlobalSecret", "AccessRole", "AccessRoleBinding", "Config", "Zone", "Nonsense"] {
            assert!(of(kind, "", "user-token-signing-key-2", json!({})).is_err(), "{kind}");
        }
        let disguised = of("Secret", "default", "a", json!({"type": "GlobalSecret", "name": "b"})).unwrap();
        assert_eq!((&disguised["type"], &disguised["name"]), (&json!("Secret"), &json!("a")));
    }
}
