//! Checks that no zone can sign proxy tokens for other zones, and that each zone has the keys and secrets that are meant for it.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceOrigin,
    kind::secret::{self, GLOBAL_ONLY, PRIVATE_KEY, Secret, is_withheld},
};
use ursa_pki::token::{TokenSecretFamily, stored::TokenSecretPurpose};
use ursa_state::ResourceCatalog;

use crate::{CheckFinding, CheckStatus, IncidentEvidence, finding::named_zones, health};

/// The zones that need the private half of the global's key of proxy tokens.
#[derive(Debug, Default)]
pub struct ZonesNeedingPrivateKey {
    /// Kuma reads the private key even to verify a token. Source: Kuma, `GetPublicKey` in `pkg/core/tokens/signing_key_accessor.go`.
    pub kuma: Vec<String>,
    /// Ursa 0.5 and earlier verify with the public half, but have no key of their own.
    pub ursa: Vec<String>,
}

impl ZonesNeedingPrivateKey {
    /// Finds the zones by what they announced at their last connection.
    pub fn of(catalog: &ResourceCatalog) -> Self {
        let mut older = Self::default();
        for zone in catalog.list(Kind::Zone) {
            match health::zone_insight(catalog, zone.name()).filter(|one| !one.ursa_own_token_keys && !one.subscriptions.is_empty()) {
                Some(insight) if insight.release().is_none() => older.kuma.push(zone.name().to_owned()),
                Some(_) => older.ursa.push(zone.name().to_owned()),
                None => {}
            }
        }
        older
    }

    /// Names all these zones in words, or returns `None` if there is none.
    pub fn named(&self) -> Option<String> {
        let all: Vec<&String> = self.kuma.iter().chain(&self.ursa).collect();
        (!all.is_empty()).then(|| named_zones(&all))
    }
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
    let (mut secrets, older) = (evidence.list(Kind::Secret), ZonesNeedingPrivateKey::of(&evidence.catalog));
    secrets.retain(|secret| serial(secret).is_some());
    secrets.sort_by_cached_key(|secret| serial(secret));
    let mut meshes = BTreeMap::<&str, Vec<Option<&str>>>::new();
    for key in &secrets {
        meshes.entry(key.mesh()).or_default().push(key.label(PRIVATE_KEY));
    }
    meshes
        .iter()
        .flat_map(|(mesh, keys)| {
            of_mesh(mesh, keys, &older)
                .into_iter()
                .map(|one| one.about(crate::FindingSubject::mesh(mesh)))
        })
        .collect()
}

/// Checks one mesh. `keys` has the label `ursa.io/private-key` of each of its keys, oldest first.
fn of_mesh(mesh: &str, keys: &[Option<&str>], older: &ZonesNeedingPrivateKey) -> Vec<CheckFinding> {
    let command = |flag: &str| format!("`ursactl token rotate-key dataplane --mesh {mesh} --{flag}`");
    let newest = keys.last().copied().flatten();
    let moving = format!("{}; existing tokens stay valid", command("per-zone"));
    if newest.is_none_or(|value| value == secret::SHARED) {
        let message = format!("In mesh {mesh}, every zone has the key of proxy tokens, so one zone can get the identities of all others");
        return vec![match older.named() {
            Some(zones) if newest.is_some() => CheckFinding::ok(format!("{message}. You have chosen that for {zones}")),
            Some(zones) => CheckFinding::new(CheckStatus::Warning, message, format!("Upgrade {zones}. Then run {moving}")),
            None => CheckFinding::new(CheckStatus::Warning, message, format!("Run {moving}")),
        }];
    }
    let mut found = Vec::new();
    let sharing = format!(
        "{}, which lets each zone get the identities of all others",
        command("share-with-zones")
    );
    if !older.kuma.is_empty() {
        let message = format!(
            "Kuma accepts no proxy token of mesh {mesh} in {}: it needs the private key",
            named_zones(&older.kuma)
        );
        found.push(CheckFinding::new(CheckStatus::Failed, message, format!("Run {sharing}")));
    }
    if !older.ursa.is_empty() {
        let zones = named_zones(&older.ursa);
        let message = format!("Ursa 0.5 or older cannot issue proxy tokens of mesh {mesh} in {zones}, so no Pod or machine can join there");
        found.push(CheckFinding::new(
            CheckStatus::Warning,
            message,
            format!("Upgrade {zones}. Or run {sharing}"),
        ));
    }
    if newest != Some(GLOBAL_ONLY) {
        let message =
            format!("In mesh {mesh}, the key of proxy tokens was imported. A zone that knows it can get the identities of all others");
        found.push(CheckFinding::new(CheckStatus::Warning, message, format!("Run {moving}")));
    } else if keys.iter().any(|key| *key != Some(GLOBAL_ONLY)) {
        found.push(CheckFinding::new(
            CheckStatus::Warning,
            format!("In mesh {mesh}, an old key of proxy tokens still lets one zone get the identities of all others"),
            format!(
                "Replace its tokens, which `ursactl token list dataplane` shows. Then run {}",
                command("finish")
            ),
        ));
    }
    found
}

/// Checks that this zone has got nothing that its labels withhold. Kuma and Ursa 0.5 ignore these labels.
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
        let none = ZonesNeedingPrivateKey::default();
        let kuma = ZonesNeedingPrivateKey {
            kuma: vec!["west".into()],
            ursa: Vec::new(),
        };
        let ursa = ZonesNeedingPrivateKey {
            kuma: Vec::new(),
            ursa: vec!["west".into()],
        };
        assert!(of_mesh("m", &[own, own], &none).is_empty());
        for (keys, older, verdict, advice) in [
            (
                vec![None],
                &none,
                CheckStatus::Warning,
                "Run `ursactl token rotate-key dataplane --mesh m --per-zone`",
            ),
            (vec![None], &ursa, CheckStatus::Warning, "Upgrade zone west. Then"),
            (vec![None, own], &none, CheckStatus::Warning, "--finish"),
            (vec![Some(secret::IMPORTED)], &none, CheckStatus::Warning, "--per-zone"),
            (vec![own], &kuma, CheckStatus::Failed, "--share-with-zones"),
            (vec![own], &ursa, CheckStatus::Warning, "--share-with-zones"),
            (vec![shared], &kuma, CheckStatus::Ok, ""),
            (vec![shared], &none, CheckStatus::Warning, "--per-zone"),
        ] {
            let found = of_mesh("m", &keys, older);
            assert!(
                found.len() == 1 && found[0].verdict == verdict && found[0].advice.contains(advice),
                "{found:?}"
            );
        }
    }
}
