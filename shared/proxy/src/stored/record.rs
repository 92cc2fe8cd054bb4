//! The records of the stored configuration, as protobuf messages. The xDS messages have only the fields that this program reads.
//!
//! Source of the field numbers of xDS: Envoy, `envoy/service/discovery/v3/discovery.proto`.
use bytes::Bytes;

pub(crate) const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
pub(crate) const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
pub(crate) const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
pub(crate) const SECRET: &str = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret";

/// Whether Envoy subscribes to all resources of a type, and not to their names.
pub(crate) fn is_wildcard(type_url: &str) -> bool {
    [CLUSTER, LISTENER].contains(&type_url)
}

/// The protobuf message around a [`Record`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Envelope {
    #[prost(oneof = "Record", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub(super) record: Option<Record>,
}

/// One change of the stored configuration.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Record {
    /// The first record of every file.
    #[prost(message, tag = "1")]
    Bootstrap(StoredBootstrap),
    /// A response that is on its way to Envoy. It is written before Envoy answers, so that both work at the same time.
    #[prost(message, tag = "2")]
    Sent(SentResponse),
    /// Envoy has accepted the response with this number.
    #[prost(uint64, tag = "3")]
    Accepted(u64),
    /// Envoy has rejected the response with this number, or has never got it.
    #[prost(uint64, tag = "4")]
    Rejected(u64),
    /// Envoy has no resources of a type but these.
    #[prost(message, tag = "5")]
    Retained(ResourceNames),
    /// Envoy no longer uses these resources.
    #[prost(message, tag = "6")]
    Unsubscribed(ResourceNames),
    #[prost(message, tag = "7")]
    Topic(TopicAnswer),
    /// The proxy has become ready, so the configuration is complete.
    #[prost(bool, tag = "8")]
    Complete(bool),
}

/// The answer to the bootstrap request, without the token.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StoredBootstrap {
    /// The settings of the proxy on which its configuration depends, as JSON.
    #[prost(string, tag = "1")]
    pub(crate) identity: String,
    /// Envoy's bootstrap, with a placeholder for the token.
    #[prost(string, tag = "2")]
    pub(crate) envoy: String,
    /// The address of the Dataplane. It is empty unless it was an IP address of this machine.
    #[prost(string, tag = "3")]
    pub(crate) local_address: String,
    #[prost(bool, tag = "4")]
    pub(crate) is_sidecar: bool,
    #[prost(bool, tag = "5")]
    pub(crate) knows_hot_restarts: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SentResponse {
    /// Counts the responses of a process, from 1.
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    /// An encoded [`DeltaResponse`].
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) message: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ResourceNames {
    #[prost(string, tag = "1")]
    pub(crate) type_url: String,
    #[prost(string, repeated, tag = "2")]
    pub(crate) names: Vec<String>,
}

/// The last answer of a long poll, such as the DNS names.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TopicAnswer {
    #[prost(string, tag = "1")]
    pub(crate) path: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) body: Bytes,
}

/// Envoy's `DeltaDiscoveryResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DeltaResponse {
    #[prost(message, repeated, tag = "2")]
    pub(crate) resources: Vec<DeltaResource>,
    #[prost(string, tag = "4")]
    pub(crate) type_url: String,
    #[prost(string, tag = "5")]
    pub(crate) nonce: String,
    #[prost(string, repeated, tag = "6")]
    pub(crate) removed: Vec<String>,
}

/// Envoy's `Resource`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DeltaResource {
    #[prost(string, tag = "1")]
    pub(crate) version: String,
    /// An encoded `Any`. After decoding, it shares the buffer of the whole response.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) body: Bytes,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
}
