//! Checks that the modules of a crate have no dependency cycles. A module in a cycle cannot be understood, tested or moved alone.
//!
//! A module is a file or folder directly in `src`. Items that the crate's root defines or re-exports belong to no module.
use std::collections::{BTreeMap, BTreeSet};

use super::{Source, sources};

/// The known cycles, by crate folder. The list may only shrink: remove a module from it once it is in no cycle.
const CIRCLES: [(&str, &str); 3] = [
    (
        "chaos-tests/simulation",
        "clients disk faults network oracles recorder run watchers world",
    ),
    ("shared/model", "kind labels read resource schema template"),
    ("shared/store", "background backup net raft store"),
];

type Needs = BTreeMap<String, BTreeSet<String>>;

/// Returns a file's crate folder and its module path. Returns `None` for the root file of a crate.
fn place(path: &str) -> Option<(&str, Vec<&str>)> {
    let (folder, file) = path.split_once("/src/")?;
    let file = file.trim_end_matches(".rs").trim_end_matches("/mod");
    let is_root = matches!(file, "lib" | "main") || file.starts_with("bin/");
    (!is_root).then(|| (folder, file.split('/').collect()))
}

/// Returns the names that follow `crate::` or `super::` in a path. For example, `a::b` gives `a`, and `{a::b, c}` gives `a` and `c`.
fn heads(after: &str) -> Vec<String> {
    let name = |text: &str| {
        text.trim()
            .chars()
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect::<String>()
    };
    let Some(group) = after.strip_prefix('{') else {
        return vec![name(after)];
    };
    let (mut depth, mut found, mut begin) = (0, Vec::new(), 0);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                found.push(name(&group[begin..at]));
                begin = at + 1;
                if c == '}' {
                    break;
                }
            }
            _ => {}
        }
    }
    found
}

/// Returns the top-level modules that a file refers to.
fn named(source: &Source, parents: usize) -> Vec<String> {
    let code = source
        .lines
        .iter()
        .map(|(_, line)| line.trim())
        .filter(|line| !line.starts_with("//"));
    let code = code.collect::<Vec<_>>().join(" ");
    let to_root = "super::".repeat(parents);
    let of = |path: &str| {
        let starts = code.match_indices(path).filter(|(at, _)| {
            let before = code[..*at].chars().next_back();
            !before.is_some_and(|c| c.is_alphanumeric() || matches!(c, '_' | ':'))
        });
        starts.flat_map(|(at, _)| heads(&code[at + path.len()..])).collect::<Vec<_>>()
    };
    [of("crate::"), of(&to_root)].concat()
}

fn needs(sources: &[Source]) -> BTreeMap<String, Needs> {
    let mut crates: BTreeMap<String, Needs> = BTreeMap::new();
    for source in sources {
        let Some((folder, module)) = place(&source.path) else { continue };
        let needs = crates
            .entry(folder.to_owned())
            .or_default()
            .entry(module[0].to_owned())
            .or_default();
        needs.extend(named(source, module.len()));
    }
    for needs in crates.values_mut() {
        let modules: BTreeSet<String> = needs.keys().cloned().collect();
        for (module, needed) in needs {
            needed.retain(|other| other != module && modules.contains(other));
        }
    }
    crates
}

/// Finds the modules that depend on each other, directly or indirectly.
fn circles(needs: &Needs) -> Vec<String> {
    let reached = |from: &str| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from.to_owned()]);
        while let Some(module) = next.pop() {
            next.extend(needs[&module].iter().filter(|other| seen.insert((*other).clone())).cloned());
        }
        seen
    };
    let all: BTreeMap<&String, BTreeSet<String>> = needs.keys().map(|module| (module, reached(module))).collect();
    let in_circle = all.iter().filter(|(module, reached)| reached.contains(**module));
    let circles: BTreeSet<String> = in_circle
        .map(|(module, reached)| {
            let back = reached.iter().filter(|other| all[*other].contains(*module));
            back.map(String::as_str).collect::<Vec<_>>().join(" ")
        })
        .collect();
    circles.into_iter().collect()
}

#[test]
fn modules_have_no_new_dependency_cycles() {
    let found: Vec<(String, String)> = needs(&sources())
        .iter()
        .flat_map(|(folder, needs)| circles(needs).into_iter().map(|circle| (folder.clone(), circle)))
        .collect();
    let known = CIRCLES.map(|(folder, circle)| (folder.to_owned(), circle.to_owned()));
    assert_eq!(found, known, "left: circles that there are; right: those in `CIRCLES`");
}

/// Checks each group of the REST API as if it were a crate, and that a group uses only the groups before it.
#[test]
fn rest_api_groups_are_ordered_without_cycles() {
    let order = "base access routing warnings streaming reading inspecting writing credentials describing router";
    let rank = |group: &str| order.split(' ').position(|known| known == group);
    let sources = sources();
    for (group, used) in &needs(&sources)["shared/rest"] {
        assert!(rank(group).is_some(), "put the module {group} into a group");
        assert!(used.iter().all(|other| rank(other) < rank(group)), "{group} uses {used:?}");
    }
    let as_crate = |source: &Source| {
        let (group, file) = source.path.strip_prefix("shared/rest/src/")?.split_once('/')?;
        let by_root = source.naming(&[&format!("crate::{group}::")]);
        assert!(by_root.is_empty(), "name the group's own modules with `super`: {by_root:?}");
        let (path, lines) = (format!("{group}/src/{file}"), source.lines.clone());
        Some(Source { path, lines })
    };
    let groups = needs(&Vec::from_iter(sources.iter().filter_map(as_crate)));
    assert!(
        groups["writing"]["rollouts"].contains("changesets"),
        "the sources were not understood"
    );
    for (group, needs) in &groups {
        assert_eq!(circles(needs), super::NONE, "in {group}");
    }
}

#[test]
fn cycle_check_detects_a_module_cycle() {
    let source = |path: &str, text: &str| Source::new(path, text);
    let files = [
        source("x/src/lib.rs", "use crate::a::A;"),
        source("x/src/a.rs", "use crate::{b::{self, B}, c::C};"),
        source("x/src/a/inner.rs", "fn f() { super::super::d::f(); }"),
        source("x/src/b/mod.rs", "// crate::c\nuse super::c;"),
        source("x/src/c.rs", "use super::{a::A, Root};"),
        source("x/src/d.rs", "#[cfg(test)]\nmod tests {\n    use crate::a;\n}"),
    ];
    let needs = needs(&files);
    assert_eq!(circles(&needs["x"]), ["a b c"]);
    assert_eq!(needs["x"]["a"], ["b", "c", "d"].map(String::from).into());
}
