//! `GET /zones/{name}/_owned`: lists the resources on the global control plane that the zone's Kubernetes cluster owns, all at one
//! revision. The zone compares them with the objects in its cluster.

use ursa_api::owned::{OwnedResource, OwnedResources, OwnedRollout};
use ursa_model::{
    Kind,
    kind::{ALL, rollout::Rollout},
    ownership::{self, can_be_owned},
};

use crate::base::{HandlerResult, ok};
use crate::routing::{ApiRoute, RequestContext};
use crate::{reading::stored, routes, warnings::ResourceWarningChecker};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Changes", global_only: true]
        /// The resources and rollouts that a zone's cluster owns
        GET "/zones/{name}/_owned" => get, AnyRole("the resources that a cluster owns");
    }
}

async fn get(call: RequestContext) -> HandlerResult<OwnedResources> {
    let (zone, view) = (call.param("name"), &call.catalog.durable);
    let kinds = ALL.iter().copied().filter(|kind| can_be_owned(*kind));
    let stored = kinds.flat_map(|kind| view.list(kind));
    // The owner label alone is not enough: a zone can set it on its own resources, which are then synced to the global. `owner` excludes
    // those resources.
    let owned = stored.filter(|stored| super::ownership::owner(stored) == Some(zone));
    let mut warnings = ResourceWarningChecker::default();
    let resources = owned.map(|stored| OwnedResource {
        key: stored.key.clone(),
        labels: stored.labels.clone(),
        spec: stored.spec.to_value(),
        revision: stored.mod_revision,
        warnings: warnings.of(stored, &call.catalog),
        proxies: warnings.proxies(stored, &call.catalog).map(|all| all.len()),
    });
    let prefix = ownership::rollout_prefix(zone);
    let rollouts = view.list(Kind::Rollout).filter(|stored| stored.name().starts_with(&prefix));
    let rollouts = rollouts.map(|stored| OwnedRollout {
        mesh: stored.mesh().to_owned(),
        name: stored.name().to_owned(),
        changes: stored.spec::<Rollout>().unwrap_or_default().changes,
        status: stored.status().unwrap_or_default(),
    });
    let (newest, observed) = (view.at_global(), call.api().backend.observed().borrow().clone());
    let body = OwnedResources {
        history: newest.history.to_string(),
        revision: newest.revision,
        resources: resources.collect(),
        rollouts: rollouts.collect(),
        zones: stored::zones(&call.catalog, &observed, newest),
    };
    ok(&body)
}
