//! The validation of every write of a resource: by the REST API, by `kubectl`, by a global object, and by zone sync. It does no I/O.
//!
//! A caller parses the spec with the kind's own rules (`Kind::written`; for a peer, `KindDescriptor::canonical`), and then calls [`validate`].
//! Add a rule there or to the kind, never to a caller. Every caller has a test that sends it the table `validation/bad_documents.json`.
//!
//! | finding | a user's new write | an object that the cluster has stored, or a peer's resource |
//! |---|---|---|
//! | the spec cannot be parsed | is refused | the last valid version stays |
//! | [`ValidationFindings::defects`] | is refused | the last valid version stays; without one, it applies |
//! | any other of the [`ValidationFindings`] | is refused | applies, because earlier releases and Kuma accept it |
//!
//! A write that only repeats a violation of the stored version is not new, and gets a warning ([`earlier`]).
//! A user's write must also pass [`widening`], which needs the spec as it was written.

mod credentials;
pub mod denials;
pub mod earlier;
pub mod moved;
pub mod widening;

use serde_json::Value;
use ursa_model::{
    FieldViolations, Kind, Labels, Resource, ZoneName,
    kind::mesh_external_service::EGRESS_ZONE,
    labels::{
        self,
        table::{self, LabelMistakeSeverity, LabelOrAnnotation},
    },
    name,
};

pub use self::credentials::{holds_credentials, token_family};

/// A resource that is about to be written.
#[derive(Clone, Copy, Debug)]
pub struct ResourceToValidate<'a> {
    pub kind: Kind,
    pub mesh: &'a str,
    /// The name that the user chose, without a namespace.
    pub name: &'a str,
    pub labels: &'a Labels,
    /// The spec in canonical form.
    pub spec: &'a Value,
}

/// The violations of a [`ResourceToValidate`]. Each names its field by its path in a document of the REST API.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ValidationFindings {
    /// Violations that break proxies or switch a setting off. A version with defects never replaces a version without them.
    pub defects: FieldViolations,
    /// Other violations in labels, and those in the Secrets of tokens.
    pub harmful: FieldViolations,
    /// The violation of a Dataplane's workload label.
    pub workload: FieldViolations,
    /// The violation of a name that becomes part of host names.
    pub name: FieldViolations,
}

/// Validates everything of a resource that its kind's parser does not. It takes about a millisecond if the resource
/// [holds credentials](holds_credentials).
pub fn validate(candidate: &ResourceToValidate<'_>) -> ValidationFindings {
    let mut findings = ValidationFindings::default();
    check_label_values(candidate, &mut findings.defects);
    credentials::check_certificates(candidate, &mut findings.defects);
    for mistake in table::mistakes(candidate.kind, LabelOrAnnotation::Label, candidate.labels) {
        match mistake.severity {
            LabelMistakeSeverity::Defect => findings.defects.add(mistake.field, mistake.reason),
            LabelMistakeSeverity::Refused => findings.harmful.add(mistake.field, mistake.reason),
            LabelMistakeSeverity::Unused | LabelMistakeSeverity::Misspelt => {}
        }
    }
    labels::validate(candidate.labels, &mut findings.harmful);
    // A damaged revocation list is no defect: its readable entries must take effect.
    credentials::check_token_secret(candidate, &mut findings.harmful);
    check_workload(candidate, &mut findings.workload);
    if candidate.kind.descriptor().label_name && !name::is_dns1035_label(candidate.name) {
        findings.name.add("name", name::InvalidNameError::NotLabel.to_string());
    }
    findings
}

/// Checks that a peer's new version of a resource may replace the `stored` one.
///
/// # Errors
/// The new version has these defects, and the stored one has none.
pub fn check_replacement(stored: &Resource, labels: &Labels, spec: &Value) -> Result<(), FieldViolations> {
    let defects = |labels: &Labels, spec: &Value| {
        let candidate = ResourceToValidate {
            kind: stored.kind(),
            mesh: stored.mesh(),
            name: stored.name(),
            labels,
            spec,
        };
        validate(&candidate).defects
    };
    let found = defects(labels, spec);
    match found.is_empty() || !defects(&stored.labels, &stored.spec.value()).is_empty() {
        true => Ok(()),
        false => Err(found),
    }
}

/// Returns the path of a label in a document of the REST API.
pub fn label_field(key: &str) -> String {
    format!("labels[\"{key}\"]")
}

/// Checks the settings whose values the table of labels cannot list.
fn check_label_values(&ResourceToValidate { kind, labels, .. }: &ResourceToValidate<'_>, found: &mut FieldViolations) {
    if kind == Kind::MeshExternalService
        && let Some(zone) = labels.get(EGRESS_ZONE)
        && let Err(why) = zone.parse::<ZoneName>()
    {
        found.add(label_field(EGRESS_ZONE), format!("must be the name of a zone: {why}"));
    }
}

/// Checks that a Dataplane's workload is a DNS label, because it becomes part of the proxy's identity.
fn check_workload(candidate: &ResourceToValidate<'_>, found: &mut FieldViolations) {
    if let Some(workload) = candidate.labels.get(labels::WORKLOAD)
        && candidate.kind == Kind::Dataplane
        && !workload.is_empty()
        && !name::is_dns1035_label(workload)
    {
        found.add(
            label_field(labels::WORKLOAD),
            "must be a valid DNS-1035 label (at most 63 characters)",
        );
    }
}
