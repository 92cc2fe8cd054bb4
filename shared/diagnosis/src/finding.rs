//! The result of one check: a verdict, a code, a subject, a message and advice.

use serde::{Deserialize, Serialize};
use ursa_model::{Kind, Resource, labels};

use crate::FindingCode;

/// Maximum number of names in one message.
const NAMES: usize = 5;

/// The result of a check, from good to bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Verdict")]
pub enum CheckStatus {
    Ok,
    /// The result is not known, or the user may not see it.
    Unknown,
    /// The checked part works, but unreliably or in an unexpected way.
    Warning,
    Failed,
}

impl From<&ursa_traffic::verdict::Assessment> for CheckStatus {
    fn from(assessment: &ursa_traffic::verdict::Assessment) -> Self {
        match (assessment.is_good(), assessment.is_bad()) {
            (true, _) => Self::Ok,
            (_, true) => Self::Failed,
            _ => Self::Unknown,
        }
    }
}

/// The result of a check, with advice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Finding")]
pub struct CheckFinding {
    pub verdict: CheckStatus,
    pub message: String,
    /// The action that the user should take. Empty if no action is needed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub advice: String,
    /// The kind of problem, such as `zone-offline`. A passing finding may have none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
    #[serde(default, skip_serializing_if = "FindingSubject::is_empty")]
    pub subject: FindingSubject,
}

/// The mesh, zone or resource that a finding is about. A field is empty if the finding is not confined to one value of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct FindingSubject {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// A resource type, or a word such as `Node` or `Token`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
}

impl FindingSubject {
    /// Names a resource. Every reader sees findings, so a resource that only administrators may read gets no name.
    pub fn of(resource: &Resource) -> Self {
        let kind = resource.kind();
        Self {
            mesh: if kind == Kind::Mesh { resource.name() } else { resource.mesh() }.to_owned(),
            zone: resource.zone().unwrap_or_default().to_owned(),
            namespace: resource.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
            ..Self::named(
                kind.name(),
                if kind.descriptor().admin_only {
                    ""
                } else {
                    resource.display_name()
                },
            )
        }
    }

    pub fn service(mesh: &str, service: &ursa_traffic::CalledServicePort) -> Self {
        Self {
            namespace: service.namespace.clone(),
            ..Self::named(&service.kind, &service.name).in_mesh(mesh).in_zone(&service.zone)
        }
    }

    /// Returns the mesh, zone and namespace. The findings with one code and one scope share an alarm.
    pub fn scope(&self) -> Self {
        Self {
            namespace: self.namespace.clone(),
            ..Self::mesh(&self.mesh).in_zone(&self.zone)
        }
    }

    pub fn named(kind: &str, name: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
            ..Self::default()
        }
    }

    pub fn mesh(name: &str) -> Self {
        Self::default().in_mesh(name)
    }

    pub fn zone(name: &str) -> Self {
        Self::default().in_zone(name)
    }

    pub fn in_mesh(mut self, mesh: &str) -> Self {
        mesh.clone_into(&mut self.mesh);
        self
    }

    pub fn in_zone(mut self, zone: &str) -> Self {
        zone.clone_into(&mut self.zone);
        self
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl CheckFinding {
    pub fn new(verdict: CheckStatus, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            verdict,
            message: message.into(),
            advice: advice.into(),
            code: String::new(),
            subject: FindingSubject::default(),
        }
    }

    /// Sets the code. A finding without one gets the name of its check, which must then be in the table of [`FindingCode`]s.
    pub fn code(mut self, code: FindingCode) -> Self {
        code.name().clone_into(&mut self.code);
        self
    }

    pub fn about(self, subject: FindingSubject) -> Self {
        Self { subject, ..self }
    }

    pub fn ok(message: impl Into<String>) -> Self {
        Self::new(CheckStatus::Ok, message, "")
    }
}

/// Returns `zone a` or `zones a, b`.
pub(crate) fn named_zones(zones: &[impl AsRef<str>]) -> String {
    format!("zone{} {}", if zones.len() == 1 { "" } else { "s" }, listed(zones))
}

/// The end of an advice that is a shell command. A client appends the flags that select its control plane.
pub const APPLY_COMMAND: &str = "| ursactl apply -f -";

/// Quotes a word for the shell.
pub fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Joins the first few names, and counts the rest.
pub fn listed<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> String {
    let mut names = names.into_iter();
    let first: Vec<String> = names.by_ref().take(NAMES).map(|name| name.as_ref().to_owned()).collect();
    match names.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}
