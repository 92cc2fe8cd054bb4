//! Socket settings: TCP keep-alive on every hop, and for calls between zones short queues and the addresses of
//! lanes (routes to one instance behind an ingress).
//!
//! One HTTP/2 connection carries many calls. On a slow link, a small call waits behind the queued
//! data of a download, and by default Envoy and Linux each queue megabytes. These settings reduce
//! that to a few hundred KiB.
//!
//! They also limit a connection's bytes in flight to two thirds of the send buffer, which is 2.8 MB by default. `TCP_NOTSENT_LOWAT` makes the
//! writer wait after every few writes, and Linux wakes it only while a third of the buffer is free (`__sk_stream_is_writeable` in
//! `include/net/sock.h`).

use std::net::Ipv4Addr;

use envoy_types::{
    pb::{
        envoy::{
            config::{
                cluster::v3::{Cluster, UpstreamConnectionOptions},
                core::v3::{
                    SocketOption, SubstitutionFormatString, TcpKeepalive, TlvEntry, socket_option, substitution_format_string::Format,
                },
                listener::v3::Listener,
            },
            extensions::filters::{
                common::set_filter_state::v3::{
                    FilterStateValue,
                    filter_state_value::{Key, Value},
                },
                network::set_filter_state::v3::Config,
            },
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use sha2::{Digest, Sha256};
use ursa_zone_world::addresses::IpAndPort;
use ursa_zone_xds::message;

use super::common::{inline_text, uint};
use crate::plan::{
    self,
    cluster::{ClusterDiscovery, CrossZoneHop},
};

/// Maximum bytes that Envoy may queue for a connection. The kernel's queue of unsent bytes gets the same limit.
pub(super) const QUEUE: u32 = 64 * 1024;
/// Bytes that Envoy may queue for a local socket of a tunnel. A call passes several of these sockets.
const TUNNEL_QUEUE: u32 = 16 * 1024;
/// Receive buffer of the ingress' connections to instances. Linux doubles it, which allows 2 Gbit/s at a round trip of 1 ms.
const RECEIVE_BUFFER: u32 = 128 * 1024;
/// Idle time before TCP keep-alive probes start, in seconds. Azure's load balancers drop an idle
/// connection after 240 s, and AWS's after 350 s.
const KEEPALIVE_IDLE: u32 = 30;
const KEEPALIVE_INTERVAL: u32 = 5;
const KEEPALIVE_PROBES: u32 = 3;

// Level and name of socket options on Linux: `include/uapi/asm-generic/socket.h` and `include/uapi/linux/tcp.h`.
const SO_RCVBUF: (i64, i64) = (1, 8);
const SO_KEEPALIVE: (i64, i64) = (1, 9);
const TCP_KEEPIDLE: (i64, i64) = (6, 4);
const TCP_KEEPINTVL: (i64, i64) = (6, 5);
const TCP_KEEPCNT: (i64, i64) = (6, 6);
const TCP_NOTSENT_LOWAT: (i64, i64) = (6, 25);

fn option(((level, name), value): ((i64, i64), u32)) -> SocketOption {
    message!(SocketOption {
        level,
        name,
        value: Some(socket_option::Value::IntValue(value.into())),
    })
}

/// Adds TCP keep-alive to a cluster that makes TCP connections. The proxy answers the keep-alive probes of its application, so only its own
/// probes can detect a peer that has vanished.
pub(super) fn keep_alive(message: &mut Cluster, cluster: &plan::ClusterPlan) {
    if matches!(cluster.members, ClusterDiscovery::Pipe(_) | ClusterDiscovery::Nobody) {
        return;
    }
    message.upstream_connection_options = Some(message!(UpstreamConnectionOptions {
        tcp_keepalive: Some(message!(TcpKeepalive {
            keepalive_time: Some(uint(KEEPALIVE_IDLE)),
            keepalive_interval: Some(uint(KEEPALIVE_INTERVAL)),
            keepalive_probes: Some(uint(KEEPALIVE_PROBES)),
        })),
    }));
}

/// Adds the buffer and socket settings to a cluster, according to the hop (`leg`) that it serves.
pub(super) fn cluster(message: &mut Cluster, leg: CrossZoneHop, members: &ClusterDiscovery) {
    message.per_connection_buffer_limit_bytes = Some(uint(QUEUE));
    let options: &[_] = match leg {
        // The hop to the application needs only the buffer limit that is set above. That limit bounds how much data Envoy queues from the
        // application before it stops reading.
        CrossZoneHop::ToApplication => return,
        CrossZoneHop::ToTunnel => {
            message.per_connection_buffer_limit_bytes = Some(uint(TUNNEL_QUEUE));
            // Socket options of a cluster have no effect on a Unix socket.
            if matches!(members, ClusterDiscovery::Pipe(_)) {
                return;
            }
            &[(TCP_NOTSENT_LOWAT, TUNNEL_QUEUE), (SO_RCVBUF, 2 * TUNNEL_QUEUE)]
        }
        CrossZoneHop::FromIngress => &[(TCP_NOTSENT_LOWAT, QUEUE), (SO_RCVBUF, RECEIVE_BUFFER)],
        CrossZoneHop::ToIngress => &[(TCP_NOTSENT_LOWAT, QUEUE)],
    };
    let bind = message.upstream_bind_config.get_or_insert_default();
    bind.socket_options.extend(options.iter().copied().map(option));
}

/// Adds the buffer and keep-alive settings to a listener. If the listener has its own socket, accepted connections inherit the socket's
/// options.
///
/// Never change these socket options for a running Envoy. Envoy rejects such a change unless `enable_reuse_port` is set
/// (`ListenerImpl::socketOptionsEqual`).
pub(super) fn listener(message: &mut Listener, has_socket: bool) {
    message.per_connection_buffer_limit_bytes = Some(uint(QUEUE));
    let options = [
        (TCP_NOTSENT_LOWAT, QUEUE),
        (SO_KEEPALIVE, 1),
        (TCP_KEEPIDLE, KEEPALIVE_IDLE),
        (TCP_KEEPINTVL, KEEPALIVE_INTERVAL),
        (TCP_KEEPCNT, KEEPALIVE_PROBES),
    ];
    message.socket_options = options.into_iter().filter(|_| has_socket).map(option).collect();
}

/// Returns a dummy first address for a lane, which is an endpoint for one instance behind an ingress. Lanes through the same ingress need
/// different first addresses, because Envoy drops endpoints whose first addresses are equal.
///
/// The dummy is a multicast address. Linux refuses a TCP connection to it without sending a packet
/// (`tcp_v4_connect`), and Envoy immediately tries the next, real address.
pub(super) fn lane_address(ingress: &IpAndPort, lane: &str) -> IpAndPort {
    let digest: [u8; 32] = Sha256::digest(format!("{ingress} {lane}")).into();
    IpAndPort {
        ip: Ipv4Addr::new(239, digest[0], digest[1], digest[2]).into(),
        port: u16::from_be_bytes([digest[3], digest[4]]).max(1),
    }
}

/// Builds the custom TLV field of a PROXY protocol header that states the purpose of a connection. `zone-ingress/src/tunnels/header.rs`
/// reads it.
pub(super) fn purpose(format: &str) -> TlvEntry {
    message!(TlvEntry {
        r#type: 0xE0,
        format_string: Some(message!(SubstitutionFormatString {
            format: Some(Format::TextFormatSource(inline_text(format))),
        })),
    })
}

/// Builds the network filter that sends a connection to the address in this variable of Envoy's environment.
pub(crate) fn address_from_environment(variable: &&str) -> Any {
    let format = format!("%ENVIRONMENT({variable})%");
    pack_any(message!(Config {
        on_new_connection: vec![super::caller::value("envoy.network.transport_socket.original_dst_address", &format)],
    }))
}

/// Builds the network filter that stores, under `key`, the position of a connection's SNI on a hash ring.
///
/// Envoy places a host's first entry on the ring at the hash of `<hash_key>_0`
/// (`source/extensions/load_balancing_policies/ring_hash/ring_hash_lb.cc`). The filter appends the same `_0` to the SNI. So a connection
/// whose SNI equals a host's `hash_key` reaches that host. Any other connection reaches the next host on the ring.
pub(crate) fn ring_position(key: &&str) -> Any {
    let value = message!(FilterStateValue {
        key: Some(Key::ObjectKey((*key).into())),
        factory_key: "envoy.hashable_string".into(),
        value: Some(Value::FormatString(message!(SubstitutionFormatString {
            format: Some(Format::TextFormatSource(inline_text("%REQUESTED_SERVER_NAME%_0"))),
        }))),
    });
    pack_any(message!(Config {
        on_new_connection: vec![value],
    }))
}
