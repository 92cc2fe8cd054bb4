//! ZoneInsight: the state of a zone's connection to the global control plane. Source: Kuma, `api/system/v1alpha1/zone_insight.proto`. 64-bit integers are
//! strings, as in protobuf's JSON mapping.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ResourceSpec, common::validate_len};
use crate::{release::UrsaRelease, validate::FieldViolations};

/// The state of a zone's connection to the global control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZoneInsight {
    /// The zone's recent connections, with their times, versions and sync counters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscriptions: Vec<KdsSubscription>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<ZoneHealthCheck>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kds_streams: Option<KdsStreams>,
    /// The zone's sync progress. This is an Ursa extension, which Kuma's clients ignore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ursa_progress: Option<ZoneSyncProgress>,
    /// The round-trip time between the zone and the global control plane node that it is connected to, as measured by the zone. An Ursa
    /// extension.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ursa_round_trip_ms: Option<u32>,
    /// Whether the zone supports per-request permissions and external authorization. An Ursa extension.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ursa_request_rules: bool,
    /// Whether the zone supports zone drains. If it does, its proxies move their calls away from a drained zone. An Ursa extension.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ursa_zone_drains: bool,
    /// Whether the zone can call hidden zones. A hidden zone opens no port and is reached through another zone, its relay. The caller's
    /// proxy must tell the relay which hidden zone it calls. An Ursa extension.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ursa_hidden_zones: bool,
    /// Whether the zone can close a port that cannot run its guards. An Ursa extension.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ursa_closed_guards: bool,
    /// Whether the zone can sign proxy tokens with a key of its own. An Ursa extension.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ursa_own_token_keys: bool,
}

/// The zone's sync progress, as revisions of the global control plane in decimal strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZoneSyncProgress {
    /// Identifies the sequence of revisions (the "history") of the global control plane's store. Two revisions can be compared only if they
    /// have the same history id.
    #[serde(default)]
    pub history: String,
    /// All changes up to this revision were sent to the zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<String>,
    /// The zone says that it has stored everything up to this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<String>,
    /// The first resources of the global control plane that the zone refuses now. `stored` does not cover them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedResource>,
    /// Whether the zone refuses more resources than `refused` lists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_more: bool,
}

/// A resource of the global control plane that a zone refuses to store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RefusedResource {
    #[serde(rename = "type")]
    pub kind: String,
    pub mesh: String,
    /// The resource's name. Empty for a kind that only administrators may read.
    pub name: String,
    /// The revision that has written the resource.
    pub revision: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KdsSubscription {
    #[serde(default)]
    pub id: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub global_instance_id: String,
    /// When the zone connected, in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_time: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disconnect_time: Option<String>,
    #[serde(default)]
    pub status: KdsSubscriptionStatus,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<ZoneVersion>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub config: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auth_token_provided: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone_instance_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KdsSubscriptionStatus {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_update_time: Option<String>,
    #[serde(default)]
    pub total: KdsStats,
    /// The counters by resource kind.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stat: BTreeMap<String, KdsStats>,
}

/// The response counters of one kind, as decimal strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KdsStats {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub responses_sent: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub responses_acknowledged: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub responses_rejected: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZoneVersion {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kuma_cp: Option<KumaCpVersion>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KumaCpVersion {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub git_tag: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub git_commit: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub build_date: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kuma_cp_global_compatible: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneHealthCheck {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KdsStreams {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub global_to_zone: Option<KdsStream>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone_to_global: Option<KdsStream>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_dump: Option<KdsStream>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stats: Option<KdsStream>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clusters: Option<KdsStream>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KdsStream {
    #[serde(default)]
    pub global_instance_id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_time: Option<String>,
}

impl ZoneInsight {
    /// Whether the zone is connected, which means that it has an open subscription.
    pub fn is_online(&self) -> bool {
        self.subscriptions
            .iter()
            .any(|s| s.connect_time.is_some() && s.disconnect_time.is_none())
    }

    /// Returns the release that the zone ran at its last connection. Returns `None` for Kuma.
    pub fn release(&self) -> Option<UrsaRelease> {
        let version = self.subscriptions.last().and_then(|last| last.version.as_ref()?.kuma_cp.as_ref());
        let reported = version.and_then(|version| UrsaRelease::of_control_plane(&version.version));
        self.ursa_progress.as_ref().map(|_| reported.unwrap_or(UrsaRelease::V0_7))
    }
}

impl ResourceSpec for ZoneInsight {
    fn validate(&self, out: &mut FieldViolations) {
        validate_len("subscriptions", &self.subscriptions, 64, out);
    }
}
