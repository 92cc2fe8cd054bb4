//! Says which kinds a cluster may lack, and reports failed reads. Only such a kind can count as empty without a list.

use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};

/// The kinds whose CRDs users install themselves, if they need them.
const OPTIONAL_CRDS: [&str; 8] = [
    "GatewayClass",
    "Gateway",
    "HTTPRoute",
    "GRPCRoute",
    "TLSRoute",
    "ReferenceGrant",
    "ServiceExport",
    "ServiceImport",
];

/// The recorder for failed reads. The default reports nothing.
#[derive(Clone, Default)]
pub(crate) struct Access {
    zone: EventSubject,
    events: EventRecorder,
}

impl Access {
    pub(crate) fn new(zone: &str, events: EventRecorder) -> Self {
        Self {
            zone: EventSubject::zone(zone),
            events,
        }
    }

    /// Records the event that a kind cannot be read.
    pub(super) fn report(&self, kind: &str, why: &str, is_forbidden: bool) {
        let advice = match is_forbidden {
            true => "If the API server is not starting, run `helm upgrade` to restore the permission",
            false => "Check the API server",
        };
        let message = format!("objects of kind {kind} cannot be read, so the zone keeps what it has: {why}. {advice}");
        self.events
            .record(NewEvent::new(EventReason::ObjectsUnreadable, self.zone.clone(), message));
    }
}

/// Whether a cluster may lack the CRD of a kind.
pub(super) fn is_optional(kind: &str) -> bool {
    OPTIONAL_CRDS.contains(&kind)
}
