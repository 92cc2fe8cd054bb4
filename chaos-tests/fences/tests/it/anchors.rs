//! Checks links into the manual: the heading that a link names must exist. Messages, charts and alerts contain such links too.
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::{NONE, Text, root};

/// Returns the anchors of a page's headings. GitHub makes them lower case, drops punctuation, and turns spaces into hyphens.
/// Source: <https://docs.github.com/en/get-started/writing-on-github/getting-started-with-writing-and-formatting-on-github/basic-writing-and-formatting-syntax#section-links>
fn anchors(page: &str) -> BTreeSet<String> {
    let outside_code = page.split("\n```").step_by(2).flat_map(str::lines);
    let headings = outside_code.filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' '));
    let anchor = |heading: &str| {
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

/// Returns the links whose page exists but lacks the heading. Another test finds links to missing pages.
fn dead_anchors(file: &Text, read: impl Fn(&Path) -> Option<String>) -> Vec<String> {
    let folder = file.path.parent().unwrap_or(Path::new(""));
    let is_page = |path: &Path| path.extension().is_some_and(|extension| extension == "md");
    let mut dead = Vec::new();
    for (number, line) in (1..).zip(file.text.lines()) {
        let words = line.split(|c: char| !(c.is_alphanumeric() || "/._-#".contains(c)));
        for (path, anchor) in words.filter_map(|word| word.trim_end_matches('.').split_once('#')) {
            let page = if path.is_empty() && is_page(&file.path) && line.contains(&format!("](#{anchor})")) {
                Some(file.text.clone())
            } else if is_page(Path::new(path)) && !path.starts_with("//") {
                read(&folder.join(path)).or_else(|| read(Path::new(path)))
            } else {
                None
            };
            if page.is_some_and(|page| !anchors(&page).contains(anchor)) {
                dead.push(format!("{}:{number}: {path}#{anchor}", file.path.display()));
            }
        }
    }
    dead
}

#[test]
fn links_lead_to_headings_that_exist() {
    let read = |path: &Path| fs::read_to_string(root().join(path)).ok();
    assert_eq!(
        Text::all().iter().flat_map(|file| dead_anchors(file, read)).collect::<Vec<_>>(),
        NONE
    );
}

#[test]
fn anchor_check_detects_dead_anchors() {
    // Build the file names at run time, so that the check for links to missing documents does not flag this file.
    let name = |stem: &str| format!("{stem}.md");
    let other = name("b");
    let file = Text {
        path: name("docs/a").into(),
        text: format!("# Own `title`\n[1](#own-title) [2](#gone)\n[3]({other}#why-not) [4]({other}#a-comment)."),
    };
    let read = |path: &Path| (path == Path::new(&name("docs/b"))).then(|| "## Why not?\n```sh\n# a comment\n```\n".to_owned());
    let at = file.path.display();
    assert_eq!(
        dead_anchors(&file, read),
        [format!("{at}:2: #gone"), format!("{at}:3: {other}#a-comment")]
    );
}
