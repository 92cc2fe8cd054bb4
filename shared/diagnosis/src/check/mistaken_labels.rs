//! Finds stored labels of `ursa.io` and `kuma.io` that are unknown, misplaced or misspelt.

use std::collections::BTreeMap;

use ursa_model::{
    Kind, KindScope,
    kind::ALL,
    labels::{
        MANAGED_BY,
        table::{self, LabelMistakeSeverity, LabelOrAnnotation},
    },
};

use crate::{CheckFinding, CheckStatus, IncidentEvidence, listed};

/// Returns one warning for each mistake, with the resources that have it.
pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let mut by_mistake = BTreeMap::<String, Vec<String>>::new();
    for &kind in ALL {
        let descriptor = kind.descriptor();
        // Every reader sees the findings, so they must not name what only administrators may read.
        if descriptor.internal || descriptor.read_only || descriptor.admin_only {
            continue;
        }
        let mut all = match descriptor.scope {
            KindScope::Mesh => evidence.list(kind),
            KindScope::Global => evidence.catalog.list(kind),
        };
        all.retain(|one| kind != Kind::Mesh || evidence.mesh.as_deref().is_none_or(|mesh| mesh == one.name()));
        for resource in all {
            // The labels of proxies and generated resources may exist only for selectors.
            let has_free_labels = kind == Kind::Dataplane || resource.label(MANAGED_BY).is_some();
            for mistake in table::mistakes(kind, LabelOrAnnotation::Label, &resource.labels) {
                if mistake.severity != LabelMistakeSeverity::Unused || !has_free_labels {
                    by_mistake.entry(mistake.to_string()).or_default().push(resource.key.to_string());
                }
            }
        }
    }
    let finding = |(mistake, resources): (String, Vec<String>)| {
        let advice = "Correct or remove the label: `ursactl explain TYPE.labels` lists the known ones";
        CheckFinding::new(CheckStatus::Warning, format!("{}: {mistake}", listed(resources)), advice)
    };
    by_mistake.into_iter().map(finding).collect()
}
