//! `ursactl describe proxy NAME --admin`: serves the read-only pages of an Envoy's admin interface to a local browser or to curl.
//!
//! No request is forwarded. Each page is a GET to the control plane, which checks the user's role and removes the proxy's token. The command
//! listens on loopback, and each path begins with a random key, so other pages in the browser get no access.
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{Html, IntoResponse, Response};
use hyper::Method;
use hyper::http::{HeaderName, StatusCode, header};
use ursa_ctl_client::client::{BlockingClient, runtime};
use ursa_ctl_client::error::{Error, Result};
use ursa_runtime::{CancellationToken, TaskGroup, serve};

use super::envoy::printed;
use crate::terminal::{note, print};

/// A page of Envoy's admin interface. Source: <https://www.envoyproxy.io/docs/envoy/latest/operations/admin>.
struct Page {
    name: &'static str,
    /// The API route below the proxy's path.
    route: &'static str,
    /// The query parameters that the page takes.
    parameters: &'static [&'static str],
}

const PAGES: [Page; 6] = [
    Page::new("certs", "certs", &[]),
    Page::new("clusters", "clusters", &["format=json"]),
    Page::new("config_dump", "xds", &["include_eds"]),
    Page::new("listeners", "listeners", &["format=json"]),
    Page::new("server_info", "server_info", &[]),
    Page::new("stats", "stats", &["usedonly", "format=json"]),
];
/// Headers of every response. A proxy writes the pages, so the browser must not run them. The key must not leave in a `Referer`.
const HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

impl Page {
    const fn new(name: &'static str, route: &'static str, parameters: &'static [&'static str]) -> Self {
        Self { name, route, parameters }
    }

    /// Translates a query for Envoy into a route of the API. Returns `None` if the page does not take one of its parameters.
    fn route(&self, query: &str) -> Option<String> {
        let mut translated = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let known = self.parameters.iter().find(|known| **known == parameter)?;
            translated.push(if known.contains('=') {
                (*known).to_owned()
            } else {
                format!("{known}=true")
            });
        }
        // The API omits unused statistics by default, and Envoy does not.
        if self.name == "stats" && !query.contains("usedonly") {
            translated.push("usedonly=false".to_owned());
        }
        Some(match translated.is_empty() {
            true => self.route.to_owned(),
            false => format!("{}?{}", self.route, translated.join("&")),
        })
    }
}

struct Server {
    client: Mutex<BlockingClient>,
    /// The proxy's path in the API.
    proxy: String,
    /// The address of this server.
    host: String,
    /// The start of every path, which holds the key.
    root: String,
}

/// Serves the pages of the proxy at the API path `proxy` until the user stops the command.
pub(super) fn run(client: &mut BlockingClient, proxy: &str, port: u16) -> Result<()> {
    // Fail at once if the proxy does not exist.
    client.get(proxy)?;
    let client = Mutex::new(client.another()?);
    let runtime = runtime()?;
    let listener = runtime.block_on(async { serve::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await });
    let listener = listener.map_err(|error| Error::failed(format!("port {port}: {error}")))?;
    let server = Arc::new(Server {
        client,
        proxy: proxy.to_owned(),
        host: listener.local_addr().map_err(|error| Error::failed(error.to_string()))?.to_string(),
        root: format!("/{:032x}/", rand::random::<u128>()),
    });
    print(&format!("http://{}{}\n", server.host, server.root))?;
    note("Open this address in a browser on this machine, or add a page such as `clusters` for curl. Press Ctrl-C to stop.");
    let app = Router::new().fallback(async |State(server), request| (HEADERS, respond(server, request).await));
    let app = app.with_state(server.clone());
    runtime.block_on(async {
        serve::http(
            listener,
            app,
            serve::ListenerLimits::default(),
            TaskGroup::new(),
            CancellationToken::new(),
        )
        .await
    });
    Ok(())
}

async fn respond(server: Arc<Server>, request: Request) -> Response {
    let (head, _) = request.into_parts();
    // Guard against DNS rebinding: another site can point its own name at this machine.
    let is_own_host = head.headers.get(header::HOST).is_some_and(|host| *host == server.host);
    let Some(name) = head.uri.path().strip_prefix(&server.root).filter(|_| is_own_host) else {
        return (StatusCode::FORBIDDEN, "open the address that `ursactl describe` has printed\n").into_response();
    };
    if head.method != Method::GET {
        return (
            StatusCode::METHOD_NOT_ALLOWED,
            [(header::ALLOW, "GET")],
            "these pages are read-only\n",
        )
            .into_response();
    }
    if name.is_empty() {
        return Html(index()).into_response();
    }
    let Some(page) = PAGES.iter().find(|page| page.name == name) else {
        let names = PAGES.map(|page| page.name).join(", ");
        return (StatusCode::NOT_FOUND, format!("the pages are {names}\n")).into_response();
    };
    let Some(route) = page.route(head.uri.query().unwrap_or_default()) else {
        let message = format!("the parameters of this page are [{}]\n", page.parameters.join(", "));
        return (StatusCode::BAD_REQUEST, message).into_response();
    };
    match tokio::task::spawn_blocking(move || server.read(&route)).await {
        Ok(Ok(page)) => page,
        Ok(Err(error)) => (StatusCode::BAD_GATEWAY, format!("{error}\n")).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

impl Server {
    /// Reads a page from the control plane. Blocks the thread.
    fn read(&self, route: &str) -> Result<Response> {
        let mut client = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        let answer = client.call(Method::GET, &format!("{}/{route}", self.proxy), None)?;
        let kind = if answer.body.is_null() {
            "text/plain; charset=utf-8"
        } else {
            "application/json"
        };
        Ok(([(header::CONTENT_TYPE, kind)], printed(&answer)?).into_response())
    }
}

/// Returns the HTML page that links to all others.
fn index() -> String {
    let mut html = "<!DOCTYPE html><title>Envoy</title><h1>Envoy's admin pages, read-only</h1><ul>".to_owned();
    for Page { name, parameters, .. } in PAGES {
        let variants = String::from_iter(parameters.iter().map(|query| format!(" <a href=\"{name}?{query}\">?{query}</a>")));
        html += &format!("<li><a href=\"{name}\">{name}</a>{variants}");
    }
    html + "</ul>\n"
}
