//! Serves settings to a stock `kuma-dp`, which polls its own Envoy each second on a unix socket. Hostnames are at `/dns`, and MeshMetric settings at
//! `/meshmetric`.
//! Source: Kuma, `pkg/xds/dynconf/listener.go`, `pkg/core/xds/sockets.go`; the side that asks: `app/kuma-dp/pkg/dataplane/configfetcher`.

use envoy_types::pb::envoy::{
    config::{
        core::v3::{DataSource, HeaderValue, HeaderValueOption, data_source::Specifier as Body},
        route::v3::{
            DirectResponseAction, HeaderMatcher, Route, RouteConfiguration, RouteMatch, VirtualHost, header_matcher::HeaderMatchSpecifier,
            route::Action, route_match::PathSpecifier,
        },
    },
    extensions::filters::network::http_connection_manager::v3::{Rds, http_connection_manager::RouteSpecifier},
    r#type::matcher::v3::{StringMatcher, string_matcher::MatchPattern},
};
use ursa_zone_xds::message;

use super::{
    EncodingCache,
    common::{ads, pipe, uint},
    metrics::http_listener,
};
use crate::{
    names::socket,
    snapshot::{ProxySnapshot, XdsType},
};

/// Name of the listener and of its route configuration.
const NAME: &str = "system_dynamicconfig";
const SOCKET: &str = "kuma-mesh-metric-config";

/// A document that `kuma-dp` polls.
struct Document {
    /// The document's URL path, without the leading slash. It is also used in the names of the document's routes.
    name: &'static str,
    version: String,
    body: String,
}

/// Adds a listener that serves the snapshot's hostnames and metrics settings, if it has any. `workdir` is the work directory of `kuma-dp`.
pub(crate) fn add_documents(cache: &EncodingCache, snapshot: &mut ProxySnapshot, workdir: &str) {
    let names = snapshot.names.as_ref().map(|names| Document {
        name: "dns",
        version: names.version.to_string(),
        body: names.json().to_string(),
    });
    let metrics = Some(&snapshot.metrics).filter(|metrics| !metrics.version.is_empty());
    let metrics = metrics.map(|metrics| Document {
        name: "meshmetric",
        version: metrics.version.to_string(),
        body: metrics.json().to_string(),
    });
    let documents: Vec<Document> = names.into_iter().chain(metrics).collect();
    if documents.is_empty() {
        return;
    }
    let path = socket(workdir, SOCKET);
    let versions: Vec<(&str, &str)> = documents
        .iter()
        .map(|document| (document.name, document.version.as_str()))
        .collect();
    let routes = cache.shared(None, XdsType::Route, NAME, &versions, || routes(&documents));
    let listener = cache.shared(None, XdsType::Listener, NAME, &(&path, "http_listener"), || {
        let routes = message!(Rds {
            config_source: Some(ads()),
            route_config_name: NAME.into(),
        });
        http_listener(NAME, pipe(&path), RouteSpecifier::Rds(routes))
    });
    for (kind, resource) in [(XdsType::Route, routes), (XdsType::Listener, listener)] {
        snapshot.resources.entry(kind).or_default().insert(NAME, resource);
    }
}

fn routes(documents: &[Document]) -> RouteConfiguration {
    let longest = documents.iter().map(|document| document.body.len()).max().unwrap_or_default();
    message!(RouteConfiguration {
        name: NAME.into(),
        max_direct_response_body_size_bytes: u32::try_from(longest).ok().map(uint),
        virtual_hosts: vec![message!(VirtualHost {
            name: NAME.into(),
            domains: vec!["*".into()],
            routes: documents
                .iter()
                .flat_map(|document| [unchanged(document), changed(document)])
                .collect(),
        })],
    })
}

fn route(path: &str, name: &str, headers: Vec<HeaderMatcher>, response: DirectResponseAction) -> Route {
    message!(Route {
        name: format!("{NAME}_{name}"),
        r#match: Some(message!(RouteMatch {
            path_specifier: Some(PathSpecifier::Path(format!("/{path}"))),
            headers,
        })),
        action: Some(Action::DirectResponse(response)),
    })
}

/// Route for a client that has the current version.
fn unchanged(document: &Document) -> Route {
    let same = message!(StringMatcher {
        match_pattern: Some(MatchPattern::Exact(document.version.clone())),
    });
    let header = message!(HeaderMatcher {
        name: "If-None-Match".into(),
        header_match_specifier: Some(HeaderMatchSpecifier::StringMatch(same)),
    });
    let response = message!(DirectResponseAction { status: 304 });
    route(document.name, &format!("{}_not_modified", document.name), vec![header], response)
}

fn changed(document: &Document) -> Route {
    let response = message!(DirectResponseAction {
        status: 200,
        body: Some(message!(DataSource {
            specifier: Some(Body::InlineString(document.body.clone())),
        })),
    });
    let etag = message!(HeaderValueOption {
        header: Some(message!(HeaderValue {
            key: "Etag".into(),
            value: document.version.clone(),
        })),
    });
    message!(Route {
        response_headers_to_add: vec![etag],
        ..route(document.name, document.name, Vec::new(), response)
    })
}
