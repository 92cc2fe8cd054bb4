//! Takes Ursa's own filters out of an encoded listener while a MeshProxyPatch changes it, and puts them back. A patch finds filters by
//! their index, and its JSON would drop the field by which Lua filters share their memory.

use envoy_types::{
    pb::envoy::{
        config::listener::v3::{Filter, Listener, filter::ConfigType},
        extensions::filters::network::{
            http_connection_manager::v3::{HttpConnectionManager, HttpFilter, http_connection_manager::CodecType},
            tcp_proxy::v3::TcpProxy,
        },
    },
    util::pack_any,
};
use prost::{Message, Name};
use ursa_module::EXTENSION;

use super::{connection_filters, module};

/// The filters that a listener has had.
#[derive(Default)]
pub(crate) struct HiddenFilters {
    of_connections: Option<HttpFilter>,
    has_module: bool,
}

impl HiddenFilters {
    /// Returns the listener without the filters, and the filters.
    pub(crate) fn take_out(listener: &[u8]) -> Option<(Vec<u8>, Self)> {
        let (mut listener, mut hidden) = (Listener::decode(listener).ok()?, Self::default());
        for chain in &mut listener.filter_chains {
            hidden.has_module |= chain.filters.extract_if(.., |filter| filter.name == EXTENSION).count() > 0;
            edit_manager(&mut chain.filters, |manager| {
                for filter in manager
                    .http_filters
                    .extract_if(.., |filter| [connection_filters::FILTER, EXTENSION].contains(&&*filter.name))
                {
                    match filter.name == EXTENSION {
                        true => hidden.has_module = true,
                        false => hidden.of_connections = Some(filter),
                    }
                }
            });
        }
        Some((listener.encode_to_vec(), hidden))
    }

    /// Puts the filters into each chain of an encoded listener.
    pub(crate) fn put_back(&self, encoded: Vec<u8>) -> Vec<u8> {
        let Ok(mut listener) = Listener::decode(encoded.as_slice()) else {
            return encoded;
        };
        for chain in &mut listener.filter_chains {
            let is_tcp =
                |last: &Filter| matches!(&last.config_type, Some(ConfigType::TypedConfig(any)) if any.type_url == TcpProxy::type_url());
            let mut first = chain.filters.last().is_some_and(is_tcp).then(module::before_tcp);
            edit_manager(&mut chain.filters, |manager| {
                first = (manager.codec_type() != CodecType::Http3).then(module::before_http);
                let before_router = manager.http_filters.len().saturating_sub(1);
                manager
                    .http_filters
                    .splice(before_router..before_router, self.has_module.then(module::http_filter));
                manager.http_filters.splice(..0, self.of_connections.clone());
            });
            chain.filters.splice(..0, first.filter(|_| self.has_module));
        }
        listener.encode_to_vec()
    }
}

fn edit_manager(filters: &mut [Filter], mut edit: impl FnMut(&mut HttpConnectionManager)) {
    for filter in filters {
        if let Some(ConfigType::TypedConfig(config)) = &mut filter.config_type
            && config.type_url == HttpConnectionManager::type_url()
            && let Ok(mut manager) = HttpConnectionManager::decode(config.value.as_slice())
        {
            edit(&mut manager);
            *config = pack_any(manager);
        }
    }
}
