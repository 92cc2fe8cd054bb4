//! Checks that the proxies on a call's path run the configuration that the other steps have judged. If one does not, a failure that follows
//! from the policies is as uncertain as a success.

use std::sync::Arc;

use ursa_model::{Kind, Resource, kind::dataplane::Dataplane, labels};
use ursa_policy::ParsedResource;

use super::{
    CallFinding, CallStep, ZoneDiagnosisFacts,
    called::{ServingProxy, Target},
    mesh::{Connection, MeshDiagnosisState, listed},
};
use crate::{CheckStatus, hidden_zones};

/// The steps that the configuration of the called proxies decides.
const OF_CALLED: [CallStep; 3] = [CallStep::Permission, CallStep::Authorization, CallStep::Limits];

/// Adds the findings about the caller's configuration. It decides where the call goes, so every later step depends on it.
pub(super) fn of_caller(
    state: &MeshDiagnosisState<'_>,
    reports: &ZoneDiagnosisFacts,
    caller: &Arc<ParsedResource<Dataplane>>,
    findings: &mut Vec<CallFinding>,
) {
    if let Some(finding) = lagging(state, reports, [caller]) {
        doubt(findings, |_| true);
        findings.insert(0, finding);
    }
    findings.extend(patched(state, caller));
}

/// Adds the findings about the configuration of the called proxies, and of the ingresses and the relay in front of them.
pub(super) fn of_target(
    state: &MeshDiagnosisState<'_>,
    reports: &ZoneDiagnosisFacts,
    target: &Target<'_>,
    served: &[ServingProxy],
    findings: &mut Vec<CallFinding>,
) {
    if target.is_other_zone {
        let hidden = hidden_zones::of_mesh(state.catalog, state.mesh);
        let relay = hidden.iter().find(|one| one.zone == target.zone).map(|one| one.relay.as_str());
        let is_on_path = |zone: &str| zone == target.zone || Some(zone) == relay;
        let ingresses = state.proxies.iter();
        let ingresses = ingresses.filter(|proxy| proxy.spec.zone_listeners().0 && is_on_path(state.zone(&proxy.resource)));
        if let Some(finding) = lagging(state, reports, ingresses) {
            // An ingress with old endpoints can send the call to other proxies than those that were checked.
            doubt(findings, |step| OF_CALLED.contains(&step) || step == CallStep::Port);
            findings.push(finding);
        }
    }
    if let Some(finding) = lagging(state, reports, served.iter().map(|served| &served.proxy)) {
        doubt(findings, |step| OF_CALLED.contains(&step));
        findings.push(finding);
    }
    findings.extend(served.first().and_then(|first| patched(state, &first.proxy)));
}

/// Returns a finding if some of these proxies do not run their newest configuration.
fn lagging<'p>(
    state: &MeshDiagnosisState<'_>,
    reports: &ZoneDiagnosisFacts,
    proxies: impl IntoIterator<Item = &'p Arc<ParsedResource<Dataplane>>>,
) -> Option<CallFinding> {
    let connected = proxies.into_iter().map(|proxy| &proxy.resource);
    let connected = connected.filter(|proxy| state.connection(proxy) == Connection::Online);
    let lag = |proxy: &Resource| match state.insight(proxy)?.behind {
        Some(lag) => Some(format!("has not run its newest configuration since {}: {}", lag.since, lag.message)),
        None => {
            let name = name_in_zone(proxy);
            let mut of_zone = reports.lagging.iter().filter(|(zone, _)| zone == state.zone(proxy));
            let (_, lag) = of_zone.find(|(_, lag)| lag.mesh == proxy.mesh() && (lag.name == name || lag.name == proxy.name()))?;
            Some(format!("does not run its newest configuration: {}", lag.message))
        }
    };
    let mut behind = connected.filter_map(|proxy| Some((proxy, lag(proxy)?)));
    let (first, lag) = behind.next()?;
    let mut message = format!("{} {lag}", first.display_name());
    let others = listed(behind.map(|(proxy, _)| proxy.display_name()));
    if !others.is_empty() {
        message += &format!(". Also behind: {others}");
    }
    let advice = format!(
        "`ursactl describe proxy {} --type config-dump` shows what its Envoy runs",
        first.name()
    );
    Some(CallFinding::unknown(CallStep::Configuration, message, advice))
}

/// Returns the name that a proxy has in its zone. In Kubernetes, it ends with the namespace.
fn name_in_zone(proxy: &Resource) -> String {
    match proxy.label(labels::K8S_NAMESPACE) {
        Some(namespace) => format!("{}.{namespace}", proxy.display_name()),
        None => proxy.display_name().to_owned(),
    }
}

/// Returns a finding if a MeshProxyPatch edits a proxy's configuration.
fn patched(state: &MeshDiagnosisState<'_>, proxy: &ParsedResource<Dataplane>) -> Option<CallFinding> {
    let matched = state.matched(proxy);
    let names = listed(
        matched
            .proxy
            .get(&Kind::MeshProxyPatch)?
            .origins
            .iter()
            .map(|origin| &origin.policy.name),
    );
    let name = proxy.resource.display_name();
    let message = format!("MeshProxyPatch {names} edits the configuration of {name}, and its effect was not checked");
    Some(CallFinding::unchecked(CallStep::Configuration, message, ""))
}

/// Turns the failures of the steps that `is_affected` accepts into unknown results.
fn doubt(findings: &mut [CallFinding], is_affected: impl Fn(CallStep) -> bool) {
    for finding in findings
        .iter_mut()
        .filter(|finding| finding.has_failed() && is_affected(finding.step))
    {
        finding.verdict = CheckStatus::Unknown;
        finding.message = format!("With the newest configuration, the call would fail: {}", finding.message);
    }
}
