//! Encodes HTTP filters that travel in a route configuration. The listener has a slot for them, which is disabled until a route fills it.
//! A request takes its route and these filters from the same version of the route configuration.
//! Source: Envoy, `extensions/filters/http/filter_chain/v3/filter_chain.proto`.

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::TypedExtensionConfig,
            extensions::filters::http::filter_chain::v3::{FilterChain, FilterChainConfig, FilterChainConfigPerRoute},
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use ursa_zone_xds::message;

use crate::plan::FilterExtension;

/// Name of the slot for the guards of an inbound, of an egress' external service, or of a gateway's host.
pub(crate) const GUARDS: &str = "ursa.guards";
/// Name of the slot for the external authorization filters of a gateway's route. It runs after authentication.
pub(crate) const AUTHORIZATION: &str = "ursa.route_authorization";

/// Returns the listener's filter for a slot.
pub(crate) fn empty(slot: &'static str) -> FilterExtension {
    FilterExtension::new(slot, (), |()| pack_any(FilterChainConfig::default()))
}

/// Returns the setting by which routes run `filters` in a slot. Returns `None` if there are no filters, because Envoy refuses an empty list.
pub(crate) fn filled(slot: &'static str, filters: Vec<FilterExtension>) -> Option<FilterExtension> {
    (!filters.is_empty()).then(|| FilterExtension::new(slot, filters, |filters| chain(filters)))
}

fn chain(filters: &[FilterExtension]) -> Any {
    let filter = |filter: &FilterExtension| {
        message!(TypedExtensionConfig {
            name: filter.name.into(),
            typed_config: Some(filter.message()),
        })
    };
    pack_any(message!(FilterChainConfigPerRoute {
        filter_chain: Some(message!(FilterChain {
            filters: filters.iter().map(filter).collect(),
        })),
    }))
}
