//! Checks that `make test` compiles all examples in doc comments.
use std::path::Path;

use super::words::{doc_comment, rust_files};
use super::{NONE, root};

/// Whether the file has a code block that rustdoc compiles, which is every block without `text` or `ignore`.
fn has_example(text: &str) -> bool {
    let comments = text.lines().filter_map(doc_comment);
    let mut openings = comments.filter_map(|comment| comment.strip_prefix("```")).step_by(2);
    openings.any(|language| !["text", "ignore"].contains(&language))
}

fn crate_of(file: &Path) -> String {
    let manifest = |folder: &Path| std::fs::read_to_string(root().join(folder).join("Cargo.toml")).ok();
    let manifest = file.ancestors().find_map(manifest).unwrap();
    let name = manifest.lines().find_map(|line| line.strip_prefix("name = "));
    name.unwrap().trim_matches('"').to_owned()
}

/// Checks that the Makefile runs the doc tests of every crate that has an example. The Makefile lists these crates explicitly, because
/// rustdoc takes seconds for each crate.
#[test]
fn make_test_names_every_crate_with_an_example() {
    let makefile = std::fs::read_to_string(root().join("Makefile")).unwrap();
    let command = makefile.lines().find(|line| line.contains(" --doc ")).unwrap();
    let mut files = rust_files();
    files.retain(|file| has_example(&file.text));
    assert!(!files.is_empty(), "no example was found");
    let mut missing: Vec<String> = files.iter().map(|file| crate_of(&file.path)).collect();
    missing.retain(|name| !command.split_whitespace().any(|word| word == name));
    assert_eq!(missing, NONE);
}

#[test]
fn only_rust_code_blocks_count_as_doc_examples() {
    assert!(has_example("/// ```\n/// run();\n/// ```"));
    assert!(has_example("//! ```text\n//! a\n//! ```\n//! ```no_run\n//! ```"));
    assert!(!has_example("//! ```text\n//! a\n//! ```\nconst FENCE: &str = \"```\";"));
}
