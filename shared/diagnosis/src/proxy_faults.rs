//! Describes the faults that sidecars on machines report ([`ursa_model::proxy_faults`]), for proxy states, `ursactl check` and `ursactl why`.

use ursa_model::{
    Kind, Resource,
    kind::dataplane::{Dataplane, InboundState},
    proxy_faults::{ADDRESS_LOST, COLLECTOR_FAILING, InboundPortFault, LATENCY_UNMEASURED, STORED_CONFIG_STALE, failing_handshakes},
};

use crate::{CheckFinding, CheckStatus, IncidentEvidence, listed};

/// The advice for a machine that has lost the address of its Dataplane.
const CORRECT_ADDRESS: &str = "Correct `networking.address` in the sidecar's Dataplane file, and restart the sidecar. \
    \"{{ own.address }}\" finds the address at each start";

/// Returns the cause of a fault of `dataplane` and the advice for it.
pub(crate) fn describe(dataplane: &Resource, fault: InboundPortFault) -> (&'static str, &'static str) {
    match fault {
        _ if dataplane.label(ADDRESS_LOST.0).is_some() => ("the machine does not have the address of its Dataplane", CORRECT_ADDRESS),
        InboundPortFault::NotListening => ("the application does not listen", "Start the application"),
        InboundPortFault::LoopbackOnly => (
            "the application listens only on a loopback address",
            "Let it listen on the machine's address, or set `serviceAddress: 127.0.0.1` in the inbound of the Dataplane",
        ),
        InboundPortFault::NotAccepting => ("the application accepts no connections", "See whether it hangs or is overloaded"),
    }
}

/// Marks the inbounds whose application has a fault as not ready. `spec` is the spec of `dataplane`. Returns the first fault.
pub fn apply(dataplane: &Resource, spec: &mut Dataplane) -> Option<InboundPortFault> {
    let mut first = None;
    for inbound in &mut spec.networking.inbound {
        if let Some(fault) = InboundPortFault::of(dataplane, inbound.port) {
            inbound.state = InboundState::NotReady;
            first.get_or_insert(fault);
        }
    }
    first
}

/// Returns a warning if callers keep failing the TLS handshake at some of these proxies.
pub(crate) fn handshakes<'a>(proxies: impl Iterator<Item = &'a Resource>) -> Option<CheckFinding> {
    let of_proxy = |proxy: &'a Resource| failing_handshakes(proxy).map(move |port| format!("{}:{port}", proxy.display_name()));
    let ports: Vec<String> = proxies.flat_map(of_proxy).collect();
    (!ports.is_empty()).then(|| {
        CheckFinding::new(
            CheckStatus::Warning,
            format!(
                "In the last three minutes, callers kept arriving without the mesh's TLS at {}, and were refused",
                listed(&ports)
            ),
            "A call to a machine's address bypasses the caller's sidecar. Call the service's name, and let cluster members announce such names",
        )
    })
}

/// Checks all proxies for failing handshakes.
pub(crate) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    Vec::from_iter(handshakes(evidence.list(Kind::Dataplane).iter().map(AsRef::as_ref)))
}

/// Checks that the machines have the addresses of their Dataplanes.
pub(crate) fn addresses(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let name = |proxy: &Resource| {
        let spec: Dataplane = proxy.spec().unwrap_or_default();
        format!("{} ({})", proxy.display_name(), spec.networking.address)
    };
    let message = "Calls cannot arrive, because the machine does not have the address of the Dataplane";
    labelled(evidence, ADDRESS_LOST.0, name, message, CORRECT_ADDRESS)
}

/// Checks that the proxies reach their collectors.
pub(crate) fn collectors(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let message = "In the last three minutes, these proxies kept failing to send spans, access logs or metrics to a collector";
    let advice = "Check the collector's address, port and protocol. For a collector in the mesh, run `ursactl why PROXY COLLECTOR`";
    labelled(
        evidence,
        COLLECTOR_FAILING.0,
        |proxy| proxy.display_name().to_owned(),
        message,
        advice,
    )
}

/// Checks that no sidecar has lost its histograms in a failed hot restart.
pub(crate) fn hot_restarts(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let message = "Since a failed hot restart, these sidecars measure no latency, so their slow calls raise no alarm";
    let advice = "Upgrade the machine again, or run `systemctl restart ursa-sidecar@NAME` there";
    labelled(
        evidence,
        LATENCY_UNMEASURED.0,
        |proxy| proxy.display_name().to_owned(),
        message,
        advice,
    )
}

/// Fails for proxies whose disk keeps an outdated stored configuration.
pub(crate) fn stale_configs(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let message = "These proxies can neither update nor remove their stored configuration, so they may restart with old permissions";
    let advice = "Repair the disk. If that needs a reboot, delete the file `stored-config` before the proxy starts";
    let mut found = labelled(
        evidence,
        STORED_CONFIG_STALE.0,
        |proxy| proxy.display_name().to_owned(),
        message,
        advice,
    );
    for finding in &mut found {
        finding.verdict = CheckStatus::Failed;
    }
    found
}

/// Returns a warning that lists the proxies with this label, if there are any.
fn labelled(evidence: &IncidentEvidence, label: &str, name: fn(&Resource) -> String, message: &str, advice: &str) -> Vec<CheckFinding> {
    let proxies = evidence.list(Kind::Dataplane);
    let names = Vec::from_iter(proxies.iter().filter(|proxy| proxy.label(label).is_some()).map(|proxy| name(proxy)));
    Vec::from_iter((!names.is_empty()).then(|| CheckFinding::new(CheckStatus::Warning, format!("{message}: {}", listed(&names)), advice)))
}
