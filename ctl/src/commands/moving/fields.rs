//! The fields of Kuma's and Ursa's resources that the steps of `ursactl migrate` read. The types of `ursa-model` would refuse some values of Kuma 2, such as
//! a built-in gateway. Every field may be absent, because Kuma leaves out default values.
use std::collections::BTreeMap;
use std::ops::Deref;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ursa_ctl_client::client::typed;
use ursa_ctl_client::error::Result;

use crate::resource::meta;

pub(super) type Tags = BTreeMap<String, String>;

/// A resource with some of its fields as a type. To write it back, use `resource`, which also has the unknown fields.
#[derive(Clone, Debug)]
pub(super) struct Parsed<T> {
    pub resource: Value,
    fields: T,
}

impl<T: DeserializeOwned> Parsed<T> {
    pub(super) fn new(resource: Value) -> Result<Self> {
        let fields = typed(&resource).map_err(|error| error.about(meta(&resource).name))?;
        Ok(Self { resource, fields })
    }

    pub(super) fn all(resources: impl IntoIterator<Item = Value>) -> Result<Vec<Self>> {
        resources.into_iter().map(Self::new).collect()
    }
}

impl<T> Deref for Parsed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.fields
    }
}

/// A resource that has its fields under `spec`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Specified<Spec: Default, Status: Default = Unread> {
    pub spec: Spec,
    pub status: Status,
}

/// Stands for a part of a resource that no command reads.
type Unread = serde::de::IgnoredAny;

/// The overview of a Dataplane, or of a ZoneIngress.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ProxyOverview {
    pub labels: Tags,
    pub dataplane: Dataplane,
    #[serde(rename = "dataplaneInsight", alias = "zoneIngressInsight")]
    pub insight: Insight,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Dataplane {
    /// Empty inside of an overview, which has the labels itself.
    pub labels: Tags,
    pub networking: Networking,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Networking {
    pub address: Option<String>,
    pub advertised_address: Option<String>,
    pub inbound: Vec<Inbound>,
    pub outbound: Vec<Unread>,
    pub gateway: Gateway,
    pub transparent_proxying: Option<TransparentProxying>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Inbound {
    pub address: Option<String>,
    pub port: Option<u64>,
    pub tags: Tags,
    pub state: String,
    pub health: Option<Health>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Health {
    pub ready: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Gateway {
    #[serde(rename = "type")]
    kind: String,
    pub tags: Tags,
}

impl Gateway {
    pub(super) fn is_builtin(&self) -> bool {
        self.kind == "BUILTIN"
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct TransparentProxying {
    pub redirect_port_inbound: Option<u64>,
    pub redirect_port_inbound_v6: Option<u64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Insight {
    subscriptions: Vec<Subscription>,
    #[serde(rename = "mTLS")]
    pub mtls: InsightMtls,
}

impl Insight {
    /// Returns the proxy's connection, if it is open.
    pub(super) fn connection(&self) -> Option<&Subscription> {
        self.subscriptions.last().filter(|last| last.disconnect_time.is_none())
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct InsightMtls {
    pub issued_backend: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Subscription {
    disconnect_time: Option<Unread>,
    pub status: SubscriptionStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SubscriptionStatus {
    pub lds: ursa_model::kind::dataplane_insight::XdsStats,
}

/// A Mesh of Kuma 2.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct KumaMesh {
    pub mtls: MeshMtls,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct MeshMtls {
    pub enabled_backend: String,
}

/// A MeshGateway of Kuma 2.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct KumaGateway {
    pub selectors: Vec<TagSelector>,
    pub conf: GatewaySpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct TagSelector {
    #[serde(rename = "match")]
    pub tags: Tags,
}

/// The `spec` of Ursa's MeshGateway, or the `conf` of Kuma's.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct GatewaySpec {
    pub target_ref: TargetRef,
    pub listeners: Vec<Listener>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct TargetRef {
    pub labels: Tags,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Listener {
    pub port: u64,
    pub cross_mesh: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct IdentitySpec {
    pub selector: Selector,
    #[serde(rename = "spiffeID")]
    pub spiffe_id: Option<ursa_model::kind::mesh_identity::SpiffeTemplate>,
}

/// The selector of a MeshIdentity or of a MeshMultiZoneService.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Selector {
    pub dataplane: LabelSelector,
    pub mesh_service: LabelSelector,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LabelSelector {
    pub match_labels: Tags,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct IdentityStatus {
    pub conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct MultiZoneServiceSpec {
    pub selector: Selector,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ServiceSpec {
    pub identities: Vec<TypedId>,
    pub state: String,
}

/// An identity of a MeshService, or the SPIFFE ID of a caller in a policy.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TypedId {
    #[serde(rename = "type")]
    pub kind: String,
    pub value: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServiceStatus {
    pub dataplane_proxies: ProxyCounts,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ProxyCounts {
    pub total: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct TrustSpec {
    pub trust_domain: String,
}

/// The response of `GET /`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Index {
    pub version: String,
}
