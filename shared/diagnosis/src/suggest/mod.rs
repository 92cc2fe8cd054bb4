//! Suggests settings from the observed calls of a mesh: [`permissions()`], [`timeouts()`], [`external()`] and [`reachable_backends`]. It does no I/O. A suggestion is a
//! resource that can be applied, with notes for the user who reviews it.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ursa_model::{Kind, Kri, hash::hashed};
use ursa_policy::DestinationPort;
use ursa_traffic::{CalledServicePort, TrafficEdge, picture::MissingZone};

use crate::{evidence::callee, why::MeshDiagnosisState};

mod audit;
mod enforcement;
mod external;
mod namespaces;
mod outside;
mod permissions;
mod reachable;
#[cfg(test)]
mod tests;
mod timeouts;

use crate::hazards::FOR_OUTSIDE;
pub use crate::hazards::UNLOCKED;
pub use crate::why::callers::is_narrowed;
pub use audit::{LockAudit, LockAuditList};
pub use external::external;
pub use namespaces::{NamespaceSurvey, NamespaceSurveyPort};
pub use outside::for_pair;
pub use permissions::permissions;
pub use reachable::reachable_backends;
pub use timeouts::timeouts;

/// Maximum length of a suggested policy's name. The name becomes a label value, which Kubernetes limits to this length.
const MAX_NAME: usize = 63;
/// The start of the name of each suggested policy but a MeshTLS.
pub(crate) const SEEN: &str = "seen";
/// The label of a MeshTLS that `ursactl add` or `lock` has written for scrapes.
pub const MONITOR: &str = "ursa.io/monitor";
const ANY_NAMESPACE: &str = "*";

#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Suggestions")]
pub struct PolicySuggestions {
    pub items: Vec<PolicySuggestion>,
    /// Calls for which nothing is suggested, each with the reason.
    pub skipped: Vec<String>,
    /// The called namespace of each entry of `skipped`, or `*` if it is not known. Set only for permission suggestions.
    #[serde(default, rename = "skippedNamespaces", skip_serializing_if = "Vec::is_empty")]
    pub skipped_namespaces: Vec<String>,
    /// The allow entries in existing permissions that matched no observed call. Set only for permission suggestions.
    pub unused: Vec<UnusedRule>,
    /// A `Permissive` MeshTLS for each port that has callers without a sidecar. Set only for permission suggestions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outside: Option<Vec<PolicySuggestion>>,
    /// The ports and workloads of the namespaces that `ursactl add` has opened. Set only for permission suggestions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Vec<NamespaceSurvey>>,
}

impl PolicySuggestions {
    /// Returns the entries of `skipped` whose calls may go to a namespace.
    pub fn skipped_in(&self, namespace: &str) -> Vec<String> {
        let all = self.skipped.iter().zip(&self.skipped_namespaces);
        let found = all.filter(|(_, called)| *called == namespace || *called == ANY_NAMESPACE);
        found.map(|(reason, _)| reason.clone()).collect()
    }
}

/// The response of `GET /meshes/MESH/_suggestions/…`.
#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SuggestionsBody {
    /// The time span that the traffic statistics cover, in seconds. If the zones cover different spans, this is the shortest one.
    pub seconds: u64,
    #[serde(flatten)]
    pub suggestions: PolicySuggestions,
    pub missing: Vec<MissingZone>,
}

#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Suggestion")]
pub struct PolicySuggestion {
    pub resource: Value,
    /// The measurements that the suggestion is based on.
    pub notes: Vec<String>,
}

/// An unused entry of a permission's `allow` or `allowWithShadowDeny` list.
#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UnusedRule {
    pub policy: String,
    pub field: String,
    /// The caller that this unused entry allows.
    pub caller: String,
}

/// Returns the service port that the calls of an `TrafficEdge` go to, or `None` if that port no longer exists.
fn called<'a>(state: &'a MeshDiagnosisState<'_>, TrafficEdge { mesh, to, .. }: &TrafficEdge) -> Option<DestinationPort<'a>> {
    state.picture.destinations.port(&Kri {
        short: to.kind.parse::<Kind>().ok()?.descriptor().short.into(),
        mesh: mesh.clone(),
        zone: to.zone.clone(),
        namespace: to.namespace.clone(),
        name: to.name.clone(),
        section: to.port.clone(),
    })
}

/// Builds a suggested policy for a port. Its name is stable and unique per port, so a later suggestion replaces an earlier one.
fn policy(state: &MeshDiagnosisState<'_>, kind: Kind, about: &CalledServicePort, spec: Value) -> Value {
    let CalledServicePort {
        kind: of,
        zone,
        namespace,
        name,
        port,
    } = about;
    let prefix = if kind == Kind::MeshTLS { FOR_OUTSIDE } else { SEEN };
    let parts = [prefix, name, port, namespace, zone].into_iter().filter(|part| !part.is_empty());
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let mut readable: String = parts.collect::<Vec<_>>().join("-").chars().map(plain).collect();
    // Append a hash to make the name unique. The readable part can be ambiguous, because names may contain hyphens.
    let hash = hashed(of, "x", &[&format!("{zone}_{namespace}_{name}_{port}")]);
    let hash = hash.rsplit('-').next().unwrap_or_default();
    readable.truncate(MAX_NAME - 1 - hash.len().min(8));
    let name = format!("{}-{hash:.8}", readable.trim_end_matches('-'));
    let mut policy = json!({"type": kind.name(), "mesh": state.mesh, "name": name, "spec": spec});
    state.label_origin(&mut policy);
    policy
}
