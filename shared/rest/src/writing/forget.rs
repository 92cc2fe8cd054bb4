//! Records that lost proxies are gone for good, so that no wait counts them. Events are local to a node, so the record is in the store.

use serde_json::Value;
use ursa_api::lists::ItemList;
use ursa_diagnosis::LostProxy;
use ursa_model::{
    Kind, Timestamp,
    kind::access_role::{AccessVerb, RequestedAction},
};
use ursa_state::{
    Changeset, RequestId, WriteOp,
    records::{self, InternalRecordKind},
};
use uuid::Uuid;

use super::write::propose_error;
use crate::base::{HandlerResult, ok};
use crate::reading::lost::{self, LISTED};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

/// Completes the denial "cannot access …".
const FORGETTING: &str = "lost proxies, which need the access DELETE to their Dataplanes";
/// Maximum number of outdated records that one request deletes.
const MAX_PRUNED: usize = 1000;

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Changes", condition: "It needs the access DELETE to the Dataplanes."]
        /// Say that a lost proxy, or each lost proxy of a workload, is gone for good
        DELETE "/meshes/{mesh}/_lost-proxies/{name}" => forget, AnyRole(FORGETTING), query: [ZONE];
    }
}

async fn forget(call: RequestContext) -> HandlerResult<ItemList<LostProxy>> {
    let (api, mesh, name, zone) = (call.api(), call.mesh()?, call.param("name"), call.query.first("zone"));
    let mut found = lost::find(&*api.backend, &call.catalog, mesh).await?;
    found.retain(|one| {
        [one.name.as_str(), one.name_in_zone(), one.workload.as_str()].contains(&name) && ["", one.zone.as_str()].contains(&zone)
    });
    // A caller without the right is refused even if no proxy has this name.
    for name in found.iter().map(LostProxy::name_in_zone).chain(found.is_empty().then_some(name)) {
        let action = RequestedAction::Resource {
            access: AccessVerb::Delete,
            kind: Kind::Dataplane,
            mesh,
            name,
            specs: &[&Value::Null],
        };
        call.require(&[action], FORGETTING)?;
    }
    if !found.is_empty() {
        let (id, now) = (RequestId(Uuid::new_v4().as_u128()), Timestamp::now());
        let names = Vec::from_iter(found.iter().map(|one| lost::record_name(mesh, &one.name)));
        let put = |name: &String| records::put(api.site.labels(), name, &now.0.to_string());
        let mut ops = Vec::from_iter(names.iter().filter_map(put).map(WriteOp::Put));
        ops.extend(pruned(&call, &names, now));
        let mut set = Changeset::each(id, now, ops);
        set.actor.clone_from(&call.caller.user.name);
        let done = api.backend.propose(set).await.map_err(|why| propose_error(&why, id));
        call.audit_write(
            &format!("forget lost proxy {mesh}/{name}"),
            done.as_ref().map(|applied| applied.revision),
        );
        done?;
    }
    ok(&ItemList::from_iter(found))
}

/// Returns the deletions of the records that are older than any listed loss, except those in `kept`.
fn pruned(call: &RequestContext, kept: &[String], now: Timestamp) -> Vec<WriteOp> {
    let records = InternalRecordKind::ForgottenProxy.list(&call.catalog.durable);
    let outdated = records.filter(|one| one.modified.0 + LISTED < now.0 && kept.iter().all(|name| name != one.name()));
    outdated.take(MAX_PRUNED).map(|one| WriteOp::delete(one.key.clone())).collect()
}
