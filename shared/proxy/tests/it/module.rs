//! The dynamic module in a real Envoy: its declarations of the ABI, and what a panic ends.
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use regex::Regex;
use serde_json::{Value, json};
use ursa_proxy::envoy::module::{EnvoyModule, LIBRARY};
use ursa_runtime::TaskGroup;
use ursa_test_kit::{envoy, network, wait};

use crate::testing::{BODY, FakeApp, get, static_bootstrap};

#[path = "../../build/module.rs"]
mod build;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../module");
const DECLARATIONS: &str = include_str!("../../../module/abi/src/declarations.rs");
const PREFIX: &str = "envoy_dynamic_module";

/// Returns the groups of each match of the pattern.
fn captures<'a, const N: usize>(pattern: &str, text: &'a str) -> Vec<[&'a str; N]> {
    let all = Vec::from_iter(Regex::new(pattern).unwrap().captures_iter(text).map(|found| found.extract().1));
    assert!(!all.is_empty(), "nothing matches {pattern}");
    all
}

/// Returns the names of the ABI that a binary has.
fn names_in(binary: &[u8]) -> BTreeSet<String> {
    let name = regex::bytes::Regex::new(&format!("{PREFIX}_(on|callback)_[a-z0-9_]+")).unwrap();
    BTreeSet::from_iter(
        name.find_iter(binary)
            .map(|found| String::from_utf8_lossy(found.as_bytes()).into_owned()),
    )
}

/// Returns how a parameter or a result is passed. The type is written in C or in Rust.
fn class(declared: &str) -> &'static str {
    let words = Vec::from_iter(declared.split([' ', '\n', ':']).filter(|word| !word.is_empty()));
    let has = |ends: &[&str]| words.iter().any(|word| ends.iter().any(|end| word.ends_with(end)));
    let is_type = |end: &str| words.iter().any(|word| word.starts_with(PREFIX) && word.ends_with(end));
    match () {
        () if declared.contains(['*', '&', '<']) || has(&["Envoy"]) || is_type("_ptr") => "pointer",
        () if words.is_empty() || has(&["void"]) => "nothing",
        () if has(&["Buffer"]) || is_type("_buffer") => "buffer",
        () if has(&["IoResult"]) || is_type("_io_result") => "result",
        () if has(&["bool"]) => "bool",
        () if has(&["usize", "size_t", "u64", "uint64_t"]) => "64 bits",
        () => "32 bits",
    }
}

/// Compares our values, structure of times, callbacks and hooks with `abi.h`.
fn compare_with_header(header: &str) {
    let header = Regex::new(r"(?s)//[^\n]*|/\*.*?\*/").unwrap().replace_all(header, "");
    let mut values = BTreeMap::new();
    for [members] in captures(r"typedef enum [^{]*\{([^}]*)\}", &header) {
        let mut next = 0;
        for member in members.split(',') {
            let (name, given) = member.split_once('=').unwrap_or((member, ""));
            let value = given.trim().parse().unwrap_or(next);
            next = value + 1;
            values.insert(name.trim(), value.to_string());
        }
    }
    for [value, name] in captures(r"(?m)^    [A-Z_]+ = (\d+) (\w+);", DECLARATIONS) {
        assert_eq!(values.get(&*format!("{PREFIX}_type_{name}")), Some(&value.to_owned()), "{name}");
    }

    let declaration = |name: &str| captures::<2>(&format!(r"([^;{{}}]*)\b{PREFIX}_{name}\(([^)]*)\);"), &header)[0];
    let classes = |[result, parameters]: [&str; 2]| {
        let parameters = parameters.split(',').map(class).filter(|class| *class != "nothing");
        Vec::from_iter([class(result)].into_iter().chain(parameters))
    };
    for [name, parameters, result] in captures(r"(?m)^    fn (\w+)\((Envoy[^)]*)\)([^;]*);", DECLARATIONS) {
        let theirs = declaration(&format!("callback_{name}"));
        assert_eq!(classes([result, parameters]), classes(theirs), "{name}");
    }
    for file in ["http", "network", "transport"] {
        let source = std::fs::read_to_string(format!("{SOURCE}/abi/src/{file}.rs")).unwrap();
        let [prefix, hooks] = captures(r#"(?s)hooks! \{ "(\w+)"(.*)"#, &source)[0];
        for [name, parameters, result] in captures(r"(?m)^    fn (\w+)\(([^)]*)\)([^{]*)\{", hooks) {
            // A hook may leave out its last parameters.
            let (ours, theirs) = (classes([result, parameters]), classes(declaration(&format!("on_{prefix}{name}"))));
            assert!(theirs.starts_with(&ours), "{prefix}{name}: {ours:?} for {theirs:?}");
        }
    }

    let [timing] = captures(r"(\w+)\s*\*", declaration("callback_http_get_timing_info")[1])[0];
    let [fields] = captures(&format!(r"struct {timing} \{{([^}}]*)\}}"), &header)[0];
    let (times, flags) = (captures::<1>(r"int64_t (\w+);", fields), captures::<1>(r"bool (\w+);", fields));
    let ours = |pattern| captures::<1>(pattern, DECLARATIONS)[0][0].parse::<usize>().unwrap();
    assert_eq!((times.len(), flags.len()), (ours(r"\[i64; (\d+)"), ours(r"\[bool; (\d+)")));
    assert_eq!(
        flags[ours(r"FIRST_BYTE_SENT: usize = (\d+)")],
        ["has_first_downstream_tx_byte_sent"]
    );
    assert_eq!(flags[ours(r"LAST_BYTE_SENT: usize = (\d+)")], ["has_last_downstream_tx_byte_sent"]);
}

/// Envoy's binary comes without its header. When you pin another Envoy, set `ENVOY_ABI_HEADER` to the path of its `abi.h`.
#[tokio::test]
async fn declarations_match_the_pinned_envoy() {
    let Some(envoy) = envoy::find() else { return };
    let binary = std::fs::read(&envoy).unwrap();
    let (ours, theirs) = (names_in(LIBRARY), names_in(&binary));
    assert!(ours.len() > 60, "{ours:?}");
    assert_eq!(Vec::from_iter(ours.difference(&theirs)), [""; 0], "Envoy does not know these");
    let [version] = captures(r#"ABI_VERSION: &CStr = c"([^"]+)""#, DECLARATIONS)[0];
    let version = regex::bytes::Regex::new(&regex::escape(version)).unwrap();
    assert!(version.is_match(&binary), "Envoy has another version of the ABI");
    // Envoy refuses a module that lacks a hook.
    EnvoyModule::prepare(&envoy, tempfile::tempdir().unwrap().path()).await.unwrap();
    if let Some(header) = std::env::var_os("ENVOY_ABI_HEADER") {
        compare_with_header(&std::fs::read_to_string(header).unwrap());
    }
}

/// Compiles a copy of the module that panics in its HTTP filter, its transport socket and its network filter, each for one input.
fn faulty_library(folder: &Path) -> Vec<u8> {
    let copy = folder.join("source");
    assert!(Command::new("cp").args(["-r", SOURCE]).arg(&copy).status().unwrap().success());
    for (file, function, condition) in [
        (
            "call",
            "on_request_headers",
            r#"self.envoy.header(Message::Request, ":path") == Some(b"/filter".into())"#,
        ),
        ("socket", "follow_request", r#"bytes.starts_with(b"GET /socket")"#),
        ("connection", "on_data", "count > 2000"),
    ] {
        let path = copy.join(format!("src/{file}.rs"));
        let (source, start) = (std::fs::read_to_string(&path).unwrap(), format!(r"fn {function}\(.*\{{"));
        let faulty = Regex::new(&start)
            .unwrap()
            .replace(&source, format!(r#"$0 assert!(!({condition}), "planted fault");"#));
        assert_ne!(faulty, source, "{function}");
        std::fs::write(&path, faulty.as_ref()).unwrap();
    }
    build::compile(&["rustc".into()], &[], &copy, folder).unwrap();
    std::fs::read(folder.join("libursa.so")).unwrap()
}

/// Returns a configuration with each extension of the module. Its network filter is the one for TCP, which looks at all data.
fn with_module(folder: &Path, listen: SocketAddr, application: SocketAddr) -> String {
    let ours = |kind: &str, name: &str| {
        let kind = format!("type.googleapis.com/envoy.extensions.{kind}");
        json!({"name": name, "typed_config": {"@type": kind, "dynamic_module_config": {"name": "ursa", "do_not_close": true}, name: "tcp"}})
    };
    let mut config: Value = serde_json::from_str(&static_bootstrap(&folder.join("admin"), listen, application)).unwrap();
    let resources = &mut config["static_resources"];
    let socket = ours(
        "transport_sockets.dynamic_modules.v3.DynamicModuleTransportSocket",
        "transport_socket_name",
    );
    resources["clusters"][0]["transport_socket"] = socket;
    let filters = resources["listeners"][0]["filter_chains"][0]["filters"].as_array_mut().unwrap();
    let http_filters = filters[0]["typed_config"]["http_filters"].as_array_mut().unwrap();
    http_filters.insert(0, ours("filters.http.dynamic_modules.v3.DynamicModuleFilter", "filter_name"));
    filters.insert(
        0,
        ours("filters.network.dynamic_modules.v3.DynamicModuleNetworkFilter", "filter_name"),
    );
    config.to_string()
}

#[tokio::test]
async fn panic_ends_only_its_call() {
    let Some(envoy) = envoy::find() else { return };
    network::isolate();
    let (tasks, folder, listen) = (TaskGroup::new(), tempfile::tempdir().unwrap(), network::next_address());
    let (folder, application) = (folder.path(), FakeApp::start(&tasks).await);
    let (module, log) = (EnvoyModule::of(&faulty_library(folder), folder).unwrap(), folder.join("log"));
    let _envoy = tokio::process::Command::new(envoy)
        .args(["--disable-hot-restart", "--concurrency", "1", "--config-yaml"])
        .arg(with_module(folder, listen, application.address))
        .envs(module.environment(Duration::ZERO))
        .stderr(std::fs::File::create(&log).unwrap())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let answer = async |path: &str| wait::within(path, get(listen, path)).await.unwrap_or_default();
    wait::until("Envoy passes calls", async || answer("/").await.ends_with(BODY)).await;
    let running = tokio::spawn(get(listen, "/slow"));
    application.slow_request_arrived().await;

    for (count, path) in (1..).zip(["/filter", "/socket", &format!("/?{}", "a".repeat(3000))]) {
        let failed = answer(path).await;
        assert!(failed.is_empty() || failed.starts_with("HTTP/1.1 503"), "{failed}");
        let printed = std::fs::read_to_string(&log).unwrap();
        assert_eq!(printed.matches("planted fault").count(), count, "{printed}");
        assert!(answer("/").await.ends_with(BODY));
    }
    application.release();
    assert!(wait::within("the running call", running).await.unwrap().unwrap().ends_with(BODY));
}
