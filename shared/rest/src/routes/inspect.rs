//! The inspect endpoints of kumactl and Kuma's GUI: which policies apply to which proxy, and which proxies a policy selects. Lists of
//! policies are ordered from lowest to highest precedence.
//!
//! Source: Kuma, `pkg/api-server/{inspect_endpoints,inspect_mesh_service,resource_inspect_endpoints,dataplane_layout_endpoint}.go`, and
//! `api/openapi/specs/api.yaml` for the responses.

use std::{collections::BTreeMap, sync::Arc};

use axum::routing::get;
use http::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Kri, Labels, Resource, ResourceKey,
    kind::{
        ALL,
        dataplane::Dataplane,
        mesh_service::{MeshService, is_behind},
    },
};
use ursa_policy::Parsed;

use super::{Answer, Routes, list::Page};
use crate::{
    call::{Call, json as answer},
    error::Error,
    query::Filter,
};
use ursa_diagnosis::inspect;

mod confs;
mod envoy;
mod hostnames;
mod layout;
mod rules;

const INSPECT: &str = "failed inspect";
const NO_DATAPLANE: &str = "Could not retrieve Dataplane";
const NO_POLICY: &str = "Could not retrieve policy";
const NO_SERVICE: &str = "could not retrieve service";

pub(super) fn routes(mut router: Routes) -> Routes {
    for kind in ALL.iter().copied().filter(|k| k.descriptor().policy.is_some()) {
        let item = format!("/meshes/{{mesh}}/{}/{{name}}", kind.descriptor().path);
        router = router.route(&format!("{item}/dataplanes"), get(async move |call: Call| attachments(kind, &call)));
        // Serve both spellings of the path, because kumactl requests `-resources`.
        for resources in ["_resources", "-resources"] {
            router = router.route(
                &format!("{item}/{resources}/dataplanes"),
                get(async move |call: Call| of_policy(kind, &call)),
            );
        }
    }
    // [`crate::absent::explain`] handles `_hostnames` requests for other kinds.
    for kind in hostnames::KINDS {
        let path = format!("/meshes/{{mesh}}/{}/{{name}}/_hostnames", kind.descriptor().path);
        router = router.route(&path, get(async move |call: Call| hostnames::get(kind, &call)));
    }
    let proxy = "/meshes/{mesh}/dataplanes/{name}";
    router
        .route("/meshes/{mesh}/meshservices/{name}/_dataplanes", get(of_service))
        .route(&format!("{proxy}/policies"), get(matched_policies))
        .route(&format!("{proxy}/_policies"), get(confs::of_proxy))
        .route(&format!("{proxy}/_rules"), get(rules::get))
        .route(&format!("{proxy}/_layout"), get(layout::get))
        .route(&format!("{proxy}/_inbounds/{{kri}}/_policies"), get(confs::of_inbound))
        .route(&format!("{proxy}/_outbounds/{{kri}}/_policies"), get(confs::of_outbound))
        .route(&format!("{proxy}/_outbounds/{{kri}}/_routes"), get(confs::routes))
        .route(
            &format!("{proxy}/_outbounds/{{kri}}/_routes/{{route}}/_policies"),
            get(confs::of_outbound),
        )
        .route(&format!("{proxy}/logging"), get(envoy::log_levels).put(envoy::set_log_level))
        .route(&format!("{proxy}/{{question}}"), get(envoy::get))
}

/// Identity of a resource, as lists of this API show it.
#[derive(Clone, Serialize)]
struct Meta<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    mesh: &'a str,
    name: &'a str,
    labels: &'a Labels,
}

impl<'a> Meta<'a> {
    fn of(resource: &'a Resource) -> Self {
        Self {
            kind: resource.kind().name(),
            mesh: resource.mesh(),
            name: resource.name(),
            labels: &resource.labels,
        }
    }
}

/// Looks up the resource that the request's path names. Fails with 404 if it does not exist.
fn resource(call: &Call, kind: Kind, title: &'static str) -> Result<Arc<Resource>, Error> {
    let key = ResourceKey::new(kind, call.mesh()?, call.param("name")).ok();
    key.and_then(|k| call.catalog.get(&k).cloned()).ok_or(Error::not_found(title))
}

fn dataplane(call: &Call) -> Result<Parsed<Dataplane>, Error> {
    Parsed::parse(resource(call, Kind::Dataplane, NO_DATAPLANE)?).map_err(|_| Error::internal(INSPECT))
}

fn kri_of(call: &Call, part: &str) -> Result<Kri, Error> {
    call.param(part).parse().map_err(Error::bad_request)
}

/// Responds with one page of the Dataplanes for which `wanted` returns true.
fn page_of(call: &Call, wanted: impl Fn(&Parsed<Dataplane>) -> bool) -> Answer {
    let size = call.query.size()?;
    let filter = Filter::by_name(&call.query);
    let all = inspect::dataplanes(&call.catalog, call.mesh()?);
    let matching = all
        .into_iter()
        .filter(|d| filter.matches_name(d.resource.name()) && wanted(d))
        .collect();
    let page = Page::cut(call, size, matching)?;
    Ok(answer(StatusCode::OK, &page.borrowed(|d| Meta::of(&d.resource))))
}

/// Serves `<policy>/_resources/dataplanes`: the proxies that a policy selects.
fn of_policy(kind: Kind, call: &Call) -> Answer {
    let policy = resource(call, kind, NO_POLICY)?;
    page_of(call, |dataplane| !inspect::selected(&policy, dataplane).is_empty())
}

/// Serves `<policy>/dataplanes`: the proxies that a policy selects, in the form that kumactl up to 2.14 reads.
fn attachments(kind: Kind, call: &Call) -> Answer {
    let policy = resource(call, kind, NO_POLICY)?;
    let items: Vec<Value> = inspect::dataplanes(&call.catalog, call.mesh()?)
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
    Ok(answer(StatusCode::OK, &json!({"total": items.len(), "items": items})))
}

/// Serves `meshservices/{name}/_dataplanes`: the proxies behind a service.
async fn of_service(call: Call) -> Answer {
    let service = resource(&call, Kind::MeshService, NO_SERVICE)?;
    let spec: MeshService = service.spec().map_err(|_| Error::internal(INSPECT))?;
    page_of(&call, |dataplane| is_behind(&service, &spec.selector, &dataplane.resource))
}

/// Serves `dataplanes/{name}/policies`: the policies that select a proxy, for kumactl up to 2.14 and Kuma's GUI.
async fn matched_policies(call: Call) -> Answer {
    let dataplane = dataplane(&call)?;
    let mut by_kind: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for (policy, _) in inspect::policies_of(&call.catalog, call.mesh()?, &dataplane) {
        let shown = serde_json::to_value(crate::envelope::Envelope(&policy)).unwrap_or_default();
        by_kind.entry(policy.kind().name()).or_default().push(shown);
    }
    let items = if by_kind.is_empty() {
        Vec::new()
    } else {
        vec![json!({"type": "dataplane", "matchedPolicies": by_kind})]
    };
    Ok(answer(
        StatusCode::OK,
        &json!({"kind": "SidecarDataplane", "total": items.len(), "items": items}),
    ))
}
