//! Shows which zones have stored a revision, and which proxies run it.

use ursa_api::{
    applied::{ZoneSyncState, ZoneSyncStateList},
    in_effect::PropagationStatus,
};
use ursa_backend::ReadFreshness;
use ursa_diagnosis::unreached::{self, PropagationCheckScope};
use ursa_model::ResourceKey;
use ursa_state::GlobalRevision;

use super::in_effect::{self, Changes};
use super::{lost, stored, wait};
use crate::base::{Error, HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

const TITLE: &str = "Could not retrieve resources";

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Changes", condition: "Only administrators and users with a role may wait."]
        /// Which zones have a revision
        GET "/zones/_applied" => of_zones, Reader, global_only: true, query: [text("revision", "By default the newest"), HISTORY, WAIT];
        /// Which proxies run a revision, or all changes so far
        GET "/_in-effect" => of_proxies, Reader, query: [text("revision", "Only the change that this revision has made"), HISTORY,
            text("resources", "Count as unreached only the proxies that these resources may affect: TYPE/MESH/NAME, with commas between"),
            text("namespace", "Count as unreached only the Pods of this namespace"),
            text("wait", "Wait at most this time, such as 5s, until the proxies run the change")];
    }
}

/// Reads the parameters `revision` and `history`. The default is the newest revision.
fn revision(call: &RequestContext) -> Result<GlobalRevision, Error> {
    let newest = call.catalog.durable.at_global();
    let history = call.query.first("history");
    if !history.is_empty() && history != newest.history.to_string() {
        return Err(Error::invalid_field(
            TITLE,
            "history",
            format!(
                "this control plane is at history {}, and cannot use revisions of another history",
                newest.history
            ),
        ));
    }
    let revision = match call.query.first("revision") {
        "" => newest.revision,
        text => text
            .parse()
            .map_err(|_| Error::invalid_field(TITLE, "revision", "must be a whole number"))?,
    };
    if revision > newest.revision {
        // The revision does not exist yet, so no zone can have stored it.
        let reason = format!("must be at most {}, the newest that this control plane knows", newest.revision);
        return Err(Error::invalid_field(TITLE, "revision", reason));
    }
    Ok(GlobalRevision { revision, ..newest })
}

async fn of_zones(call: RequestContext) -> HandlerResult<ZoneSyncStateList> {
    let wanted = revision(&call)?;
    let time = wait::time(&call, wait::WAIT_HEADER, "wait")?;
    let _place = time.map(|_| wait::permit(&call)).transpose()?;
    let zones = stored::until_stored(&call, wanted, time.unwrap_or_default()).await;
    let body = ZoneSyncStateList {
        history: wanted.history.to_string(),
        revision: wanted.revision,
        applied: !zones.iter().any(ZoneSyncState::is_pending),
        zones,
    };
    ok(&body)
}

/// Reads which changes decide about the unreached proxies.
fn scope(call: &RequestContext, revision: u64) -> Result<PropagationCheckScope, Error> {
    let key = |text: &str| match Vec::from_iter(text.split('/'))[..] {
        [kind, mesh, name] => ResourceKey::new(kind.parse().ok()?, mesh, name).ok(),
        _ => None,
    };
    match ["revision", "resources", "namespace"].map(|name| call.query.first(name)) {
        ["", "", ""] => Ok(PropagationCheckScope::All),
        [_, "", ""] => Ok(PropagationCheckScope::Revision(revision)),
        ["", "", namespace] => Ok(PropagationCheckScope::Namespace(namespace.to_owned())),
        ["", resources, ""] => {
            let keys = resources.split(',').map(key).collect::<Option<_>>();
            keys.map(PropagationCheckScope::Resources)
                .ok_or_else(|| Error::invalid_field(TITLE, "resources", "must be a list such as MeshTLS/default/strict,Mesh//default"))
        }
        _ => Err(Error::bad_request("give only one of revision, resources and namespace")),
    }
}

async fn of_proxies(call: RequestContext) -> HandlerResult<PropagationStatus> {
    let wanted = revision(&call)?;
    let scope = scope(&call, wanted.revision)?;
    let changes = match call.query.first("revision") {
        "" => Changes::UpTo(wanted),
        _ => Changes::Of(wanted),
    };
    let time = wait::time(&call, wait::WAIT_HEADER, "wait")?;
    let _place = time.map(|_| wait::permit(&call)).transpose()?;
    let mut answer = in_effect::until_run(&call, changes, time.unwrap_or_default()).await;
    // A proxy can lose its Dataplane during the wait.
    let backend = &*call.api().backend;
    let catalog = backend
        .catalog(ReadFreshness::Stale)
        .await
        .map_err(|why| Error::unavailable(&why))?;
    let mut lost = lost::find(backend, &catalog, "").await?;
    lost.retain(|one| ResourceKey::mesh_itself(&one.mesh).is_ok_and(|mesh| catalog.get(&mesh).is_some()));
    let counted = tokio::task::spawn_blocking(move || {
        answer.unreached = Some(unreached::of(&catalog, &answer, &lost, &scope));
        answer.count_once();
        answer
    });
    ok(&counted.await.map_err(|_| Error::internal("Could not count the proxies"))?)
}
