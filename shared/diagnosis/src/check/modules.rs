//! Finds the connected proxies whose Envoy lacks Ursa's dynamic module.

use ursa_model::{
    Kind, Resource,
    kind::dataplane_insight::{MODULE, has_ability},
    labels,
};

use crate::{CheckFinding, CheckStatus, FindingCode, IncidentEvidence, health, listed};

pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let lacks_module = |proxy: &Resource| {
        let only_passes_bytes = proxy.label(labels::LISTENER_ZONE_INGRESS).is_some() && proxy.label(labels::LISTENER_ZONE_EGRESS).is_none();
        let insight = health::insight_of(&evidence.catalog, proxy).filter(|insight| insight.is_online() && !only_passes_bytes);
        // Without a version, the client is no sidecar.
        let metadata = insight
            .and_then(|insight| insight.metadata)
            .filter(|metadata| metadata.get("version").is_some());
        metadata.is_some_and(|metadata| !has_ability(&metadata, MODULE))
    };
    let proxies = evidence.list(Kind::Dataplane);
    let names = listed(proxies.iter().filter(|proxy| lacks_module(proxy)).map(|proxy| proxy.display_name()));
    let message = format!(
        "Proxies without Ursa's module for Envoy: {names}. There, a broken response can look complete, an early success cuts an upload, \
         and a denial closes the connections of all callers"
    );
    let advice = "Restart them with Ursa's current sidecar, and without `--envoy-module=false`. If Envoy cannot load the module, the \
                  sidecar's log says why";
    Vec::from_iter((!names.is_empty()).then(|| CheckFinding::new(CheckStatus::Warning, message, advice).code(FindingCode::Module)))
}
