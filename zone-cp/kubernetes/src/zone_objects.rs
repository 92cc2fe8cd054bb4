//! Writes the conditions of the policies and other objects that users write for this zone.

use std::{collections::BTreeSet, time::Duration};

use futures::future::BoxFuture;
use kube::{Client, api::DynamicObject};
use tokio::sync::watch;
use ursa_api::in_effect::PropagationStatus;
use ursa_backend::{ApiBackend, ReadFreshness};
use ursa_model::{Kind, Resource, ResourceKey};
use ursa_plane::{ControlPlane, ControlPlaneProcess};
use ursa_questions::{
    in_effect::{MAX_WAIT, ZonePropagation},
    question,
    survey::ZoneReplies,
};
use ursa_rest::ResourceWarningChecker;
use ursa_runtime::{
    Backoff, CancellationToken, heartbeat,
    lease::{Deadline, passed},
    tasks::TaskExitPolicy,
};
use ursa_state::{GlobalRevision, ResourceCatalog};

use super::{
    objects::{self, Installation},
    progress::{PROXIES_REFUSE, Progress, Submission, condition, counted_proxies, has_settled},
    user_objects::UserObjects,
};

/// Interval at which the status of all users' objects is recomputed. A status depends on services and proxies, which change too often to
/// recompute all after each change.
const RESYNC: Duration = Duration::from_secs(60);
/// An object that has no effect is judged again this long after a change in the zone.
const RECHECK: Duration = Duration::from_secs(2);
/// Maximum number of objects that one resync writes only because their number of proxies has changed. The objects take turns.
const MAX_RECOUNTS: usize = 100;

/// Returns the stored resource of an object, or the status that says why the zone does not apply it. Returns `None` if another task writes
/// its status.
fn find<'a>(
    kind: Kind,
    object: &DynamicObject,
    catalog: &'a ResourceCatalog,
    place: &Installation,
) -> Option<Result<&'a Resource, Progress>> {
    let put = match objects::read(kind, object, place) {
        Ok(Some(read)) if !read.defects.is_empty() => {
            let message = format!("It does not replace a valid version: {}", read.defects);
            return Some(Err(Progress::Stalled("Invalid", message)));
        }
        Ok(read) => read?.put,
        Err(found) => {
            let guard = match kind {
                Kind::MeshTrafficPermission | Kind::MeshJWT => ". Otherwise a denial or a MeshJWT closes the ports that it selects",
                _ => "",
            };
            let message = format!("It is not applied, and its last valid version stays, if it had one{guard}: {found}");
            return Some(Err(Progress::Stalled("Invalid", message)));
        }
    };
    let (mesh, zone) = (put.key.mesh(), &place.zone);
    if ResourceKey::mesh_itself(mesh).is_ok_and(|key| catalog.get(&key).is_none()) {
        return Some(Err(Progress::Reconciling("MeshMissing", format!("Zone {zone} has no mesh {mesh}"))));
    }
    match catalog.get(&put.key).filter(|stored| stored.spec == put.spec) {
        // Skip a MeshIdentity, because another task derives its status.
        Some(_) if kind == Kind::MeshIdentity => None,
        Some(stored) => Some(Ok(stored)),
        None => Some(Err(Progress::Reconciling(
            "NotStored",
            format!("Zone {zone} has not stored it yet"),
        ))),
    }
}

/// Returns the status of a policy that some of its `selected` proxies do not run. `zone` is `None` while the control plane starts. A proxy
/// that is not connected does not end a refusal, so that a restart of the control plane does not make a refused policy ready.
fn unready(zone: Option<ZonePropagation>, policy: &Resource, selected: &[&Resource], refusal: Option<String>) -> Option<Progress> {
    let refusal = refusal.map(|message| Progress::Stalled(PROXIES_REFUSE, message));
    let Some(mut zone) = zone.filter(|zone| zone.runs.zone_revision >= Some(policy.mod_revision)) else {
        return refusal.or(Some(Progress::Reconciling(
            "WaitingForProxies",
            "The zone has not sent it to its proxies yet".into(),
        )));
    };
    let names: BTreeSet<&str> = selected.iter().map(|proxy| proxy.name()).collect();
    zone.lagging
        .retain(|proxy| proxy.mesh == policy.mesh() && names.contains(proxy.name.as_str()));
    let offline = std::mem::take(&mut zone.offline)
        .names
        .iter()
        .filter(|name| names.contains(name.as_str()))
        .count();
    let affected = names.len().saturating_sub(offline).max(zone.lagging.len());
    let answer = PropagationStatus {
        affected,
        running: affected - zone.lagging.len(),
        zones: vec![zone],
        ..PropagationStatus::default()
    };
    match Progress::of_proxies(&answer) {
        Ok(_) => refusal.filter(|_| offline > 0),
        Err(waiting) if waiting.is_reconciling() => refusal.or(Some(waiting)),
        Err(refused) => Some(refused),
    }
}

/// Asks which proxies do not run a change, and waits for them up to `wait`.
async fn ask(plane: &ControlPlane, change: GlobalRevision, wait: Duration) -> Option<ZonePropagation> {
    let question = question::PropagationQuery {
        change: Some(change),
        wait_ms: u64::try_from(wait.as_millis()).ok()?,
    };
    ZoneReplies::<ZonePropagation>::ask(&*plane.respondent()?, question)
        .await
        .zones
        .pop()
}

/// One pass over the objects, at one revision.
struct Pass<'a> {
    plane: &'a ControlPlane,
    place: &'a Installation,
    catalog: ResourceCatalog,
    warnings: ResourceWarningChecker,
    /// The end of all waits for proxies, so that a frozen proxy does not delay each object.
    patience: Deadline,
}

impl Pass<'_> {
    /// Returns the status of an object, or `None` if another task writes it. Without `recounts`, a ready policy keeps its number of proxies.
    async fn judge(&mut self, kind: Kind, object: &DynamicObject, recounts: bool) -> Option<Progress> {
        let stored = match find(kind, object, &self.catalog, self.place)? {
            Ok(stored) => stored,
            Err(progress) => return Some(progress),
        };
        let ready = condition(object, "Ready");
        let was_ready = ready.as_ref().is_some_and(|ready| ready.status == "True");
        let selected = self.warnings.proxies(stored, &self.catalog);
        // Ask only until the proxies run it. A proxy that later refuses something else must not make old policies unready.
        if let Some(selected) = selected.as_ref().filter(|selected| !was_ready && !selected.is_empty()) {
            let change = GlobalRevision {
                history: self.catalog.durable.history_id(),
                revision: stored.mod_revision,
            };
            let zone = ask(self.plane, change, self.patience.remaining()).await;
            let refusal = ready.filter(|ready| ready.reason == PROXIES_REFUSE).map(|ready| ready.message);
            if let Some(progress) = unready(zone, stored, selected, refusal) {
                return Some(progress);
            }
        }
        let kept = counted_proxies(object).filter(|count| was_ready && !recounts && *count > 0);
        let proxies = selected.map(|selected| kept.filter(|_| !selected.is_empty()).unwrap_or(selected.len()));
        Some(Progress::Ready {
            message: format!("Zone {} applies it", self.place.zone),
            warnings: self.warnings.of(stored, &self.catalog),
            proxies,
            missing_in: None,
        })
    }
}

/// Whether an object's status names a problem that a change of other resources can end.
fn lacks_effect(object: &DynamicObject) -> bool {
    condition(object, "Effective").is_some_and(|effective| effective.status == "False")
        || condition(object, "Ready").is_some_and(|ready| ready.reason == PROXIES_REFUSE)
}

/// Starts the task that writes the conditions.
pub(super) fn start(client: &Client, place: Installation, user_objects: watch::Receiver<UserObjects>, host: &ControlPlaneProcess) {
    let (client, plane) = (client.clone(), host.plane.clone());
    host.tasks.spawn("kubernetes-conditions", TaskExitPolicy::Ignore, |cancel| {
        run(client, plane, place, user_objects, cancel)
    });
}

fn run(
    client: Client,
    plane: ControlPlane,
    place: Installation,
    mut user_objects: watch::Receiver<UserObjects>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut resync, mut is_resync) = (heartbeat::every(RESYNC, &cancel), true);
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        let (mut views, mut recheck, mut round) = (plane.store.subscribe(), None::<Deadline>, 0_usize);
        loop {
            let all = user_objects.borrow_and_update().clone();
            let is_recheck = recheck.take_if(|at| at.has_passed()).is_some();
            let mut pass = plane.catalog(ReadFreshness::Stale).await.ok().map(|catalog| Pass {
                plane: &plane,
                place: &place,
                catalog,
                warnings: ResourceWarningChecker::default(),
                patience: Deadline::after(MAX_WAIT),
            });
            let (mut is_done, turns) = (pass.is_some(), all.iter().count() / MAX_RECOUNTS + 1);
            for (number, (kind, object)) in all.iter().enumerate() {
                let is_due = is_resync || !has_settled(object) || (is_recheck && lacks_effect(object));
                // Skip an object whose `status` does not have the format of `Progress`. Either the object's CRD is outdated, or its kind
                // uses `status` for the resource's own data.
                let Some(pass) = pass.as_mut().filter(|_| is_due && objects::is_progress(&object.data["status"])) else {
                    continue;
                };
                let update = async {
                    let Some(progress) = pass.judge(kind, object, is_resync && number % turns == round % turns).await else {
                        return true;
                    };
                    progress.write(&client, place.group, kind, object, &Submission::default()).await && !progress.is_reconciling()
                };
                let Some(has_ended) = cancel.run_until_cancelled(Box::pin(update)).await else {
                    return;
                };
                is_done &= has_ended;
            }
            drop(pass);
            if is_done {
                backoff.reset();
            }
            round += usize::from(std::mem::take(&mut is_resync));
            let follows_zone = recheck.is_none() && all.iter().any(|(_, object)| lacks_effect(object));
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                _ = resync.tick() => is_resync = true,
                _ = backoff.wait(&cancel), if !is_done => {}
                () = passed(recheck.as_ref()) => {}
                Ok(()) = views.changed(), if follows_zone => recheck = Some(Deadline::after(RECHECK)),
                changed = user_objects.changed() => if changed.is_err() { return },
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use ursa_model::Labels;

    use super::*;

    #[test]
    fn policy_is_unready_only_for_its_own_proxies_across_restarts() {
        let resource = |kind, name| Resource::unstored(ResourceKey::new(kind, "default", name).unwrap(), Labels::new(), json!({}));
        let (policy, web) = (resource(Kind::MeshAccessLog, "log"), resource(Kind::Dataplane, "web"));
        let lags =
            |mesh: &str, name: &str, cause: &str| json!({"zoneRevision": 9, "lagging": [{"mesh": mesh, "name": name, "cause": cause}]});
        let (waits, offline) = (
            "WaitingForProxies",
            json!({"zoneRevision": 9, "offline": {"count": 1, "names": ["web"]}}),
        );
        // The reasons of a new policy, and of one that was refused before.
        for (zone, reasons) in [
            (lags("default", "web", "refused"), [PROXIES_REFUSE; 2]),
            (lags("default", "web", "noAnswer"), [waits, PROXIES_REFUSE]),
            (lags("default", "db", "refused"), [""; 2]),
            (lags("other", "web", "refused"), [""; 2]),
            (offline, ["", PROXIES_REFUSE]),
            (Value::Null, [waits, PROXIES_REFUSE]),
        ] {
            let reason = |refusal| match unready(serde_json::from_value(zone.clone()).unwrap(), &policy, &[&web], refusal) {
                Some(Progress::Reconciling(reason, _) | Progress::Stalled(reason, _)) => reason,
                _ => "",
            };
            assert_eq!([None, Some("why".to_owned())].map(reason), reasons, "{zone}");
        }
    }
}
