//! A zone's answer to [`DiagnosticQuery::InEffect`]: which of its connected proxies run a change. Control
//! planes send each other the serialized form, and the REST API returns it.
//!
//! A proxy runs a revision if Envoy has accepted all that the revision changed in its configuration, and has what its listeners need to
//! become active. The zone lists only the proxies that lag. Every other connected proxy runs the zone's revision.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use ursa_model::kind::dataplane_insight::LagCause;

use crate::question::{self, DiagnosticQuery, DiagnosticReply};
use crate::survey::ProxySample;

/// Maximum time for which a zone waits for its proxies before it answers. Ask again to wait longer.
pub const MAX_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of lagging proxies that a zone lists.
pub const MAX_LISTED: usize = 1_000;

/// How far the connected proxies of one zone run a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "ZoneProxies")]
pub struct ZonePropagation {
    pub zone: String,
    /// The revisions that the proxies run, except for the lagging ones.
    #[serde(flatten)]
    pub runs: RevisionPair,
    pub connected: usize,
    /// Number of connected proxies whose configuration has changed since the revision before the change.
    pub affected: usize,
    /// The first [`MAX_LISTED`] affected proxies that do not run the change. Those that refuse it come first.
    pub lagging: Vec<LaggingProxy>,
    pub lagging_count: usize,
    /// The proxies that have a Dataplane, but are not connected. It is not known what they run.
    pub offline: ProxySample,
    /// The MeshIdentities that cannot issue certificates in the zone, whatever change was asked about.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_identities: Vec<FailedIdentity>,
}

/// A MeshIdentity that cannot issue certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct FailedIdentity {
    pub mesh: String,
    /// The name that its author gave it.
    pub name: String,
    pub reason: String,
}

impl DiagnosticReply for ZonePropagation {
    type To = question::PropagationQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::InEffect;
}

/// One point in time, as a revision of the global control plane and as a revision of a zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Revisions")]
pub struct RevisionPair {
    /// The revision of the global control plane. `None` if there is no global control plane, or if the revision is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The revision of the zone's own store. `None` for a proxy that has not run a whole configuration since it connected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_revision: Option<u64>,
}

/// A connected proxy that does not run a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Lagging")]
pub struct LaggingProxy {
    pub mesh: String,
    /// The proxy's name in its zone. In Kubernetes, it ends with the namespace.
    pub name: String,
    /// The last revisions that the proxy ran completely.
    #[serde(flatten)]
    pub runs: RevisionPair,
    pub cause: LagCause,
    /// The cause as a sentence about the proxy, with Envoy's reason for a refusal.
    pub message: String,
    /// How long the proxy has been lagging.
    pub seconds: u64,
    /// Whether the lag began with the change that was asked about. It is false if the proxy already lacked an earlier change.
    pub began_with_change: bool,
}
