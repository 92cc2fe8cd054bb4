//! Statistics: `/mesh-insights`, `/global-insight`, `/global-insights`.

use std::sync::Arc;

use serde::Serialize;
use ursa_api::lists::ListPage;
use ursa_model::{Kind, Resource, ResourceKey};

use super::statistics::{self, MeshInsight};
use crate::base::{Envelope, Error, Filter, HandlerResult, RawHandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, BodySchema, RequestContext};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Insights", lenient: true]
        /// Counts and health of all meshes, zones, services and proxies
        GET "/global-insight" => global, Reader;
        /// Resource counts in the format of Kuma 2
        GET "/global-insights" => legacy_global, Reader, deprecated: true;
        /// Statistics of all meshes
        GET "/mesh-insights" => meshes, Reader, query: [SIZE, OFFSET, NAME_PART];
        /// Statistics of one mesh
        GET "/mesh-insights/{name}" => mesh, Reader;
        PUT "/mesh-insights/{name}" => refuse, Reader, hidden: true;
        DELETE "/mesh-insights/{name}" => refuse, Reader, hidden: true;
        /// Empty: services are MeshServices
        GET "/service-insights" => empty, Reader, deprecated: true;
        /// Empty: services are MeshServices
        GET "/meshes/{mesh}/service-insights" => empty, Reader, deprecated: true;
        /// None: services are MeshServices
        GET "/meshes/{mesh}/service-insights/{name}" => none, Reader, deprecated: true,
            status: [404], response: BodySchema::Named("Error".to_owned());
        GET "/zoneingresses/_overview" => empty, Reader, hidden: true;
        GET "/zoneingresses+insights" => empty, Reader, hidden: true;
        GET "/zoneegresses/_overview" => empty, Reader, hidden: true;
        GET "/zoneegresses+insights" => empty, Reader, hidden: true;
    }
}

/// The statistics of one mesh, in the form of a resource.
#[derive(Serialize, schemars::JsonSchema)]
#[serde(rename = "MeshInsight", rename_all = "camelCase")]
struct InsightResource {
    r#type: &'static str,
    name: String,
    creation_time: String,
    modification_time: String,
    #[serde(flatten)]
    spec: MeshInsight,
}

fn envelope(call: &RequestContext, mesh: &Resource) -> InsightResource {
    InsightResource {
        r#type: "MeshInsight",
        name: mesh.name().to_owned(),
        creation_time: mesh.created.rfc3339(),
        modification_time: call.catalog.durable.time().rfc3339(),
        spec: statistics::of_mesh(&call.catalog, mesh.name()),
    }
}

async fn meshes(call: RequestContext) -> HandlerResult<ListPage<InsightResource>> {
    let size = call.query.size()?;
    let filter = Filter::by_name(&call.query);
    let matching: Vec<Arc<Resource>> = call
        .catalog
        .list(Kind::Mesh)
        .into_iter()
        .filter(|m| filter.matches_name(m.name()))
        .collect();
    let page = call.page(size, matching)?;
    ok(&page.borrowed(|mesh| envelope(&call, mesh)))
}

async fn mesh(call: RequestContext) -> HandlerResult<InsightResource> {
    let key = ResourceKey::mesh_itself(call.param("name")).ok();
    let mesh = key
        .and_then(|k| call.catalog.get(&k))
        .ok_or(Error::not_found("Could not retrieve a resource"))?;
    ok(&envelope(&call, mesh))
}

async fn global(call: RequestContext) -> HandlerResult<statistics::GlobalInsight> {
    ok(&statistics::of_all(&call.catalog, &call.api().site))
}

async fn legacy_global(call: RequestContext) -> HandlerResult<statistics::GlobalInsights> {
    ok(&statistics::legacy(&call.catalog))
}

/// Lists a kind of Kuma 2.14 that does not exist here. Older clients get an empty list instead of an error.
async fn empty(call: RequestContext) -> HandlerResult<ListPage<Envelope<'static>>> {
    let size = call.query.size()?;
    call.mesh()?;
    ok(&call.page(size, Vec::new())?)
}

async fn none(call: RequestContext) -> RawHandlerResult {
    call.mesh()?;
    Err(Error::not_found("Could not retrieve a resource"))
}

async fn refuse(_: RequestContext) -> RawHandlerResult {
    Err(Error::read_only("insights are computed from other resources, and can only be read"))
}
