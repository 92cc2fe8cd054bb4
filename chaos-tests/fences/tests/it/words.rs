//! Checks wording: a doc comment must be understandable alone in a tooltip, and a type must be named by a noun.
use std::path::Path;

use super::{NONE, Text};

/// A doc comment that begins with one of these depends on the text before it.
const DEPENDENT_OPENINGS: [&str; 4] = ["Of ", "Those ", "The same", "See the module"];
/// Type names that do not say what the type is.
#[rustfmt::skip]
const VAGUE_NAMES: [&str; 56] = [
    "Again", "Asking", "Broken", "By", "Claimed", "Conversation", "Copies", "Decide", "Desk", "Door", "Ends", "Folded", "ForAll",
    "Former", "Good", "Heard", "Held", "How", "Keeper", "Listening", "Live", "Look", "Lookout", "Made", "MadeFor", "Meaning", "Met",
    "NotEarly", "NotLogging", "Noted", "Notes", "Noticed", "Passed", "Pauses", "Picture", "Place", "Places", "Return", "Room", "Said",
    "Seen", "Served", "Shown", "Sighting", "Stocks", "Story", "Surroundings", "Take", "Taken", "Told", "Typed", "Unheard", "Usual",
    "Valued", "Wanted", "Weather",
];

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

fn vague_types(file: &Text) -> Vec<String> {
    let declares_one = |line: &str| {
        let code = line.split(['"', '/']).next().unwrap_or_default();
        let words: Vec<&str> = code.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
        words
            .windows(2)
            .any(|pair| ["struct", "enum", "type", "trait", "as"].contains(&pair[0]) && VAGUE_NAMES.contains(&pair[1]))
    };
    let lines = (1..).zip(file.text.lines()).filter(|(_, line)| declares_one(line));
    lines
        .map(|(number, line)| format!("{}:{number}: {}", file.path.display(), line.trim()))
        .collect()
}

/// Checks that no doc comment begins with words that refer to earlier text. If this test fails, write a sentence that names the item.
/// Changing only the first word does not help a reader.
#[test]
fn doc_comments_do_not_refer_to_preceding_text() {
    assert_eq!(rust_files().iter().flat_map(dependent_comments).collect::<Vec<_>>(), NONE);
}

#[test]
fn types_have_no_vague_names() {
    assert_eq!(rust_files().iter().flat_map(vague_types).collect::<Vec<_>>(), NONE);
}

#[test]
fn wording_checks_detect_violations() {
    let lines = [
        "/// Of the last call.",
        "pub(crate) struct Seen<T>(T);",
        "/// Offset in the file.",
        "/// The same value is used after a restart.",
        "struct SeenRequests; // not a struct Seen",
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
    assert_eq!(vague_types(&file), ["a.rs:2: pub(crate) struct Seen<T>(T);"]);
}
