//! Tests that enforce the structure of the workspace, called fences: which crate may depend on which, and what may be used where.
//!
//! The tests read `cargo metadata` and the sources. A failure names the crate, or the file and line. This crate depends on no
//! other crate of Ursa, so `make check` and `make lint` build it in seconds.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests may")]
use std::fs;
use std::path::{Path, PathBuf};

mod anchors;
mod circles;
mod dependencies;
mod examples;
mod extensions;
mod labels;
mod manual;
mod versions;
mod words;

/// Maximum number of lines in a file, without its tests.
const MAX_LINES: usize = 600;
/// Maximum number of lines in a `main.rs`, which should only wire the library together.
const MAX_MAIN_LINES: usize = 60;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the crate lies in the workspace")
        .to_owned()
}

/// A source file without its tests.
struct Source {
    /// Path from the workspace's root.
    path: String,
    /// Line number and text, without the inline test modules.
    lines: Vec<(usize, String)>,
}

impl Source {
    fn new(path: &str, text: &str) -> Self {
        let all: Vec<&str> = text.lines().collect();
        let mut lines = Vec::new();
        let mut at = 0;
        while let Some(line) = all.get(at) {
            let next = all.get(at + 1).copied().unwrap_or_default();
            if line.starts_with("#[cfg(test)]") && next.starts_with("mod ") {
                // Skip the test module. `mod tests;` takes one line. An inline module ends with a brace in the first column, which rustfmt
                // ensures.
                at += 2;
                while next.ends_with('{') && all.get(at).is_some_and(|l| *l != "}") {
                    at += 1;
                }
                at += usize::from(next.ends_with('{'));
                continue;
            }
            at += 1;
            lines.push((at, (*line).to_owned()));
        }
        Self {
            path: path.to_owned(),
            lines,
        }
    }

    /// Returns the lines of code that contain one of the texts. Comments are ignored.
    fn naming(&self, texts: &[&str]) -> Vec<String> {
        let code = self.lines.iter().filter(|(_, line)| !line.trim_start().starts_with("//"));
        code.filter(|(_, line)| texts.iter().any(|t| line.contains(t)))
            .map(|(n, l)| format!("{}:{n}: {}", self.path, l.trim()))
            .collect()
    }
}

/// All sources of libraries and programs. Files that hold only tests or test doubles are left out.
fn sources() -> Vec<Source> {
    fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()) {
            let name = entry.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if entry.is_dir() && !matches!(name.as_str(), "tests" | "testing") {
                walk(&entry, found);
            } else if name.ends_with(".rs") && !matches!(name.as_str(), "tests.rs" | "testing.rs") && !name.ends_with("_tests.rs") {
                found.push(entry);
            }
        }
    }
    let root = root();
    let manifest = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let members = manifest
        .lines()
        .skip_while(|l| !l.starts_with("members"))
        .skip(1)
        .take_while(|l| !l.starts_with(']'));
    let mut files = Vec::new();
    for member in members {
        let folder = root.join(member.trim().trim_matches([',', '"']));
        assert!(folder.is_dir(), "{member} is no folder");
        // Skip packages without a `src` folder, such as this test crate and `ursa-features`.
        if folder.join("src").is_dir() {
            walk(&folder.join("src"), &mut files);
        }
    }
    assert!(
        files.len() > 50,
        "only {} sources found: the list of members was not understood",
        files.len()
    );
    files.sort();
    let read = |f: PathBuf| Source::new(&f.strip_prefix(&root).unwrap().to_string_lossy(), &fs::read_to_string(&f).unwrap());
    files.into_iter().map(read).collect()
}

fn named_outside(texts: &[&str], allowed: &[&str]) -> Vec<String> {
    let outside = |s: &Source| !allowed.iter().any(|a| s.path.starts_with(a));
    sources().iter().filter(|s| outside(s)).flat_map(|s| s.naming(texts)).collect()
}

const NONE: Vec<String> = Vec::new();

#[test]
fn types_of_envoy_stay_in_their_crates() {
    assert_eq!(named_outside(&["envoy_types"], &["zone-cp/envoy/src", "zone-cp/xds/src"]), NONE);
}

#[test]
fn api_of_kubernetes_stays_in_its_module() {
    assert_eq!(
        named_outside(
            &["kube::", "k8s_openapi"],
            &[
                "chaos-tests/kit/src/cluster",
                "global-cp/src/kubernetes",
                "zone-cp/kubernetes/src",
                "ctl/src/clusters",
                "ctl/src/commands"
            ]
        ),
        NONE
    );
}

#[test]
fn only_the_runtime_spawns_tasks() {
    assert_eq!(
        named_outside(&["tokio::spawn(", "tokio::task::spawn(", " task::spawn("], &["shared/runtime/src"]),
        NONE
    );
}

#[test]
fn source_has_no_todo_or_debug_macros() {
    assert_eq!(named_outside(&["todo!(", "unimplemented!(", "dbg!("], &[]), NONE);
    let marks = ["TODO", "FIXME", "XXX"].map(|m| format!("// {m}"));
    let found = |s: &Source| {
        s.lines
            .iter()
            .filter(|(_, l)| marks.iter().any(|m| l.contains(m)))
            .map(|(n, _)| format!("{}:{n}", s.path))
            .collect()
    };
    assert_eq!(
        sources()
            .iter()
            .flat_map(|s: &Source| -> Vec<String> { found(s) })
            .collect::<Vec<_>>(),
        NONE
    );
}

/// A source, script or document of the repository, by its path from the root.
struct Text {
    path: PathBuf,
    text: String,
}

impl Text {
    /// Reads all sources, scripts and documents. Skips build output, and hidden folders other than `.ci`.
    fn all() -> Vec<Self> {
        fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
            for path in fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()) {
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                if !path.is_dir() {
                    // Include files without an extension, because the scripts for `make` and CI have none.
                    let extension = path.extension().unwrap_or_default().to_string_lossy();
                    if ["", "js", "json", "md", "proto", "rs", "sh", "txt", "yaml"].contains(&&*extension) {
                        found.push(path);
                    }
                } else if name == ".ci" || !name.starts_with('.') && name != "target" {
                    walk(&path, found);
                }
            }
        }
        let (root, mut files) = (root(), Vec::new());
        walk(&root, &mut files);
        files.sort();
        // Skip binary files, such as test certificates.
        let read = |file: PathBuf| {
            let text = fs::read_to_string(&file).ok()?;
            let path = file.strip_prefix(&root).unwrap().to_owned();
            Some(Self { path, text })
        };
        files.into_iter().filter_map(read).collect()
    }

    /// Extracts the file paths from a line, such as `docs/reference/api.md` from `see [x](docs/reference/api.md).`. URLs are skipped.
    fn paths(line: &str) -> impl Iterator<Item = &str> {
        let words = line.split(|c: char| !(c.is_ascii_alphanumeric() || "/._-".contains(c)));
        words.map(|word| word.trim_end_matches('.')).filter(|word| !word.starts_with("//"))
    }

    /// Returns the lines that cite a document that is not in the repository. Such a line contains a name from [`UNPUBLISHED`], or the path
    /// of a missing Markdown file. Paths are tried relative to the repository root and relative to the citing file.
    fn citing_nothing(&self, exists: impl Fn(&Path) -> bool) -> Vec<String> {
        let beside = self.path.parent().unwrap_or(Path::new(""));
        let is_missing = |path: &str| {
            let is_document = path
                .strip_suffix(".md")
                .is_some_and(|stem| !stem.is_empty() && !stem.ends_with('/'));
            is_document && !exists(Path::new(path)) && !exists(&beside.join(path))
        };
        let bad = |line: &str| UNPUBLISHED.iter().any(|phrase| line.contains(phrase)) || Self::paths(line).any(is_missing);
        let lines = (1..).zip(self.text.lines()).filter(|(_, line)| bad(line));
        lines
            .map(|(n, line)| format!("{}:{n}: {}", self.path.display(), line.trim()))
            .collect()
    }
}

/// Names of unpublished notes, which no file may cite. Each name is split with `concat!`, so that the check does not flag this file.
const UNPUBLISHED: [&str; 4] = [
    concat!("DESIGN", ".md"),
    concat!("CONVENT", "IONS"),
    concat!("issue ", "text"),
    concat!("`refer", "ence/"),
];

#[test]
fn cited_files_exist() {
    let root = root();
    let exists = |path: &Path| root.join(path).exists();
    let mut texts = Text::all();
    // The links in the upgrade notes start from the page that is written from them, and that page is checked.
    texts.retain(|text| !text.path.ends_with("upgrade/notes.txt"));
    assert!(texts.len() > 500, "only {} files were found", texts.len());
    assert_eq!(texts.iter().flat_map(|text| text.citing_nothing(exists)).collect::<Vec<_>>(), NONE);
}

/// `ARCHITECTURE.md` names the files that a new reader should start with. It must be updated when they move.
#[test]
fn paths_in_architecture_md_exist() {
    let root = root();
    let tour = fs::read_to_string(root.join("ARCHITECTURE.md")).unwrap();
    // A path is text in backquotes that begins with a folder of the repository.
    let quoted = tour.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let is_ours = |path: &&str| {
        path.split_once('/')
            .is_some_and(|(first, _)| !first.is_empty() && root.join(first).is_dir())
    };
    let paths: Vec<&str> = quoted.filter(is_ours).filter(|path| !path.contains('*')).collect();
    assert!(paths.len() > 30, "only {} paths were found: {paths:?}", paths.len());
    let missing: Vec<&str> = paths.into_iter().filter(|path| !root.join(path).exists()).collect();
    assert_eq!(missing, Vec::<&str>::new());
}

#[test]
fn citation_check_detects_missing_files() {
    // The test data has `MD` in place of the Markdown file extension, so that the check for links to missing documents does not flag this
    // file. Restore the real extension here.
    let full = |text: &str| text.replace("MD", concat!(".", "md"));
    let text = Text {
        path: full("docs/aMD").into(),
        text: full("see [b](bMD) and docs/cMD.\nas in dMD 4.1\nSource: NOTE, step 5\nhttps://example.com/eMD\n*MD")
            .replace("NOTE", UNPUBLISHED[2]),
    };
    let there = [full("docs/bMD"), full("docs/cMD")];
    let found = text.citing_nothing(|path| there.iter().any(|there| Path::new(there) == path));
    let at = |line: u32| full(&format!("docs/aMD:{line}:"));
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].starts_with(&at(2)) && found[1].starts_with(&at(3)), "{found:?}");
}

#[test]
fn source_files_stay_within_the_line_limit() {
    let limit = |s: &Source| {
        if s.path.ends_with("src/main.rs") {
            MAX_MAIN_LINES
        } else {
            MAX_LINES
        }
    };
    let long = sources()
        .iter()
        .filter(|s| s.lines.len() > limit(s))
        .map(|s| format!("{}: {} lines", s.path, s.lines.len()))
        .collect::<Vec<_>>();
    assert_eq!(long, NONE);
}

#[test]
fn every_source_file_begins_with_a_module_doc() {
    let headless = |s: &&Source| !s.lines.first().is_some_and(|(n, l)| *n == 1 && l.starts_with("//!"));
    assert_eq!(sources().iter().filter(headless).map(|s| s.path.clone()).collect::<Vec<_>>(), NONE);
}

#[test]
fn source_checks_detect_violations_and_skip_test_code() {
    let text = "//! Header.\n// tokio::spawn( in a comment\nfn a() { tokio::spawn(b()) }\n#[cfg(test)]\nmod tests;\nfn c() {}\n\
        #[cfg(test)]\nmod more {\n    fn d() { tokio::spawn(e()) }\n}\nfn f() {}\n";
    let source = Source::new("x.rs", text);
    assert_eq!(source.naming(&["tokio::spawn("]), ["x.rs:3: fn a() { tokio::spawn(b()) }"]);
    assert_eq!(source.lines.iter().map(|(n, _)| *n).collect::<Vec<_>>(), [1, 2, 3, 6, 11]);
}

/// `shared/policy/src/access.rs` decides who gets in. A second reader of permissions or TLS modes would disagree with it one day.
#[test]
fn only_the_evaluator_reads_permissions_and_tls_modes() {
    let texts = [
        "MtlsMode",
        "== \"Permissive\"",
        "conf.deny",
        "default.deny",
        "[\"deny\"]",
        "get(\"deny\")",
        "allow_with_shadow_deny",
    ];
    let allowed = [
        "shared/policy/src",
        // Validation.
        "shared/model/src",
        "shared/backend/src/validation",
        "shared/diagnosis/src/misspelt.rs",
        // They print or rewrite the entries of one policy, and decide no call.
        "shared/diagnosis/src/suggest/permissions.rs",
        "shared/diagnosis/src/why/pair.rs",
        "ctl/src/views.rs",
        "ctl/src/lifted_denials.rs",
        "ctl/src/commands/lock/changes.rs",
        // The converter, and the tests' own model.
        "ctl/migrate/src",
        "chaos-tests",
    ];
    assert_eq!(named_outside(&texts, &allowed), NONE);
}
