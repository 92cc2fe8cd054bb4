//! What is known of the peer: its features, its release line, and the node metadata in which both ends announce them.
//!
//! This module reads [`KdsPeerFeatures`] and the [`ReleaseLine`] from the peer's node metadata and gRPC metadata, and builds the metadata to send. An
//! extension of Ursa is used only if the peer announced it.
//!
//! **Negotiation.** A zone announces features in the gRPC metadata `features` of every call, and in the node metadata of its first requests. A global
//! announces them in the response header [`FEATURES_HEADER`], and in the node metadata of its first ZoneToGlobalSync requests. If the peer has a
//! feature, the receiver subscribes to it with a request of the feature's own `type_url`, after the last initial request. To add an extension, add a
//! bit and a name.
//!
//! Source: Kuma, `pkg/kds/features.go`, `pkg/kds/client/stream.go` and `pkg/kds/mux/client.go`.

use std::{collections::BTreeMap, time::Duration};

use prost_types::{ListValue, Struct, Value, value};
use tonic::metadata::MetadataMap;
use ursa_model::{ZoneName, capabilities::UrsaRelease};
use ursa_proto::discovery::Node;

/// gRPC response header (global to zone) that lists features, comma separated.
pub const FEATURES_HEADER: &str = "ursa-features";
/// gRPC request metadata (zone to global) that names the process. It distinguishes a reconnect from a second zone of the same name.
pub const INSTANCE_HEADER: &str = "ursa-instance-id";
/// gRPC request metadata of GlobalToZoneSync, with which a zone asks to resume. The value `<history>:<revision>/<digest>` describes the global's
/// resources in the zone's store. A global resumes only if it had exactly this content at that revision. Globals without this feature ignore the
/// header.
pub const RESUME_HEADER: &str = "ursa-resume";
/// gRPC response metadata of HealthCheck: seconds until the next check. A global with many zones asks for a longer interval.
pub const HEARTBEAT_HEADER: &str = "ursa-heartbeat";
/// gRPC request metadata of HealthCheck: the shortest duration of the zone's last checks, in milliseconds.
pub const ROUND_TRIP_HEADER: &str = "ursa-round-trip";
/// gRPC request metadata (zone to global): a decimal number that counts the connections of the zone's process. All calls on one connection
/// carry the same number.
pub const SESSION_HEADER: &str = "ursa-session";
/// gRPC request metadata of HealthCheck (zone to global): a timeout in milliseconds. The global responds once the other zones have caught up with
/// its current revision, or after the timeout. The response has [`BEHIND_HEADER`] and [`SILENT_HEADER`]. Globals without this feature ignore the
/// header.
pub const WAIT_HEADER: &str = "ursa-wait";
/// gRPC response metadata: connected zones that have not stored the awaited revision yet, comma separated, at most [`MAX_ZONES`]. Empty if there are
/// none.
pub const BEHIND_HEADER: &str = "ursa-behind";
/// gRPC response metadata: zones that are offline or do not report their progress, in the format of [`BEHIND_HEADER`].
pub const SILENT_HEADER: &str = "ursa-silent";
/// Maximum number of zones in a header. Each name has up to 64 bytes.
const MAX_ZONES: usize = 32;
/// Maximum number of features that are read from a peer.
const MAX_FEATURES: usize = 64;
/// Minimum interval between a zone's health checks to an Ursa global. The checks detect a dead connection. HTTP/2 PINGs cannot be sent this
/// often, because a Kuma global allows only one every 15 s, and the zone must set the PING interval before it knows whether the global is
/// Kuma.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(2);

/// Returns the interval between health checks that an Ursa global requests in its response. It is at least two seconds.
pub fn heartbeat(answer: &MetadataMap) -> Duration {
    let seconds = answer.get(HEARTBEAT_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    HEARTBEAT.max(Duration::from_secs(seconds.unwrap_or(0)))
}

/// The zones that have not confirmed that they stored a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnconfirmedZones {
    /// Zones that are connected, and will report when they have stored the revision.
    pub behind: Vec<ZoneName>,
    /// Zones that are offline, or do not report their progress.
    pub silent: Vec<ZoneName>,
}

impl UnconfirmedZones {
    /// Writes the zones into the metadata of a response. A very long list is truncated.
    pub fn write(&self, out: &mut MetadataMap) {
        for (header, zones) in [(BEHIND_HEADER, &self.behind), (SILENT_HEADER, &self.silent)] {
            let names: Vec<&str> = zones.iter().take(MAX_ZONES).map(ZoneName::as_str).collect();
            if let Ok(value) = names.join(",").parse() {
                out.insert(header, value);
            }
        }
    }

    /// Reads the zones from the metadata of a response. `None` if it has none.
    pub fn read(metadata: &MetadataMap) -> Option<Self> {
        let names = |header| -> Option<Vec<ZoneName>> {
            let text = metadata.get(header)?.to_str().ok()?;
            let names = text.split(',').filter(|name| !name.is_empty()).take(MAX_ZONES);
            names.map(|name| name.parse().ok()).collect()
        };
        Some(Self {
            behind: names(BEHIND_HEADER)?,
            silent: names(SILENT_HEADER)?,
        })
    }
}

/// A set of features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct KdsPeerFeatures(u16);

impl KdsPeerFeatures {
    /// The peer uses hashed names in both directions.
    pub const HASH_SUFFIX: Self = Self(1);
    /// The peer supports HostnameGenerators that select MeshMultiZoneServices.
    pub const HG_MZ_SELECTOR: Self = Self(1 << 1);
    /// The peer accepts producer policies of other zones.
    pub const PRODUCER_POLICY_FLOW: Self = Self(1 << 2);
    /// A feature that Kuma announces, but that no version reads.
    pub const ZONE_TOKEN: Self = Self(1 << 3);
    /// A feature that only Kuma 2.14 has.
    pub const OPTIONAL_TOP_LEVEL_TARGET_REF: Self = Self(1 << 4);
    /// The peer sends health checks.
    pub const ZONE_PING_HEALTH: Self = Self(1 << 5);
    /// The peer sends and understands progress markers.
    pub const PROGRESS: Self = Self(1 << 6);
    /// The peer can apply a policy to a percentage of its proxies, see [`ursa_model::share`].
    pub const ROLLOUT_SHARES: Self = Self(1 << 7);
    /// The peer supports routes whose target is a MeshGateway.
    pub const GATEWAY_ROUTES: Self = Self(1 << 8);
    /// The peer enforces per-request permissions and external authorization, see [`ursa_model::request_rules`].
    pub const REQUEST_RULES: Self = Self(1 << 9);
    /// The peer can move calls away from drained zones, see [`ursa_model::drain`].
    pub const ZONE_DRAINS: Self = Self(1 << 10);
    /// The peer supports hidden zones, which open no port and are reached through the ingress of another zone (their relay). The peer can
    /// tell the relay which hidden zone a request is for, see [`ursa_model::relay`].
    pub const HIDDEN_ZONES: Self = Self(1 << 11);
    /// The peer can close a port that cannot run its guards.
    pub const CLOSED_GUARDS: Self = Self(1 << 12);
    /// The peer can sign proxy tokens with a key of its own. Only diagnoses read this: it never decides which keys a zone gets.
    pub const OWN_TOKEN_KEYS: Self = Self(1 << 13);

    const NAMES: [(Self, &'static str); 14] = [
        (Self::HASH_SUFFIX, "hash-suffix"),
        (Self::HG_MZ_SELECTOR, "hg-mz-selector"),
        (Self::PRODUCER_POLICY_FLOW, "producer-policy-flow"),
        (Self::ZONE_TOKEN, "zone-token"),
        (Self::OPTIONAL_TOP_LEVEL_TARGET_REF, "optional-top-level-target-ref"),
        (Self::ZONE_PING_HEALTH, "zone-ping-health"),
        (Self::PROGRESS, "ursa-progress"),
        (Self::ROLLOUT_SHARES, "ursa-rollout-shares"),
        (Self::GATEWAY_ROUTES, "ursa-gateway-routes"),
        (Self::REQUEST_RULES, "ursa-request-rules"),
        (Self::ZONE_DRAINS, "ursa-zone-drains"),
        (Self::HIDDEN_ZONES, "ursa-hidden-zones"),
        (Self::CLOSED_GUARDS, "ursa-closed-guards"),
        (Self::OWN_TOKEN_KEYS, "ursa-own-token-keys"),
    ];

    /// The features that our node metadata announces, in a zone and at the global.
    pub const OURS_IN_NODE: Self =
        Self(Self::HASH_SUFFIX.0 | Self::HG_MZ_SELECTOR.0 | Self::PRODUCER_POLICY_FLOW.0 | Self::ZONE_TOKEN.0 | Self::PROGRESS.0)
            .with(Self::ROLLOUT_SHARES)
            .with(Self::GATEWAY_ROUTES)
            .with(Self::REQUEST_RULES)
            .with(Self::ZONE_DRAINS)
            .with(Self::HIDDEN_ZONES)
            .with(Self::CLOSED_GUARDS)
            .with(Self::OWN_TOKEN_KEYS);
    /// The features that our zone's gRPC metadata announces.
    pub const OURS_IN_METADATA: Self = Self(Self::ZONE_PING_HEALTH.0 | Self::HASH_SUFFIX.0 | Self::PROGRESS.0);

    pub const fn contains(self, all: Self) -> bool {
        self.0 & all.0 == all.0
    }

    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Reads features by name. Unknown names are ignored.
    pub fn from_names<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut out = Self::default();
        for name in names.into_iter().take(MAX_FEATURES) {
            if let Some((feature, _)) = Self::NAMES.iter().find(|(_, n)| *n == name.trim()) {
                out = out.with(*feature);
            }
        }
        out
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Self::NAMES
            .iter()
            .filter(move |(feature, _)| self.contains(*feature))
            .map(|(_, name)| *name)
    }
}

/// The release line of a zone, which decides the form in which resources are sent to it. It does not affect which resources the zone may
/// see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ReleaseLine {
    /// Kuma 2. Every Mesh must have `meshServices.mode: Exclusive` (`api/mesh/v1alpha1/mesh.proto` of the 2.x releases), or Kuma initialises no
    /// MeshIdentity.
    V2,
    /// Kuma 3.
    V3,
    Ursa(UrsaRelease),
}

impl ReleaseLine {
    /// The line of this build, whose zones get every resource as it is stored.
    pub const OURS: Self = Self::Ursa(UrsaRelease::CURRENT);

    /// Returns the release whose protecting fields the zone knows.
    pub fn release(self) -> UrsaRelease {
        match self {
            Self::V2 | Self::V3 => UrsaRelease::KUMA,
            Self::Ursa(release) => release,
        }
    }
}

/// The features and version that a peer announced in the `Node` of its first request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KdsPeerInfo {
    pub features: KdsPeerFeatures,
    /// `version.kumaCp`, for the ZoneInsight: version, git tag, git commit, build date.
    pub version: [String; 4],
    /// The peer's configuration for display, as JSON. It is empty if it was too long.
    pub config: String,
    /// The peer's instance id, from `control-plane-id`.
    pub instance: String,
}

/// Maximum size in bytes of the configuration JSON that a peer sends for display. It is limited because a ZoneInsight stores one copy for
/// each of up to ten subscriptions.
const MAX_CONFIG: usize = 64 * 1024;
/// Maximum length in bytes of a text field in a peer's node metadata, except `config`. Longer texts are truncated.
const MAX_TEXT: usize = 256;

fn cut(text: &str, max: usize) -> String {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

impl KdsPeerInfo {
    /// Reads node metadata. Never fails: fields that are missing or malformed are left out.
    pub fn of(node: Option<&Node>) -> Self {
        let Some(fields) = node.and_then(|n| n.metadata.as_ref()).map(|m| &m.fields) else {
            return Self::default();
        };
        let text = |name: &str| fields.get(name).and_then(as_str).unwrap_or_default();
        let names = match fields.get("features").and_then(|v| v.kind.as_ref()) {
            Some(value::Kind::ListValue(list)) => KdsPeerFeatures::from_names(list.values.iter().filter_map(as_str)),
            _ => KdsPeerFeatures::default(),
        };
        let kuma_cp = fields
            .get("version")
            .and_then(as_struct)
            .and_then(|v| v.fields.get("kumaCp"))
            .and_then(as_struct);
        let version = ["version", "gitTag", "gitCommit", "buildDate"].map(|name| {
            cut(
                kuma_cp.and_then(|v| v.fields.get(name)).and_then(as_str).unwrap_or_default(),
                MAX_TEXT,
            )
        });
        let config = text("config");
        Self {
            features: names,
            version,
            // A truncated JSON document is not valid, so a text that is too long is dropped.
            config: if config.len() <= MAX_CONFIG {
                config.to_owned()
            } else {
                String::new()
            },
            instance: cut(text("control-plane-id"), MAX_TEXT),
        }
    }

    pub fn line(&self) -> ReleaseLine {
        let major_2 = self.version[0].strip_prefix('v').unwrap_or(&self.version[0]).starts_with("2.");
        if major_2 || self.features.contains(KdsPeerFeatures::OPTIONAL_TOP_LEVEL_TARGET_REF) {
            return ReleaseLine::V2;
        }
        if !self.features.contains(KdsPeerFeatures::REQUEST_RULES) {
            return ReleaseLine::V3;
        }
        let reported = UrsaRelease::of_control_plane(&self.version[0]).unwrap_or(UrsaRelease::V0_7);
        ReleaseLine::Ursa(reported.clamp(UrsaRelease::V0_7, UrsaRelease::CURRENT))
    }
}

fn as_str(value: &Value) -> Option<&str> {
    match value.kind.as_ref()? {
        value::Kind::StringValue(s) => Some(s),
        _ => None,
    }
}

fn as_struct(value: &Value) -> Option<&Struct> {
    match value.kind.as_ref()? {
        value::Kind::StructValue(s) => Some(s),
        _ => None,
    }
}

/// The information about itself that this control plane sends to its peer in the node metadata.
#[derive(Clone, Debug, Default)]
pub struct LocalNodeInfo {
    /// The zone of this stream; both ends send the same name.
    pub zone: String,
    /// The instance id of this process.
    pub instance: String,
    /// The version of this program.
    pub version: String,
    /// Display configuration as JSON. A zone sends at least `{"store":{"type":..}}`; a global sends an empty text.
    pub config: String,
}

impl LocalNodeInfo {
    /// Builds the `Node` of an initial request, with all metadata that Kuma reads.
    pub fn full_node(&self) -> Node {
        let string = |s: &str| Value {
            kind: Some(value::Kind::StringValue(s.to_owned())),
        };
        let structure = |fields: Vec<(&str, Value)>| Value {
            kind: Some(value::Kind::StructValue(Struct {
                fields: fields.into_iter().map(|(k, v)| (k.to_owned(), v)).collect(),
            })),
        };
        let version = structure(vec![
            ("version", string(&self.version)),
            ("gitTag", string("")),
            ("gitCommit", string("")),
            ("buildDate", string("")),
        ]);
        let features = ListValue {
            values: KdsPeerFeatures::OURS_IN_NODE.names().map(string).collect(),
        };
        let fields: BTreeMap<String, Value> = [
            ("version".to_owned(), structure(vec![("kumaCp", version)])),
            ("config".to_owned(), string(&self.config)),
            ("control-plane-id".to_owned(), string(&self.instance)),
            (
                "features".to_owned(),
                Value {
                    kind: Some(value::Kind::ListValue(features)),
                },
            ),
        ]
        .into();
        Node {
            id: self.zone.clone(),
            cluster: String::new(),
            metadata: Some(Struct { fields }),
        }
    }

    /// Builds the `Node` of an ACK. Never leave it out, because Kuma panics on a request without a node.
    pub fn bare_node(&self) -> Node {
        Node {
            id: self.zone.clone(),
            ..Node::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_identity_round_trips_through_node_metadata() {
        let me = LocalNodeInfo {
            zone: "east".into(),
            instance: "east-1".into(),
            version: format!("3.0.0-preview.ursa.{}.0", UrsaRelease::CURRENT),
            config: "{}".into(),
        };
        let peer = KdsPeerInfo::of(Some(&me.full_node()));
        assert_eq!(peer.features, KdsPeerFeatures::OURS_IN_NODE);
        assert_eq!(
            (peer.version[0].as_str(), peer.config.as_str(), peer.instance.as_str()),
            (me.version.as_str(), "{}", "east-1")
        );
        assert_eq!(peer.line(), ReleaseLine::OURS);
        assert_eq!(KdsPeerInfo::of(Some(&me.bare_node())), KdsPeerInfo::default());
        assert_eq!(KdsPeerInfo::of(None), KdsPeerInfo::default());
    }

    #[test]
    fn kuma_2_14_zone_is_detected_by_version_or_feature() {
        let with = |version: &str, features| KdsPeerInfo {
            version: [version.into(), "".into(), "".into(), "".into()],
            features,
            ..KdsPeerInfo::default()
        };
        assert_eq!(with("2.14.3", KdsPeerFeatures::default()).line(), ReleaseLine::V2);
        assert_eq!(with("", KdsPeerFeatures::OPTIONAL_TOP_LEVEL_TARGET_REF).line(), ReleaseLine::V2);
        assert_eq!(with("3.0.0", KdsPeerFeatures::default()).line(), ReleaseLine::V3);
        let previous = with("3.0.0-preview.ursa.0.7.1", KdsPeerFeatures::OURS_IN_NODE);
        assert_eq!(previous.line(), ReleaseLine::Ursa(UrsaRelease::V0_7));
    }

    #[test]
    fn unknown_features_are_ignored() {
        let features = KdsPeerFeatures::from_names(["hash-suffix", "whatever", " ursa-progress"]);
        assert!(features.contains(KdsPeerFeatures::HASH_SUFFIX) && features.contains(KdsPeerFeatures::PROGRESS));
        assert_eq!(features.names().collect::<Vec<_>>(), ["hash-suffix", "ursa-progress"]);
    }
}
