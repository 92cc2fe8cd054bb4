//! Finds the parts of a user's write that look like a limit, and limit nothing: an empty field, or the label `kuma.io/zone`.
//!
//! Only new writes are checked. Stored resources and those of peers keep their meaning.

mod empty_fields;

use ursa_model::{FieldViolations, Kind, Labels, labels};

pub use self::empty_fields::empty_fields;
use super::{earlier, label_field};

/// The parts of a write that make it reach further than it seems to.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScopeWidenings {
    /// The parts by which a protection would be lost.
    pub refused: FieldViolations,
    pub warnings: Vec<String>,
}

impl ScopeWidenings {
    fn add(&mut self, loses_protection: bool, field: String, reason: String) {
        match loses_protection {
            true => self.refused.add(field, reason),
            false => self.warnings.push(format!("{field}: {reason}")),
        }
    }

    /// Turns the refusals into warnings if the write only repeats what `is_stored` already.
    pub fn tolerated_if(mut self, is_stored: bool) -> Self {
        if is_stored {
            self.warnings.extend(self.refused.0.drain(..).map(|one| earlier::warning(&one)));
        }
        self
    }
}

/// Checks the label `kuma.io/zone` of a resource that all zones get, or that the zone `here` gets. The label only says where a resource
/// comes from. An export of a zone has it for that reason, and gets a warning, so that it can be imported.
pub fn zone_label(kind: Kind, written: &Labels, here: Option<&str>) -> ScopeWidenings {
    let mut found = ScopeWidenings::default();
    let Some(zone) = written.get(labels::ZONE).filter(|zone| Some(zone.as_str()) != here) else {
        return found;
    };
    let descriptor = kind.descriptor();
    let instead = match kind {
        _ if here.is_some() => "write it in that zone",
        Kind::Secret | Kind::GlobalSecret => "name the zones in the label ursa.io/zones",
        Kind::MeshIdentity => "put it into spec.selector.dataplane.matchLabels",
        Kind::MeshExternalService => "write the service in that zone, or choose its egress with the label ursa.io/egress-zone",
        _ if descriptor.policy.is_some() => "put it into the labels of spec.targetRef, with kind Dataplane",
        _ if descriptor.flags.provided_by_zone() => "write the resource in that zone",
        _ => "use a label of your own",
    };
    let protects = descriptor.policy.is_some()
        || descriptor.admin_only
        || matches!(kind, Kind::MeshIdentity | Kind::MeshTrust | Kind::MeshExternalService);
    let reason = format!("does not limit this {kind} to zone {zone:?}: remove the label here, and {instead}");
    found.add(protects && labels::has_handwritten_zone(written), label_field(labels::ZONE), reason);
    found
}
