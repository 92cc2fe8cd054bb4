//! Reads the notes of the latest upgrade from `notes.txt`. A test copies them to `docs/operate/upgrade-notes.md`.
//!
//! A note is a paragraph, an item of a list, or a row of a table. A comment in it, `<!-- if CONDITION... -->`, says whom it concerns; all
//! conditions must hold. A condition is `always`, `kubernetes`, `machines`, or paths of the table of capabilities with commas between them.
//! The condition `own` leaves out the initial policies of meshes.
use ursa_model::capabilities::{self, ReleaseCapability, UrsaRelease};

const PAGE: &str = include_str!("notes.txt");

/// When a note matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Time {
    Before,
    During,
    After,
}

#[derive(Debug, PartialEq)]
pub(super) enum Condition {
    Always,
    /// A proxy runs in Kubernetes.
    Kubernetes,
    /// A proxy runs on a machine.
    Machines,
    /// The initial policies of meshes do not count for [`Condition::Uses`].
    Own,
    /// A resource has one of these kinds or fields.
    Uses(Vec<ReleaseCapability>),
}

#[derive(Debug, PartialEq)]
pub(super) struct Note {
    pub(super) time: Time,
    /// The note as plain text. A table's row has one line for each cell.
    pub(super) text: String,
    /// The conditions. A note without any is shown only on request.
    pub(super) conditions: Vec<Condition>,
}

fn condition(word: &str) -> Condition {
    match word {
        "own" => Condition::Own,
        "always" => Condition::Always,
        "kubernetes" => Condition::Kubernetes,
        "machines" => Condition::Machines,
        paths => Condition::Uses(paths.split(',').filter_map(capabilities::find).collect()),
    }
}

/// Removes the emphasis and the targets of links.
fn plain(markdown: &str) -> String {
    let (mut text, mut rest) = (String::new(), markdown);
    while let Some((before, after)) = rest.split_once("](") {
        let (before, words) = before.rsplit_once('[').unwrap_or(("", before));
        text.extend([before, words]);
        rest = after.split_once(')').map_or("", |(_, rest)| rest);
    }
    Vec::from_iter((text + rest).replace("**", "").split_whitespace()).join(" ")
}

fn cells(row: &str) -> impl Iterator<Item = &str> {
    row.trim().trim_matches('|').split('|').map(str::trim)
}

fn note(time: Time, text: &str) -> Note {
    let (before, rest) = text.split_once(" <!-- if ").unwrap_or((text, ""));
    let (conditions, after) = rest.split_once(" -->").unwrap_or_default();
    Note {
        time,
        text: Vec::from_iter(format!("{before}{after}").lines().map(plain)).join("\n"),
        conditions: conditions.split_whitespace().map(condition).collect(),
    }
}

/// Returns the text after the mark of a list's item.
fn item(line: &str) -> Option<&str> {
    let numbered = line.split_once(". ").filter(|(number, _)| number.parse::<u8>().is_ok());
    line.strip_prefix("- ").or(numbered.map(|(_, text)| text))
}

fn parse(section: &str) -> Vec<Note> {
    let (mut notes, mut time) = (Vec::new(), Time::Before);
    for block in section.split("\n\n").map(str::trim).filter(|block| !block.is_empty()) {
        if let Some(heading) = block.strip_prefix("### ") {
            time = [Time::During, Time::After]
                .into_iter()
                .find(|time| heading.starts_with(&format!("{time:?}")))
                .unwrap_or(Time::Before);
        } else if block.starts_with('|') {
            let head: Vec<&str> = block.lines().take(1).flat_map(cells).collect();
            for row in block.lines().skip(2) {
                let filled = head.iter().zip(cells(row)).filter(|(_, cell)| !cell.is_empty());
                let parts = filled.map(|(title, cell)| {
                    let (first, rest) = title.split_at_checked(1).unwrap_or_default();
                    format!("{}{rest}: {}.", first.to_uppercase(), cell.trim_end_matches('.'))
                });
                notes.push(note(time, &Vec::from_iter(parts).join("\n")));
            }
        } else if !block.ends_with(':') {
            let mut texts: Vec<String> = Vec::new();
            for line in block.lines() {
                match (item(line), texts.last_mut()) {
                    (None, Some(text)) => text.extend([" ", line.trim()]),
                    (start, _) => texts.push(start.unwrap_or(line).to_owned()),
                }
            }
            notes.extend(texts.iter().map(|text| note(time, text)));
        }
    }
    notes
}

/// Returns the notes of the upgrade from this release to the next.
pub(super) fn of(from: UrsaRelease) -> Vec<Note> {
    let heading = format!("From {from}\n");
    PAGE.split("\n## ")
        .find_map(|section| section.strip_prefix(&heading))
        .map(parse)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_has_notes_and_each_condition_exists() {
        for release in UrsaRelease::all().filter(|release| *release < UrsaRelease::CURRENT) {
            assert!(of(release).iter().any(|note| !note.conditions.is_empty()), "{release}");
            assert!(
                of(release)
                    .iter()
                    .all(|note| !note.text.contains("<!--") && !note.text.contains("](")),
                "{release}"
            );
        }
        let comments = PAGE.split("<!-- if ").skip(1).filter_map(|rest| rest.split(" -->").next());
        for word in comments.flat_map(|comment| comment.split([' ', ','])) {
            assert_ne!(
                condition(word),
                Condition::Uses(Vec::new()),
                "{word} is not in the table of capabilities"
            );
        }
    }

    #[test]
    fn notes_are_parsed_from_rows_list_items_and_paragraphs() {
        let page = "### Before\n\nThese matter:\n\n| if you have | what to do |\n|---|---|\n| a [Pod](#y) <!-- if kubernetes --> | Wait. |\n\n\
                    ### After it\n\n1. **Look**, and\n   see. <!-- if always -->\n2. Rest.\n\nThe end.";
        let notes: Vec<_> = parse(page)
            .into_iter()
            .map(|note| (note.time, note.text, note.conditions))
            .collect();
        let wanted = [
            (
                Time::Before,
                "If you have: a Pod.\nWhat to do: Wait.".to_owned(),
                vec![Condition::Kubernetes],
            ),
            (Time::After, "Look, and see.".to_owned(), vec![Condition::Always]),
            (Time::After, "Rest.".to_owned(), vec![]),
            (Time::After, "The end.".to_owned(), vec![]),
        ];
        assert_eq!(notes, wanted);
    }
}
