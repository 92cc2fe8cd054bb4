//! Checks the generated parts of the manual: the upgrade notes, and the tables of labels and of findings. With `UPDATE_DOCS=1`, the tests
//! rewrite them.
use std::path::Path;

use ursa_diagnosis::{AlarmTrigger, FindingCode};
use ursa_model::labels::table::{self, LabelOrAnnotation, LabelOwner, LabelWriteRule};

const BEGIN: &str = "<!-- From here on written by ctl/tests/documentation.rs -->\n";

#[test]
fn manual_has_the_latest_upgrade_notes_of_the_program() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let notes = std::fs::read_to_string(folder.join("src/commands/upgrade/notes.txt")).unwrap();
    let without_condition = |part: &str| part.split_once(" -->").map_or(part, |(_, rest)| rest).to_owned();
    let wanted = notes.split(" <!-- if ").map(without_condition).collect::<String>()
        + "\n<!-- Written from ctl/src/commands/upgrade/notes.txt: edit that file, and run the tests of ursactl with UPDATE_DOCS=1. -->\n";
    let path = folder.join("..").join("docs/operate/upgrade-notes.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(&path, wanted).unwrap();
    }
    assert!(
        std::fs::read_to_string(&path).unwrap() == wanted,
        "the upgrade notes have changed: UPDATE_DOCS=1 cargo test -p ursactl --test documentation"
    );
}

#[test]
fn manual_has_the_table_of_labels() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join("docs/reference/labels.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let mut wanted = page.split_once(BEGIN).unwrap().0.to_owned() + BEGIN;
    for (writer, who) in [
        (LabelOwner::User, "you set"),
        (LabelOwner::Computed, "a write computes"),
        (LabelOwner::Ursa, "Ursa sets"),
    ] {
        for (form, title) in [(LabelOrAnnotation::Label, "Labels"), (LabelOrAnnotation::Annotation, "Annotations")] {
            let mut rows = String::new();
            for key in table::all().iter().filter(|key| key.writer == writer && key.form == form) {
                let bold = if key.has(LabelWriteRule::Protects) { "**" } else { "" };
                let stays = if key.has(LabelWriteRule::Stays) { " (stays)" } else { "" };
                rows += &format!("| {bold}`{}`{bold}{stays} | {} | {}", key.name, key.on.join(", "), key.meaning);
                if !key.values.is_empty() {
                    rows += &format!(" Values: {}.", key.values.join(", "));
                }
                rows += " |\n";
            }
            if !rows.is_empty() {
                wanted += &format!("\n## {title} that {who}\n\n| key | on | meaning |\n|---|---|---|\n{rows}");
            }
        }
    }
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(&path, wanted).unwrap();
    }
    assert!(
        page == wanted,
        "the table of labels has changed: UPDATE_DOCS=1 cargo test -p ursactl --test documentation"
    );
}

#[test]
fn manual_has_the_codes_of_findings() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join("docs/reference/findings.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let mut wanted = page.split_once(BEGIN).unwrap().0.to_owned() + BEGIN + "\n| code | meaning | sent |\n|---|---|---|\n";
    for code in FindingCode::ALL {
        let sent = match code.sent() {
            AlarmTrigger::Failures => "failures".to_owned(),
            AlarmTrigger::Warnings => "all".to_owned(),
            AlarmTrigger::AsWarning => "as warnings".to_owned(),
            AlarmTrigger::Never(reason) => format!("no: {reason}"),
        };
        wanted += &format!("| `{}` | {} | {sent} |\n", code.name(), code.meaning());
    }
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(&path, wanted).unwrap();
    }
    assert!(
        page == wanted,
        "the codes have changed: UPDATE_DOCS=1 cargo test -p ursactl --test documentation"
    );
}
