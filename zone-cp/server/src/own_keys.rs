//! Makes this zone's own keys of proxy tokens follow the rotations at the global control plane.

use std::time::Duration;

use ursa_backend::proxy_signing;
use ursa_model::Kind;
use ursa_plane::{ControlPlane, ControlPlaneProcess};
use ursa_runtime::{Backoff, error::ErrorChain, lease::Deadline, tasks::TaskExitPolicy};

/// Starts the task. Call it before the zone connects, so that a rotation that the zone has missed ends its older keys too.
pub(crate) fn start(host: &ControlPlaneProcess) {
    let plane = host.plane.clone();
    host.tasks.spawn("own-keys", TaskExitPolicy::Ignore, |cancel| async move {
        cancel.run_until_cancelled(follow(plane)).await;
    });
}

async fn follow(plane: ControlPlane) {
    let mut views = plane.store.subscribe_to(&[Kind::Mesh, Kind::Secret]);
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
    loop {
        let view = views.borrow_and_update().clone();
        let needed = proxy_signing::follow_global(&view);
        drop(view);
        // The store rejects the changeset only if a key has changed meanwhile, and that change starts another pass.
        if let Some(set) = needed
            && let Err(error) = plane.propose_to_store(set).await
        {
            tracing::warn!(error = %ErrorChain(&error), "cannot update the zone's signing keys for proxy tokens: trying again");
            Deadline::after(backoff.next_delay()).passed().await;
            continue;
        }
        backoff.reset();
        if views.changed().await.is_err() {
            return;
        }
    }
}
