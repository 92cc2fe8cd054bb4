//! Writes the conditions of the policies and other objects that users write for this zone.

use std::time::Duration;

use futures::future::BoxFuture;
use kube::{Client, api::DynamicObject};
use tokio::sync::watch;
use ursa_backend::{Backend, Freshness};
use ursa_model::{Kind, ResourceKey};
use ursa_plane::{Host, Plane};
use ursa_rest::StoredWarnings;
use ursa_runtime::{Backoff, CancellationToken, heartbeat, tasks::OnExit};
use ursa_state::Catalog;

use super::{
    objects::{self, Installation},
    progress::{Progress, Submission, has_settled},
    user_objects::UserObjects,
};

/// Interval at which the status of all users' objects is recomputed. The warnings in a status depend on services, and services change too
/// often to recompute after each change.
const RESYNC: Duration = Duration::from_secs(60);

/// Returns the status that says whether the zone applies an object. Returns `None` if another task writes its status.
fn judge(kind: Kind, object: &DynamicObject, catalog: &Catalog, place: &Installation, warnings: &mut StoredWarnings) -> Option<Progress> {
    let put = match objects::read(kind, object, place) {
        Ok(Some(read)) if !read.defects.is_empty() => {
            return Some(Progress::Stalled(
                "Invalid",
                format!("It does not replace a valid version: {}", read.defects),
            ));
        }
        Ok(read) => read?.put,
        Err(found) => {
            let message = format!("It is not applied, and its last valid version stays, if it had one: {found}");
            return Some(Progress::Stalled("Invalid", message));
        }
    };
    let mesh = put.key.mesh();
    if ResourceKey::mesh_itself(mesh).is_ok_and(|key| catalog.get(&key).is_none()) {
        return Some(Progress::Reconciling(
            "MeshMissing",
            format!("Zone {} has no mesh {mesh}", place.zone),
        ));
    }
    match catalog.get(&put.key).filter(|stored| stored.spec == put.spec) {
        // Skip a MeshIdentity, because another task derives its status.
        Some(_) if kind == Kind::MeshIdentity => None,
        Some(stored) => Some(Progress::Ready {
            message: format!("Zone {} applies it", place.zone),
            warnings: warnings.of(stored, catalog),
            missing_in: None,
        }),
        None => Some(Progress::Reconciling(
            "NotStored",
            format!("Zone {} has not stored it yet", place.zone),
        )),
    }
}

/// Starts the task that writes the conditions.
pub(super) fn start(client: &Client, place: Installation, user_objects: watch::Receiver<UserObjects>, host: &Host) {
    let (client, plane) = (client.clone(), host.plane.clone());
    host.tasks.spawn("kubernetes-conditions", OnExit::Ignore, |cancel| {
        run(client, plane, place, user_objects, cancel)
    });
}

fn run(
    client: Client,
    plane: Plane,
    place: Installation,
    mut user_objects: watch::Receiver<UserObjects>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut resync, mut is_resync) = (heartbeat::every(RESYNC, &cancel), true);
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        loop {
            let all = user_objects.borrow_and_update().clone();
            let catalog = plane.catalog(Freshness::Stale).await;
            let (mut is_done, mut warnings) = (catalog.is_ok(), StoredWarnings::default());
            for (kind, object) in all.iter().filter(|(_, object)| is_resync || !has_settled(object)) {
                // Skip an object whose `status` does not have the format of `Progress`. Either the object's CRD is outdated, or its kind
                // uses `status` for the resource's own data.
                let judged = catalog.as_ref().ok().filter(|_| objects::is_progress(&object.data["status"]));
                let Some(progress) = judged.and_then(|catalog| judge(kind, object, catalog, &place, &mut warnings)) else {
                    continue;
                };
                let Some(is_written) = cancel
                    .run_until_cancelled(progress.write(&client, kind, object, &Submission::default()))
                    .await
                else {
                    return;
                };
                is_done &= is_written && !progress.is_reconciling();
            }
            if is_done {
                backoff.reset();
            }
            is_resync = false;
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                _ = resync.tick() => is_resync = true,
                _ = backoff.wait(&cancel), if !is_done => {}
                changed = user_objects.changed() => if changed.is_err() { return },
            }
        }
    })
}
