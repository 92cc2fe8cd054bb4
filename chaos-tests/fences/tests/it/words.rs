//! Checks wording: a doc comment must be understandable alone in a tooltip, and a type's name must work alone in a search.
use std::collections::BTreeMap;
use std::path::Path;

use super::{NONE, Source, Text, sources};

/// A doc comment that begins with one of these depends on the text before it.
const DEPENDENT_OPENINGS: [&str; 4] = ["Of ", "Those ", "The same", "See the module"];
/// One-word type names that many crates have by convention.
const CONVENTIONAL_NAMES: [&str; 4] = ["Cli", "Config", "Error", "Result"];

pub(super) fn rust_files() -> Vec<Text> {
    let mut texts = Text::all();
    texts.retain(|text| text.path.extension().is_some_and(|extension| extension == "rs"));
    assert!(texts.len() > 500, "only {} files were found", texts.len());
    texts
}

pub(super) fn doc_comment(line: &str) -> Option<&str> {
    let line = line.trim_start();
    line.strip_prefix("///").or_else(|| line.strip_prefix("//!")).map(str::trim_start)
}

fn dependent_comments(file: &Text) -> Vec<String> {
    let mut found = Vec::new();
    let mut in_comment = false;
    for (number, line) in (1..).zip(file.text.lines()) {
        let comment = doc_comment(line);
        if !in_comment && comment.is_some_and(|text| DEPENDENT_OPENINGS.iter().any(|opening| text.starts_with(opening))) {
            found.push(format!("{}:{number}: {}", file.path.display(), line.trim()));
        }
        in_comment = comment.is_some();
    }
    found
}

/// Returns each one-word name that several public types have, with their files.
fn shared_type_names(sources: &[Source]) -> Vec<String> {
    let mut files = BTreeMap::<&str, Vec<&str>>::new();
    for source in sources {
        for (_, line) in &source.lines {
            let mut words = line.trim_start().split([' ', '<', '(', ':', ';']);
            if let [Some("pub"), Some("struct" | "enum" | "trait" | "type"), Some(name)] = [words.next(), words.next(), words.next()]
                && name.matches(char::is_uppercase).count() == 1
                && !CONVENTIONAL_NAMES.contains(&name)
            {
                files.entry(name).or_default().push(&source.path);
            }
        }
    }
    files.retain(|_, files| files.len() > 1);
    files.iter().map(|(name, files)| format!("{name}: {}", files.join(", "))).collect()
}

/// Checks that no doc comment begins with words that refer to earlier text. If this test fails, write a sentence that names the item.
/// Changing only the first word does not help a reader.
#[test]
fn doc_comments_do_not_refer_to_preceding_text() {
    assert_eq!(rust_files().iter().flat_map(dependent_comments).collect::<Vec<_>>(), NONE);
}

/// If this test fails, add a word that tells the types apart: `CheckStatus`, not a second `Verdict`.
#[test]
fn public_types_share_no_one_word_name() {
    let mut product = sources();
    product.retain(|source| !source.path.starts_with("chaos-tests/"));
    assert_eq!(shared_type_names(&product), NONE);
}

#[test]
fn wording_checks_detect_violations() {
    let lines = [
        "/// Of the last call.",
        "struct Last;",
        "/// Offset in the file.",
        "/// The same value is used after a restart.",
        "struct Offset;",
        "    /// Those that failed.",
    ];
    let file = Text {
        path: Path::new("a.rs").to_owned(),
        text: lines.join("\n"),
    };
    assert_eq!(
        dependent_comments(&file),
        ["a.rs:1: /// Of the last call.", "a.rs:6: /// Those that failed."]
    );
    let types = [
        Source::new(
            "a.rs",
            "pub struct Seen<T>(T);\npub enum Error {}\npub struct SeenRequests;\npub trait Sink: Send {}",
        ),
        Source::new(
            "b.rs",
            "pub type Seen = u8;\npub enum Error {}\npub struct SeenRequests;\npub(crate) struct Sink;",
        ),
    ];
    assert_eq!(shared_type_names(&types), ["Seen: a.rs, b.rs"]);
}
