//! Moves clients off an HTTP connection that still has an outdated connection manager, without ending its streams.
//!
//! An open connection keeps the manager that it began with, and so its access logs and traces. But it gets new routes. So each manager has
//! a filter that drains the connection, and the routes switch that filter off only for the current manager. An HTTP/1 client gets
//! `connection: close` with its next response, and an HTTP/2 client gets GOAWAY. Running streams and WebSockets continue.
//! Source: Envoy, `configuration/http/http_filters/lua_filter`, `drainConnectionUponCompletion()`.

use std::{collections::BTreeSet, sync::Arc};

use envoy_types::{
    pb::{
        envoy::{
            config::route::v3::{FilterConfig, RouteConfiguration},
            extensions::filters::{
                http::lua::v3::{Lua, LuaPerRoute},
                network::http_connection_manager::v3::HttpFilter,
            },
        },
        google::protobuf::{Any, Struct},
    },
    util::pack_any,
};
use prost::Message;
use ursa_zone_xds::message;

use super::{common::inline_text, listener};
use crate::plan::listener::HttpConnectionManagerPlan;

/// Name of the filter in a manager without a generation. That filter is off unless the routes switch it on, so most routes need no entry.
const FILTER: &str = "ursa.renew";
const SCRIPT: &str = "function envoy_on_request(handle) handle:streamInfo():drainConnectionUponCompletion() end";

fn filter_name(generation: Option<&str>) -> String {
    generation.map_or_else(|| FILTER.to_owned(), |generation| format!("{FILTER}.{generation}"))
}

/// Encodes a Lua filter that shares its interpreter with all filters of the same `name`.
/// Otherwise each listener needs 80 KiB for each thread.
pub(super) fn shared_script(name: &str, source: &str, filter_context: Option<Struct>) -> Any {
    pack_any(message!(Lua {
        default_source_code: Some(inline_text(source)),
        filter_context,
        shared_vm_id: name.to_owned(),
    }))
}

/// Encodes a connection manager with the filter. It comes first, so that a refused request renews its connection too.
pub(super) fn manager(http: &HttpConnectionManagerPlan, generation: Option<&str>) -> Any {
    let script = shared_script(FILTER, SCRIPT, None);
    let filter = message!(HttpFilter {
        disabled: generation.is_none(),
        ..listener::http_filter(&filter_name(generation), script)
    });
    let mut manager = listener::manager(http);
    manager.http_filters.insert(0, filter);
    pack_any(manager)
}

/// Returns encoded routes under which only managers of these generations keep their connections. Protobuf merges two messages that are
/// joined: <https://protobuf.dev/programming-guides/encoding/#last-one-wins>
pub(super) fn routes(encoded: &[u8], current: &BTreeSet<Option<Arc<str>>>) -> Vec<u8> {
    let off = pack_any(message!(FilterConfig { disabled: true }));
    let on = (FILTER.to_owned(), pack_any(LuaPerRoute::default()));
    let switches = current.iter().map(|generation| (filter_name(generation.as_deref()), off.clone()));
    let added = message!(RouteConfiguration {
        typed_per_filter_config: [on].into_iter().chain(switches).collect(),
    });
    [encoded, &added.encode_to_vec()].concat()
}
