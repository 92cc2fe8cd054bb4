//! Encodes Envoy's messages for a connection that waits until the zone has sent the configuration of the called service
//! ([`crate::on_demand`]). Source: Envoy, `on_demand` in `extensions/filters/network/tcp_proxy/v3/tcp_proxy.proto`, and its pages "Proxy
//! Protocol" and "Well Known Filter State Objects".

use std::time::Duration;

use envoy_types::{
    pb::{
        envoy::{
            config::{
                core::v3::{
                    Address, Pipe, ProxyProtocolConfig, RuntimeFeatureFlag, TransportSocket, address, proxy_protocol_config::Version,
                    transport_socket,
                },
                listener::v3::{Listener, ListenerFilter, listener_filter},
            },
            extensions::{
                filters::{
                    listener::proxy_protocol::v3::ProxyProtocol,
                    network::{local_ratelimit::v3::LocalRateLimit, set_filter_state::v3::Config, tcp_proxy::v3::tcp_proxy::OnDemand},
                },
                transport_sockets::{proxy_protocol::v3::ProxyProtocolUpstreamTransport, raw_buffer::v3::RawBuffer},
            },
            r#type::v3::TokenBucket,
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use serde::Serialize;
use ursa_zone_xds::message;
use ursa_zone_xds::names::ON_DEMAND_PREFIX;

use super::{
    caller,
    common::{ads, boolean, duration, uint},
};
use crate::plan::FilterExtension;

/// Builds the filter that selects a connection's cluster. The cluster name is a fixed prefix followed by the connection's destination IP
/// address.
pub(crate) fn name_cluster() -> FilterExtension {
    FilterExtension::new("envoy.filters.network.set_filter_state", ON_DEMAND_PREFIX, |prefix| {
        let name = format!("{prefix}%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%");
        pack_any(message!(Config {
            on_new_connection: vec![caller::value("envoy.tcp_proxy.cluster", &name)],
        }))
    })
}

/// A rate limit for new connections, as a token bucket. It holds `burst` tokens, and gains `more` tokens in each `interval`. Envoy closes
/// connections that exceed the limit.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Limit {
    pub(crate) stat_prefix: &'static str,
    pub(crate) burst: u32,
    pub(crate) more: u32,
    pub(crate) interval: Duration,
    /// If set, the limit applies only while the runtime flag with this key is true.
    pub(crate) only_while: Option<&'static str>,
}

impl Limit {
    pub(crate) fn filter(self) -> FilterExtension {
        FilterExtension::new("envoy.filters.network.local_ratelimit", self, |limit| {
            pack_any(message!(LocalRateLimit {
                stat_prefix: limit.stat_prefix.into(),
                token_bucket: Some(message!(TokenBucket {
                    max_tokens: limit.burst,
                    tokens_per_fill: Some(uint(limit.more)),
                    fill_interval: Some(duration(limit.interval)),
                })),
                runtime_enabled: limit.only_while.map(|key| message!(RuntimeFeatureFlag {
                    default_value: Some(boolean(false)),
                    runtime_key: key.into(),
                })),
            }))
        })
    }
}

pub(super) fn wait_for_cluster(timeout: Duration) -> OnDemand {
    message!(OnDemand {
        odcds_config: Some(ads()),
        timeout: Some(duration(timeout)),
    })
}

/// Moves a listener to a Unix socket, and makes it read a PROXY header first. Only Envoy's user may connect, because Envoy trusts that header.
pub(super) fn listen_at_pipe(listener: &mut Listener, path: &str) {
    let pipe = message!(Pipe {
        path: path.into(),
        mode: 0o600,
    });
    listener.address = Some(message!(Address {
        address: Some(address::Address::Pipe(pipe)),
    }));
    let read_header = message!(ListenerFilter {
        name: "envoy.filters.listener.proxy_protocol".into(),
        config_type: Some(listener_filter::ConfigType::TypedConfig(pack_any(ProxyProtocol::default()))),
    });
    listener.listener_filters.insert(0, read_header);
}

/// Builds the transport socket that begins each connection with a PROXY protocol header. If `with_purpose` is set, the header also carries
/// the custom TLV fields that the TCP proxy sets.
pub(super) fn send_addresses(with_purpose: bool) -> TransportSocket {
    let socket = |name: &str, config: Any| {
        message!(TransportSocket {
            name: name.into(),
            config_type: Some(transport_socket::ConfigType::TypedConfig(config)),
        })
    };
    let transport = message!(ProxyProtocolUpstreamTransport {
        config: Some(message!(ProxyProtocolConfig {
            version: Version::V2.into(),
            pass_through_tlvs: with_purpose.then(Default::default),
        })),
        transport_socket: Some(socket("envoy.transport_sockets.raw_buffer", pack_any(RawBuffer::default()))),
    });
    socket("envoy.transport_sockets.upstream_proxy_protocol", pack_any(transport))
}
