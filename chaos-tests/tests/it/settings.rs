//! Checks that `docs/reference/settings.md` names every setting of the four programs, and that its tables have no others.
//!
//! A program lists the keys of a section when it refuses an unknown one, so the test also sees settings without a default.
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;

const PROGRAMS: [&str; 4] = ["global-cp", "zone-cp", "dataplane", "zone-ingress"];
const UNKNOWN: &str = "zzzz";

/// Returns the dotted names of the program's settings at `path` and below it. It overwrites `file`.
fn settings(program: &Path, file: &Path, path: &[&str]) -> Vec<String> {
    let mut config = json!({UNKNOWN: 1});
    for &key in path.iter().rev() {
        config = json!({key: config});
    }
    // A map takes any key, so only an unknown key at the top keeps every program from starting.
    config[UNKNOWN] = json!(1);
    fs::write(file, config.to_string()).unwrap();
    let output = Command::new(program)
        .env_clear()
        .args(["run", "--config"])
        .arg(file)
        .output()
        .unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(errors.contains("invalid configuration"), "{config}: {errors}");
    let refusal = format!("unknown key `{}`", [path, &[UNKNOWN]].concat().join("."));
    let problem = errors.trim_end().split("; ").find(|problem| problem.contains(&refusal));
    let Some((_, keys)) = problem.and_then(|problem| problem.split_once(": there are ")) else {
        return vec![path.join(".")];
    };
    keys.split(", ")
        .flat_map(|key| settings(program, file, &[path, &[key]].concat()))
        .collect()
}

/// Returns the names in backticks. For a setting of a map's entry, such as `receivers.NAME.url`, it returns the map.
fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2).filter_map(|name| name.split(".NAME.").next())
}

#[test]
fn manual_has_the_settings_of_the_programs() {
    let Some(folder) = crate::programs(&PROGRAMS) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config.yaml");
    let real: BTreeSet<String> = PROGRAMS.iter().flat_map(|name| settings(&folder.join(name), &file, &[])).collect();
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("docs/reference/settings.md")).unwrap();

    let named: BTreeSet<&str> = names(&page).collect();
    let missing: Vec<&String> = real.iter().filter(|name| !named.contains(name.as_str())).collect();
    assert!(missing.is_empty(), "the page lacks {missing:?}");

    let tables = page.split("\n\n").filter(|block| block.starts_with("| setting |"));
    let first_cells = tables.flat_map(str::lines).filter_map(|row| row.split('|').nth(1));
    let mut listed: Vec<&str> = first_cells.flat_map(names).collect();
    assert!(listed.len() > 50, "the tables were not understood");
    listed.retain(|name| !real.contains(*name));
    assert!(listed.is_empty(), "no program has {listed:?}");
}
