//! Finds the providers of a stored MeshJWT that name no audience. A new write of such a provider is refused.

use ursa_model::{Resource, kind::mesh_jwt::MeshJwt};

use crate::{CheckFinding, CheckStatus};

/// Returns a finding for each provider that accepts any audience without saying so.
pub(super) fn missing(policy: &Resource) -> Vec<CheckFinding> {
    let spec: MeshJwt = policy.spec().unwrap_or_default();
    let lacking = spec.audience_fields().filter(|(_, provider)| provider.audiences.is_empty());
    let findings = lacking.map(|(field, provider)| {
        CheckFinding::new(
            CheckStatus::Failed,
            format!(
                "spec.{field} is missing, so tokens that {} has issued for other services pass",
                provider.issuer
            ),
            "List the `aud` of this service's tokens, or write `audiences: ['*']`",
        )
    });
    findings.collect()
}
