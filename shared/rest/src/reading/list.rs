//! Serves lists of resources and overviews, in one mesh or in all meshes. A list is sorted by mesh and name, filtered, and split into
//! pages. The `next` link names the last resource of the page, so any page is found as quickly as the first.

use std::sync::Arc;

use http::StatusCode;
use ursa_api::lists::ListPage;
use ursa_diagnosis::connected::ServiceProxyIndex;
use ursa_model::{Kind, Resource, ResourceKey};
use ursa_state::KeyFilter;

use super::past::{self, Point};
use super::totals::{Listed, Totals};
use crate::base::{
    EVENT_STREAM, Envelope, Error, Filter, LINES, Overview, RawHandlerResult, insight_of, json,
    parameters::{QueryParameter, flag, text, typed},
};
use crate::routes;
use crate::routing::{ApiRoute, BodySchema, RequestContext, collections, set_revision};
use crate::streaming::{feed::Feeds, watch};

const TITLE: &str = "Could not retrieve resources";
const AFTER: QueryParameter = text(
    "after",
    "The resource after which the page begins, as in `next` of the previous page",
);
const FILTER: QueryParameter = typed("filter", "object", "Only resources with these labels: `filter[labels.team]=a`");
const WATCH: QueryParameter = flag("watch", "Stream the whole list, then every change; not for an overview");
const GATEWAY: QueryParameter = text("gateway", "`true` or `delegated`: only gateways. `false`: no gateways");
const TAG: QueryParameter = text("tag", "Only proxies with a label or gateway tag that contains a text: `KEY:TEXT`");

pub(super) fn routes() -> Vec<ApiRoute> {
    let (mut all, caches) = (Vec::new(), Arc::<(Feeds, Totals)>::default());
    for (kind, list, is_alias) in collections() {
        let (several, handler) = (kind.descriptor().plural_display, |overview| ((kind, overview, caches.clone()), get));
        let own: &[QueryParameter] = if kind == Kind::Dataplane { &[GATEWAY, TAG] } else { &[] };
        let everywhere = list.strip_prefix("/meshes/{mesh}").map(|path| (path, "All", " of all meshes"));
        for (path, every, place) in std::iter::once((list.as_str(), "", "")).chain(everywhere) {
            let mut lists = routes! { [tag: kind.name(), lenient: true, authorizes_late: true, hidden: is_alias,
                    query: [&[SIZE, OFFSET, AFTER, NAME_PART, FILTER, ZONE, WATCH, REVISION, HISTORY][..], own].concat()]
                GET path => handler(false), ReadKind(kind), id: format!("list{every}{kind}"), media: [EVENT_STREAM, LINES],
                    summary: format!("{several}{place}"), response: BodySchema::Named(format!("{kind}Page"));
                GET format!("{path}/_overview") => handler(true), ReadKind(kind),
                    id: every.is_empty().then(|| format!("overviewAll{kind}")),
                    summary: format!("{several}{place} with their insights"), response: BodySchema::Named(format!("{kind}OverviewPage"));
                GET format!("{path}+insights") => handler(true), ReadKind(kind), hidden: true;
            };
            lists.retain(|route| route.operation.path == path || insight_of(kind).is_some());
            all.extend(lists);
        }
    }
    all
}

/// Lists a page of a kind, in the path's mesh or in all meshes, optionally at an earlier revision. With `watch`, streams the whole list and its
/// changes.
async fn get((kind, overview, caches): (Kind, bool, Arc<(Feeds, Totals)>), call: RequestContext) -> RawHandlerResult {
    let (feeds, totals) = &*caches;
    if call.query.watch()? {
        return watch::start(kind, overview, feeds, &call);
    }
    match past::asked(&call, kind, overview)? {
        Some(point) => list_past(kind, point, call).await,
        None => list(kind, overview, totals, &call),
    }
}

async fn list_past(kind: Kind, point: Point, call: RequestContext) -> RawHandlerResult {
    if !call.query.first("after").is_empty() {
        return Err(Error::invalid_field(TITLE, "after", "cannot be used with revision: use offset"));
    }
    let size = call.query.size()?;
    let filter = Filter::parse(kind, &call.query, &call.route)?;
    call.authorize()?;
    let mesh = call.param("mesh").to_owned();
    let (revision, all) = past::read_blocking(&call, move |view| {
        let revision = point.resolve(view, "revision")?;
        let past = view.past();
        let failed = |error| past::failed("revision", error);
        if !mesh.is_empty() {
            let itself = ResourceKey::mesh_itself(&mesh).ok();
            let itself = itself.map(|key| past.get(&key, revision)).transpose().map_err(failed)?;
            itself.flatten().ok_or(Error::not_found("Failed to retrieve Mesh"))?;
        }
        let wanted = |key: &ResourceKey| key.kind() == kind && (mesh.is_empty() || key.mesh() == mesh);
        Ok((revision, past.list_at(KeyFilter::Matching(&wanted), revision).map_err(failed)?))
    })
    .await?;
    let matching: Vec<Arc<Resource>> = all.into_iter().filter(|r| filter.matches(r)).collect();
    let page = call.page(size, matching)?;
    let mut response = json(StatusCode::OK, &page.borrowed(|resource| Envelope(resource)));
    set_revision(response.headers_mut(), &call.catalog, revision);
    Ok(response)
}

fn list(kind: Kind, overview: bool, totals: &Totals, call: &RequestContext) -> RawHandlerResult {
    let size = call.query.size()?;
    let offset = call.query.offset()?;
    let filter = Filter::parse(kind, &call.query, &call.route)?;
    let mesh = call.mesh()?.to_owned();
    call.authorize()?;
    let listed = Listed { kind, mesh, filter };
    // The link to the next page has two parameters. `after` names the preceding resource, for a direct lookup. `offset` is included because
    // kumactl displays it.
    let (begin, skipped) = match call.query.first("after") {
        "" => (listed.first(), offset),
        text => (after(&listed, text)?, 0),
    };
    let mut matching = listed.after(&call.catalog, begin).skip(skipped);
    let items: Vec<&Arc<Resource>> = matching.by_ref().take(size).collect();
    let next = items.last().filter(|_| matching.next().is_some()).map(|last| {
        let place = match last.mesh() {
            "" => last.name().to_owned(),
            mesh => format!("{mesh}/{}", last.name()),
        };
        call.link_with(&[("after", &place), ("offset", &offset.saturating_add(size).to_string())])
    });
    let page = ListPage {
        total: totals.of(&listed, &call.catalog),
        items,
        next,
    };
    let Some(_) = insight_of(kind).filter(|_| overview) else {
        let connections = ServiceProxyIndex::of(
            page.items.iter().map(|service| &***service),
            &call.catalog,
            call.api().site.zone_name(),
        );
        let whole = page.borrowed(|resource| connections.added(call.api().with_status(resource)));
        return Ok(json(StatusCode::OK, &whole.borrowed(|resource| Envelope(resource))));
    };
    let with_insight = page.borrowed(|resource| Overview::of(resource, &call.catalog, call.api().site.zone_name()));
    Ok(json(StatusCode::OK, &with_insight))
}

/// Parses the `after` parameter, the resource after which a page begins. It is `MESH/NAME`, or `NAME` for a kind of global scope. The resource may have been
/// deleted since.
fn after(listed: &Listed, text: &str) -> Result<ResourceKey, Error> {
    let (mesh, name) = text.split_once('/').unwrap_or(("", text));
    let key = ResourceKey::new(listed.kind, mesh, name).ok();
    let in_list = key.filter(|key| listed.mesh.is_empty() || key.mesh() == listed.mesh);
    in_list.ok_or_else(|| Error::invalid_field(TITLE, "after", "must be the value from the previous page's `next` link"))
}
