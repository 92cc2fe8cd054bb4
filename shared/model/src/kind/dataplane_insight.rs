//! DataplaneInsight: the state of a proxy's connection to its zone control plane. Source: Kuma, `api/mesh/v1alpha1/dataplane_insight.proto`. 64-bit integers
//! are strings, as in protobuf's JSON mapping.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ResourceSpec, common::validate_len};
use crate::validate::FieldViolations;

/// The state of a proxy's connection to its zone control plane.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DataplaneInsight {
    /// The proxy's recent connections, with their times, versions and xDS counters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscriptions: Vec<XdsSubscription>,
    /// The proxy's certificate, and the CAs that it trusts.
    #[serde(rename = "mTLS", default, skip_serializing_if = "Option::is_none")]
    pub mtls: Option<MtlsInsight>,
    /// The metadata that the proxy's Envoy sends in its xDS `node` field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Value>,
    #[serde(rename = "openTelemetry", default, skip_serializing_if = "Option::is_none")]
    pub open_telemetry: Option<Value>,
    /// Set while the connected proxy is late in running its newest configuration.
    ///
    /// It is late after [`BEHIND_AFTER`].
    #[serde(rename = "ursaBehind", default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<ConfigLag>,
}

/// The ability of an Envoy that has loaded Ursa's dynamic module.
pub const MODULE: &str = "ursa.io/module";

/// Whether Envoy's node metadata has an ability that both ends have confirmed. The sidecar process names it in the dynamic metadata at
/// each start, and the zone repeats it in the bootstrap. So an upgrade of the zone changes no running Envoy, and a stored bootstrap
/// promises nothing that its sidecar has lost.
pub fn has_ability(metadata: &Value, key: &str) -> bool {
    metadata[key] == "1" && metadata["dynamicMetadata"][key] == "1"
}

/// How long a proxy may lack its newest configuration before its zone reports it as behind.
pub const BEHIND_AFTER: Duration = Duration::from_secs(10);

/// Since when and why a proxy does not run its newest configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigLag {
    /// When the oldest change that the proxy lacks was due, in RFC 3339.
    pub since: String,
    pub cause: LagCause,
    /// The cause as a sentence about the proxy, such as `its Envoy has not answered`.
    pub message: String,
}

/// Why a proxy does not run its newest configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum LagCause {
    /// Envoy has rejected a part of the configuration.
    Refused,
    /// The control plane has not sent a part of the configuration, because Envoy has not asked for it or for what it depends on.
    HeldBack,
    /// Envoy has neither accepted nor rejected what it was sent. A cause that only a later version knows is read as this one.
    #[default]
    #[serde(other)]
    NoAnswer,
}

impl LagCause {
    pub const ALL: [Self; 3] = [Self::Refused, Self::HeldBack, Self::NoAnswer];

    /// Returns the cause in words, for events and tables.
    pub fn words(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::HeldBack => "held back",
            Self::NoAnswer => "no answer",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MtlsInsight {
    /// When the proxy's certificate expires, in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_expiration_time: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_certificate_regeneration: Option<String>,
    #[serde(default)]
    pub certificate_regenerations: u32,
    /// The KRI of the MeshIdentity that issued the proxy's certificate.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub issued_backend: String,
    /// The KRIs of the MeshTrusts that the proxy has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub supported_backends: Vec<String>,
    /// Whether the certificate of a Pod names no workload, because its CA limits the subjects of certificates.
    #[serde(rename = "ursaOmitsWorkload", default, skip_serializing_if = "std::ops::Not::not")]
    pub omits_workload: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct XdsSubscription {
    #[serde(default)]
    pub id: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub control_plane_instance_id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_time: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disconnect_time: Option<String>,
    #[serde(default)]
    pub status: SubscriptionStatus,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<DpVersion>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub generation: u32,
}

fn is_zero(n: &u32) -> bool {
    *n == 0
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SubscriptionStatus {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_update_time: Option<String>,
    #[serde(default)]
    pub total: XdsStats,
    #[serde(default)]
    pub cds: XdsStats,
    #[serde(default)]
    pub eds: XdsStats,
    #[serde(default)]
    pub lds: XdsStats,
    #[serde(default)]
    pub rds: XdsStats,
}

/// The response counters of one xDS type, as decimal strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct XdsStats {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub responses_sent: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub responses_acknowledged: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub responses_rejected: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DpVersion {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kuma_dp: Option<KumaDpVersion>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub envoy: Option<EnvoyVersion>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dependencies: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KumaDpVersion {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub git_tag: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub git_commit: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub build_date: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kuma_cp_compatible: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnvoyVersion {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub build: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kuma_dp_compatible: bool,
}

impl DataplaneInsight {
    /// Whether the proxy's Envoy binds its outbounds to the virtual IPs of services.
    pub fn binds_outbounds(&self) -> bool {
        self.has_feature("feature-bind-outbounds")
    }

    /// Whether the proxy has announced this feature flag.
    pub fn has_feature(&self, wanted: &str) -> bool {
        let features = self.metadata.as_ref().and_then(|metadata| metadata.get("features")?.as_array());
        features.into_iter().flatten().any(|feature| feature == wanted)
    }

    /// Whether the proxy is connected, which means that it has an open subscription.
    pub fn is_online(&self) -> bool {
        self.subscriptions
            .iter()
            .any(|s| s.connect_time.is_some() && s.disconnect_time.is_none())
    }
}

impl ResourceSpec for DataplaneInsight {
    fn validate(&self, out: &mut FieldViolations) {
        validate_len("subscriptions", &self.subscriptions, 64, out);
    }
}
