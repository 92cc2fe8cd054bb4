//! Serves lists of resources and overviews, in one mesh or in all meshes. A list is sorted by mesh and name, filtered, and split into
//! pages. The `next` link names the last resource of the page, so any page is found as quickly as the first.

use std::sync::Arc;

use http::StatusCode;
use serde::Serialize;
use ursa_model::{Kind, Resource, ResourceKey};
use ursa_state::KeyFilter;

use super::{Answer, watch};
use crate::{
    call::{Call, json, set_revision},
    envelope::{Envelope, Overview, insight_of},
    error::Error,
    past::{self, Point},
    query::Filter,
    totals::Listed,
};
use ursa_diagnosis::connected::Connections;

const TITLE: &str = "Could not retrieve resources";

/// One page of a list. Its JSON always has the field `next`, and `items` is never null.
#[derive(Serialize)]
pub(super) struct Page<T> {
    /// The number of matching items, over all pages.
    total: usize,
    items: Vec<T>,
    next: Option<String>,
}

impl<T> Page<T> {
    /// Builds one page from the full list `all`. The page starts at the request's `offset` and has at most `size` items.
    pub(super) fn cut(call: &Call, size: usize, all: Vec<T>) -> Result<Self, Error> {
        let offset = call.query.offset()?;
        let total = all.len();
        let end = offset.saturating_add(size);
        Ok(Self {
            total,
            items: all.into_iter().skip(offset).take(size).collect(),
            next: (end < total).then(|| call.next_link(end)),
        })
    }

    /// Converts each item with `show`, keeping the total and the link to the next page.
    pub(super) fn borrowed<'a, U>(&'a self, show: impl FnMut(&'a T) -> U) -> Page<U> {
        Page {
            total: self.total,
            items: self.items.iter().map(show).collect(),
            next: self.next.clone(),
        }
    }
}

/// Lists a page of a kind, in the path's mesh or in all meshes, optionally at an earlier revision. With `watch`, streams the whole list and its
/// changes.
pub(super) async fn get(kind: Kind, overview: bool, call: Call) -> Answer {
    if call.query.watch()? {
        return watch::start(kind, overview, &call);
    }
    match past::asked(&call, kind, overview)? {
        Some(point) => list_past(kind, point, call).await,
        None => list(kind, overview, &call),
    }
}

async fn list_past(kind: Kind, point: Point, call: Call) -> Answer {
    if !call.query.first("after").is_empty() {
        return Err(Error::invalid_field(TITLE, "after", "cannot be used with revision: use offset"));
    }
    let size = call.query.size()?;
    let filter = Filter::parse(kind, &call.query, &call.route)?;
    call.require_read(kind)?;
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
    let page = Page::cut(&call, size, matching)?;
    let mut response = json(StatusCode::OK, &page.borrowed(|resource| Envelope(resource)));
    set_revision(response.headers_mut(), &call.catalog, revision);
    Ok(response)
}

fn list(kind: Kind, overview: bool, call: &Call) -> Answer {
    let size = call.query.size()?;
    let offset = call.query.offset()?;
    let filter = Filter::parse(kind, &call.query, &call.route)?;
    let mesh = call.mesh()?.to_owned();
    call.require_read(kind)?;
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
    let page = Page {
        total: call.shared.totals.of(&listed, &call.catalog),
        items,
        next,
    };
    let Some(_) = insight_of(kind).filter(|_| overview) else {
        let connections = Connections::of(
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
