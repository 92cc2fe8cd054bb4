//! Lists the proxies that can get a new version, and starts the rollout that gives it to them.

use std::collections::{BTreeMap, BTreeSet};

use http::StatusCode;
use serde::Deserialize;
use ursa_api::writes::RolloutResult;
use ursa_model::{ResourceKey, Timestamp, duration::GoDuration, kind::rollout::RolloutGate};
use ursa_questions::{
    question,
    survey::ZoneReplies,
    upgrade::{ProxyUpgradeCommand, ZoneUpgrade},
};
use ursa_rollout::{start, upgrade};

use super::rollouts::{START, commit};
use crate::base::{Error, HandlerResult, ok};
use crate::routing::{ApiRoute, RequestContext, TypedBody};
use crate::{ApiContext, routes};

pub(super) fn routes(api: &ApiContext) -> Vec<ApiRoute> {
    routes! { [tag: "Changes"]
        /// The machines and Kubernetes workloads whose proxies are not up to date
        GET "/meshes/{mesh}/_upgrade-proxies" => list, Admin("upgrades of proxies");
        /// Start a rollout that gives proxies their new version in waves
        POST "/meshes/{mesh}/_upgrade-proxies" => create, Admin("upgrades of proxies"), status: [201], hidden: !api.site.is_global(),
            example: r#"{"waves": "east 10%; east; rest", "bake": "5m", "minCalls": 100}"#;
    }
}

/// The request to upgrade proxies.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "UpgradeRequest")]
struct Request {
    /// The name of the rollout. The default is `upgrade-proxies`.
    #[serde(default)]
    name: String,
    waves: String,
    bake: Option<GoDuration>,
    min_calls: Option<u64>,
    #[serde(default)]
    ignore: BTreeSet<RolloutGate>,
}

async fn survey(call: &RequestContext) -> Result<ZoneReplies<ZoneUpgrade>, Error> {
    let mesh = call.mesh()?;
    if ResourceKey::mesh_itself(mesh).ok().and_then(|key| call.catalog.get(&key)).is_none() {
        return Err(Error::not_found("Could not find the mesh"));
    }
    let (mesh, order, units) = (mesh.to_owned(), ProxyUpgradeCommand::Look, BTreeMap::new());
    Ok(call.survey(question::UpgradeQuery { mesh, order, units }).await)
}

async fn list(call: RequestContext) -> HandlerResult<ZoneReplies<ZoneUpgrade>> {
    ok(&survey(&call).await?)
}

async fn create(call: RequestContext, body: TypedBody<Request>) -> HandlerResult<RolloutResult> {
    if !call.api().site.is_global() {
        return Err(Error::bad_request("rollouts run at the global control plane: start it there"));
    }
    if call.api().read_only {
        return Err(Error::read_only("this control plane takes no writes by its API"));
    }
    let (request, id) = body.write_request(&call, None, " with the field waves").await?;
    let asked = start::NewRollout {
        mesh: call.mesh()?.to_owned(),
        name: request.name,
        waves: request.waves,
        bake: request.bake.map_or(start::NewRollout::BAKE, |bake| bake.0),
        min_calls: request.min_calls.unwrap_or(start::NewRollout::MIN_CALLS),
        ignore: request.ignore,
    };
    let (key, ops, warnings) = match upgrade::start(&asked, &survey(&call).await?, &call.catalog, Timestamp::now()) {
        Ok((rollout, ops, warnings)) => (rollout.resource.key.clone(), Ok(ops), warnings),
        Err(start::Error::Invalid(found)) => return Err(Error::invalid(START, found)),
        Err(start::Error::Conflict(why)) => (
            ResourceKey::mesh_itself(&asked.mesh).map_err(Error::bad_request)?,
            Err(why),
            Vec::new(),
        ),
    };
    commit(&call, id, &key, ops, warnings, StatusCode::CREATED).await
}
