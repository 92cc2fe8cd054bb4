//! Says which kinds a cluster may lack, and which kinds the zone's chart may not grant. Only such a kind can count as empty without a list.

use std::{collections::BTreeSet, io::ErrorKind, path::Path, sync::Arc};

use anyhow::{Context, Result};
use ursa_runtime::text;
use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};

/// The file in which the chart lists the [`ADDED_LATER`] kinds that it grants. It is no setting, because an older image would refuse an
/// unknown setting.
pub(crate) const GRANTED_KINDS: &str = "/etc/ursa/granted-kinds";
/// Maximum size of the file [`GRANTED_KINDS`], in bytes.
const MAX_FILE: u64 = 4096;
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
/// The kinds that older charts do not let the zone list. Every chart with the value `gateway.namespaces` grants the other kinds of Gateways.
const ADDED_LATER: [&str; 10] = [
    "Node",
    "EndpointSlice",
    "HTTPRoute",
    "GRPCRoute",
    "ReferenceGrant",
    "ServiceExport",
    "ServiceImport",
    "MutatingWebhookConfiguration",
    "ValidatingWebhookConfiguration",
    "PodDisruptionBudget",
];

/// The kinds that the chart grants, and the recorder for failed reads. The default stands for an older chart, and reports nothing.
#[derive(Clone, Default)]
pub(crate) struct Access {
    granted: Arc<BTreeSet<String>>,
    zone: EventSubject,
    events: EventRecorder,
}

impl Access {
    /// Creates the access of a zone whose chart grants the kinds in the text `granted`.
    pub(crate) fn new(granted: &str, zone: &str, events: EventRecorder) -> Self {
        Self {
            granted: Arc::new(granted.split_whitespace().map(str::to_owned).collect()),
            zone: EventSubject::zone(zone),
            events,
        }
    }

    /// Reads the chart's list of kinds from `file`. An older chart has no such file.
    ///
    /// # Errors
    /// The file exists, but cannot be read.
    pub(crate) fn of_chart(file: &Path, zone: &str, events: EventRecorder) -> Result<Self> {
        let granted = match text::read(file, MAX_FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.with_context(|| format!("cannot read {}", file.display()))?,
        };
        Ok(Self::new(&granted, zone, events))
    }

    /// Whether the chart may be too old to grant a kind.
    pub(crate) fn may_lack_permission(&self, kind: &str) -> bool {
        ADDED_LATER.contains(&kind) && !self.granted.contains(kind)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_lists_the_kinds_that_its_role_grants() {
        let read = |name: &str| {
            let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/charts/ursa-zone/templates");
            std::fs::read_to_string(format!("{folder}/{name}")).unwrap()
        };
        let (chart, rbac) = (read("control-plane.yaml"), read("rbac.yaml"));
        let (folder, key) = GRANTED_KINDS.rsplit_once('/').unwrap();
        assert!(chart.contains(&format!("{{ name: settings, mountPath: {folder}, ")));
        let granted = chart.lines().find_map(|line| line.trim().strip_prefix(key)?.strip_prefix(':'));
        let access = Access::new(granted.unwrap(), "east", EventRecorder::default());
        for kind in ADDED_LATER {
            assert!(!access.may_lack_permission(kind), "{kind}");
            assert!(rbac.contains(&format!("{}s", kind.to_lowercase())), "{kind}");
        }
        let older = Access::of_chart(Path::new("/no/such/file"), "east", EventRecorder::default()).unwrap();
        assert!(older.may_lack_permission("Node") && !older.may_lack_permission("Gateway"));
    }
}
