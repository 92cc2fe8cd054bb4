//! The part of `ursactl upgrade check` that validates every stored resource with the rules of this version.
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{FailureExitCode, Result};
use ursa_model::{kind::ALL, labels::MANAGED_BY};

use super::{hanging, list};
use crate::resource::{ZONE, display_name, label, meta};
use crate::validation::violations;

/// Maximum number of violations that are shown without `--all`.
const MAX_SHOWN: usize = 50;

/// The result of validating the stored resources.
#[derive(serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StoredResourceValidation {
    /// One line for each field of a stored resource that this version would refuse in a new write.
    violations: Vec<String>,
    /// The kinds that the user may not read.
    unread_types: Vec<&'static str>,
}

impl StoredResourceValidation {
    /// Reads and validates all resources that users write.
    pub(super) fn run(client: &mut BlockingClient) -> Result<Self> {
        let (mut found, mut denied) = (Vec::new(), Vec::new());
        for &kind in ALL
            .iter()
            .filter(|kind| !kind.descriptor().internal && !kind.descriptor().read_only)
        {
            let resources = match list(client, &format!("/{}", kind.descriptor().path)) {
                Err(error) if error.exit() == FailureExitCode::Denied => {
                    denied.push(kind.name());
                    continue;
                }
                listed => listed?,
            };
            // Nobody applies a generated resource.
            for resource in resources.iter().filter(|resource| label(resource, MANAGED_BY).is_empty()) {
                let path = format!("{}/{}", meta(resource).mesh, display_name(resource));
                let title = match (path.trim_start_matches('/'), label(resource, ZONE)) {
                    (path, "") => format!("{kind} {path}"),
                    (path, zone) => format!("{kind} {path} in zone {zone}"),
                };
                found.extend(
                    violations(kind, resource)
                        .0
                        .iter()
                        .map(|one| format!("{title}: {}: {}", one.field, one.reason)),
                );
            }
        }
        Ok(Self {
            violations: found,
            unread_types: denied,
        })
    }

    /// Formats the result.
    pub(super) fn report(&self, shows_all: bool) -> String {
        let (found, denied) = (&self.violations, &self.unread_types);
        let mut out = match found.is_empty() {
            true => "No stored resource was found that fails this version's validation.\n".to_owned(),
            false => hanging(
                "",
                "These stored resources fail this version's validation. You can apply them unchanged, but must correct them to change or recreate them:",
            ),
        };
        let shown = if shows_all { found.len() } else { MAX_SHOWN };
        out.extend(found.iter().take(shown).map(|text| hanging("  - ", text)));
        if found.len() > shown {
            out += &format!("  --all shows {} more.\n", found.len() - shown);
        }
        if !denied.is_empty() {
            out += &hanging("", &format!("Not validated, because you may not read them: {}.", denied.join(", ")));
        }
        out + "\n"
    }
}
