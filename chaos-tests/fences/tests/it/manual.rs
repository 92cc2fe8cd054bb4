//! Keeps the manual and the changelog short, and the table of contents complete.
use std::fs;
use std::path::Path;

use super::{NONE, Text, named_outside, root};

/// The folders whose pages people read from top to bottom. In the other pages they look things up.
const INTRODUCTORY: [&str; 2] = ["docs/start", "docs/guides"];
/// Maximum number of words in those folders, with their tables and examples. Raise it only by the length of a new guide.
const MAX_WORDS: usize = 22_830;
/// Maximum number of gains that the changelog lists for one version.
const MAX_GAINS: usize = 10;
const CONTENTS: &str = "docs/SUMMARY.md";

fn pages() -> Vec<Text> {
    let mut pages = Text::all();
    pages.retain(|page| page.path.starts_with("docs") && page.path.extension().is_some_and(|extension| extension == "md"));
    assert!(pages.len() > 50, "only {} pages were found", pages.len());
    pages
}

/// Returns the versions with too many gains. A gain is any item of a list before the version's "You must".
fn crowded_versions(changelog: &str) -> Vec<String> {
    let is_item = |line: &&str| {
        let mark = line.split_whitespace().next().unwrap_or_default();
        ["-", "*", "+"].contains(&mark) || mark.strip_suffix('.').is_some_and(|number| number.parse::<u8>().is_ok())
    };
    let crowded = |section: &str| {
        let mut lines = section.lines();
        let version = lines.next()?;
        let gains = lines.take_while(|line| !line.starts_with("**You must")).filter(is_item).count();
        (gains > MAX_GAINS).then(|| format!("{version}: {gains} gains"))
    };
    changelog.split("\n## ").skip(1).filter_map(crowded).collect()
}

/// Counts words as `wc -w` does in a UTF-8 locale.
#[test]
fn introductory_pages_are_short() {
    let is_introductory = |page: &&Text| INTRODUCTORY.iter().any(|folder| page.path.starts_with(folder));
    let words: usize = pages()
        .iter()
        .filter(is_introductory)
        .map(|page| page.text.split_whitespace().count())
        .sum();
    assert!(
        words <= MAX_WORDS,
        "{INTRODUCTORY:?} have {words} words, and may have {MAX_WORDS}: say each thing once, and link to it"
    );
}

#[test]
fn table_of_contents_has_every_page() {
    let contents = fs::read_to_string(root().join(CONTENTS)).unwrap();
    let others = pages().into_iter().filter(|page| page.path != Path::new(CONTENTS));
    let mut missing = Vec::from_iter(others.map(|page| page.path.strip_prefix("docs").unwrap().display().to_string()));
    missing.retain(|path| !contents.contains(&format!("]({path})")));
    assert_eq!(missing, NONE, "add these pages to {CONTENTS}");
}

#[test]
fn changelog_has_at_most_ten_highlights_per_version() {
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).unwrap();
    assert_eq!(crowded_versions(&changelog), NONE, "keep the gains that matter most to users");
}

#[test]
fn changelog_check_detects_too_many_highlights() {
    let ten = "- A gain\n  of two lines.\n".repeat(MAX_GAINS);
    let changelog = format!("# Changelog\n## 3\n{ten}**You must:**\n- Act.\n## 2\n{ten}  * Nested.\n## 1\n{ten}1. Numbered.\n");
    assert_eq!(crowded_versions(&changelog), ["2: 11 gains", "1: 11 gains"]);
}

/// No crate may embed a page of the manual, because every edit of the page would recompile that crate and its dependents. The fuzzer is an
/// exception, because it takes its seed inputs from a page.
#[test]
fn no_library_or_program_includes_a_page_of_the_manual() {
    let mut includes = named_outside(&["include_str!", "include_bytes!"], &["chaos-tests/fuzz"]);
    assert!(!includes.is_empty(), "the sources were not understood");
    includes.retain(|line| line.contains("docs/") || line.contains(concat!(".", "md\"")));
    assert_eq!(includes, NONE);
}
