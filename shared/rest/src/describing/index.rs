//! Serves `/`, `/openapi.json`, `/config`, `/who-am-i` and `/who-am-i/access`: facts about this control plane and about the caller.

use axum::response::{IntoResponse, Redirect};
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde_json::Value;
use ursa_api::index::{ApiIndex, CurrentUserAccess, WhoAmI};
use ursa_backend::bootstrap::cluster_id;
use ursa_model::{
    Kind,
    kind::access_role::{AccessVerb, RequestedAction},
};

use super::openapi;
use crate::base::{Error, HandlerResult, forward, ok};
use crate::routing::{ApiRoute, RequestContext, gui};
use crate::{access::bearer, routes};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Control plane", lenient: true]
        /// Identify this control plane
        GET "/" => index, Public, without_leader: true;
        /// This OpenAPI document
        GET "/openapi.json" => openapi, Reader;
        /// The control plane's configuration, without secrets
        GET "/config" => config, Granted(AccessVerb::ViewControlPlaneMetadata, "control-plane metadata");
        /// The configured links from a service to logs, traces and dashboards
        GET "/_links" => links, Reader;
        /// Who the caller is
        GET "/who-am-i" => who_am_i, Reader, tag: "Access";
        /// What the caller may do
        GET "/who-am-i/access" => my_access, Reader, tag: "Access", lenient: false,
            query: [text("access", "The access to check, such as `CREATE`"), TYPE, MESH, NAME];
    }
}

/// `GET /`. Redirects browsers to the GUI.
async fn index(call: RequestContext) -> HandlerResult<ApiIndex> {
    if gui::is_browser(&call.headers) {
        return forward(Redirect::to("gui/").into_response());
    }
    let (info, site) = (&call.api().info, &call.api().site);
    let index = ApiIndex {
        hostname: info.hostname.clone(),
        product: "Kuma".to_owned(),
        version: info.version.clone(),
        instance_id: info.instance_id.clone(),
        cluster_id: cluster_id(&call.catalog).unwrap_or_default(),
        gui: gui::PATH.to_owned(),
        mode: if site.is_global() { "global" } else { "zone" }.to_owned(),
        zone: site.zone_name().map(str::to_owned),
        based_on_kuma: info.based_on_kuma.clone(),
    };
    ok(&index)
}

/// Serves `GET /config`. It needs a permission, because the configuration contains paths and addresses.
async fn config(call: RequestContext) -> HandlerResult<Value> {
    ok(&call.api().config)
}

async fn links(call: RequestContext) -> HandlerResult<ursa_api::index::ExternalLinkList> {
    ok(&ursa_api::index::ExternalLinkList {
        items: call.api().links.clone(),
    })
}

async fn openapi(call: RequestContext) -> HandlerResult<Value> {
    let document = call.shared.openapi.get_or_init(|| openapi::document(&call.shared));
    ok(document)
}

async fn who_am_i(call: RequestContext) -> HandlerResult<WhoAmI> {
    let user = &call.caller.user;
    let issued = call.api().provider.as_ref().zip(bearer(&call.headers));
    let missing = issued.filter(|(provider, token)| provider.issued(token));
    ok(&WhoAmI {
        name: user.name.clone(),
        groups: user.groups.clone(),
        warnings: Vec::from_iter(missing.and_then(|(provider, token)| provider.missing_groups(token))),
    })
}

/// `GET /who-am-i/access`: lists what the caller may do, in addition to the reads that everyone may do. If the query parameters `access`,
/// `type`, `mesh` and `name` describe an action, the response also says whether that action is allowed. This check ignores role conditions
/// on a resource's content.
async fn my_access(call: RequestContext) -> HandlerResult<CurrentUserAccess> {
    let admin = call.is_admin();
    let rules = call.roles().0.iter().flat_map(|role| role.rules.clone()).collect();
    let allowed = asked(&call)?.map(|action| admin || is_open(&action) || call.roles().allow(&action));
    ok(&CurrentUserAccess { admin, rules, allowed })
}

/// Whether everyone may perform the action.
fn is_open(action: &RequestedAction<'_>) -> bool {
    matches!(action, RequestedAction::Resource { access: AccessVerb::Read, kind, .. } if !kind.descriptor().admin_only)
}

fn asked(call: &RequestContext) -> Result<Option<RequestedAction<'_>>, Error> {
    let (access, kind) = (call.query.first("access"), call.query.first("type"));
    if access.is_empty() {
        return Ok(None);
    }
    let wrong = |field: &str, why: String| Error::invalid_field("Invalid request", field, why);
    let name = access.to_ascii_uppercase().replace('-', "_");
    let access = AccessVerb::deserialize(name.as_str().into_deserializer())
        .map_err(|error: serde::de::value::Error| wrong("access", error.to_string().replace("variant", "access")))?;
    if kind.is_empty() {
        return Ok(Some(match access {
            AccessVerb::GenerateDataplaneToken => RequestedAction::DataplaneToken {
                mesh: call.query.first("mesh"),
                tags: &[],
                granting: &[],
            },
            other => RequestedAction::Other(other),
        }));
    }
    let known = kind.parse::<Kind>().ok().filter(|kind| !kind.descriptor().internal);
    Ok(Some(RequestedAction::Resource {
        access,
        kind: known.ok_or_else(|| wrong("type", format!("there is no type {kind:?}")))?,
        mesh: call.query.first("mesh"),
        name: call.query.first("name"),
        specs: &[],
    }))
}
