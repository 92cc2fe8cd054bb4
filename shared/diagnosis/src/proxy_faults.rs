//! Describes the faults that sidecars on machines report ([`ursa_model::proxy_faults`]), for proxy states, `ursactl check` and `ursactl why`.

use ursa_model::{
    Kind, Resource,
    kind::dataplane::{Dataplane, InboundState},
    proxy_faults::{PortFault, failing_handshakes},
};

use crate::{Evidence, Finding, Verdict, listed};

/// Returns the cause of a fault and the advice for it.
pub(crate) fn describe(fault: PortFault) -> (&'static str, &'static str) {
    match fault {
        PortFault::NotListening => ("the application does not listen", "Start the application"),
        PortFault::LoopbackOnly => (
            "the application listens only on a loopback address",
            "Let it listen on the machine's address, or set `serviceAddress: 127.0.0.1` in the inbound of the Dataplane",
        ),
        PortFault::NotAccepting => ("the application accepts no connections", "See whether it hangs or is overloaded"),
    }
}

/// Marks the inbounds whose application has a fault as not ready. `spec` is the spec of `dataplane`. Returns the first fault.
pub fn apply(dataplane: &Resource, spec: &mut Dataplane) -> Option<PortFault> {
    let mut first = None;
    for inbound in &mut spec.networking.inbound {
        if let Some(fault) = PortFault::of(dataplane, inbound.port) {
            inbound.state = InboundState::NotReady;
            first.get_or_insert(fault);
        }
    }
    first
}

/// Returns a warning if callers keep failing the TLS handshake at some of these proxies.
pub(crate) fn handshakes<'a>(proxies: impl Iterator<Item = &'a Resource>) -> Option<Finding> {
    let of_proxy = |proxy: &'a Resource| failing_handshakes(proxy).map(move |port| format!("{}:{port}", proxy.display_name()));
    let ports: Vec<String> = proxies.flat_map(of_proxy).collect();
    (!ports.is_empty()).then(|| {
        Finding::new(
            Verdict::Warning,
            format!(
                "In the last three minutes, callers kept arriving without the mesh's TLS at {}, and were refused",
                listed(&ports)
            ),
            "A call to a machine's address bypasses the caller's sidecar. Call the service's name, and let cluster members announce such names",
        )
    })
}

/// Checks all proxies for failing handshakes.
pub(crate) fn findings(evidence: &Evidence) -> Vec<Finding> {
    Vec::from_iter(handshakes(evidence.list(Kind::Dataplane).iter().map(AsRef::as_ref)))
}
