//! Finds the calls that get into a namespace only because `ursactl lock --audit` has left it open.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use ursa_model::{
    Kind, Timestamp,
    kind::mesh_traffic_permission::{AUDIT, MeshTrafficPermission},
    labels::{K8S_NAMESPACE, UNLOCKED, ZONE},
};
use ursa_policy::{InboundRule, access};
use ursa_state::ResourceCatalog;
use ursa_traffic::{CalledServicePort, CallingWorkload, TrafficEdge, TrafficQuery, ledger::EdgeTraffic, picture::MissingZone};

use super::{FOR_OUTSIDE, enforcement::Entrances};
use crate::{
    CheckFinding, CheckStatus, FindingCode, FindingSubject, listed,
    why::{MeshDiagnosisState, callers::placed},
};

/// The response of `GET /meshes/MESH/_audits`.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct LockAuditList {
    pub items: Vec<LockAudit>,
}

/// The audit of one namespace in one zone.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct LockAudit {
    pub mesh: String,
    pub zone: String,
    pub namespace: String,
    /// When the audit began, in RFC 3339.
    pub since: String,
    /// The callers since then, of at most a week, that the audited permissions would refuse.
    pub would_refuse: BTreeSet<TrafficEdge>,
    /// The zones whose callers are not known.
    pub missing: Vec<MissingZone>,
}

impl LockAudit {
    /// Lists the running audits of one mesh or of all, without their results.
    pub fn all(catalog: &ResourceCatalog, mesh: Option<&str>) -> Vec<Self> {
        let stored = catalog.list(Kind::MeshTrafficPermission);
        let audits = stored
            .iter()
            .filter(|one| one.label(AUDIT) == Some("true") && mesh.is_none_or(|mesh| mesh == one.mesh()));
        Vec::from_iter(audits.filter_map(|policy| {
            let mut labels = policy.spec::<MeshTrafficPermission>().ok()?.target_ref?.labels?;
            Some(Self {
                mesh: policy.mesh().to_owned(),
                zone: labels.remove(ZONE)?,
                namespace: labels.remove(K8S_NAMESPACE)?,
                since: policy.modified.rfc3339(),
                ..Self::default()
            })
        }))
    }

    /// Returns the query for the callers since the audit began.
    pub fn query(&self, now: Timestamp) -> TrafficQuery {
        let age = Timestamp::parse_rfc3339(&self.since).map_or(u64::MAX, |since| now.0.saturating_sub(since.0) / 1000);
        TrafficQuery {
            mesh: Some(self.mesh.clone()),
            window: age.clamp(1, TrafficQuery::MAX_WINDOW),
            remembered: true,
            only_edges: true,
            ..TrafficQuery::default()
        }
    }

    /// Records the callers among `flows` that the lock would refuse.
    pub fn judge(&mut self, state: &MeshDiagnosisState<'_>, flows: &[EdgeTraffic]) {
        let mut entrances = Entrances::new(state);
        entrances.add_all(flows);
        let stored = state.catalog.list_in(Kind::MeshTLS, state.mesh);
        let ending = stored
            .iter()
            .filter(|policy| policy.label(UNLOCKED).is_some_and(|why| why != FOR_OUTSIDE));
        let ending = BTreeSet::from_iter(ending.map(|policy| policy.display_name()));
        let lasts = |rule: &InboundRule| !ending.contains(rule.origin.policy.name.as_str());
        let edge = |from: &CallingWorkload, to: &CalledServicePort| TrafficEdge {
            mesh: state.mesh.to_owned(),
            from: from.clone(),
            to: to.clone(),
        };
        for (port, point) in &entrances.found {
            let Some((proxy, section)) = point
                .proxies
                .first()
                .filter(|_| port.zone == self.zone && port.namespace == self.namespace)
            else {
                continue;
            };
            let (access, is_older) = (state.access(proxy, section, true), state.is_older_zone(&port.zone));
            for caller in point.callers.keys() {
                let identity = entrances.holders.identity(&caller.id, &caller.workload).seen_by(is_older);
                self.would_refuse.extend(
                    access
                        .is_only_audited(identity.call(&caller.sni))
                        .then(|| edge(&caller.workload, port)),
                );
            }
            let will_close = access.accepts.include_plain_text() && !access::is_permissive_by(&state.matched(proxy), section, lasts);
            self.would_refuse.extend(
                point
                    .outside
                    .filter(|_| will_close)
                    .map(|_| edge(&CallingWorkload::outside(&port.zone), port)),
            );
        }
        for flow in flows.iter().filter(|flow| flow.edge.to.is_passthrough()) {
            let ports = entrances.undeclared(flow).into_iter();
            let own = ports.filter(|port| port.zone == self.zone && port.namespace == self.namespace);
            self.would_refuse.extend(own.map(|port| edge(&flow.edge.from, &port)));
        }
        let unnamed = flows
            .iter()
            .map(|flow| &flow.edge)
            .filter(|edge| edge.to == CalledServicePort::others());
        let zones = BTreeSet::from_iter(unnamed.map(|edge| edge.from.zone.as_str()));
        self.missing.extend(
            zones
                .into_iter()
                .map(|zone| MissingZone::new(zone, "it has too many edges to know all callers by name")),
        );
    }

    /// Returns the result for `ursactl check`.
    pub fn finding(&self) -> CheckFinding {
        let Self {
            zone, namespace, since, ..
        } = self;
        let audit = format!("The audit of {namespace} in {zone}, since {since},");
        let calls = listed(
            self.would_refuse
                .iter()
                .map(|edge| format!("{} to {}", placed(&edge.from), edge.to)),
        );
        let finding = match self.missing.first() {
            _ if !calls.is_empty() => CheckFinding::new(
                CheckStatus::Warning,
                format!("{audit} would refuse the calls of {calls}"),
                format!(
                    "`ursactl traffic` lists all. `ursactl lock {namespace}` allows those of declared ports, unless you run `ursactl deny` first"
                ),
            ),
            Some(MissingZone { zone, reason, .. }) => CheckFinding::new(
                CheckStatus::Unknown,
                format!("{audit} lacks the callers in zone {zone}: {reason}"),
                "",
            ),
            None => CheckFinding::ok(format!("{audit} would refuse no caller")),
        };
        finding.code(FindingCode::Audit).about(FindingSubject {
            namespace: namespace.clone(),
            ..FindingSubject::mesh(&self.mesh)
        })
    }
}
