//! Whether a control plane is the global one or that of a zone.

use ursa_model::{Kind, ZoneName, labels};

/// The role of a control plane: global or zone. It decides which resources are read-only, and which labels are computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlPlaneMode {
    Global,
    Zone {
        name: ZoneName,
        /// Whether the zone has a global control plane, which then owns the meshes.
        federated: bool,
    },
}

impl ControlPlaneMode {
    /// Converts this value to `labels::WritingControlPlane`, the type that is needed to compute a resource's labels.
    pub fn labels(&self) -> labels::WritingControlPlane<'_> {
        match self {
            Self::Global => labels::WritingControlPlane::Global,
            Self::Zone { name, .. } => labels::WritingControlPlane::Zone(name.as_str()),
        }
    }

    pub fn is_global(&self) -> bool {
        matches!(self, Self::Global)
    }

    pub fn is_federated(&self) -> bool {
        matches!(self, Self::Zone { federated: true, .. })
    }

    /// The name of the zone as text; `None` at a global control plane.
    pub fn zone_name(&self) -> Option<&str> {
        self.zone().map(ZoneName::as_str)
    }

    pub fn zone(&self) -> Option<&ZoneName> {
        match self {
            Self::Global => None,
            Self::Zone { name, .. } => Some(name),
        }
    }

    /// Whether this control plane rejects REST writes to resources of this kind. Source: Kuma, `IsReadOnly` in
    /// `pkg/core/resources/model/resource.go`.
    pub fn is_read_only(&self, kind: Kind) -> bool {
        let descriptor = kind.descriptor();
        descriptor.read_only
            || match self {
                Self::Global => !descriptor.flags.provided_by_global(),
                Self::Zone { federated: true, .. } => !descriptor.flags.provided_by_zone(),
                Self::Zone { federated: false, .. } => false,
            }
    }
}
