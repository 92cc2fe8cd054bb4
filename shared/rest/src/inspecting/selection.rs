//! The inspect endpoints of kumactl and Kuma's GUI: which policies apply to which proxy, and which proxies a policy selects. Lists of
//! policies are ordered from lowest to highest precedence.
//!
//! Source: Kuma, `pkg/api-server/{inspect_endpoints,inspect_mesh_service,resource_inspect_endpoints,dataplane_layout_endpoint}.go`, and
//! `api/openapi/specs/api.yaml` for the responses.

use std::{collections::BTreeMap, sync::Arc};

use serde::Serialize;
use serde_json::{Value, json};
use ursa_api::{
    inspect::ResourceMeta,
    lists::{ItemList, ListPage},
};
use ursa_diagnosis::inspect;
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        ALL,
        dataplane::Dataplane,
        mesh_service::{MeshService, is_behind},
    },
};
use ursa_policy::ParsedResource;

use crate::base::{Envelope, Error, Filter, HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

pub(super) const INSPECT: &str = "failed inspect";
pub(super) const PROXY: &str = "/meshes/{mesh}/dataplanes/{name}";
const NO_DATAPLANE: &str = "Could not retrieve Dataplane";
const NO_POLICY: &str = "Could not retrieve policy";
pub(super) const NO_SERVICE: &str = "could not retrieve service";

pub(super) fn routes() -> Vec<ApiRoute> {
    let mut all = routes! { [tag: "Inspect", lenient: true]
        /// The proxies of a service
        GET "/meshes/{mesh}/meshservices/{name}/_dataplanes" => of_service, Reader, query: [SIZE, OFFSET, NAME_PART];
        /// The policies that select a proxy
        GET format!("{PROXY}/policies") => matched_policies, Reader;
    };
    for kind in ALL.iter().copied().filter(|k| k.descriptor().policy.is_some()) {
        let item = format!("/meshes/{{mesh}}/{}/{{name}}", kind.descriptor().path);
        all.extend(routes! { [tag: kind.name(), lenient: true]
            /// The proxies that a policy selects
            GET format!("{item}/_resources/dataplanes") => (kind, of_policy), Reader,
                query: [SIZE, OFFSET, NAME_PART], id: format!("listDataplanesOf{kind}");
            // kumactl requests these two paths.
            GET format!("{item}/-resources/dataplanes") => (kind, of_policy), Reader, hidden: true;
            GET format!("{item}/dataplanes") => (kind, attachments), Reader, hidden: true;
        });
    }
    all
}

/// Looks up the resource that the request's path names. Fails with 404 if it does not exist.
pub(super) fn resource(call: &RequestContext, kind: Kind, title: &'static str) -> Result<Arc<Resource>, Error> {
    let key = ResourceKey::new(kind, call.mesh()?, call.param("name")).ok();
    key.and_then(|k| call.catalog.get(&k).cloned()).ok_or(Error::not_found(title))
}

pub(super) fn dataplane(call: &RequestContext) -> Result<ParsedResource<Dataplane>, Error> {
    ParsedResource::parse(resource(call, Kind::Dataplane, NO_DATAPLANE)?).map_err(|_| Error::internal(INSPECT))
}

/// Responds with one page of the Dataplanes for which `wanted` returns true.
fn page_of(call: &RequestContext, wanted: impl Fn(&ParsedResource<Dataplane>) -> bool) -> HandlerResult<ListPage<ResourceMeta>> {
    let size = call.query.size()?;
    let filter = Filter::by_name(&call.query);
    let all = inspect::dataplanes(&call.catalog, call.mesh()?);
    let matching = all
        .into_iter()
        .filter(|d| filter.matches_name(d.resource.name()) && wanted(d))
        .collect();
    let page = call.page(size, matching)?;
    ok(&page.borrowed(|d| ResourceMeta::of(&d.resource)))
}

async fn of_policy(kind: Kind, call: RequestContext) -> HandlerResult<ListPage<ResourceMeta>> {
    let policy = resource(&call, kind, NO_POLICY)?;
    page_of(&call, |dataplane| !inspect::selected(&policy, dataplane).is_empty())
}

/// Serves `<policy>/dataplanes`: the proxies that a policy selects, in the form that kumactl up to 2.14 reads.
async fn attachments(kind: Kind, call: RequestContext) -> HandlerResult<ItemList<Value>> {
    let policy = resource(&call, kind, NO_POLICY)?;
    let items: ItemList<Value> = inspect::dataplanes(&call.catalog, call.mesh()?)
        .iter()
        .filter(|d| !inspect::selected(&policy, d).is_empty())
        .map(|d| {
            json!({
                "kind": "SidecarDataplane",
                "dataplane": {"mesh": d.resource.mesh(), "name": d.resource.name()},
                "attachments": [{"type": "dataplane"}],
            })
        })
        .collect();
    ok(&items)
}

async fn of_service(call: RequestContext) -> HandlerResult<ListPage<ResourceMeta>> {
    let service = resource(&call, Kind::MeshService, NO_SERVICE)?;
    let spec: MeshService = service.spec().map_err(|_| Error::internal(INSPECT))?;
    page_of(&call, |dataplane| is_behind(&service, &spec.selector, &dataplane.resource))
}

#[derive(Serialize, schemars::JsonSchema)]
struct MatchedPolicies<'a> {
    kind: &'static str,
    #[serde(flatten)]
    list: ItemList<Attachment<'a>>,
}

#[derive(Serialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Attachment<'a> {
    r#type: &'static str,
    matched_policies: BTreeMap<&'static str, Vec<Envelope<'a>>>,
}

/// Serves `dataplanes/{name}/policies`: the policies that select a proxy, for kumactl up to 2.14 and Kuma's GUI.
async fn matched_policies(call: RequestContext) -> HandlerResult<MatchedPolicies<'static>> {
    let dataplane = dataplane(&call)?;
    let policies = inspect::policies_of(&call.catalog, call.mesh()?, &dataplane);
    let (r#type, mut matched_policies) = ("dataplane", BTreeMap::<_, Vec<_>>::new());
    for (policy, _) in &policies {
        matched_policies.entry(policy.kind().name()).or_default().push(Envelope(policy));
    }
    let attachment = (!policies.is_empty()).then_some(Attachment { r#type, matched_policies });
    let (kind, list) = ("SidecarDataplane", ItemList::from_iter(attachment));
    ok(&MatchedPolicies { kind, list })
}
