//! `ursactl suggest`: prints policies that match the observed calls, as commented YAML. It changes nothing.
use std::time::Duration;

use clap::{Args, ValueEnum};
use ursa_api::index::ApiIndex;
use ursa_ctl_client::error::{FailureExitCode, Result};
use ursa_diagnosis::suggest::{PolicySuggestions, SuggestionsBody};

use crate::access::MeshArgs;
use crate::durations::in_words;
use crate::kinds::part;
use crate::output::OutputArgs;
use crate::resource::yaml;
use crate::terminal::{line, print_data, warn};
use crate::wait::duration;

#[derive(Args, Clone, Debug)]
pub struct SuggestArgs {
    #[arg(value_enum, value_name = "WHAT")]
    what: What,
    /// Time window of the calls, at most 7d
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = duration)]
    window: Duration,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum What {
    /// MeshTrafficPermissions that allow only the observed calls; also lists unused rules
    Permissions,
    /// MeshTimeouts based on the observed latency
    Timeouts,
    /// For each workload, the list of the services that it has called; it can then call no others
    ReachableBackends,
    /// For each workload, a MeshPassthrough that allows only the hosts outside of the mesh that it has called
    External,
}

impl SuggestArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let index: ApiIndex = client.read_as("/")?;
        let what = match self.what {
            What::Permissions => "permissions",
            What::Timeouts => "timeouts",
            What::ReachableBackends => "reachable-backends",
            What::External => "external",
        };
        let window = self.window.as_secs();
        let answer = client.read_as(&format!("/meshes/{}/_suggestions/{what}?window={window}s", part(&mesh)));
        let answer = answer.map_err(|error| match error.exit() {
            FailureExitCode::NotFound => error.about(format!("suggestions for mesh {mesh}")),
            _ => error,
        })?;
        let doubts = doubts(&answer, window, &index.zone.unwrap_or_default());
        // Print the warnings to standard error too, because standard output is usually redirected to a file.
        doubts.iter().for_each(|doubt| warn(doubt));
        if self.output.is_data() {
            return self.output.print(&serde_json::json!(answer));
        }
        print_data(&document(self.what, &answer, &doubts)?)
    }
}

/// Returns warnings about calls that the suggestions may have missed. `zone` is the control plane's zone, or empty for a global
/// control plane.
fn doubts(answer: &SuggestionsBody, window: u64, zone: &str) -> Vec<String> {
    let missing = answer.missing.iter();
    let missing = missing.map(|zone| format!("the calls from zone {} are missing: {}", zone.zone, zone.reason));
    let mut doubts: Vec<String> = missing.collect();
    let seconds = answer.seconds;
    if seconds < window {
        doubts.push(format!(
            "a zone has the calls of only {}: rare callers may be missing",
            in_words(seconds)
        ));
    }
    if !zone.is_empty() {
        doubts.push(format!(
            "this control plane knows only the callers in zone {zone}; a global control plane knows all"
        ));
    }
    doubts
}

fn document(what: What, answer: &SuggestionsBody, doubts: &[String]) -> Result<String> {
    // Remove line breaks, which would end the YAML comment if a name contained one.
    let comment = |text: &str| format!("# {}\n", line(text));
    let list = |title: &str, all: Vec<String>| match all.is_empty() {
        true => String::new(),
        false => format!(
            "#\n# {title}:\n{}",
            all.iter().map(|one| comment(&format!("  {one}"))).collect::<String>()
        ),
    };
    let PolicySuggestions {
        items: suggested,
        skipped,
        unused,
        outside,
        ..
    } = &answer.suggestions;
    let seconds = in_words(answer.seconds);
    let mut out = comment(&match suggested.len() {
        _ if what == What::ReachableBackends => {
            format!("These lists fit the calls of the last {seconds}. A workload with a list can call nothing else.")
        }
        0 => format!("The calls of the last {seconds} give no policy."),
        _ => format!("These policies fit the calls of the last {seconds}. Read them, then try: ursactl diff -f FILE"),
    });
    out += &list("Warnings", doubts.to_vec());
    out += &list("Left out", skipped.clone());
    out += &list(
        "Ports that must stay Permissive",
        outside.iter().flatten().flat_map(|port| port.notes.clone()).collect(),
    );
    let unused = unused
        .iter()
        .map(|rule| format!("MeshTrafficPermission {}, {}: {}", rule.policy, rule.field, rule.caller));
    out += &list("Rules that no call used", unused.collect());
    for item in suggested {
        out += "---\n";
        out.extend(item.notes.iter().map(|note| comment(note)));
        out += &yaml(&item.resource)?;
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn suggest_output_is_yaml_with_explanations_as_comments() {
        let resource = json!({"type": "MeshTimeout", "mesh": "m", "name": "a", "spec": {}});
        let answer = json!({"seconds": 7200, "items": [{"resource": resource, "notes": ["7 calls from a\nname: evil"]}],
            "skipped": ["b\r\n---\u{85}type: Mesh\u{2028}name: x"], "unused": [{"policy": "old", "field": "spec.rules[0]", "caller": "spiffe://x"}],
            "missing": [{"zone": "west", "reason": "it is offline"}]});
        let answer = serde_json::from_value(answer).unwrap();
        let doubts = doubts(&answer, 7 * 86_400, "");
        assert_eq!(doubts.len(), 2);
        let printed = document(What::Timeouts, &answer, &doubts).unwrap();
        for wanted in [
            "zone west are missing: it is offline",
            "of only 2 hours",
            "MeshTrafficPermission old, spec.rules[0]: spiffe://x",
        ] {
            assert!(printed.contains(wanted), "{wanted:?} is missing in:\n{printed}");
        }
        assert_eq!(serde_saphyr::from_str::<Value>(&printed).unwrap(), resource);
    }
}
