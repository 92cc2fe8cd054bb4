//! What a stock `kuma-dp` is told: it asks its own Envoy, each second, at a unix socket. Hostnames are at `/dns`, and what a MeshMetric says at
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

use super::{
    Encoder,
    common::{ads, pipe, uint},
    metrics::http_listener,
};
use crate::{
    names::socket,
    snapshot::{ProxySnapshot, XdsType},
};

/// Listener and routes.
const NAME: &str = "system_dynamicconfig";
const SOCKET: &str = "kuma-mesh-metric-config";

/// One thing that is told.
struct Told {
    /// Its path without the slash, and in the names of its routes.
    name: &'static str,
    version: String,
    body: String,
}

/// Adds a listener that answers with the snapshot's hostnames and with what is said of its metrics, if it has any of these. `workdir`: of the
/// proxy's program.
pub fn tell_program(encoder: &Encoder, snapshot: &mut ProxySnapshot, workdir: &str) {
    let names = snapshot.names.as_ref().map(|names| Told {
        name: "dns",
        version: names.version.to_string(),
        body: names.json().to_string(),
    });
    let metrics = Some(&snapshot.metrics).filter(|metrics| !metrics.version.is_empty());
    let metrics = metrics.map(|metrics| Told {
        name: "meshmetric",
        version: metrics.version.to_string(),
        body: metrics.json().to_string(),
    });
    let told: Vec<Told> = names.into_iter().chain(metrics).collect();
    if told.is_empty() {
        return;
    }
    let path = socket(workdir, SOCKET);
    let versions: Vec<(&str, &str)> = told.iter().map(|told| (told.name, told.version.as_str())).collect();
    let routes = encoder.shared(None, XdsType::Route, NAME, &versions, || routes(&told));
    let listener = encoder.shared(None, XdsType::Listener, NAME, &(&path, "http_listener"), || {
        let routes = Rds {
            config_source: Some(ads()),
            route_config_name: NAME.into(),
        };
        http_listener(NAME, pipe(&path), RouteSpecifier::Rds(routes))
    });
    for (kind, resource) in [(XdsType::Route, routes), (XdsType::Listener, listener)] {
        snapshot.resources.entry(kind).or_default().insert(NAME, resource);
    }
}

fn routes(told: &[Told]) -> RouteConfiguration {
    let longest = told.iter().map(|told| told.body.len()).max().unwrap_or_default();
    RouteConfiguration {
        name: NAME.into(),
        max_direct_response_body_size_bytes: u32::try_from(longest).ok().map(uint),
        virtual_hosts: vec![VirtualHost {
            name: NAME.into(),
            domains: vec!["*".into()],
            routes: told.iter().flat_map(|told| [unchanged(told), changed(told)]).collect(),
            ..VirtualHost::default()
        }],
        ..RouteConfiguration::default()
    }
}

fn route(path: &str, name: &str, headers: Vec<HeaderMatcher>, response: DirectResponseAction) -> Route {
    Route {
        name: format!("{NAME}_{name}"),
        r#match: Some(RouteMatch {
            path_specifier: Some(PathSpecifier::Path(format!("/{path}"))),
            headers,
            ..RouteMatch::default()
        }),
        action: Some(Action::DirectResponse(response)),
        ..Route::default()
    }
}

/// For who has it already.
fn unchanged(told: &Told) -> Route {
    let same = StringMatcher {
        match_pattern: Some(MatchPattern::Exact(told.version.clone())),
        ..StringMatcher::default()
    };
    let header = HeaderMatcher {
        name: "If-None-Match".into(),
        header_match_specifier: Some(HeaderMatchSpecifier::StringMatch(same)),
        ..HeaderMatcher::default()
    };
    let response = DirectResponseAction {
        status: 304,
        ..DirectResponseAction::default()
    };
    route(told.name, &format!("{}_not_modified", told.name), vec![header], response)
}

fn changed(told: &Told) -> Route {
    let response = DirectResponseAction {
        status: 200,
        body: Some(DataSource {
            specifier: Some(Body::InlineString(told.body.clone())),
            ..DataSource::default()
        }),
        ..DirectResponseAction::default()
    };
    let etag = HeaderValueOption {
        header: Some(HeaderValue {
            key: "Etag".into(),
            value: told.version.clone(),
            ..HeaderValue::default()
        }),
        ..HeaderValueOption::default()
    };
    Route {
        response_headers_to_add: vec![etag],
        ..route(told.name, told.name, Vec::new(), response)
    }
}
