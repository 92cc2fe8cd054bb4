//! The middleware that runs first for every request. It authenticates the caller, and selects the store view that serves the request.
//!
//! No handler runs before this middleware. It rejects an invalid token on every path except `/`. It also ensures that every response has
//! the revision header.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    extract::{ConnectInfo, MatchedPath, Request, State},
    middleware::Next,
    response::{IntoResponse, Response},
};
use http::{HeaderMap, Method, Uri, header};
use time::OffsetDateTime;
use ursa_backend::ReadFreshness;
use ursa_pki::token;
use ursa_runtime::serve::ConnectionInfo;
use ursa_state::ResourceCatalog;

use super::call::{Context, REVISION_HEADER, STALE_HEADER, set_revision};
use super::{gui, shared::Shared};
use crate::access::{ApiCaller, ApiUser, audit, bearer};
use crate::base::{EVENT_STREAM, Error, LINES, QueryString, accepts};

pub(crate) async fn gate(State(shared): State<Arc<Shared>>, request: Request, next: Next) -> Response {
    if let Some(provider) = &shared.api.provider {
        provider.prepare(request.headers()).await;
    }
    let (freshness, refused) = match freshness(&shared, &request) {
        Ok(freshness) => (freshness, None),
        Err(error) => (ReadFreshness::Stale, Some(error)),
    };
    if changes_one(&request)
        && refused.is_none()
        && let Some(why) = shared.api.backend.refusing()
    {
        // Refuse the write at once. A node with a full disk may be behind, so waiting for the newest view would only time out.
        let catalog = shared.api.backend.catalog(ReadFreshness::Stale).await;
        return match catalog {
            Ok(catalog) => with_revision(refuse_write(&shared, &request, &catalog, why).into_response(), &catalog),
            Err(unavailable) => Error::unavailable(&unavailable).into_response(),
        };
    }
    let catalog = match shared.api.backend.catalog(freshness).await {
        Ok(catalog) => catalog,
        Err(unavailable) => {
            let mut response = Error::unavailable(&unavailable).into_response();
            // Add this node's store revision to the error. The client can compare it with that of other nodes, to find a more up-to-date
            // one.
            if let Ok(stale) = shared.api.backend.catalog(ReadFreshness::Stale).await {
                set_revision(response.headers_mut(), &stale, stale.durable.revision());
            }
            return response;
        }
    };
    let admitted = refused.map_or_else(|| admit(&shared, &request, &catalog), Err);
    match admitted {
        Ok(context) => answer(context, &catalog, request, next).await,
        Err(error) => with_revision(error.into_response(), &catalog),
    }
}

/// Whether the request writes a single resource.
fn changes_one(request: &Request) -> bool {
    matches!(*request.method(), Method::PUT | Method::DELETE)
}

/// Builds the error for a write that this node rejects because it cannot write to its disk. A client without valid credentials gets an
/// authentication error instead, so that it learns nothing about the disk.
fn refuse_write(shared: &Shared, request: &Request, catalog: &ResourceCatalog, why: String) -> Error {
    match admit(shared, request, catalog) {
        Ok(context) => {
            audit::write_failed(&context.caller, request.method(), request.uri().path(), &why, &"none");
            Error::no_space(why)
        }
        Err(error) => error,
    }
}

/// Like [`gate`], but a write may get a provisional store view, which no Raft quorum has confirmed yet. The router switches to a
/// confirmed view, unless the route writes one resource. If authentication fails on the provisional view, it is repeated on
/// a confirmed view.
pub(crate) async fn gate_early(State(shared): State<Arc<Shared>>, request: Request, next: Next) -> Response {
    if changes_one(&request)
        && freshness(&shared, &request).is_ok()
        && let Some((catalog, basis)) = shared.api.backend.provisional().await
        && let Ok(context) = identify(&shared, &request, &catalog)
    {
        audit::token_used(&context.caller, request.method(), request.uri().path());
        let basis = Some(basis);
        return answer(Context { basis, ..context }, &catalog, request, next).await;
    }
    Box::pin(gate(State(shared), request, next)).await
}

async fn answer(context: Context, catalog: &ResourceCatalog, mut request: Request, next: Next) -> Response {
    request.extensions_mut().insert(context);
    with_revision(next.run(request).await, catalog)
}

fn with_revision(mut response: Response, catalog: &ResourceCatalog) -> Response {
    if !response.headers().contains_key(REVISION_HEADER) {
        set_revision(response.headers_mut(), catalog, catalog.durable.revision());
    }
    response
}

/// Whether the request's route has one of these paths.
fn is_one_of(paths: &[String], request: &Request) -> bool {
    let matched = request.extensions().get::<MatchedPath>();
    matched.is_some_and(|matched| paths.iter().any(|path| path == matched.as_str()))
}

/// Why a request is refused.
enum NotAdmitted {
    NotAcceptable,
    Token {
        peer: Option<SocketAddr>,
        reason: token::Error,
    },
    /// The request has no token, and anonymous reads are disabled.
    Anonymous,
}

fn admit(shared: &Shared, request: &Request, catalog: &ResourceCatalog) -> Result<Context, Error> {
    let (method, path) = (request.method(), request.uri().path());
    match identify(shared, request, catalog) {
        Ok(context) => {
            if path != "/" {
                audit::token_used(&context.caller, method, path);
            }
            Ok(context)
        }
        Err(NotAdmitted::NotAcceptable) => Err(Error::not_acceptable()),
        Err(NotAdmitted::Anonymous) => Err(Error::unauthenticated()),
        Err(NotAdmitted::Token { peer, reason }) => {
            audit::token_refused(peer, method, path, &shared.why_refused(request.headers(), &reason));
            Err(Error::unauthenticated())
        }
    }
}

/// Identifies the caller. Writes nothing into the audit log.
fn identify(shared: &Shared, request: &Request, catalog: &ResourceCatalog) -> Result<Context, NotAdmitted> {
    let path = request.uri().path();
    let streams = ((path == EVENTS || path.contains("/_tap/")) && accepts(request.headers(), EVENT_STREAM))
        || is_watch(request.uri(), request.headers());
    let is_for_people = path == "/" && gui::is_browser(request.headers());
    if !streams && !is_for_people && !accepts_json(request.headers(), path.starts_with("/tokens/")) {
        return Err(NotAdmitted::NotAcceptable);
    }
    let tls = request.extensions().get::<ConnectionInfo>();
    let peer = tls
        .map(|p| p.addr)
        .or_else(|| request.extensions().get::<ConnectInfo<SocketAddr>>().map(|c| c.0));
    let https = tls.is_some_and(|p| p.tls.is_some());
    // Ignore the token for `/`. kumactl requests this path to identify the server, before it knows whether its token is valid.
    let (user, jti) = if path == "/" {
        (ApiUser::anonymous(), None)
    } else {
        let now = OffsetDateTime::now_utc();
        let who = shared.authenticate(catalog, request.headers(), now);
        who.map_err(|reason| NotAdmitted::Token { peer, reason })?
    };
    let needs_token = !shared.api.access.anonymous_reads && !is_one_of(&shared.public, request);
    if needs_token && bearer(request.headers()).is_none() {
        return Err(NotAdmitted::Anonymous);
    }
    Ok(Context {
        catalog: catalog.clone(),
        basis: None,
        caller: ApiCaller { user, jti, peer },
        https,
    })
}

const EVENTS: &str = "/events";

/// Returns how fresh the store view for a request must be. A read may ask for a stale view. A write needs the newest view, or a view that
/// the Raft quorum confirms when the write commits.
fn freshness(shared: &Shared, request: &Request) -> Result<ReadFreshness, Error> {
    if is_one_of(&shared.without_leader, request) {
        return Ok(ReadFreshness::Stale);
    }
    let query = QueryString::parse(request.uri())?;
    let asked = match request.headers().get(STALE_HEADER) {
        Some(value) => value.to_str().unwrap_or("?"),
        None => query.first("stale"),
    };
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    match asked {
        "" | "false" => Ok(ReadFreshness::Linearizable),
        "true" if is_read => Ok(ReadFreshness::Stale),
        "true" => Ok(ReadFreshness::Linearizable),
        _ => Err(Error::bad_request("stale must be true or false")),
    }
}

/// Whether the Accept headers allow JSON. If `text_too` is set, as for a response with a token, plain text is enough too. A request without
/// an Accept header accepts everything.
fn accepts_json(headers: &HeaderMap, text_too: bool) -> bool {
    let mut any = false;
    for value in headers.get_all(header::ACCEPT) {
        for range in value.to_str().unwrap_or_default().split(',') {
            any = true;
            match range.split(';').next().unwrap_or_default().trim().to_ascii_lowercase().as_str() {
                "*/*" | "application/*" | "application/json" | "" => return true,
                "text/plain" | "text/*" if text_too => return true,
                _ => {}
            }
        }
    }
    !any
}

/// Whether the request asks to watch a list, and accepts one of the streaming formats.
fn is_watch(uri: &Uri, headers: &HeaderMap) -> bool {
    let asked = || QueryString::parse(uri).is_ok_and(|query| query.watch().unwrap_or(true));
    (accepts(headers, EVENT_STREAM) || accepts(headers, LINES)) && asked()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn accept_header_decides_whether_json_is_acceptable() {
        let accepts = |value: &'static str, text| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, HeaderValue::from_static(value));
            accepts_json(&headers, text)
        };
        assert!(accepts("text/html, application/xhtml+xml, */*;q=0.8", false));
        assert!(accepts("application/json", false) && accepts("Application/JSON; q=1", false));
        assert!(!accepts("text/html", false) && !accepts("text/plain", false) && accepts("text/plain", true));
        assert!(accepts_json(&HeaderMap::new(), false));
    }
}
