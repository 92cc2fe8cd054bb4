//! The table of routes. The routes of resource kinds are made from the kinds' descriptors, so a new kind needs no line here.

use std::sync::{Arc, OnceLock};

use axum::{
    Router,
    body::Body,
    extract::State,
    middleware,
    response::{IntoResponse, Response},
    routing::{MethodRouter, get, post},
};
use http::Uri;
use tokio::sync::Semaphore;
use ursa_model::{Kind, Scope, kind::ALL};

use crate::{
    Api, absent,
    auth::Authenticator,
    call::{Call, ProvisionalCall},
    envelope,
    error::Error,
    feed::Feeds,
    gate, gui, past,
    shared::Shared,
    totals::Totals,
    wait,
};

mod applied;
mod authorities;
mod changesets;
pub(crate) mod checks;
mod crud;
mod drains;
mod enrolments;
pub(crate) mod events;
mod fields;
mod health;
mod held;
mod history;
mod in_effect;
mod index;
mod insights;
mod inspect;
mod kri;
mod legacy;
mod list;
mod lost;
mod owned;
mod rollback;
mod rollouts;
mod suggestions;
mod tokens;
mod traffic;
mod types;
pub(crate) mod watch;
mod why;

/// Why a kind is read-only.
fn why_read_only(api: &Api, kind: Kind) -> &'static str {
    if kind == Kind::Rollout {
        "start a rollout with `ursactl apply --rollout` or POST /meshes/MESH/rollouts, and end it with `ursactl rollout abort`"
    } else if kind == Kind::CaRotation {
        "start a rotation with `ursactl ca rotate`, and end it with `ursactl ca abort`"
    } else if kind.descriptor().read_only {
        "control planes generate resources of this kind: they can only be read"
    } else if api.site.is_global() {
        "resources of this kind belong to the zones: they are made and changed at the zone control plane, and can only be read at the global control plane"
    } else {
        "resources of this kind belong to the global control plane: they are made and changed there, and can only be read at the zone control plane"
    }
}

/// Builds the router of the REST API.
pub fn router(api: Api) -> Router {
    router_with(api, Router::new())
}

/// Builds the router of the REST API with additional routes. These are authenticated like the others, and get the caller from the extension [`crate::Caller`].
pub fn router_with(api: Api, more: Router) -> Router {
    let shared = Arc::new(Shared {
        api,
        authenticator: Authenticator::default(),
        waiters: Arc::new(Semaphore::new(wait::MAX_WAITERS)),
        followers: Arc::new(Semaphore::new(events::MAX_FOLLOWERS)),
        watchers: [(); 2].map(|()| Arc::new(Semaphore::new(watch::MAX_WATCHERS))),
        feeds: Feeds::default(),
        totals: Totals::default(),
        openapi: OnceLock::new(),
        history_readers: [(); 2].map(|()| Arc::new(Semaphore::new(past::MAX_HISTORY_READERS))),
    });
    let mut router = Router::new()
        .route("/", get(index::index))
        .route("/config", get(index::config))
        .route("/openapi.json", get(index::openapi))
        .route("/who-am-i", get(index::who_am_i))
        .route("/who-am-i/access", get(index::my_access))
        .route("/policies", get(types::policies))
        .route("/_resources", get(types::resources))
        .route("/_kri/{kri}", get(kri::by_kri))
        .route("/meshes/{mesh}/_why/{caller}/{service}", get(why::get))
        .route("/events", get(events::get))
        .route("/_health", get(health::get))
        .route("/_health/services", get(health::of_services))
        .route("/traffic", get(traffic::get))
        .route("/traffic/alarms", get(traffic::alarms))
        .route("/traffic/history", get(traffic::history))
        .route("/meshes/{mesh}/_suggestions/permissions", get(suggestions::permissions))
        .route(
            "/meshes/{mesh}/_suggestions/reachable-backends",
            get(suggestions::reachable_backends),
        )
        .route("/meshes/{mesh}/_suggestions/timeouts", get(suggestions::timeouts))
        .route("/dataplanes/_lost", get(lost::get))
        .route("/meshes/{mesh}/dataplanes/_lost", get(lost::get))
        .route("/meshes/{mesh}/_authorities", get(authorities::get))
        .route(
            "/meshes/{mesh}/meshidentities/{name}/_rotation",
            post(authorities::rotate).delete(authorities::abort),
        )
        .route("/_in-effect", get(in_effect::get))
        .route("/_changes", get(history::changes))
        .route("/_history", get(history::log))
        .route("/_rollback", post(rollback::post))
        .route("/changesets", post(changesets::post))
        .route("/global-insight", get(insights::global))
        .route("/global-insights", get(insights::legacy_global))
        .route("/mesh-insights", get(insights::meshes))
        .route(
            "/mesh-insights/{name}",
            read_only(
                "insights are computed from other resources, and can only be read",
                get(insights::mesh),
            ),
        )
        .route("/tokens/dataplane", post(tokens::dataplane))
        .route("/tokens/zone", post(tokens::zone))
        .route("/tokens/user", post(tokens::user))
        .route("/tokens/renew", post(tokens::renew))
        .route("/enrolments", post(enrolments::post))
        .route("/enrolments/{name}/redeem", post(enrolments::redeem));
    if shared.api.site.is_global() {
        router = held::routes(drains::routes(router))
            .route("/zones/_applied", get(applied::get))
            .route("/zones/{name}/_owned", get(owned::get));
    }
    router = rollouts::routes(inspect::routes(legacy::routes(router)));
    for kind in ALL.iter().copied().filter(|k| !k.descriptor().internal) {
        let descriptor = kind.descriptor();
        for segment in [Some(descriptor.path), descriptor.path_alias].into_iter().flatten() {
            router = kind_routes(router, &shared.api, kind, segment);
        }
    }
    let no_method = async || Error::no_method();
    let gui = gui::router(shared.api.gui);
    // Use the middleware `gate` instead of `gate_early` for the additional routes. Their handlers cannot work with a store view that no
    // Raft quorum has confirmed.
    let more = more
        .method_not_allowed_fallback(no_method)
        .layer(middleware::from_fn_with_state(shared.clone(), gate::gate));
    router
        .with_state(shared.clone())
        .method_not_allowed_fallback(no_method)
        .fallback(async |uri: Uri| absent::explain(uri.path()))
        .layer(middleware::from_fn_with_state(shared, gate::gate_early))
        .merge(more)
        .merge(gui)
}

type Routes = Router<Arc<Shared>>;

fn kind_routes(mut router: Routes, api: &Api, kind: Kind, segment: &str) -> Routes {
    let collection = match kind.descriptor().scope {
        Scope::Global => format!("/{segment}"),
        Scope::Mesh => {
            let everywhere = format!("/{segment}");
            router = overview_routes(
                router.route(&everywhere, get(async move |call: Call| list::get(kind, false, call).await)),
                kind,
                &everywhere,
                false,
            );
            format!("/meshes/{{mesh}}/{segment}")
        }
    };
    let item = get(async move |call: Call| crud::get(kind, false, call).await);
    let item = if api.is_read_only(kind) {
        read_only(why_read_only(api, kind), item)
    } else {
        item.put(async move |call: ProvisionalCall, body: Body| crud::put(kind, call, body).await)
            .delete(async move |call: ProvisionalCall| crud::delete(kind, call).await)
    };
    router = router
        .route(&collection, get(async move |call: Call| list::get(kind, false, call).await))
        .route(&format!("{collection}/{{name}}"), item);
    overview_routes(router, kind, &collection, true)
}

/// `<collection>/_overview`, `<item>/_overview` and the older `<collection>+insights[/<name>]`.
fn overview_routes(mut router: Routes, kind: Kind, collection: &str, items: bool) -> Routes {
    if envelope::insight_of(kind).is_none() {
        return router;
    }
    for path in [format!("{collection}/_overview"), format!("{collection}+insights")] {
        router = router.route(&path, get(async move |call: Call| list::get(kind, true, call).await));
    }
    if items {
        for path in [
            format!("{collection}/{{name}}/_overview"),
            format!("{collection}+insights/{{name}}"),
        ] {
            router = router.route(&path, get(async move |call: Call| crud::get(kind, true, call).await));
        }
    }
    router
}

/// Adds PUT and DELETE handlers that reject the request and say why the kind is read-only.
fn read_only(why: &'static str, item: MethodRouter<Arc<Shared>>) -> MethodRouter<Arc<Shared>> {
    item.put(async move || Error::read_only(why))
        .delete(async move || Error::read_only(why))
}

/// Result of a handler.
type Answer = Result<Response, Error>;

/// State extractor of handlers that need nothing else.
type SharedState = State<Arc<Shared>>;

/// Builds a plain-text response. The token endpoints use it.
fn text(body: String) -> Response {
    ([(http::header::CONTENT_TYPE, "text/plain")], body).into_response()
}
