//! Checks that the version in the workspace's `Cargo.toml` is the only one, and that the manual names versions by their numbers.
use std::fs;

use super::{NONE, Text, root};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The commit of Kuma that Ursa is compared with.
const KUMA_COMMIT: &str = "348b6528bc";

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

fn is_page(file: &Text) -> bool {
    file.path.extension().is_some_and(|extension| extension == "md")
}

/// Returns the version numbers in the tags of Ursa's images.
fn image_versions(text: &str) -> Vec<&str> {
    let tags = ["/ursa:", "/ursa-proxy:"].into_iter().flat_map(|image| text.split(image).skip(1));
    let numbers = tags.filter_map(|tag| tag.split(|c: char| !c.is_ascii_digit() && c != '.').next());
    let numbers = numbers.map(|number| number.trim_end_matches('.'));
    numbers.filter(|number| number.split('.').count() == 3).collect()
}

/// Returns the words that look like the hash of a commit.
fn commits(text: &str) -> Vec<&str> {
    let is_hash = |word: &&str| {
        let is_mixed = word.contains(char::is_alphabetic) && word.contains(char::is_numeric);
        matches!(word.len(), 7..=12 | 40) && is_mixed && word.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f')) && *word != "ed25519"
    };
    let outside_code = text.split("\n```").step_by(2);
    let words = outside_code.flat_map(|part| part.split(|c: char| !c.is_alphanumeric()));
    words.filter(is_hash).collect()
}

#[test]
fn chart_versions_match_the_crate_version() {
    for chart in ["charts/ursa-global", "charts/ursa-zone", "monitoring"] {
        let text = read(&format!("deploy/{chart}/Chart.yaml"));
        for key in ["version", "appVersion"] {
            assert!(
                text.contains(&format!("\n{key}: {VERSION}\n")),
                "{chart}: run `deploy/version.sh {VERSION}`"
            );
        }
    }
}

#[test]
fn charts_have_the_same_templates_for_pods_and_services() {
    let [global, zone] = ["global", "zone"].map(|chart| read(&format!("deploy/charts/ursa-{chart}/templates/_shared.tpl")));
    assert!(global == zone, "copy your change of _shared.tpl to the other chart");
}

#[test]
fn changelog_begins_with_the_version() {
    let changelog = read("CHANGELOG.md");
    assert_eq!(changelog.lines().find_map(|line| line.strip_prefix("## ")), Some(VERSION));
}

#[test]
fn only_the_manual_spells_out_the_version_of_an_image() {
    let mut wrong = Vec::new();
    for file in Text::all() {
        let mut versions = image_versions(&file.text);
        versions.retain(|version| !is_page(&file) || *version != VERSION);
        wrong.extend(versions.iter().map(|version| format!("{}: {version}", file.path.display())));
    }
    assert_eq!(
        wrong, NONE,
        "`deploy/version.sh` prints the version for a script, and sets it in the manual"
    );
}

#[test]
fn manual_names_no_commit_hashes() {
    let mut named = Vec::new();
    for file in Text::all().into_iter().filter(is_page) {
        named.extend(
            commits(&file.text)
                .iter()
                .map(|commit| format!("{}: {commit}", file.path.display())),
        );
    }
    named.retain(|place| !place.ends_with(KUMA_COMMIT));
    assert_eq!(named, NONE);
}

#[test]
fn version_checks_detect_image_versions_and_commit_hashes() {
    let images = format!("a/ursa:test a/ursa-proxy:{0}. `a/ursa:{0}`", "1.20.3");
    assert_eq!(image_versions(&images), ["1.20.3", "1.20.3"]);
    assert_eq!(commits("[defaced](#from-12ab34c), 1048576 keys of ed25519"), ["12ab34c"]);
}
