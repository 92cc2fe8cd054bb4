//! The part of `ursactl upgrade check` that validates every stored resource with the rules of this version.
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{FailureExitCode, Result};
use ursa_model::{kind::ALL, labels::MANAGED_BY};

use super::{hanging, list};
use crate::resource::{ZONE, display_name, label, meta};
use crate::validation::violations;

/// Maximum number of violations that are shown without `--all`.
const MAX_SHOWN: usize = 50;

/// Names the stored resources that this version would refuse as new writes, and the kinds that the user may not read.
pub(super) fn report(client: &mut BlockingClient, shows_all: bool) -> Result<String> {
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
    Ok(out + "\n")
}
