//! Checks the dependency graph, as `cargo metadata` and `cargo tree` show it: which crate may depend on which, and what is compiled twice.
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::LazyLock;

use serde_json::Value;

use super::root;

const PROGRAMS: [&str; 5] = ["ursa-global-cp", "ursa-zone-cp", "ursa-dataplane", "ursa-zone-ingress", "ursactl"];

fn output(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).current_dir(root()).output().unwrap();
    assert!(
        output.status.success(),
        "{program} {}: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// This machine's platform, as cargo names it.
fn host() -> String {
    let version = output("rustc", &["-vV"]);
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    host.expect("rustc -vV names its host").to_owned()
}

/// Returns cargo's dependency graph for this machine's platform.
struct Graph {
    /// Every package's versions.
    versions: BTreeMap<String, BTreeSet<String>>,
    /// The direct dependencies of each workspace package, including dev and build dependencies.
    members: BTreeMap<String, BTreeSet<String>>,
}

impl Graph {
    /// Returns the graph, which is read once and shared by all tests.
    fn read() -> &'static Self {
        static GRAPH: LazyLock<Graph> = LazyLock::new(Graph::ask_cargo);
        &GRAPH
    }

    fn ask_cargo() -> Self {
        // List only this platform's packages, because those of other platforms were never downloaded.
        let metadata = [
            "metadata",
            "--format-version",
            "1",
            "--offline",
            "--locked",
            "--filter-platform",
            &host(),
        ];
        let metadata = serde_json::from_str(&output(env!("CARGO"), &metadata)).unwrap();
        // Ask `cargo tree` what is compiled. The metadata also lists optional dependencies that no feature enables.
        let tree = output(
            env!("CARGO"),
            &[
                "tree",
                "--workspace",
                "--prefix",
                "none",
                "--format",
                "{p}",
                "--offline",
                "--locked",
            ],
        );
        Self::from(&metadata, &tree)
    }

    fn from(metadata: &Value, tree: &str) -> Self {
        let list = |v: &Value| v.as_array().cloned().unwrap_or_default();
        let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
        let names: BTreeMap<String, String> = list(&metadata["packages"])
            .iter()
            .map(|p| (text(&p["id"]), text(&p["name"])))
            .collect();
        let own: BTreeSet<String> = list(&metadata["workspace_members"]).iter().map(text).collect();
        let members = list(&metadata["resolve"]["nodes"])
            .iter()
            .filter(|node| own.contains(&text(&node["id"])))
            .map(|node| {
                let deps = list(&node["deps"])
                    .iter()
                    .filter_map(|d| names.get(&text(&d["pkg"])).cloned())
                    .collect();
                (names[&text(&node["id"])].clone(), deps)
            })
            .collect();
        let mut versions: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for line in tree.lines() {
            let mut words = line.split_whitespace();
            if let (Some(name), Some(version)) = (words.next(), words.next()) {
                versions.entry(name.to_owned()).or_default().insert(version.to_owned());
            }
        }
        Self { versions, members }
    }

    fn dependents_of(&self, name: &str) -> Vec<&str> {
        self.members
            .iter()
            .filter(|(_, deps)| deps.contains(name))
            .map(|(member, _)| member.as_str())
            .collect()
    }

    /// Returns the forbidden dependencies between workspace crates, such as a library that depends on a program.
    fn wrong_ways(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        for (member, deps) in &self.members {
            for dep in deps.iter().filter(|d| self.members.contains_key(*d)) {
                let program = PROGRAMS.contains(&dep.as_str());
                let allowed = match member.as_str() {
                    "ursa-proto" => false,
                    "ursa-test-kit" => false,
                    "ursa-chaos-tests" | "ursa-features" => true,
                    _ => !program && dep != "ursa-chaos-tests",
                };
                if !allowed {
                    wrong.push(format!("{member} -> {dep}"));
                }
            }
        }
        wrong
    }
}

#[test]
fn only_the_store_depends_on_openraft_and_sled() {
    let graph = Graph::read();
    assert_eq!(graph.dependents_of("openraft"), ["ursa-store"]);
    assert_eq!(graph.dependents_of("sled"), ["ursa-store"]);
}

#[test]
fn only_the_zone_compiles_the_types_of_envoy() {
    assert_eq!(
        Graph::read().dependents_of("envoy-types"),
        ["ursa-zone-cp", "ursa-zone-envoy", "ursa-zone-xds"]
    );
}

/// No library may depend on `ursa-zone-envoy`. A change to one policy then recompiles only that crate and the program's `main.rs`.
#[test]
fn no_library_depends_on_the_zone_envoy_crate() {
    assert_eq!(
        Graph::read().dependents_of("ursa-zone-envoy"),
        ["ursa-chaos-tests", "ursa-features", "ursa-zone-cp"]
    );
}

#[test]
fn only_ursactl_depends_on_the_migrate_crate() {
    let mut dependents = Graph::read().dependents_of("ursa-migrate");
    dependents.retain(|name| *name != "ursa-chaos-tests");
    assert_eq!(dependents, ["ursactl"]);
}

/// If a library depended on the GUI, every change to the GUI would recompile the libraries of the control planes.
#[test]
fn only_programs_depend_on_the_gui() {
    assert_eq!(Graph::read().dependents_of("ursa-gui"), ["ursa-global-cp", "ursa-zone-cp"]);
}

#[test]
fn only_control_planes_and_cluster_tests_know_kubernetes() {
    let allowed = ["ursa-cluster-tests", "ursa-global-cp", "ursa-test-kit", "ursa-zone-kubernetes"];
    assert_eq!(Graph::read().dependents_of("kube"), allowed);
    // ursactl runs kubectl, and needs only the types of the objects.
    assert_eq!(Graph::read().dependents_of("k8s-openapi"), [&allowed[..], &["ursactl"]].concat());
}

#[test]
fn crate_dependencies_point_from_programs_to_shared_crates() {
    assert_eq!(Graph::read().wrong_ways(), Vec::<String>::new());
}

#[test]
fn banned_crypto_and_yaml_crates_are_absent() {
    let graph = Graph::read();
    for banned in ["ring", "openssl", "openssl-sys", "native-tls", "serde_yaml", "serde_yml"] {
        assert!(
            !graph.versions.contains_key(banned),
            "{banned} is in the tree: `cargo tree -i {banned}` shows who brought it"
        );
    }
}

#[test]
fn network_crates_have_one_version_each() {
    let graph = Graph::read();
    for name in [
        "tokio",
        "tonic",
        "prost",
        "hyper",
        "http",
        "axum",
        "rustls",
        "tokio-rustls",
        "openraft",
    ] {
        let versions = graph.versions.get(name).unwrap_or_else(|| panic!("{name} is not in the tree"));
        assert_eq!(versions.len(), 1, "{name}: {versions:?}");
    }
}

/// Returns each package that cargo compiles for these `cargo tree` arguments, with its features.
fn compiled(args: &[&str]) -> BTreeSet<(String, String)> {
    let all = ["tree", "--prefix", "none", "--format", "{p}|{f}", "--offline", "--locked"];
    // With `--target`, cargo lists build dependencies separately, because they have their own features.
    let tree = output(env!("CARGO"), &[&all[..], &["--target", &host()], args].concat());
    let packages = tree.lines().filter_map(|line| line.split_once('|'));
    packages
        .map(|(package, features)| (package.to_owned(), features.trim_end_matches(" (*)").to_owned()))
        .collect()
}

/// Tests must start the programs as they are shipped. So `cargo test` must enable none of our features, such as the store's `defects`.
#[test]
fn our_crates_enable_no_features_in_test_builds() {
    let ours: Vec<_> = compiled(&[])
        .into_iter()
        .filter(|(package, _)| package.starts_with("ursa-"))
        .collect();
    assert!(ours.len() > 30, "only {} packages", ours.len());
    let with_features = ours.iter().filter(|(_, features)| !features.is_empty());
    assert_eq!(with_features.collect::<Vec<_>>(), Vec::<&(String, String)>::new());
}

/// Returns the source files that rustc reads for the store. It lists them before it fails for want of the dependencies.
fn store_sources(debug_assertions: &str) -> BTreeSet<String> {
    let listed = Command::new("rustc")
        .args(["--edition=2024", "--crate-type=lib", "--emit=dep-info=-", "lib.rs"])
        .arg(format!("-Cdebug-assertions={debug_assertions}"))
        .current_dir(root().join("shared/store/src"))
        .output()
        .unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    listed
        .lines()
        .filter_map(|line| line.strip_suffix(':'))
        .map(str::to_owned)
        .collect()
}

/// `make check-workspace` shows that the programs compile without these files.
#[test]
fn release_builds_have_no_hooks_for_faults() {
    let (dev, release) = (store_sources("on"), store_sources("off"));
    assert!(release.contains("store.rs"), "{release:?}");
    for hooks in [
        "disk/sim.rs",
        "log/testing.rs",
        "net/faults.rs",
        "net/transport.rs",
        "testing/mod.rs",
    ] {
        assert!(dev.contains(hooks), "{hooks} is not in {dev:?}");
        assert!(!release.contains(hooks), "{hooks} is compiled without debug assertions");
    }
    // The profile `release` has no debug assertions unless a setting turns them on.
    for file in ["Cargo.toml", ".cargo/config.toml"] {
        let text = std::fs::read_to_string(root().join(file)).unwrap();
        for table in text.split("\n[").filter(|table| !table.starts_with("profile.dev")) {
            assert!(!table.contains("debug-assertions"), "{file}: [{table}");
        }
    }
}

/// Checks that the demo builds third-party packages with the same features as `cargo test`. Otherwise Cargo rebuilds
/// those packages and their dependents. If this test fails, add the reported package as a dependency, only to enable the missing features
/// (`shared/runtime/Cargo.toml` has examples).
#[test]
fn third_party_crates_have_the_same_features_in_all_builds() {
    let by_tests = compiled(&[]);
    let programs: Vec<&str> = PROGRAMS.iter().flat_map(|program| ["-p", program]).collect();
    let programs = [&["-e", "normal,build", "-p", "ursa-chaos-tests"], &programs[..]].concat();
    let built = compiled(&programs);
    assert!(built.len() > 200, "only {} packages", built.len());
    let again = built.difference(&by_tests).filter(|(package, _)| !package.starts_with("ursa-"));
    assert_eq!(again.collect::<Vec<_>>(), Vec::<&(String, String)>::new());
}

/// Checks that testing one crate together with `ursa-features`, as `make check` does, recompiles no dependency. If this test fails, add the
/// reported package to the dependencies of `ursa-features`.
#[test]
fn testing_one_crate_compiles_no_dependency_again() {
    let by_tests = compiled(&[]);
    let built = compiled(&["-p", "ursa-features"]);
    assert!(built.len() > 200, "only {} packages", built.len());
    let again = built.difference(&by_tests).filter(|(package, _)| !package.starts_with("ursa-"));
    assert_eq!(again.collect::<Vec<_>>(), Vec::<&(String, String)>::new());
}

/// Checks that every crate is a default member of the workspace, because `cargo test` runs only the tests of those.
#[test]
fn every_crate_is_a_default_workspace_member() {
    let metadata = output(env!("CARGO"), &["metadata", "--format-version", "1", "--no-deps", "--offline"]);
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    let tested = metadata["workspace_default_members"].as_array().unwrap();
    let packages = metadata["packages"].as_array().unwrap().iter();
    let left_out = packages.filter(|package| !tested.contains(&package["id"]));
    let left_out = BTreeSet::from_iter(left_out.map(|package| package["name"].as_str().unwrap()));
    assert_eq!(left_out, BTreeSet::new());
}

#[test]
fn dependency_checks_detect_violations() {
    let package = |name: &str| serde_json::json!({"id": format!("{name} 1"), "name": name});
    let node = |name: &str, deps: &[&str]| {
        let deps: Vec<Value> = deps.iter().map(|d| serde_json::json!({"pkg": format!("{d} 1")})).collect();
        serde_json::json!({"id": format!("{name} 1"), "deps": deps})
    };
    let metadata = serde_json::json!({
        "packages": [package("ursa-sync"), package("ursa-zone-cp"), package("openraft")],
        "workspace_members": ["ursa-sync 1", "ursa-zone-cp 1"],
        "resolve": {"nodes": [node("ursa-sync", &["ursa-zone-cp", "openraft"]), node("ursa-zone-cp", &[]), node("openraft", &[])]},
    });
    let graph = Graph::from(
        &metadata,
        "ursa-sync v0.1.0 (/somewhere)\nhyper v1.12.0\nhyper v0.14.3\nhyper v1.12.0 (*)\n",
    );
    assert_eq!(graph.wrong_ways(), ["ursa-sync -> ursa-zone-cp"]);
    assert_eq!(graph.dependents_of("openraft"), ["ursa-sync"]);
    assert_eq!(graph.versions["hyper"].len(), 2);
}
