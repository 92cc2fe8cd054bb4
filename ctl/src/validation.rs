//! Runs this version's validation on resources that a control plane has stored.
use serde_json::{Value, json};
use ursa_backend::validation::{ResourceToValidate, earlier};
use ursa_ctl_client::client::typed;
use ursa_model::{FieldViolations, Kind, Labels, kind::SpecEncoding};

use crate::resource::{display_name, meta};

/// Returns the violations for which this version would refuse the resource if it were new.
pub(crate) fn violations(kind: Kind, resource: &Value) -> FieldViolations {
    let (labels, empty): (Labels, _) = (typed(&resource["labels"]).unwrap_or_default(), json!({}));
    earlier::violations(&ResourceToValidate {
        kind,
        mesh: meta(resource).mesh,
        name: display_name(resource),
        labels: &labels,
        spec: match kind.descriptor().encoding {
            SpecEncoding::Json => resource.get("spec").unwrap_or(&empty),
            SpecEncoding::Proto(_) => resource,
        },
    })
}

/// Returns the warnings about a document that is not written, because it equals the `stored` resource. There are none if the control plane
/// stores fields that this version does not know.
pub(crate) fn of_unchanged(document: &Value, stored: &Value) -> Vec<String> {
    let is_understood = |kind: &Kind| {
        stored
            .get("spec")
            .is_none_or(|spec| (kind.descriptor().canonical)(spec.clone()).is_ok_and(|read| read == *spec))
    };
    let kind = meta(document).kind.parse().ok().filter(is_understood);
    let found = kind.map(|kind| violations(kind, document)).unwrap_or_default();
    found.0.iter().map(earlier::warning).collect()
}
