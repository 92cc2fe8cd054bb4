//! Extracts the names of endpoints, secrets, filters and routes from an encoded `Cluster` or `Listener`. An Envoy requests these next.
//!
//! The protobuf messages here declare only the fields that lead to those names. The decoder skips all other fields, which the
//! simulated sidecars do not need. Source: Envoy's API v3 (field numbers): `cluster.proto`, `listener.proto`,
//! `listener_components.proto`, `base.proto`, `tls.proto`, `common.proto` and `http_connection_manager.proto`.
use prost::{DecodeError, Message, Oneof};
use prost_types::Any;

/// `Cluster.DiscoveryType.EDS`.
const EDS: i32 = 3;

/// The names of the resources that a cluster or listener refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct XdsReferences {
    /// Names of `ClusterLoadAssignment` resources.
    pub endpoints: Vec<String>,
    /// Names of `Secret` resources.
    pub secrets: Vec<String>,
    /// Names of the `TypedExtensionConfig` resources of network filters.
    pub filters: Vec<String>,
    /// Names of `RouteConfiguration` resources.
    pub routes: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Cluster {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int32, tag = "2")]
    discovery_type: i32,
    #[prost(message, optional, tag = "3")]
    eds_cluster_config: Option<EdsClusterConfig>,
    #[prost(message, optional, tag = "24")]
    transport_socket: Option<TransportSocket>,
    #[prost(message, repeated, tag = "43")]
    transport_socket_matches: Vec<TransportSocketMatch>,
}

#[derive(Clone, PartialEq, Message)]
struct EdsClusterConfig {
    #[prost(string, tag = "2")]
    service_name: String,
}

#[derive(Clone, PartialEq, Message)]
struct TransportSocketMatch {
    #[prost(message, optional, tag = "3")]
    transport_socket: Option<TransportSocket>,
}

#[derive(Clone, PartialEq, Message)]
struct TransportSocket {
    #[prost(message, optional, tag = "3")]
    typed_config: Option<Any>,
}

/// Decodes both `UpstreamTlsContext` and `DownstreamTlsContext`, whose first field is the same.
#[derive(Clone, PartialEq, Message)]
struct TlsContext {
    #[prost(message, optional, tag = "1")]
    common: Option<CommonTlsContext>,
}

#[derive(Clone, PartialEq, Message)]
struct CommonTlsContext {
    #[prost(message, repeated, tag = "6")]
    certificates: Vec<SdsSecretConfig>,
    #[prost(oneof = "Validation", tags = "7, 8")]
    validation: Option<Validation>,
}

#[derive(Clone, PartialEq, Oneof)]
enum Validation {
    #[prost(message, tag = "7")]
    Secret(SdsSecretConfig),
    #[prost(message, tag = "8")]
    Combined(CombinedValidationContext),
}

#[derive(Clone, PartialEq, Message)]
struct CombinedValidationContext {
    #[prost(message, optional, tag = "2")]
    secret: Option<SdsSecretConfig>,
}

#[derive(Clone, PartialEq, Message)]
struct SdsSecretConfig {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Clone, PartialEq, Message)]
struct Listener {
    #[prost(message, repeated, tag = "3")]
    filter_chains: Vec<FilterChain>,
    #[prost(message, optional, tag = "25")]
    default_filter_chain: Option<FilterChain>,
}

#[derive(Clone, PartialEq, Message)]
struct FilterChain {
    #[prost(message, repeated, tag = "3")]
    filters: Vec<Filter>,
    #[prost(message, optional, tag = "6")]
    transport_socket: Option<TransportSocket>,
}

#[derive(Clone, PartialEq, Message)]
struct Filter {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "4")]
    typed_config: Option<Any>,
    #[prost(message, optional, tag = "5")]
    config_discovery: Option<ExtensionConfigSource>,
}

#[derive(Clone, PartialEq, Message)]
struct ExtensionConfigSource {
    #[prost(message, optional, tag = "2")]
    default_config: Option<Any>,
}

#[derive(Clone, PartialEq, Message)]
struct HttpConnectionManager {
    #[prost(message, optional, tag = "3")]
    rds: Option<Rds>,
}

#[derive(Clone, PartialEq, Message)]
struct Rds {
    #[prost(string, tag = "2")]
    route_config_name: String,
}

impl XdsReferences {
    /// Extracts the references from an encoded `Cluster`.
    ///
    /// # Errors
    /// If the cluster cannot be decoded.
    pub fn of_cluster(encoded: &[u8]) -> Result<Self, DecodeError> {
        let cluster = Cluster::decode(encoded)?;
        let mut found = Self::default();
        if cluster.discovery_type == EDS {
            let named = cluster
                .eds_cluster_config
                .map(|eds| eds.service_name)
                .filter(|name| !name.is_empty());
            found.endpoints.push(named.unwrap_or(cluster.name));
        }
        let matched = cluster.transport_socket_matches.into_iter().filter_map(|m| m.transport_socket);
        for socket in cluster.transport_socket.into_iter().chain(matched) {
            found.add_socket(&socket)?;
        }
        Ok(found)
    }

    /// Extracts the references from an encoded `Listener`.
    ///
    /// # Errors
    /// If the listener cannot be decoded.
    pub fn of_listener(encoded: &[u8]) -> Result<Self, DecodeError> {
        let listener = Listener::decode(encoded)?;
        let mut found = Self::default();
        for chain in listener.filter_chains.iter().chain(&listener.default_filter_chain) {
            if let Some(socket) = &chain.transport_socket {
                found.add_socket(socket)?;
            }
            let discovered = chain.filters.iter().filter(|filter| filter.config_discovery.is_some());
            found.filters.extend(discovered.map(|filter| filter.name.clone()));
            let configs = chain.filters.iter().filter_map(|filter| match &filter.config_discovery {
                Some(source) => source.default_config.as_ref(),
                None => filter.typed_config.as_ref(),
            });
            for config in configs.filter(|config| config.type_url.ends_with(".HttpConnectionManager")) {
                let manager = HttpConnectionManager::decode(&*config.value)?;
                found.routes.extend(manager.rds.map(|rds| rds.route_config_name));
            }
        }
        Ok(found)
    }

    fn add_socket(&mut self, socket: &TransportSocket) -> Result<(), DecodeError> {
        let Some(config) = socket
            .typed_config
            .as_ref()
            .filter(|config| config.type_url.ends_with("TlsContext"))
        else {
            return Ok(());
        };
        let Some(common) = TlsContext::decode(&*config.value)?.common else {
            return Ok(());
        };
        let validation = match common.validation {
            Some(Validation::Secret(secret)) => Some(secret),
            Some(Validation::Combined(combined)) => combined.secret,
            None => None,
        };
        self.secrets
            .extend(common.certificates.into_iter().chain(validation).map(|secret| secret.name));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a length-delimited field by hand, so that the tests do not depend on the messages that they test.
    fn field(number: u32, content: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        prost::encoding::encode_varint(u64::from(number << 3 | 2), &mut out);
        prost::encoding::encode_varint(content.len() as u64, &mut out);
        out.extend(content);
        out
    }

    fn any(type_name: &str, value: &[u8]) -> Vec<u8> {
        [field(1, format!("type.googleapis.com/{type_name}").as_bytes()), field(2, value)].concat()
    }

    fn tls(side: &str) -> Vec<u8> {
        let certificate = field(6, &[field(1, b"identity"), field(2, b"")].concat());
        let combined = field(8, &[field(1, b""), field(2, &field(1, b"trust"))].concat());
        let context = field(1, &[certificate, combined].concat());
        let name = format!("envoy.extensions.transport_sockets.tls.v3.{side}TlsContext");
        [field(1, b"tls"), field(3, &any(&name, &context))].concat()
    }

    #[test]
    fn endpoint_and_secret_references_are_extracted_from_a_cluster() {
        let eds = [2_u8 << 3, 3];
        let cluster = [
            field(1, b"backend"),
            eds.to_vec(),
            field(3, &field(1, b"")),
            field(24, &tls("Upstream")),
        ]
        .concat();
        let found = XdsReferences::of_cluster(&cluster).unwrap();
        assert_eq!(
            (found.endpoints, found.secrets),
            (vec!["backend".to_owned()], vec!["identity".into(), "trust".into()])
        );
        let renamed = [cluster, field(3, &field(2, b"other"))].concat();
        assert_eq!(XdsReferences::of_cluster(&renamed).unwrap().endpoints, ["other"]);
        let fixed = [field(1, b"local"), vec![2 << 3, 0]].concat();
        assert_eq!(XdsReferences::of_cluster(&fixed).unwrap(), XdsReferences::default());
    }

    #[test]
    fn route_and_secret_references_are_extracted_from_a_listener() {
        let manager = any(
            "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
            &field(3, &[field(1, b""), field(2, b"outbound")].concat()),
        );
        let other = any("envoy.extensions.filters.network.rbac.v3.RBAC", &field(3, &field(2, b"no route")));
        let filters = [field(3, &field(4, &other)), field(3, &field(4, &manager))].concat();
        let chain = [filters, field(6, &tls("Downstream"))].concat();
        for number in [3, 25] {
            let found = XdsReferences::of_listener(&[field(1, b"name"), field(number, &chain)].concat()).unwrap();
            assert_eq!(
                (found.routes, found.secrets),
                (vec!["outbound".to_owned()], vec!["identity".into(), "trust".into()])
            );
        }
        assert!(XdsReferences::of_listener(b"no listener").is_err());
    }
}
