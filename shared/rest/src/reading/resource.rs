//! Reads one resource or its overview, by its name or by its identifier.
//! Source: Kuma, `pkg/api-server/{resource_crud_endpoints,kri_endpoint}.go`.

use axum::response::Response;
use http::{HeaderValue, StatusCode, header};
use ursa_backend::ControlPlaneMode;
use ursa_diagnosis::connected::ServiceProxyIndex;
use ursa_model::{Kind, Kri, Resource, ResourceKey, hash::hashed, kri::InvalidKri};

use super::past::{self, Point};
use crate::base::{
    Envelope, Error, HandlerResult, Overview, RawHandlerResult, etag, forward, insight_of, json, kubernetes, parameters, query,
};
use crate::routing::{ApiRoute, BodySchema, RequestContext, collections, set_revision};
use crate::{routes, streaming::watch, warnings};

const RETRIEVE: &str = "Could not retrieve a resource";

pub(super) fn routes() -> Vec<ApiRoute> {
    let format = parameters::text("format", "`k8s`: respond with a Kubernetes object, which has another form");
    let namespace = parameters::text("namespace", "The namespace for `format=k8s`");
    let mut all = routes! { [tag: "Inspect", lenient: true]
        /// A resource by its identifier
        GET "/_kri/{kri}" => by_kri, Reader, query: [format, namespace], condition: "The caller must be allowed to read its kind.";
    };
    for (kind, list, is_alias) in collections() {
        let (one, handler) = (kind.descriptor().singular_display, |overview| move |call| get(kind, overview, call));
        all.extend(routes! { [tag: kind.name(), lenient: true, authorizes_late: true, hidden: is_alias]
            GET format!("{list}/{{name}}") => handler(false), ReadKind(kind), query: [format, namespace, REVISION, HISTORY],
                id: format!("get{kind}"), summary: one, response: BodySchema::Named(kind.to_string());
        });
        let Some((_, overview, ..)) = insight_of(kind) else { continue };
        all.extend(routes! { [tag: kind.name(), lenient: true, authorizes_late: true, hidden: is_alias]
            GET format!("{list}/{{name}}/_overview") => handler(true), ReadKind(kind),
                id: format!("overview{kind}"), summary: format!("{one} with its insight"), response: BodySchema::Named(overview.to_owned());
            GET format!("{list}+insights/{{name}}") => handler(true), ReadKind(kind), hidden: true;
        });
    }
    all
}

/// Responds with a resource or its overview. If the request names a revision, it reads the resource at that revision.
async fn get(kind: Kind, overview: bool, call: RequestContext) -> RawHandlerResult {
    watch::refuse(&call.query, "goes with lists: watch the list, with name=... for this resource")?;
    match past::asked(&call, kind, overview)? {
        Some(point) => get_past(kind, point, call).await,
        None => get_now(kind, overview, &call),
    }
}

async fn get_past(kind: Kind, point: Point, call: RequestContext) -> RawHandlerResult {
    call.authorize()?;
    let mesh = call.param("mesh").to_owned();
    let subject = key(kind, &mesh, call.param("name"));
    let (revision, resource) = past::read_blocking(&call, move |view| {
        let revision = point.resolve(view, "revision")?;
        let get = |key: Option<ResourceKey>| {
            let found = key.map(|key| view.past().get(&key, revision)).transpose();
            found.map(Option::flatten).map_err(|error| past::failed("revision", error))
        };
        if !mesh.is_empty() {
            get(ResourceKey::mesh_itself(&mesh).ok())?.ok_or(Error::not_found("Failed to retrieve Mesh"))?;
        }
        Ok((revision, get(subject)?.ok_or(Error::not_found(RETRIEVE))?))
    })
    .await?;
    let mut response = shown(&call, &resource)?;
    set_revision(response.headers_mut(), &call.catalog, revision);
    Ok(response)
}

fn get_now(kind: Kind, overview: bool, call: &RequestContext) -> RawHandlerResult {
    let mesh = call.mesh()?;
    call.authorize()?;
    let resource = key(kind, mesh, call.param("name"))
        .and_then(|k| call.catalog.get(&k).cloned())
        .ok_or(Error::not_found(RETRIEVE))?;
    if !overview {
        return alone(call, &resource);
    }
    Ok(json(
        StatusCode::OK,
        &Overview::of(&resource, &call.catalog, call.api().site.zone_name()),
    ))
}

/// Responds with one resource of the newest view, including the status fields that are computed on read.
fn alone(call: &RequestContext, resource: &Resource) -> RawHandlerResult {
    let connections = ServiceProxyIndex::of([resource], &call.catalog, call.api().site.zone_name());
    let resource = connections.added(call.api().with_status(resource));
    shown(call, &warnings::with_condition(resource, &call.catalog))
}

/// Responds with one resource, in the format that the request asks for.
fn shown(call: &RequestContext, resource: &Resource) -> Result<Response, Error> {
    let mut response = match query::format(&call.query)? {
        query::Format::Universal => json(StatusCode::OK, &Envelope(resource)),
        query::Format::Kubernetes => {
            let namespace = Some(call.query.first("namespace")).filter(|n| !n.is_empty());
            let object = kubernetes::object(resource, namespace.unwrap_or(kubernetes::SYSTEM_NAMESPACE));
            json(StatusCode::OK, &object)
        }
    };
    if let Ok(tag) = HeaderValue::from_str(&etag(resource)) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    Ok(response)
}

/// Builds the resource's key. Returns `None` for an invalid name, which no resource can have.
pub(crate) fn key(kind: Kind, mesh: &str, name: &str) -> Option<ResourceKey> {
    ResourceKey::new(kind, mesh, name).ok()
}

async fn by_kri(call: RequestContext) -> HandlerResult<Envelope<'static>> {
    let text = call.param("kri");
    let kri: Kri = text.parse().map_err(|why| match why {
        InvalidKri::ShortName => Error::bad_request(format_args!("{why}: {:?}", text.split('_').nth(1).unwrap_or_default())),
        InvalidKri::Shape(_) | InvalidKri::Prefix => Error::bad_request(why),
    })?;
    let kind = kri.kind().ok_or(Error::not_found(RETRIEVE))?;
    call.require_read(kind)?;
    let name = stored_name(&call.api().site, kind.descriptor().hashed, &kri);
    let resource = ResourceKey::new(kind, &kri.mesh, &name)
        .ok()
        .and_then(|k| call.catalog.get(&k).cloned())
        .ok_or(Error::not_found(RETRIEVE))?;
    forward(alone(&call, &resource)?)
}

/// Returns the name under which a resource is stored. A resource that was created here keeps its own name. A synced resource has a hash suffix, if its kind
/// uses one.
fn stored_name(site: &ControlPlaneMode, is_hashed: bool, kri: &Kri) -> String {
    let local = kri.zone == site.zone().map_or("", |z| z.as_str());
    if local || !is_hashed {
        return kri.name.clone();
    }
    let extra: Vec<&str> = [kri.zone.as_str(), kri.namespace.as_str()]
        .into_iter()
        .filter(|v| !v.is_empty())
        .collect();
    hashed(&kri.mesh, &kri.name, &extra)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_synced_resources_are_hashed() {
        let zone = ControlPlaneMode::Zone {
            name: "west".parse().unwrap(),
            federated: true,
        };
        let name = |site: &ControlPlaneMode, kri: &str| stored_name(site, true, &kri.parse().unwrap());
        assert_eq!(name(&zone, "kri_msvc_default_west__backend_"), "backend");
        assert_eq!(name(&zone, "kri_msvc_default_east__backend_"), "backend-d2622w4zxzdb6cfw");
        assert_eq!(name(&zone, "kri_mtp_default___allow-frontend_"), "allow-frontend-9586fw9x6wd94z46");
        assert_eq!(
            name(&ControlPlaneMode::Global, "kri_mtp_default___allow-frontend_"),
            "allow-frontend"
        );
        assert_eq!(
            name(&ControlPlaneMode::Global, "kri_msvc_default_west__backend_"),
            "backend-d49vb4d82969fv4f"
        );
        assert_eq!(stored_name(&zone, false, &"kri_m____default_".parse().unwrap()), "default");
    }
}
