//! A zone's report of its degraded edges. [`crate::monitor`] writes it, and [`crate::alarms`] reads the findings of all zones.
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cause::{ChangeId, ChangedEdgeCounts};
use crate::counts::CallCounts;
use crate::deploys::WorkloadDeploy;
use crate::detector::{AlarmKind, EdgeAnomaly, EdgeHealth};
use crate::edge::{CalledServicePort, TrafficEdge, names};
use crate::intercepted::InterceptedRequests;
use crate::verdict::HealthEvidence;

/// A zone's report of degraded edges and of the changes that may explain them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DegradationReport {
    pub edges: Vec<DegradedEdge>,
    #[serde(default)]
    pub changes: Vec<ChangeImpact>,
    /// The edges that are not degraded yet, although many of their newest calls have failed. An alarm about their caller may be their effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing: Vec<FailingEdge>,
    /// The edges whose callers avoid an instance.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub diverting: Vec<DivertingEdge>,
    /// Number of edges that have calls but no baseline yet.
    #[serde(default)]
    pub new_edges: usize,
    /// The other zones that this zone's control plane cannot reach through any ingress, as pairs of mesh and zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable_zones: Vec<(String, String)>,
    /// The time since which the zone remembers its alarms, in seconds since 1970. It begins again with an empty data folder.
    #[serde(default)]
    pub remembers_since: u64,
    /// The alarms that have ended in the last hour.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<EndedAlarm>,
    /// The services whose calls a user has accepted in the last hour.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accepted: Vec<BaselineAcceptance>,
    /// The recent deploys of this zone's workloads, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deploys: Vec<WorkloadDeploy>,
    /// The requests that this zone's proxies have answered themselves. `None` if they are not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intercepted: Option<Vec<InterceptedRequests>>,
}

/// The end of the last alarm of one kind about a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedAlarm {
    pub mesh: String,
    /// The service, without a port.
    pub service: CalledServicePort,
    pub kind: AlarmKind,
    /// The end, in seconds since 1970.
    pub at: u64,
    /// `None` if nothing has shown that the calls are good again.
    pub proof: Option<HealthEvidence>,
}

/// A user's decision that the calls to a service are usual as they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineAcceptance {
    pub mesh: String,
    /// The service's name: `NAME` in all namespaces, or `NAME.NAMESPACE`.
    pub service: String,
    /// The time of the decision, in seconds since 1970.
    pub at: u64,
}

impl BaselineAcceptance {
    /// Whether the decision is about this service.
    pub fn covers(&self, mesh: &str, service: &CalledServicePort) -> bool {
        self.mesh == mesh && names(&self.service, &service.name, &service.namespace)
    }
}

/// An edge on which many calls of the last [`crate::monitor::FAILING_SECONDS`] have failed or were denied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingEdge {
    #[serde(flatten)]
    pub edge: TrafficEdge,
    /// Number of these calls.
    pub bad: u64,
}

/// An edge whose callers have avoided an instance in the last minute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivertingEdge {
    #[serde(flatten)]
    pub edge: TrafficEdge,
    /// The time since which calls have been diverted in every minute, in seconds since 1970.
    pub since: u64,
    /// The counts since then, of at most the last minute.
    pub counts: CallCounts,
    /// The period that `counts` covers, in seconds.
    pub seconds: u64,
}

/// A degraded edge.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DegradedEdge {
    #[serde(flatten)]
    pub edge: TrafficEdge,
    pub troubles: Vec<EdgeAnomaly>,
    pub health: EdgeHealth,
    /// The edge's baseline 95th percentile, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usual_p95: Option<f64>,
    /// The time of the last report with a failed or refused call, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_bad: Option<u64>,
    /// The time of the edge's last calls, if it has had none for a minute. `counts` then covers the minute before that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiet_since: Option<u64>,
    /// The counts of the last minute. If the trouble began or got worse less than a minute ago, they cover only the time since then.
    pub counts: CallCounts,
    /// The period that `counts` covers, in seconds. `None` means one minute.
    #[serde(default)]
    pub seconds: Option<u64>,
    /// The zone's record of the caller.
    #[serde(default)]
    pub caller: CallerRecord,
}

/// A zone's record of the caller of one edge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CallerRecord {
    /// The SPIFFE IDs of the caller's last calls.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub identities: BTreeSet<String>,
    /// Whether the service is known to have accepted none of the caller's calls, as far back as the zone remembers callers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub never_worked: bool,
}

/// A configuration change, and the edges and services of one zone whose configuration it altered.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChangeImpact {
    #[serde(flatten)]
    pub revision: ChangeId,
    /// The degraded edges whose configuration the change altered. Each entry has an index into [`DegradationReport::edges`], and the time of the
    /// change.
    pub edges: Vec<(usize, u64)>,
    /// Counts of the edges whose configuration the change altered, but that are not degraded.
    pub others: ChangedEdgeCounts,
    /// The zone's services whose inbound configuration changed: mesh, service and time.
    #[serde(default)]
    pub services: Vec<(String, CalledServicePort, u64)>,
}
