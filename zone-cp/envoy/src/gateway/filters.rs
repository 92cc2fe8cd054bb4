//! Filters that only the routes of a gateway have: CORS, the limit of a body's size, and the port of a redirect.
//! Source: Envoy, `extensions/filters/http/{cors,filter_chain,body_size_limit,lua}/v3`.

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::TypedExtensionConfig,
            extensions::filters::http::{
                body_size_limit::v3::BodySizeLimit,
                cors::v3::{Cors as CorsFilter, CorsPolicy},
                filter_chain::v3::{FilterChain, FilterChainConfigPerRoute},
                lua::v3::{Lua, LuaPerRoute, lua_per_route::Override},
            },
        },
        google::protobuf::{Any, UInt64Value},
    },
    util::pack_any,
};
use ursa_model::kind::mesh_http_route::{
    FilterType, HttpRouteConf,
    cors::{ALL, CorsConf, CorsOrigin},
};
use ursa_zone_xds::message;

use crate::{
    encode::{boolean, guard_slot, inline_text, text},
    plan::{FilterExtension, TextMatch},
};

const CORS: &str = "envoy.filters.http.cors";
/// Name of the filter that wraps `body_size_limit`. A route cannot configure that filter directly.
const CHAIN: &str = "envoy.filters.http.filter_chain";
/// Name of the filter that removes the default port from a redirect, and of its Lua script.
pub(super) const USUAL_PORT: &str = "ursa.redirect_port";
/// A Lua script that removes the default port from `location`. Envoy can set a port or keep that of the request, but cannot omit it.
const REMOVE_USUAL_PORT: &str = r#"function envoy_on_request(request) end
function envoy_on_response(response)
  local location = response:headers():get("location")
  if location then
    response:headers():replace("location", (location:gsub("^(https://[^/]+):443/", "%1/"):gsub("^(http://[^/]+):80/", "%1/")))
  end
end
"#;
/// Default lifetime of a CORS preflight answer, in seconds. Source: the Gateway API.
const MAX_AGE: u32 = 5;

/// Returns the listener's filters, which are disabled until a route configures them. CORS comes
/// first, so that error responses of later filters get CORS headers and browsers can read them.
pub(super) fn of_listener() -> [FilterExtension; 2] {
    [
        FilterExtension::new(CORS, (), |()| pack_any(CorsFilter::default())),
        guard_slot::empty(CHAIN),
    ]
}

pub(super) fn of_rule(conf: &HttpRouteConf) -> Vec<FilterExtension> {
    let filters = conf.filters.iter().flatten().filter(|filter| filter.kind == FilterType::Cors);
    let cors = filters.filter_map(|filter| filter.cors.clone()).take(1);
    let size = conf.max_request_bytes.map(|bytes| FilterExtension::new(CHAIN, bytes, body_limit));
    cors.map(|conf| FilterExtension::new(CORS, conf, cors_policy)).chain(size).collect()
}

/// Returns the filter that shortens redirects. A listener has it only if one of its routes uses it.
pub(super) fn redirect_script() -> FilterExtension {
    FilterExtension::new(USUAL_PORT, (), |()| {
        pack_any(message!(Lua {
            source_codes: [(USUAL_PORT.to_owned(), inline_text(REMOVE_USUAL_PORT))].into(),
            clear_route_cache: Some(boolean(false)),
        }))
    })
}

/// Makes a route's redirect leave out port 80 after `http` and port 443 after `https`.
pub(super) fn without_usual_port() -> FilterExtension {
    FilterExtension::new(USUAL_PORT, (), |()| {
        pack_any(message!(LuaPerRoute {
            r#override: Some(Override::Name(USUAL_PORT.into())),
        }))
    })
}

fn body_limit(bytes: &u64) -> Any {
    let limit = message!(TypedExtensionConfig {
        name: "envoy.filters.http.body_size_limit".into(),
        typed_config: Some(pack_any(message!(BodySizeLimit {
            max_request_bytes: Some(message!(UInt64Value { value: *bytes })),
        }))),
    });
    pack_any(message!(FilterChainConfigPerRoute {
        filter_chain: Some(message!(FilterChain { filters: vec![limit] })),
    }))
}

fn cors_policy(conf: &CorsConf) -> Any {
    // If the list is exactly `*`, Envoy echoes the method or headers that the browser asks for.
    let list = |items: &[String]| {
        if items.iter().any(|item| item == ALL) {
            ALL.to_owned()
        } else {
            items.join(", ")
        }
    };
    let origins = conf.allow_origins.iter().filter_map(|origin| origin_pattern(origin));
    pack_any(message!(CorsPolicy {
        allow_origin_string_match: origins.map(|pattern| text(&TextMatch::Regex(pattern))).collect(),
        allow_methods: list(&conf.allow_methods),
        allow_headers: list(&conf.allow_headers),
        expose_headers: list(&conf.expose_headers),
        max_age: conf.max_age.unwrap_or(MAX_AGE).to_string(),
        allow_credentials: Some(boolean(conf.allow_credentials)),
        forward_not_matching_preflights: Some(boolean(false)),
    }))
}

fn origin_pattern(origin: &str) -> Option<String> {
    if origin == ALL {
        return Some(".*".into());
    }
    let CorsOrigin { scheme, host, port } = CorsOrigin::parse(origin)?;
    let host = host.replace('.', r"\.").replace('*', "[a-z0-9.-]+");
    Some(format!(
        "(?i){scheme}://{host}{}",
        port.map(|port| format!(":{port}")).unwrap_or_default()
    ))
}
