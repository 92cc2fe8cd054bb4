//! Advances rollouts, CA rotations and drains: the leader checks each one every second, and commits the step that is due.
//!
//! A step is committed only in the Raft term in which the leader chose it. If the term has changed, the current leader chooses the step
//! again at its next check. No timer runs unless a rollout, rotation or drain is active.

use std::{collections::BTreeMap, time::Duration};

use futures::{FutureExt, future::join_all};
use tracing::{debug, info, warn};
use ursa_backend::{ApiBackend, ProposeError, ProvisionalProposeError};
use ursa_model::{Kind, Resource, ResourceKey, Timestamp, kind::ca_rotation::CaRotation};
use ursa_questions::{question, survey::ZoneReplies};
use ursa_rollout::{
    ActiveRollout, RolloutStep, RolloutSupervisor, ca,
    drain::{self, ZoneDrain},
    relays,
    upgrade::{UpgradeRollback, UpgradeRollbackSender},
};
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_state::{Changeset, CommitCondition, RequestId, ResourceCatalog, StoreView, WriteOp};

use crate::ControlPlane;

/// The interval between checks. The global control plane gets new traffic statistics once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot of the leader's resources, and the Raft term in which it was taken.
type Lead = (ResourceCatalog, u64);

/// Waits until there is work, the next check is due, and this node is the leader. Returns `None` at shutdown.
async fn next_pass(plane: &ControlPlane, ticker: &mut heartbeat::Ticker, has_work: fn(&StoreView) -> bool) -> Option<Lead> {
    let mut views = plane.store.subscribe_to(&[Kind::Rollout, Kind::CaRotation, Kind::Config]);
    while views.wait_for(has_work).await.is_ok() && ticker.tick().await {
        if let Some(lead) = plane.lead().await {
            return Some(lead);
        }
    }
    None
}

/// Advances rollouts and CA rotations while this node is the leader, until cancelled.
pub(crate) async fn run(plane: ControlPlane, cancel: CancellationToken) {
    let rollouts = async {
        let (mut ticker, mut term, mut supervisors) = (heartbeat::every(POLL_INTERVAL, &cancel), 0, BTreeMap::new());
        while let Some(lead) = next_pass(&plane, &mut ticker, |view| ActiveRollout::all(view).next().is_some()).await {
            // In a new Raft term, discard what this node has observed about each rollout. The observation period (bake time) of each
            // rollout's current wave then starts again.
            if std::mem::replace(&mut term, lead.1) != lead.1 {
                supervisors.clear();
            }
            let looks = ActiveRollout::all(&lead.0.durable).map(|rollout| {
                let supervisor = supervisors.remove(&rollout.resource.key).unwrap_or_default();
                supervise(&plane, &lead, rollout, supervisor)
            });
            let looks: Vec<_> = looks.collect();
            supervisors = join_all(looks).await.into_iter().collect();
        }
    };
    let rotations = async {
        let mut ticker = heartbeat::every(POLL_INTERVAL, &cancel);
        while let Some(lead) = next_pass(&plane, &mut ticker, |view| ca::active(view).next().is_some()).await {
            let looks: Vec<_> = ca::active(&lead.0.durable)
                .map(|(stored, rotation)| rotate(&plane, &lead, stored, rotation))
                .collect();
            join_all(looks).await;
        }
    };
    let drains = async {
        let (mut ticker, mut term, mut supervisors) = (heartbeat::every(POLL_INTERVAL, &cancel), 0, BTreeMap::new());
        while let Some(lead) = next_pass(&plane, &mut ticker, |view| ZoneDrain::active(view).next().is_some()).await {
            // In a new Raft term, discard what this node has observed about each drain. The monitoring of each drain's current step then
            // starts again.
            if std::mem::replace(&mut term, lead.1) != lead.1 {
                supervisors.clear();
            }
            let looks = ZoneDrain::active(&lead.0.durable).map(|drain| {
                let supervisor = supervisors.remove(&drain.zone).unwrap_or_default();
                supervise_drain(&plane, &lead, drain, supervisor).boxed()
            });
            let looks: Vec<_> = looks.collect();
            supervisors = join_all(looks).await.into_iter().collect();
        }
    };
    let returns = async {
        let (mut ticker, mut returns) = (heartbeat::every(POLL_INTERVAL, &cancel), BTreeMap::new());
        while let Some(lead) = next_pass(&plane, &mut ticker, |view| UpgradeRollback::all(view).next().is_some()).await {
            let looks = UpgradeRollback::all(&lead.0.durable).map(|rollout| {
                let seen = returns.remove(&rollout.resource().create_revision).unwrap_or_default();
                go_back(&plane, lead.1, rollout, seen).boxed()
            });
            let looks: Vec<_> = looks.collect();
            returns = join_all(looks).await.into_iter().collect();
        }
    };
    cancel
        .run_until_cancelled(futures::future::join4(rollouts, rotations, drains, returns))
        .await;
    // If the store has shut down, the process is about to exit.
    cancel.cancelled().await;
}

async fn supervise(
    plane: &ControlPlane,
    (catalog, term): &Lead,
    rollout: ActiveRollout,
    mut supervisor: RolloutSupervisor,
) -> (ResourceKey, RolloutSupervisor) {
    let (key, now) = (rollout.resource.key.clone(), Timestamp::now());
    if let Some(zones) = plane.respondent()
        && let Some(step) = supervisor.next_step(&rollout, catalog, zones.as_ref(), now).await
    {
        // Read the clock again, so that the time spent querying the zones does not count as part of the rollout's next wave.
        let at = if step == RolloutStep::Watch { now } else { Timestamp::now() };
        commit(plane, *term, &key, &format!("{step:?}"), rollout.ops(&step, catalog, at)).await;
    }
    (key, supervisor)
}

async fn go_back(
    plane: &ControlPlane,
    term: u64,
    rollout: UpgradeRollback,
    mut seen: UpgradeRollbackSender,
) -> (u64, UpgradeRollbackSender) {
    if let Some(zones) = plane.respondent()
        && let Some((end, op)) = seen.next(&rollout, zones.as_ref(), Timestamp::now()).await
    {
        commit(plane, term, &rollout.resource().key, &end, vec![op]).await;
    }
    (rollout.resource().create_revision, seen)
}

async fn supervise_drain(
    plane: &ControlPlane,
    (catalog, term): &Lead,
    drain: ZoneDrain,
    mut supervisor: drain::DrainSupervisor,
) -> (String, drain::DrainSupervisor) {
    if let Some(zones) = plane.respondent()
        && let Some(next) = supervisor.next_step(&drain, catalog, zones.as_ref(), Timestamp::now()).await
        && let Some(op) = next.put(&drain.zone, &catalog.durable)
    {
        commit(plane, *term, &drain.resource.key, &next.message, vec![op]).await;
    }
    (drain.zone, supervisor)
}

async fn rotate(plane: &ControlPlane, (catalog, term): &Lead, stored: &Resource, rotation: CaRotation) {
    let Some(zones) = plane.respondent() else { return };
    let mesh = stored.mesh().to_owned();
    let survey = ZoneReplies::ask(zones.as_ref(), question::ZoneCaQuery { mesh }).await;
    match ca::next(stored.name(), &rotation, &survey, &relays::of_mesh(&catalog.durable, stored.mesh())) {
        Ok(next) => {
            commit(
                plane,
                *term,
                &stored.key,
                &next.describe(),
                vec![ca::put(&stored.key, &next, &catalog.durable)],
            )
            .await
        }
        Err(reason) => debug!(of = %stored.key, reason, "a CA rotation waits"),
    }
}

async fn commit(plane: &ControlPlane, term: u64, of: &ResourceKey, step: &str, ops: Vec<WriteOp>) {
    let mut set = Changeset::atomic(RequestId(uuid::Uuid::new_v4().as_u128()), Timestamp::now(), ops);
    set.actor = format!("{} {}", of.kind(), of.name());
    match plane.propose_on(CommitCondition::Leader { term }, set).await {
        Ok(applied) if applied.rejected.is_none() => info!(%of, step, revision = applied.revision, "committed a rollout step"),
        Ok(_) => debug!(%of, step, "the rollout was changed concurrently"),
        Err(ProvisionalProposeError::Failed(error @ (ProposeError::NoSpace(_) | ProposeError::Unsupported(_)))) => {
            warn!(%of, step, %error, "cannot store a rollout step")
        }
        Err(error) => debug!(%of, step, %error, "a rollout step was not committed"),
    }
}
