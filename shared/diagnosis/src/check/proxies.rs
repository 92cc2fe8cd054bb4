//! Checks that proxies are connected and ready. It tells a lost instance from a lost workload, and both from a zone whose proxies cannot
//! reach their control plane.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{Kind, labels};
use ursa_traffic::{CallingWorkload, verdict::Assessment};

use crate::{
    CheckFinding, CheckStatus, FindingCode, FindingSubject, IncidentEvidence,
    health::{self, HealthState, NamedHealth},
    listed,
};

const OFFLINE_ADVICE: &str = "`ursactl get proxies` says why, `ursactl describe proxy NAME` what happened";

/// The mesh of a workload, its name, and whether it is a zone ingress.
pub type WorkloadKey = (String, CallingWorkload, bool);

/// The health of all proxies.
pub struct WorkloadHealthIndex {
    /// The proxies of each workload, without those of the zones in `cut_off`.
    pub proxies: BTreeMap<WorkloadKey, Vec<NamedHealth>>,
    /// The connected zones that have several workloads and no connected proxy, each with the result of the calls from other zones.
    pub cut_off: BTreeMap<String, Assessment>,
    /// The number of Dataplanes that stand in for proxies of Kuma. `proxies` omits them.
    stand_ins: usize,
}

impl WorkloadHealthIndex {
    pub fn of(evidence: &IncidentEvidence) -> Self {
        let IncidentEvidence { catalog, here, .. } = evidence;
        let (mut proxies, mut reached) = (BTreeMap::<WorkloadKey, Vec<NamedHealth>>::new(), BTreeSet::new());
        let mut stand_ins = 0;
        for proxy in catalog.list(Kind::Dataplane) {
            let workload = crate::caller(&proxy);
            if !reached.contains(&workload.zone) && health::insight_of(catalog, &proxy).is_some_and(|insight| insight.is_online()) {
                reached.insert(workload.zone.clone());
            }
            if evidence.mesh.as_deref().is_some_and(|mesh| mesh != proxy.mesh()) {
                continue;
            }
            if labels::is_stand_in(&proxy.labels) {
                stand_ins += 1;
                continue;
            }
            let key = (
                proxy.mesh().to_owned(),
                workload,
                proxy.label(labels::LISTENER_ZONE_INGRESS).is_some(),
            );
            proxies.entry(key).or_default().push(NamedHealth {
                name: match proxy.zone().filter(|_| here.is_none()) {
                    Some(zone) => format!("{} in {zone}", proxy.display_name()),
                    None => proxy.display_name().to_owned(),
                },
                health: health::of_checked_proxy(evidence, &proxy),
            });
        }
        let mut offline = BTreeMap::<&String, usize>::new();
        for ((_, workload, _), instances) in &proxies {
            *offline.entry(&workload.zone).or_default() +=
                usize::from(instances.iter().any(|one| one.health.state == HealthState::Offline));
        }
        let cut_off = offline.into_iter().filter(|(zone, count)| *count > 1 && !reached.contains(*zone));
        let cut_off: BTreeMap<_, _> = cut_off.map(|(zone, _)| (zone.clone(), evidence.calls_into(zone))).collect();
        proxies.retain(|(_, workload, _), _| !cut_off.contains_key(&workload.zone));
        Self {
            proxies,
            cut_off,
            stand_ins,
        }
    }

    /// Returns one finding for each zone whose proxies are cut off. It is only a warning while calls succeed.
    pub fn cut_off_zones(&self) -> impl Iterator<Item = CheckFinding> {
        self.cut_off.iter().map(|(zone, calls)| {
            let (verdict, effect) = match calls {
                Assessment::Good { .. } => (
                    CheckStatus::Warning,
                    "Calls still work: other zones got answers in the last minute".to_owned(),
                ),
                Assessment::Bad { .. } => (CheckStatus::Failed, format!("In the last minute, {calls}")),
                Assessment::Unknown { .. } => (CheckStatus::Failed, "It is not known whether calls work".to_owned()),
            };
            let advice = "Check the firewall and the network before the zone's port for proxies, by default 5678. Restart no proxy that \
                          runs: it keeps its last configuration, and gets it back only if it has stored it";
            let message = format!("No proxy of {zone} reaches its control plane. {effect}");
            CheckFinding::new(verdict, message, advice)
                .code(FindingCode::ProxiesCutOff)
                .about(FindingSubject::zone(zone))
        })
    }

    pub(super) fn findings(&self) -> Vec<CheckFinding> {
        let mut found = connections(self.proxies.values().map(Vec::as_slice));
        found.retain(|finding| self.cut_off.is_empty() || finding.verdict > CheckStatus::Ok);
        if self.stand_ins > 0 {
            let message = format!("Proxies that still belong to Kuma, and obey only its policies: {}", self.stand_ins);
            found.push(
                CheckFinding::new(CheckStatus::Warning, message, "`ursactl migrate status` lists them").code(FindingCode::Connections),
            );
        }
        self.cut_off_zones().chain(found).collect()
    }
}

/// Whether one of a workload's proxies is known to take calls.
pub fn has_instance(proxies: &[NamedHealth]) -> bool {
    proxies.iter().any(|proxy| {
        matches!(
            proxy.health.state,
            HealthState::Online | HealthState::Degraded | HealthState::Behind
        )
    })
}

/// Returns one finding for each kind of fault of these proxies, which are grouped by workload.
pub fn connections<'a>(workloads: impl IntoIterator<Item = &'a [NamedHealth]>) -> Vec<CheckFinding> {
    let (mut faults, mut all, mut idle) = (BTreeMap::<_, Vec<&str>>::new(), 0, 0);
    for proxies in workloads {
        let has_others = has_instance(proxies);
        all += proxies.len();
        for proxy in proxies {
            idle += usize::from(proxy.health.state == HealthState::Idle);
            let fault = match proxy.health.state {
                HealthState::Offline if has_others => (
                    FindingCode::InstanceOffline,
                    CheckStatus::Warning,
                    "are offline, but their workloads have others",
                    OFFLINE_ADVICE,
                ),
                HealthState::Offline => (FindingCode::ProxiesOffline, CheckStatus::Failed, "are offline", OFFLINE_ADVICE),
                HealthState::Behind => (
                    FindingCode::ProxiesBehind,
                    CheckStatus::Failed,
                    "do not run their newest configuration",
                    "`ursactl get proxies` says why. Roll back a change that they refuse; restart a proxy that does not answer",
                ),
                HealthState::Degraded | HealthState::Failing => (
                    FindingCode::Connections,
                    CheckStatus::Warning,
                    "are degraded",
                    "`ursactl get proxies` says why",
                ),
                HealthState::Unknown if proxy.health.may_reconnect => (
                    FindingCode::Connections,
                    CheckStatus::Unknown,
                    "may still be reconnecting to their control plane",
                    "Check again in 30 s",
                ),
                HealthState::Unknown => (
                    FindingCode::Connections,
                    CheckStatus::Unknown,
                    "are in a zone that is not connected",
                    "",
                ),
                HealthState::Online | HealthState::Idle => continue,
            };
            faults.entry(fault).or_default().push(&proxy.name);
        }
    }
    let mut found = Vec::from_iter(faults.into_iter().map(|((code, verdict, what, advice), names)| {
        CheckFinding::new(
            verdict,
            format!("{} of {all} proxies {what}: {}", names.len(), listed(&names)),
            advice,
        )
        .code(code)
    }));
    if found.is_empty() && all > 0 {
        found.push(CheckFinding::ok(match idle {
            0 => format!("All {all} proxies are connected and ready"),
            idle => format!("{} of {all} proxies are connected and ready; the others are idle", all - idle),
        }));
    }
    found
}
