//! Checks that MeshIdentities can issue certificates. Only a zone knows that, so the global control plane learns it from its zones' checks.

use serde_json::Value;
use ursa_model::Kind;

use crate::{CheckFinding, CheckStatus, FindingSubject, IncidentEvidence};

pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let all = evidence.list(Kind::MeshIdentity);
    unready_identities(
        all.iter()
            .map(|one| (FindingSubject::of(one), one.status.as_deref().unwrap_or(&Value::Null))),
    )
}

/// Returns a failure for each MeshIdentity whose status has a false condition. `identities` has the subject and the status of each.
pub fn unready_identities<'a>(identities: impl ExactSizeIterator<Item = (FindingSubject, &'a Value)>) -> Vec<CheckFinding> {
    let has_any = identities.len() > 0;
    let finding = |(subject, status): (FindingSubject, &Value)| {
        let failed = status["conditions"].as_array()?.iter().find(|one| one["status"] == "False")?;
        let text = |field: &str| failed[field].as_str().filter(|text| !text.is_empty());
        let (condition, why) = (
            text("type").unwrap_or_default(),
            text("message").or(text("reason")).unwrap_or_default(),
        );
        Some(
            CheckFinding::new(
                CheckStatus::Failed,
                format!("MeshIdentity {} cannot issue certificates: {condition}: {why}", subject.name),
                "Fix the MeshIdentity. Without a certificate, a port that a permission selects refuses every connection, unless it is Permissive",
            )
            .about(subject),
        )
    };
    let mut found: Vec<CheckFinding> = identities.filter_map(finding).collect();
    if found.is_empty() && has_any {
        found.push(CheckFinding::ok("No MeshIdentity is known to have a problem"));
    }
    found
}
