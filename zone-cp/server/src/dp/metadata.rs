//! Parses a proxy's node metadata, which the bootstrap wrote. Source: Kuma, `pkg/core/xds/metadata.go`.

use std::sync::Arc;

use prost_types::{Struct, Value, value::Kind as ValueKind};
use ursa_model::{Timestamp, kind::dataplane_insight::DpVersion};
use ursa_proto::discovery::Node;
use ursa_zone_world::proxy::{AdvertisedAddress, ProxyCapacity, SidecarFiles};

use super::stored_config::{self, StoredConfigStart};

/// Maximum size of the Dataplane that a proxy sends, in bytes.
const MAX_DATAPLANE: usize = 256 * 1024;
/// Maximum bytes of keys and strings kept for the proxy's insight, which is in memory on every node.
const MAX_KEPT: usize = 256 * 1024;
/// Key that marks truncated metadata.
const CUT: &str = "ursa.io/cut";
/// Key in the dynamic metadata for the instance ID, which identifies one process of Ursa's sidecar or ingress and changes on every restart.
pub(super) const INSTANCE: &str = "ursa.io/instance";
/// Key in the dynamic metadata: the address at which other zones reach this ingress.
pub(super) const ADVERTISED_ADDRESS: &str = "ursa.io/advertised-address";
/// Feature flag of a proxy without traffic redirection, whose Envoy binds the virtual IPs directly.
/// Source: Kuma, `pkg/core/xds/types/features.go`.
const BINDS_OUTBOUNDS: &str = "feature-bind-outbounds";
/// Node metadata key that says that Envoy's listeners have had socket options ever since this Envoy started. The value is the version of
/// that set of socket options.
pub(super) const SOCKET_OPTIONS: &str = "ursa.socketOptions";
/// Key in the node metadata of an Envoy whose bootstrap has the runtime flag `tcp_proxy_delay_route_selection`.
pub(super) const DELAYS_TCP_ROUTES: &str = "ursa.delaysTcpRoutes";
/// Node metadata key that marks an Envoy in on-demand mode. The mode is fixed when Envoy starts,
/// because switching a running Envoy would remove listeners.
pub(super) const ON_DEMAND: &str = "ursa.onDemand";
/// Node metadata key of an Envoy that loads the addresses of Pods on demand.
pub(super) const CALLS_PODS: &str = "ursa.callsPods";
/// Node metadata key of an ingress that may keep uncalled ports in tables. An Envoy that started without it keeps its listener as it is.
pub(super) const TABLES: &str = "ursa.tables";
/// Node metadata key of an Envoy whose sidecar reads the [`ursa_traffic::call_log`], and whose bootstrap lets it turn that log on.
pub(super) const CALL_LOG: &str = "ursa.callLog";
/// Node metadata key of an Envoy that counts callers without a sidecar. It is set at the bootstrap, because an upgrade of the zone must
/// not replace the chains of a running Envoy.
pub(super) const COUNTS_OUTSIDE: &str = "ursa.countsOutside";
/// Node metadata key of an Envoy whose inbounds refuse the calls that they cannot deliver. It is set at the bootstrap, like [`COUNTS_OUTSIDE`].
pub(super) const REFUSES_CALLS: &str = "ursa.refusesCalls";
/// Feature flag of a sidecar that tells its Envoy which applications refuse connections.
pub(super) const REFUSES_CALLS_FEATURE: &str = "feature-refuses-calls";
/// Node metadata key of an Envoy whose bootstrap fits the listeners' defaults for each kind of peer.
pub(super) const PEER_DEFAULTS: &str = "ursa.peerDefaults";
/// Node metadata key of the proxy's memory limit, in bytes. 0 means that it is not known.
pub(super) const MEMORY: &str = "ursa.memory";
/// Node metadata key of the proxy's limit of open files. 0 means that it is not known.
pub(super) const OPEN_FILES: &str = "ursa.openFiles";
/// Maximum length of an instance ID, in bytes.
const MAX_INSTANCE: usize = 128;

/// Longest path of a file, in bytes.
const MAX_PATH: usize = 4096;

/// The parts of the metadata that this control plane uses.
#[derive(Clone, Debug, Default)]
pub struct NodeMetadata {
    /// The Dataplane as JSON, if the proxy sent one.
    pub dataplane: Option<String>,
    pub proxy_type: Option<String>,
    pub advertised: Option<AdvertisedAddress>,
    /// Instance ID of the sidecar process. It changes on every restart. A stock `kuma-dp` sends none.
    pub instance: Option<Arc<str>>,
    /// Set if the process has started from its stored configuration.
    pub stored_config_start: Option<StoredConfigStart>,
    /// Path of the system CA bundle on the proxy's machine.
    pub system_ca: Option<Arc<str>>,
    /// The socket of the SPIRE agent, if the proxy names one.
    pub spire_socket: Option<Arc<str>>,
    /// Files that Envoy shares with the sidecar process.
    pub files: Option<Arc<SidecarFiles>>,
    /// Whether the proxy's Envoy listens at the virtual IPs of services.
    pub binds_outbounds: bool,
    /// The proxy's resources, if its bootstrap has [`MEMORY`].
    pub capacity: Option<ProxyCapacity>,
    /// Whether the proxy's bootstrap has [`PEER_DEFAULTS`].
    pub has_peer_defaults: bool,
    /// Whether the proxy's bootstrap has [`SOCKET_OPTIONS`].
    pub has_socket_options: bool,
    /// Whether the version in [`SOCKET_OPTIONS`] covers the listeners of gateways and egresses. Version 1 does not.
    pub has_edge_socket_options: bool,
    /// Whether Envoy should count the outcomes of calls. The sidecar must read these counters, and its Envoy version must support them.
    pub counts_outcomes: bool,
    /// Whether the proxy's bootstrap has [`REFUSES_CALLS`].
    pub refuses_calls: bool,
    /// Whether the proxy's bootstrap has [`CALL_LOG`].
    pub has_call_log: bool,
    /// Whether the sidecar reports the calls of callers without a sidecar.
    pub counts_outside: bool,
    /// Whether the proxy's bootstrap has [`DELAYS_TCP_ROUTES`], and its Envoy knows that flag.
    pub delays_tcp_routes: bool,
    /// Whether the proxy's Envoy is too old, or not known to be new enough, to run HTTP filters that a route configuration brings.
    pub lacks_route_filters: bool,
    /// Whether the proxy's machine has IPv6. Only Ursa's sidecar checks that.
    pub has_ipv6: bool,
    /// Whether the proxy's bootstrap has [`ON_DEMAND`].
    pub is_on_demand: bool,
    /// Whether the proxy's bootstrap has [`CALLS_PODS`].
    pub calls_pods: bool,
    /// Whether the proxy's bootstrap has [`TABLES`], and its Envoy can read them.
    pub reads_tables: bool,
    /// The versions of the sidecar and of Envoy.
    pub version: Option<DpVersion>,
    /// The whole metadata as JSON, for the proxy's insight. It is cut at [`MAX_KEPT`] bytes.
    pub all: serde_json::Value,
}

/// Why metadata cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the Dataplane in the node's metadata is larger than {MAX_DATAPLANE} bytes")]
    TooLarge,
    #[error("advertised port {0:?} is not a valid port")]
    Port(String),
    #[error("the instance in the node's metadata is longer than {MAX_INSTANCE} bytes")]
    Instance,
}

/// Reads a node's metadata.
pub fn parse(node: &Node) -> Result<NodeMetadata, Error> {
    let Some(fields) = &node.metadata else {
        return Ok(NodeMetadata::default());
    };
    let text = |s: &Struct, key: &str| match s.fields.get(key).and_then(|v| v.kind.as_ref()) {
        Some(ValueKind::StringValue(s)) if !s.is_empty() => Some(s.clone()),
        _ => None,
    };
    let dataplane = text(fields, "dataplane.resource");
    if dataplane.as_ref().is_some_and(|d| d.len() > MAX_DATAPLANE) {
        return Err(Error::TooLarge);
    }
    let (mut advertised, mut instance, mut stored_config_start) = (None, None, None);
    if let Some(ValueKind::StructValue(dynamic)) = fields.fields.get("dynamicMetadata").and_then(|v| v.kind.as_ref()) {
        if let (Some(address), Some(port)) = (text(dynamic, ADVERTISED_ADDRESS), text(dynamic, "ursa.io/advertised-port")) {
            let port = port.parse().map_err(|_| Error::Port(port))?;
            advertised = Some(AdvertisedAddress { address, port });
        }
        let time = |key| Timestamp::parse_rfc3339(&text(dynamic, key)?);
        let times = time(stored_config::STARTED).zip(time(stored_config::WRITTEN));
        stored_config_start = times.map(|(started, written)| StoredConfigStart { started, written });
        instance = text(dynamic, INSTANCE);
        if instance.as_ref().is_some_and(|i| i.len() > MAX_INSTANCE) {
            return Err(Error::Instance);
        }
    }
    let path = |key: &str| text(fields, key).filter(|path| path.starts_with('/') && path.len() <= MAX_PATH);
    let files = path("workdir").map(|workdir| SidecarFiles {
        workdir,
        metrics_certificate: path("metricsCertPath").zip(path("metricsKeyPath")),
    });
    let has_feature = |wanted: &str| match fields.fields.get("features").and_then(|value| value.kind.as_ref()) {
        Some(ValueKind::ListValue(features)) => {
            let mut kinds = features.values.iter().map(|feature| &feature.kind);
            kinds.any(|kind| matches!(kind, Some(ValueKind::StringValue(name)) if name == wanted))
        }
        _ => false,
    };
    let mut left = MAX_KEPT;
    let version = fields.fields.get("version").map(|v| value_to_json(v, 0, &mut left));
    let version: Option<DpVersion> = version.and_then(|v| serde_json::from_value(v).ok());
    let mut left = MAX_KEPT;
    let limit = |key: &str| text(fields, key)?.parse().ok().filter(|limit| *limit > 0);
    Ok(NodeMetadata {
        capacity: text(fields, MEMORY).map(|_| ProxyCapacity {
            memory: limit(MEMORY),
            open_files: limit(OPEN_FILES),
        }),
        dataplane,
        proxy_type: text(fields, "dataplane.proxyType"),
        advertised,
        has_ipv6: instance.is_some()
            && fields
                .fields
                .get("ipv6Enabled")
                .is_some_and(|value| value.kind == Some(ValueKind::BoolValue(true))),
        instance: instance.map(Into::into),
        stored_config_start,
        system_ca: text(fields, "systemCaPath").filter(|path| path.len() <= MAX_PATH).map(Into::into),
        spire_socket: path("spireAgent.socketPath").map(Into::into),
        files: files.map(Arc::new),
        binds_outbounds: has_feature(BINDS_OUTBOUNDS),
        counts_outcomes: has_feature(ursa_traffic::outcome::FEATURE) && version.as_ref().is_some_and(is_envoy_1_40),
        counts_outside: text(fields, COUNTS_OUTSIDE).is_some(),
        refuses_calls: text(fields, REFUSES_CALLS).is_some(),
        has_call_log: text(fields, CALL_LOG).is_some() && version.as_ref().is_some_and(is_envoy_1_40),
        delays_tcp_routes: text(fields, DELAYS_TCP_ROUTES).is_some() && version.as_ref().is_some_and(is_envoy_1_40),
        lacks_route_filters: !version.as_ref().is_some_and(is_envoy_1_40),
        is_on_demand: text(fields, ON_DEMAND).is_some() && version.as_ref().is_some_and(is_envoy_1_40),
        calls_pods: text(fields, CALLS_PODS).is_some() && version.as_ref().is_some_and(is_envoy_1_40),
        reads_tables: text(fields, TABLES).is_some() && version.as_ref().is_some_and(is_envoy_1_40),
        has_peer_defaults: text(fields, PEER_DEFAULTS).is_some(),
        has_socket_options: text(fields, SOCKET_OPTIONS).is_some(),
        has_edge_socket_options: text(fields, SOCKET_OPTIONS).is_some_and(|version| version != "1"),
        version,
        all: struct_to_json(fields, 0, &mut left),
    })
}

/// Whether an Envoy has version 1.40 or later. An older Envoy would reject any listener that uses the stats access logger, delayed TCP
/// route selection, or the filter `filter_chain`.
pub(super) fn is_envoy_1_40(version: &DpVersion) -> bool {
    let numbers = version.envoy.iter().flat_map(|envoy| envoy.version.split(['.', '-']));
    numbers.map_while(|number| number.parse().ok()).take(2).collect::<Vec<u32>>() >= vec![1, 40]
}

/// Maximum nesting depth of the metadata that is kept. It limits the recursion that a client can cause.
const MAX_DEPTH: usize = 16;

/// Converts a protobuf `Struct` to JSON. Fields that do not fit into the remaining `left` bytes are omitted, and the key `CUT` is then
/// added.
fn struct_to_json(fields: &Struct, depth: usize, left: &mut usize) -> serde_json::Value {
    let mut out = serde_json::Map::new();
    for (key, value) in &fields.fields {
        let text = match &value.kind {
            Some(ValueKind::StringValue(text)) => text.len(),
            _ => 0,
        };
        let size = key.len() + text + ENTRY;
        if size > *left {
            out.insert(CUT.into(), true.into());
            continue;
        }
        *left -= size;
        out.insert(key.clone(), value_to_json(value, depth, left));
    }
    serde_json::Value::Object(out)
}

/// Approximate size of an entry without its key and text, in bytes.
const ENTRY: usize = 16;

fn value_to_json(value: &Value, depth: usize, left: &mut usize) -> serde_json::Value {
    if depth >= MAX_DEPTH {
        return serde_json::Value::Null;
    }
    match &value.kind {
        None | Some(ValueKind::NullValue(_)) => serde_json::Value::Null,
        Some(ValueKind::BoolValue(b)) => (*b).into(),
        Some(ValueKind::NumberValue(n)) => serde_json::Number::from_f64(*n).map_or(serde_json::Value::Null, Into::into),
        Some(ValueKind::StringValue(s)) => s.clone().into(),
        Some(ValueKind::StructValue(s)) => struct_to_json(s, depth + 1, left),
        Some(ValueKind::ListValue(l)) => {
            let mut out = Vec::new();
            for value in &l.values {
                let size = ENTRY
                    + if let Some(ValueKind::StringValue(text)) = &value.kind {
                        text.len()
                    } else {
                        0
                    };
                if size > *left {
                    break;
                }
                *left -= size;
                out.push(value_to_json(value, depth + 1, left));
            }
            out.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(s: String) -> Value {
        Value {
            kind: Some(ValueKind::StringValue(s)),
        }
    }

    #[test]
    fn oversized_metadata_is_truncated_and_keeps_the_version() {
        let version = Struct {
            fields: [(
                "envoy".to_owned(),
                Value {
                    kind: Some(ValueKind::StructValue(Struct {
                        fields: [("version".to_owned(), text("1.40.0".into()))].into(),
                    })),
                },
            )]
            .into(),
        };
        let list = prost_types::ListValue {
            values: vec![text("x".into()); 200_000],
        };
        let fields = [
            ("a".to_owned(), text("x".repeat(3_000_000))),
            (
                "b".to_owned(),
                Value {
                    kind: Some(ValueKind::ListValue(list)),
                },
            ),
            (
                "version".to_owned(),
                Value {
                    kind: Some(ValueKind::StructValue(version)),
                },
            ),
        ];
        let node = Node {
            metadata: Some(Struct {
                fields: fields.into_iter().collect(),
            }),
            ..Node::default()
        };
        let meta = parse(&node).unwrap();
        assert!(meta.all.to_string().len() < 2 * MAX_KEPT, "{}", meta.all.to_string().len());
        assert_eq!(meta.all[CUT], true);
        assert_eq!(meta.version.unwrap().envoy.unwrap().version, "1.40.0");
    }
}
