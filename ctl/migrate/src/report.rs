//! The report of a conversion: a verdict for each document, with what it became and what differs.
use std::fmt;

use serde::Serialize;

use crate::model::ConversionStatus;

const VERDICTS: [(ConversionStatus, &str); 5] = [
    (ConversionStatus::Copied, "copied"),
    (ConversionStatus::Same, "same"),
    (ConversionStatus::Changed, "changed"),
    (ConversionStatus::ByHand, "by hand"),
    (ConversionStatus::Unsafe, "unsafe"),
];

/// The result for one document, or a note about the whole input.
#[derive(Clone, Debug, Serialize)]
pub struct ReportEntry {
    pub verdict: ConversionStatus,
    /// The kind and the name of the document, if it could be read.
    pub title: String,
    /// The file and the line. It is empty for a note about the whole input.
    pub source: String,
    /// The kinds and names of the resources that replace the document.
    pub results: Vec<String>,
    pub notes: Vec<String>,
    /// Whether the notes may concern access. The terminal then shows them with every verdict.
    #[serde(skip)]
    pub concerns_access: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MigrationReport {
    pub entries: Vec<ReportEntry>,
    /// Whether the new permissions refuse calls that Kuma allows, or may allow.
    pub calls_will_fail: bool,
}

impl MigrationReport {
    /// Whether nobody gains access, and every protection has an equal.
    pub fn is_safe(&self) -> bool {
        self.entries.iter().all(|entry| entry.verdict != ConversionStatus::Unsafe)
    }

    /// Formats the entries that are at least as bad as `least` or concern access, the worst last, and counts all documents.
    pub fn text(&self, least: ConversionStatus) -> String {
        let (mut text, mut counts) = (String::new(), Vec::new());
        for (verdict, word) in VERDICTS {
            let entries = || self.entries.iter().filter(move |entry| entry.verdict == verdict);
            counts.push(format!("{} {word}", entries().filter(|entry| !entry.source.is_empty()).count()));
            for entry in entries().filter(|entry| verdict >= least || entry.concerns_access) {
                text += &format!("{word:9}{}\n", format!("{}  {}", entry.title, entry.source).trim());
                if entry.results.iter().any(|result| *result != entry.title) {
                    text += &format!("{:9}-> {}\n", "", entry.results.join(", "));
                }
                for note in &entry.notes {
                    text += &format!("{:9}{note}\n", "");
                }
            }
        }
        text += &format!("Documents: {}.\n", counts.join(", "));
        if self.calls_will_fail {
            text += "Calls will fail: the new permissions lack callers or servers. Before you apply them, do what the notes above say.\n";
        }
        text
    }
}

impl fmt::Display for MigrationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(ConversionStatus::Copied))
    }
}
