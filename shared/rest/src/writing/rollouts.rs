//! Starts and controls rollouts, at the global control plane. Rollouts are listed and watched like other resources.

use std::{collections::BTreeSet, sync::Arc};

use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use ursa_api::writes::RolloutResult;
use ursa_backend::ReadFreshness;
use ursa_model::{
    Kind, Resource, ResourceKey, Timestamp,
    duration::GoDuration,
    kind::rollout::{RolloutGate, RolloutPhase, RolloutStatus},
};
use ursa_rollout::{ActiveRollout, RolloutProgress, RolloutStep, start};
use ursa_state::{ApplyOutcome, KeyFilter, RequestId, ResourceCatalog, WriteOp, WritePrecondition};

use super::changesets::{self, Reference};
use super::write::{NO_VERSION, Write, WriteId, commit_with};
use super::{ownership, plan, rollout_guard::require_all};
use crate::base::{Envelope, Error, HandlerResult, ok, reply};
use crate::reading::{past, wait};
use crate::routing::{ApiRoute, RequestContext, TypedBody};
use crate::{ApiContext, routes};

pub(super) const START: &str = "Could not start the rollout";
const FIND: &str = "Could not find the rollout";
/// Maximum number of attempts for a user's action on a rollout, such as pause or abort. An attempt fails if the Raft leader advances the
/// rollout at the same moment.
const ATTEMPTS: u128 = 3;
/// How the stored status refers to the user of an action. Everyone may read it, but only administrators may see who made a change. So the
/// name appears only in responses to that user and to administrators.
/// This placeholder is stored data, so it never changes.
const SOMEBODY: &str = "a user";

pub(super) fn routes(api: &ApiContext) -> Vec<ApiRoute> {
    routes! { [tag: "Changes", condition: "The role must allow all changes of the rollout."]
        /// Send changes to the zones in waves, and roll them back if calls get worse
        POST "/meshes/{mesh}/rollouts" => create, AnyRole("rollouts"), query: [WAIT, WAIT_FOR_PROXIES, FORCE], status: [201],
            lenient: true, hidden: !api.site.is_global(),
            example: r#"{"name": "slow", "waves": "east 10%; east; rest", "bake": "5m", "minCalls": 100, "put": [{"type": "MeshTimeout",
                "name": "slow", "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "5s"}}}]}}]}"#;
        /// The state of a rollout, with the numbers of its calls
        GET "/meshes/{mesh}/rollouts/{name}/_progress" => progress, Reader, condition: "Only administrators see who has acted.";
        /// Pause a rollout: start no further wave
        POST "/meshes/{mesh}/rollouts/{name}/_pause" => (Action::Pause, steer), AnyRole("rollouts");
        /// Resume a rollout: watch the current wave again, then continue
        POST "/meshes/{mesh}/rollouts/{name}/_resume" => (Action::Resume, steer), AnyRole("rollouts");
        /// Begin the next wave now
        POST "/meshes/{mesh}/rollouts/{name}/_promote" => (Action::Promote, steer), AnyRole("rollouts"),
            query: [flag("all", "Skip all remaining waves"), WAIT, WAIT_FOR_PROXIES];
        /// Abort a rollout and roll its changes back in all zones
        POST "/meshes/{mesh}/rollouts/{name}/_abort" => (Action::Abort, steer), AnyRole("rollouts"), query: [WAIT, WAIT_FOR_PROXIES];
    }
}

/// The request to start a rollout. Unknown fields are rejected, so that a misspelt `bake` cannot shorten the bake time.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RolloutRequest")]
struct Request {
    #[serde(default)]
    name: String,
    waves: String,
    bake: Option<GoDuration>,
    min_calls: Option<u64>,
    #[serde(default)]
    ignore: BTreeSet<RolloutGate>,
    #[serde(default)]
    #[schemars(with = "Vec<Envelope<'static>>")]
    put: Vec<Value>,
    #[serde(default)]
    delete: Vec<Reference>,
    /// The plan hash from an earlier dry run. If it is set, the rollout starts only if the plan still has this hash.
    plan: Option<String>,
}

async fn create(call: RequestContext, body: TypedBody<Request>) -> HandlerResult<RolloutResult> {
    if !call.api().site.is_global() {
        return Err(Error::bad_request("rollouts run at the global control plane: start it there"));
    }
    let mesh = call.mesh()?;
    let (request, id) = body.write_request(&call, None, " with the fields waves and put").await?;
    let resources = changesets::Request::new(request.put, request.delete)?;
    let (writes, mut warnings) = resources.plan(&call, mesh, START).await?;
    warnings.extend(ownership::check(&call, &writes)?);
    let asked = start::NewRollout {
        mesh: mesh.to_owned(),
        name: request.name,
        waves: request.waves,
        bake: request.bake.map_or(start::NewRollout::BAKE, |bake| bake.0),
        min_calls: request.min_calls.unwrap_or(start::NewRollout::MIN_CALLS),
        ignore: request.ignore,
    };
    let (key, ops) = match start::start(&asked, &writes, &call.catalog, Timestamp::now()) {
        Ok((rollout, ops)) => (rollout.resource.key.clone(), Ok(ops)),
        Err(start::Error::Invalid(found)) => return Err(Error::invalid(START, found)),
        Err(start::Error::Conflict(why)) => (ResourceKey::mesh_itself(mesh).map_err(Error::bad_request)?, Err(why)),
    };
    // A new rollout replaces a finished rollout of the same name. That deletes the old Rollout resource, so the caller needs permission for
    // the old rollout too.
    if let Some(ended) = call.catalog.get(&key).filter(|_| ops.is_ok())
        && require_all(&call, ended).is_err()
    {
        let why = format!(
            "an earlier rollout has the name {}, and you may not change its resources: choose another name",
            key.name()
        );
        return Err(Error::conflict(why));
    }
    if let Some(hash) = request.plan.filter(|_| ops.is_ok())
        && let Some(why) = plan::differs(&call, &changesets::preview(&call, writes)?, &hash).await?
    {
        return Err(Error::precondition_failed(why));
    }
    commit(&call, id, &key, ops, warnings, StatusCode::CREATED).await
}

fn stored(call: &RequestContext) -> Result<Arc<Resource>, Error> {
    let key = ResourceKey::new(Kind::Rollout, call.mesh()?, call.param("name")).ok();
    key.and_then(|key| call.catalog.get(&key).cloned()).ok_or(Error::not_found(FIND))
}

async fn progress(call: RequestContext) -> HandlerResult<RolloutProgress> {
    let zones = call.api().backend.respondent();
    let stored = stored(&call)?;
    let mut progress = RolloutProgress::of(&stored, &call.catalog, zones.as_deref(), Timestamp::now()).await;
    if progress.message.contains(SOMEBODY) && call.is_admin() {
        let read = past::read_blocking(&call, move |view| {
            let (to, key) = (stored.mod_revision, KeyFilter::Key(&stored.key));
            Ok(view.past().log(to.saturating_sub(1), to, key, true, 1).unwrap_or_default())
        });
        // If the history is busy or no longer has the revision, the message stays without the name. It does so after a step of the leader too.
        let is_user = |actor: &String| !actor.is_empty() && !actor.starts_with(&format!("{} ", Kind::Rollout));
        let actor = read.await.ok().and_then(|mut log| log.pop()).map(|entry| entry.actor);
        if let Some(user) = actor.filter(is_user) {
            (progress.message, progress.summary) = (with_name(&progress.message, &user), with_name(&progress.summary, &user));
        }
    }
    ok(&progress)
}

/// Puts the user's name into the stored message about that user's action.
fn with_name(message: &str, user: &str) -> String {
    message.replacen(&format!(": {SOMEBODY} "), &format!(": {user} "), 1)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Pause,
    Resume,
    /// Begins the next wave, or with `all=true` completes the rollout.
    Promote,
    Abort,
}

async fn steer(action: Action, mut call: RequestContext) -> HandlerResult<RolloutResult> {
    let mut id = WriteId::of(&call, call.uri.query().unwrap_or_default().as_bytes())?;
    // Do not retry a promotion, because that would skip the wave that has just begun.
    let mut attempts = if action == Action::Promote { 1 } else { ATTEMPTS };
    loop {
        let stored = stored(&call)?;
        require_all(&call, &stored)?;
        let ops = step(&call, &stored, action)?.map(|(rollout, step)| rollout.ops(&step, &call.catalog, Timestamp::now()));
        let is_possible = ops.is_ok();
        let response = commit(&call, id, &stored.key, ops, Vec::new(), StatusCode::OK).await?;
        attempts -= 1;
        if response.0.status() != StatusCode::CONFLICT || !is_possible || attempts == 0 {
            return Ok(response);
        }
        id.store = RequestId(id.store.0.wrapping_add(1));
        let newest = call.api().backend.catalog(ReadFreshness::Linearizable).await;
        call.catalog = newest.map_err(|unavailable| Error::unavailable(&unavailable))?;
    }
}

/// Converts a user's action, such as pause or abort, to the rollout's next step. The inner `Err` says why the action is not possible now.
fn step(call: &RequestContext, stored: &Arc<Resource>, action: Action) -> Result<Result<(ActiveRollout, RolloutStep), String>, Error> {
    let all = call.query.flag("all")?;
    let Some(rollout) = ActiveRollout::of(stored) else {
        let status: RolloutStatus = stored.status().unwrap_or_default();
        return Ok(Err(format!("rollout {} has ended: {}", stored.name(), status.message)));
    };
    let why = |did: &str| format!("{SOMEBODY} {did} it");
    let step = match action {
        Action::Pause if rollout.status.phase == RolloutPhase::Paused => Err(format!("rollout {} is paused already", stored.name())),
        Action::Resume if rollout.status.phase == RolloutPhase::Running => Err(format!("rollout {} is not paused", stored.name())),
        Action::Pause => Ok(RolloutStep::Pause(why("paused"))),
        Action::Resume => Ok(RolloutStep::Resume(why("resumed"))),
        Action::Abort => Ok(RolloutStep::Abort(why("aborted"))),
        Action::Promote => match rollout.conflict_reason(&call.catalog.durable) {
            Some(why) => Err(why),
            None if all && rollout.spec.is_upgrade() => Err("an upgrade of proxies cannot skip waves: promote each one".to_owned()),
            None if all => Ok(RolloutStep::Commit(why("promoted"))),
            None => Ok(RolloutStep::Advance(why("promoted"))),
        },
    };
    Ok(step.map(|step| (rollout, step)))
}

/// Commits `ops`, and responds with the rollout's name and status. If `ops` is an `Err`, the request has a conflict, which its own earlier
/// attempt may have caused. This function then proposes an operation that cannot succeed. The store returns the earlier attempt's result if
/// it knows the request id, and otherwise rejects the operation.
pub(super) async fn commit(
    call: &RequestContext,
    id: WriteId,
    key: &ResourceKey,
    ops: Result<Vec<WriteOp>, String>,
    warnings: Vec<String>,
    status: StatusCode,
) -> HandlerResult<RolloutResult> {
    let conflict = ops.as_ref().err().cloned();
    let ops = match ops {
        Ok(ops) => ops,
        Err(why) if !id.chosen => return Err(Error::conflict(why)),
        Err(_) => vec![WriteOp::Delete {
            key: key.clone(),
            expect: WritePrecondition::Version(NO_VERSION),
        }],
    };
    let write = Write::new(key.to_string(), ops, warnings, id, wait::asked(call)?);
    let answer = |applied: &ApplyOutcome, after: Option<&ResourceCatalog>, warnings: Vec<String>| {
        if applied.rejected.is_some() {
            let why = conflict
                .as_deref()
                .unwrap_or("the rollout has just taken a step: look at its status, then try again");
            return Err(Error::conflict(why));
        }
        let rollouts = after
            .into_iter()
            .flat_map(|after| after.durable.list_in(Kind::Rollout, call.param("mesh")));
        let rollout = rollouts
            .into_iter()
            .find(|rollout| rollout.key == *key || rollout.create_revision == applied.revision);
        let name = rollout.map_or(key.name(), |rollout| rollout.name());
        let mut state = rollout.and_then(|rollout| rollout.status::<RolloutStatus>().ok());
        if let Some(state) = state
            .as_mut()
            .filter(|_| rollout.is_some_and(|rollout| rollout.mod_revision == applied.revision))
        {
            state.message = with_name(&state.message, &call.caller.user.name);
        }
        let result = RolloutResult {
            name: name.to_owned(),
            status: state,
            revision: applied.revision,
            warnings,
        };
        reply(status, &result)
    };
    commit_with(call, write, answer).await
}
