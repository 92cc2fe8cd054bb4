//! Checks that no zone can sign proxy tokens for other zones, and that each zone has the keys and secrets that are meant for it.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceOrigin,
    kind::secret::{self, GLOBAL_ONLY, PRIVATE_KEY, Secret, is_withheld},
};
use ursa_pki::token::{TokenSecretFamily, stored::TokenSecretPurpose};
use ursa_state::ResourceCatalog;

use crate::{CheckFinding, CheckStatus, IncidentEvidence, finding::named_zones, health};

/// Names the zones that ran Kuma at their last connection, or returns `None` if there is none. They need the private half of the global's
/// key of proxy tokens, even to verify a token. Source: Kuma, `GetPublicKey` in `pkg/core/tokens/signing_key_accessor.go`.
pub fn kuma_zones(catalog: &ResourceCatalog) -> Option<String> {
    let zones = catalog.list(Kind::Zone);
    let is_kuma =
        |zone: &&str| health::zone_insight(catalog, zone).is_some_and(|one| one.release().is_none() && !one.subscriptions.is_empty());
    let kuma = Vec::from_iter(zones.iter().map(|zone| zone.name()).filter(is_kuma));
    (!kuma.is_empty()).then(|| named_zones(&kuma))
}

/// Returns the number of a Secret that holds a key of proxy tokens.
fn serial(secret: &Resource) -> Option<u64> {
    match TokenSecretFamily::dataplane(secret.mesh()).purpose(secret.name())? {
        TokenSecretPurpose::Key { serial, .. } => Some(serial),
        _ => None,
    }
}

/// Checks the keys of each mesh, at the global control plane.
pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    if evidence.here.is_some() {
        return Vec::new();
    }
    let (mut secrets, kuma) = (evidence.list(Kind::Secret), kuma_zones(&evidence.catalog));
    secrets.retain(|secret| serial(secret).is_some());
    secrets.sort_by_cached_key(|secret| serial(secret));
    let mut meshes = BTreeMap::<&str, Vec<Option<&str>>>::new();
    for key in &secrets {
        meshes.entry(key.mesh()).or_default().push(key.label(PRIVATE_KEY));
    }
    meshes
        .iter()
        .flat_map(|(mesh, keys)| {
            of_mesh(mesh, keys, kuma.as_deref())
                .into_iter()
                .map(|one| one.about(crate::FindingSubject::mesh(mesh)))
        })
        .collect()
}

/// Checks one mesh. `keys` has the label `ursa.io/private-key` of each of its keys, oldest first.
fn of_mesh(mesh: &str, keys: &[Option<&str>], kuma: Option<&str>) -> Vec<CheckFinding> {
    let command = |flag: &str| format!("`ursactl token rotate-key dataplane --mesh {mesh} --{flag}`");
    let newest = keys.last().copied().flatten();
    let moving = format!("{}; existing tokens stay valid", command("per-zone"));
    if newest.is_none_or(|value| value == secret::SHARED) {
        let holders = if newest.is_some() {
            "every zone has"
        } else {
            "Kuma's zones, and zones from before 0.8, have"
        };
        let message = format!("In mesh {mesh}, {holders} the key of proxy tokens, so one zone can get the identities of all others");
        return vec![match kuma {
            Some(zones) if newest.is_some() => CheckFinding::ok(format!("{message}. You have chosen that for {zones}")),
            Some(zones) => CheckFinding::new(CheckStatus::Warning, message, format!("Move {zones} to Ursa. Then run {moving}")),
            None => CheckFinding::new(CheckStatus::Warning, message, format!("Run {moving}")),
        }];
    }
    let mut found = Vec::new();
    if let Some(zones) = kuma {
        found.push(CheckFinding::new(
            CheckStatus::Failed,
            format!("Kuma accepts no proxy token of mesh {mesh} in {zones}: it needs the private key"),
            format!(
                "Run {}, which lets each zone get the identities of all others",
                command("share-with-zones")
            ),
        ));
    }
    if newest != Some(GLOBAL_ONLY) {
        let message =
            format!("In mesh {mesh}, the key of proxy tokens was imported. A zone that knows it can get the identities of all others");
        found.push(CheckFinding::new(CheckStatus::Warning, message, format!("Run {moving}")));
    } else if keys.iter().any(|key| *key != Some(GLOBAL_ONLY)) {
        found.push(CheckFinding::new(
            // Nobody has chosen to share a key without the label.
            if keys.contains(&None) {
                CheckStatus::Failed
            } else {
                CheckStatus::Warning
            },
            format!("In mesh {mesh}, an old key of proxy tokens still lets one zone get the identities of all others"),
            format!(
                "Replace its tokens, which `ursactl token list dataplane` shows. Then run {}",
                command("finish")
            ),
        ));
    }
    found
}

/// Checks that this zone has got nothing that its labels withhold. Kuma ignores these labels.
pub(super) fn disclosed(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let Some(here) = evidence.here.as_deref() else { return Vec::new() };
    let is_disclosed = |one: &Arc<Resource>| {
        let has_key = is_withheld(&one.labels) && serial(one).is_some() && one.spec::<Secret>().is_ok_and(|key| !key.is_public_key());
        one.origin() == Some(ResourceOrigin::Global) && (has_key || secret::zones(&one.labels).is_some_and(|zones| !zones.contains(here)))
    };
    let all = evidence
        .list(Kind::Secret)
        .into_iter()
        .chain(evidence.catalog.list(Kind::GlobalSecret));
    match all.filter(is_disclosed).count() {
        0 => Vec::new(),
        count => vec![CheckFinding::new(
            CheckStatus::Warning,
            format!("An older global control plane has sent this zone secrets that their labels withhold from it: {count}"),
            "Upgrade all its nodes. Then run `ursactl token rotate-key dataplane`, and replace each Secret with the label `ursa.io/zones`",
        )],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_signing_key_state_gets_its_own_advice() {
        let (own, shared) = (Some(GLOBAL_ONLY), Some(secret::SHARED));
        let (none, kuma) = (None, Some("zone west"));
        assert!(of_mesh("m", &[own, own], none).is_empty());
        for (keys, zones, verdict, advice) in [
            (
                vec![None],
                none,
                CheckStatus::Warning,
                "Run `ursactl token rotate-key dataplane --mesh m --per-zone`",
            ),
            (vec![None, own], none, CheckStatus::Failed, "--finish"),
            (vec![shared, own], none, CheckStatus::Warning, "--finish"),
            (vec![Some(secret::IMPORTED)], none, CheckStatus::Warning, "--per-zone"),
            (vec![own], kuma, CheckStatus::Failed, "--share-with-zones"),
            (vec![shared], kuma, CheckStatus::Ok, ""),
            (vec![shared], none, CheckStatus::Warning, "--per-zone"),
        ] {
            let found = of_mesh("m", &keys, zones);
            assert!(
                found.len() == 1 && found[0].verdict == verdict && found[0].advice.contains(advice),
                "{found:?}"
            );
        }
    }
}
