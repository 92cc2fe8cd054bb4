//! Checks that `docs/reference/ursactl.md` ends with the program's help. With `UPDATE_DOCS=1`, the test rewrites that part. The same holds for
//! the upgrade notes, and for the tables of labels and of findings.
use std::path::Path;

use ursa_diagnosis::{Code, Sent};
use ursa_model::labels::table::{self, Rule, Writer};

const BEGIN: &str = "<!-- From here on written by ctl/tests/documentation.rs -->\n";

#[test]
fn the_page_has_the_help_of_the_program() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join("docs/reference/ursactl.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (before, reference) = page.split_once(BEGIN).unwrap();
    let wanted = ursactl::reference();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, format!("{before}{BEGIN}{wanted}")).unwrap();
        return;
    }
    assert!(
        reference == wanted,
        "docs/reference/ursactl.md is not what the program says: UPDATE_DOCS=1 cargo test -p ursactl --test documentation"
    );
}

#[test]
fn the_manual_has_the_upgrade_notes_of_the_program() {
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
fn the_manual_has_the_table_of_labels() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join("docs/reference/labels.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let mut wanted = page.split_once(BEGIN).unwrap().0.to_owned() + BEGIN;
    for (writer, title) in [
        (Writer::User, "Keys that you set"),
        (Writer::Computed, "Labels that a write computes"),
        (Writer::Ursa, "Keys that Ursa sets"),
    ] {
        wanted += &format!("\n## {title}\n\n| key | form | on | since | meaning |\n|---|---|---|---|---|\n");
        for key in table::all().iter().filter(|key| key.writer == writer) {
            let bold = if key.has(Rule::Protects) { "**" } else { "" };
            let cells = [key.form.as_str(), &key.on.join(", "), key.since, &key.description()].join(" | ");
            wanted += &format!("| {bold}`{}`{bold} | {cells} |\n", key.name);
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
fn the_manual_has_the_codes_of_findings() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join("docs/reference/findings.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let mut wanted = page.split_once(BEGIN).unwrap().0.to_owned() + BEGIN + "\n| code | meaning | sent |\n|---|---|---|\n";
    for code in Code::ALL {
        let sent = match code.sent() {
            Sent::Failures => "failures".to_owned(),
            Sent::Warnings => "all".to_owned(),
            Sent::AsWarning => "as warnings".to_owned(),
            Sent::Never(reason) => format!("no: {reason}"),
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
