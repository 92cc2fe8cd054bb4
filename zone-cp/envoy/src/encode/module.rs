//! Encodes the extensions that run in Ursa's dynamic module (`shared/module`).
//!
//! Invariant: the name of each ends in [`EXTENSION`], and the configuration is valid without it. A proxy that has lost the module removes
//! them from its stored configuration by that name (`shared/proxy/src/stored/without_module.rs`).

use envoy_types::{
    pb::{
        envoy::{
            config::{
                core::v3::{TransportSocket, transport_socket::ConfigType},
                listener::v3::Filter,
            },
            extensions::{
                dynamic_modules::v3::DynamicModuleConfig,
                filters::{
                    http::dynamic_modules::v3::{DynamicModuleFilter, DynamicModuleFilterPerRoute},
                    network::{dynamic_modules::v3::DynamicModuleNetworkFilter, http_connection_manager::v3::HttpFilter},
                },
                transport_sockets::dynamic_modules::v3::DynamicModuleTransportSocket,
            },
        },
        google::protobuf::{Any, StringValue},
    },
    util::pack_any,
};
use ursa_model::kind::{
    caller::{SpiffeIdMatch, SpiffeIdMatchType},
    mesh_traffic_permission::PermissionMatch,
};
use ursa_module::{
    EXTENSION,
    callers::{self, CallerEntry, IdTest},
    connection::{HTTP, TCP},
};
use ursa_pki::subject;
use ursa_zone_xds::message;

use super::listener;
use crate::plan::{listener::ConnectionHandler, permission::RbacPlan};

/// The runtime key without which a network filter cannot hold a close back. Source: Envoy, `ConnectionImpl::closeThroughFilterManager`.
pub(crate) const RUNTIME_KEY: &str = "envoy.reloadable_features.connection_close_through_filter_manager";

fn module() -> Option<DynamicModuleConfig> {
    Some(message!(DynamicModuleConfig {
        name: ursa_module::NAME.into(),
        // The module has a thread, and tables that outlive a configuration.
        do_not_close: true,
    }))
}

/// Builds the first network filter of a chain, if its handler uses the module. QUIC has neither HTTP/1 nor TCP.
pub(super) fn network_filter(handler: &ConnectionHandler) -> Option<Filter> {
    match handler {
        ConnectionHandler::Http(http) => (http.has_module && !http.public.as_ref().is_some_and(|public| public.http3)).then(before_http),
        ConnectionHandler::Tcp(tcp) => tcp.has_module.then(before_tcp),
    }
}

pub(super) fn before_http() -> Filter {
    listener::filter(EXTENSION, connections(HTTP, None))
}

pub(super) fn before_tcp() -> Filter {
    listener::filter(EXTENSION, connections(TCP, None))
}

/// Builds the network filter of the TCP port `port`, which ends the connections of callers that these permissions do not admit.
pub(super) fn tcp_callers(port: &str, permissions: &RbacPlan) -> Any {
    connections(TCP, Some(callers(port, permissions)))
}

fn connections(name: &str, filter_config: Option<Any>) -> Any {
    pack_any(message!(DynamicModuleNetworkFilter {
        dynamic_module_config: module(),
        filter_name: name.into(),
        filter_config,
    }))
}

/// Builds the HTTP filter that comes right before the router.
pub(super) fn http_filter() -> HttpFilter {
    let filter = message!(DynamicModuleFilter {
        dynamic_module_config: module(),
    });
    listener::http_filter(EXTENSION, pack_any(filter))
}

/// Builds the setting by which the routes `name` tell the HTTP filter their callers.
pub(super) fn http_callers(name: &str, permissions: &RbacPlan) -> (String, Any) {
    let setting = message!(DynamicModuleFilterPerRoute {
        dynamic_module_config: module(),
        filter_config: Some(callers(name, permissions)),
    });
    (EXTENSION.into(), pack_any(setting))
}

/// Builds the transport socket for HTTP/1 servers without TLS.
pub(super) fn socket() -> TransportSocket {
    let socket = message!(DynamicModuleTransportSocket {
        dynamic_module_config: module(),
        transport_socket_name: HTTP.into(),
    });
    message!(TransportSocket {
        name: EXTENSION.into(),
        config_type: Some(ConfigType::TypedConfig(pack_any(socket))),
    })
}

fn callers(port: &str, permissions: &RbacPlan) -> Any {
    let lists = [(true, &permissions.allow), (false, &permissions.deny)].into_iter();
    let entries = lists.flat_map(|(is_allowed, rules)| rules.iter().flat_map(|rule| &rule.matches).map(move |one| entry(is_allowed, one)));
    let revoked = permissions.revoked.as_ref().map_or(&[][..], |revoked| &revoked.subjects);
    pack_any(message!(StringValue {
        value: callers::encode(port, subject::NAMES_WORKLOAD, revoked, entries),
    }))
}

fn entry(is_allowed: bool, entry: &PermissionMatch) -> CallerEntry {
    let (test, id) = match (
        &entry.spiffe_id,
        entry.spiffe_id.as_ref().and_then(SpiffeIdMatch::path_in_any_domain),
    ) {
        (_, Some(path)) => (IdTest::Path, path),
        (Some(id), None) if id.kind == SpiffeIdMatchType::Exact => (IdTest::Exact, id.value.as_str()),
        (id, None) => (IdTest::Prefix, id.as_ref().map_or("", |id| &id.value)),
    };
    CallerEntry {
        is_allowed,
        test,
        id: id.into(),
        workload: entry.workload.as_deref().map(subject::containing).unwrap_or_default(),
        sni: entry.sni.as_ref().map(|sni| sni.value.clone()).unwrap_or_default(),
        request: if entry.names_requests() { entry.requests() } else { String::new() },
    }
}
