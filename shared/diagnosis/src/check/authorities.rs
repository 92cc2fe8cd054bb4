//! Checks when the CAs of the trust domains expire.

use serde_json::Value;
use ursa_model::Kind;
use ursa_pki::TrustBundle;

use super::plane::{CERTIFICATE_NOTICE, expiry};
use crate::{CheckFinding, CheckStatus, FindingSubject, IncidentEvidence};

pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let now = i64::try_from(evidence.now.0 / 1000).unwrap_or(i64::MAX);
    let mut found = Vec::new();
    for trust in evidence.list(Kind::MeshTrust) {
        found.extend(
            of_trust(&trust.spec.value(), now)
                .into_iter()
                .map(|one| one.about(FindingSubject::of(&trust))),
        );
    }
    summarized(found)
}

/// Returns a finding for each CA in the spec of a MeshTrust. `now` is in seconds since 1970.
pub fn of_trust(spec: &Value, now: i64) -> Vec<CheckFinding> {
    let title = format!("A CA of trust domain {}", spec["trustDomain"].as_str().unwrap_or_default());
    let (bundles, mut found) = (spec["caBundles"].as_array().into_iter().flatten(), Vec::new());
    for bundle in bundles.filter_map(|bundle| TrustBundle::parse(bundle["pem"]["value"].as_str()?).ok()) {
        let left = bundle
            .certificates()
            .iter()
            .map(|ca| ca.validity().1.unix_timestamp().saturating_sub(now));
        found.extend(left.map(|left| expiry(&title, left, CERTIFICATE_NOTICE, "Give its MeshIdentity a new CA")));
    }
    // A provider may keep an expired CA beside its successor for a while, which is no outage.
    if found.iter().any(|one| one.verdict < CheckStatus::Failed) {
        found.iter_mut().for_each(|one| one.verdict = one.verdict.min(CheckStatus::Warning));
    }
    found
}

/// Keeps the findings about CAs that expire soon. If there is none, one finding counts the others.
pub fn summarized(mut found: Vec<CheckFinding>) -> Vec<CheckFinding> {
    let count = found.len();
    found.retain(|finding| finding.verdict > CheckStatus::Ok);
    if found.is_empty() && count > 0 {
        found.push(CheckFinding::ok(format!(
            "None of {count} certificate authorities expires within 30 days"
        )));
    }
    found
}
