//! Serves the GUI at `/gui/`. Its static files contain no secrets, so they need no authentication. The pages get their data from the API, which
//! checks tokens as usual.

use std::path::Path;

use axum::{
    Router,
    extract::Path as Parameter,
    response::{IntoResponse, Redirect, Response},
    routing::get,
};
use http::{HeaderMap, StatusCode, header};

/// The GUI's path, which is the same as in Kuma.
pub(crate) const PATH: &str = "/gui";

/// The Content-Security-Policy: pages may load only these files and call only this control plane. No other site may frame them.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

/// The name and content of each GUI file. The binaries pass them in from the crate `ursa-gui`, so that changing a page does not recompile
/// this crate.
pub type GuiFiles = &'static [(&'static str, &'static [u8])];

pub(crate) fn router(files: GuiFiles) -> Router {
    Router::new()
        .route(PATH, get(async || Redirect::to("gui/")))
        .route("/gui/", get(async move || file(files, "index.html")))
        .route(
            "/gui/{file}",
            get(async move |Parameter(name): Parameter<String>| file(files, &name)),
        )
}

/// Whether the request comes from a browser that wants an HTML page.
pub(crate) fn is_browser(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accepted.is_some_and(|accepted| accepted.starts_with("text/html"))
}

fn file(files: GuiFiles, name: &str) -> Response {
    let Some((_, content)) = files.iter().find(|(known, _)| *known == name) else {
        return (StatusCode::NOT_FOUND, "there is no such page; the GUI begins at /gui/").into_response();
    };
    let kind = match Path::new(name).extension().and_then(|ending| ending.to_str()) {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Revalidate every time, so that a browser does not mix the files of two versions after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, *content).into_response()
}
