//! Builds the router from the routes that the modules declare, and enforces each declaration before its handler runs.
use std::sync::{Arc, atomic::Ordering};

use axum::{Router, extract::Request, middleware::from_fn_with_state, routing::on};
use http::Uri;

use crate::base::{Error, RawHandlerResult, absent, parameters};
use crate::routing::{ApiRoute, RequestContext, RequiredPermission, Shared, gate, gui};
use crate::{ApiContext, credentials, describing, inspecting, reading, streaming, writing};

/// Builds the router of the REST API.
pub fn router(api: ApiContext) -> Router {
    router_with(api, Vec::new())
}

/// Builds the router of the REST API with additional routes. These are checked and described like the others.
pub fn router_with(api: ApiContext, mut more: Vec<ApiRoute>) -> Router {
    let groups = [
        describing::routes,
        reading::routes,
        streaming::events::routes,
        inspecting::routes,
        credentials::routes,
    ];
    let mut own = Vec::from_iter(groups.iter().flat_map(|routes| routes()).chain(writing::routes(&api)));
    for routes in [&mut own, &mut more] {
        routes.retain(|route| api.site.is_global() || !route.operation.global_only);
    }
    let operations = own.iter().chain(&more).map(|route| route.operation.clone()).collect();
    let shared = Arc::new(Shared::new(api, operations));
    // Use the middleware `gate` instead of `gate_early` for the additional routes. Their handlers cannot work with a store view that no
    // Raft quorum has confirmed.
    mount(&shared, own)
        .fallback(async |uri: Uri| absent::explain(uri.path()))
        .layer(from_fn_with_state(shared.clone(), gate::gate_early))
        .merge(mount(&shared, more).layer(from_fn_with_state(shared.clone(), gate::gate)))
        .merge(gui::router(shared.api.gui))
}

fn mount(shared: &Arc<Shared>, routes: Vec<ApiRoute>) -> Router {
    let mut router = Router::new();
    for route in routes {
        let (shared, path, route) = (shared.clone(), route.operation.path.clone(), Arc::new(route));
        if let Ok(method) = route.operation.method.clone().try_into() {
            router = router.route(&path, on(method, move |request: Request| serve(shared, route, request)));
        }
    }
    router.method_not_allowed_fallback(async || Error::no_method())
}

async fn serve(shared: Arc<Shared>, route: Arc<ApiRoute>, request: Request) -> RawHandlerResult {
    let (operation, (parts, body)) = (&route.operation, request.into_parts());
    let mut call = RequestContext::new(shared, operation, parts).await?;
    let known = Vec::from_iter(operation.parameters().map(|known| known.name));
    match operation.lenient {
        true => parameters::check(&call.query, &call.shared.lenient_parameters, true)?,
        false => parameters::check(&call.query, &known, false)?,
    }
    if !operation.method.is_safe() {
        parameters::check_write(&call.query, &known)?;
    }
    parameters::check_values(&call.query, &known)?;
    // A provisional view may lack the caller's role, so only the newest view denies.
    if !matches!(operation.right, RequiredPermission::WriteKind(_)) || (call.basis.is_some() && call.authorize().is_err()) {
        call.refresh().await?;
    }
    if !operation.authorizes_late {
        call.authorize()?;
    }
    let authorized = call.authorized.clone();
    let response = (route.handler)(call, body).await;
    if response.status().is_success() && !authorized.load(Ordering::Relaxed) {
        tracing::error!(route = operation.path, "a handler did not check its route's permission");
        return Err(Error::internal("Internal error"));
    }
    Ok(response)
}
