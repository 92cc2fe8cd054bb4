//! Tests precedence, unknown keys, secrets, and the texts of error messages.
use super::*;
use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Sample {
    name: String,
    port: u16,
    addresses: Vec<String>,
    labels: BTreeMap<String, String>,
    token: Option<RedactedValue<String>>,
    raft: Raft,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Raft {
    #[serde(with = "humantime_serde")]
    heartbeat: Duration,
    voters: u32,
    members: Vec<Member>,
    start: Start,
    quiet: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Member {
    id: u64,
    listen: Option<std::net::SocketAddr>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Start {
    #[default]
    Found,
    Join,
}

impl Default for Sample {
    fn default() -> Self {
        Self {
            name: "zone-1".into(),
            port: 5682,
            addresses: vec!["127.0.0.1".into()],
            labels: BTreeMap::new(),
            token: None,
            raft: Raft::default(),
        }
    }
}

impl Default for Raft {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            voters: 1,
            members: Vec::new(),
            start: Start::Found,
            quiet: false,
        }
    }
}

#[derive(Default, Serialize)]
struct Flags {
    port: Option<u16>,
    raft: FlagsOfRaft,
}

#[derive(Default, Serialize)]
struct FlagsOfRaft {
    voters: Option<u32>,
}

fn file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

fn loaded(text: &str, env: &[(&str, &str)], flags: Flags) -> Result<Sample, Error> {
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    load_with_env(Some(file(text).path()), env, flags)
}

fn problems(result: Result<Sample, Error>) -> Vec<String> {
    match result {
        Err(Error::Invalid { problems }) => problems,
        other => panic!("expected problems, got {other:?}"),
    }
}

#[test]
fn empty_config_gives_the_defaults() {
    let config: Sample = load_with_env(None, [], ()).unwrap();
    assert_eq!(config, Sample::default());
    assert_eq!(loaded("", &[], Flags::default()).unwrap(), Sample::default());
    assert_eq!(loaded("# nothing yet\n", &[], Flags::default()).unwrap(), Sample::default());
}

#[test]
fn flags_beat_environment_beats_file_beats_defaults() {
    let yaml = "name: from-file\nport: 1\naddresses: [a, b]\nraft: {heartbeat: 1s, voters: 3}\nlabels: {k: v}\n";
    let env = [
        ("URSA_PORT", "2"),
        ("URSA_RAFT__HEARTBEAT", "150ms"),
        ("URSA_RAFT__VOTERS", "5"),
        ("HOME", "/root"),
    ];
    let flags = Flags {
        port: None,
        raft: FlagsOfRaft { voters: Some(7) },
    };
    let config = loaded(yaml, &env, flags).unwrap();
    assert_eq!(config.name, "from-file");
    assert_eq!(config.port, 2, "a flag that was not given overrides nothing");
    assert_eq!(config.addresses, ["a", "b"]);
    assert_eq!(config.labels, BTreeMap::from([("k".into(), "v".into())]));
    assert_eq!(
        config.raft,
        Raft {
            heartbeat: Duration::from_millis(150),
            voters: 7,
            ..Raft::default()
        }
    );
}

#[test]
fn numeric_environment_value_is_accepted_as_a_string() {
    assert_eq!(loaded("", &[("URSA_NAME", "01")], Flags::default()).unwrap().name, "01");
    assert_eq!(loaded("", &[("URSA_NAME", "true")], Flags::default()).unwrap().name, "true");
    assert_eq!(
        loaded("", &[("URSA_ADDRESSES", "[x, y]")], Flags::default()).unwrap().addresses,
        ["x", "y"]
    );
}

#[test]
fn every_unknown_key_is_named_with_its_source() {
    let found = problems(loaded(
        "nam: x\nraft: {voter: 3}\n",
        &[("URSA_RAFT__HEARTBEET", "1s")],
        Flags::default(),
    ));
    assert_eq!(found.len(), 3, "{found:?}");
    let has = |key: &str, source: &str| found.iter().any(|text| text.contains(key) && text.contains(source));
    assert!(has("`nam`", "in file /"), "{found:?}");
    assert!(has("`raft.voter`", "in file /"), "{found:?}");
    assert!(has("`raft.heartbeet`", "in environment variable URSA_RAFT__HEARTBEET"), "{found:?}");
    assert!(has("did you mean `raft.voters`?", "in file /"), "{found:?}");
}

#[test]
fn every_mistyped_value_is_reported_by_key() {
    let found = problems(loaded("port: 70000\nraft: {heartbeat: soon}\nname: [1]\n", &[], Flags::default()));
    assert_eq!(found.len(), 3, "{found:?}");
    for key in ["port", "raft.heartbeat", "name"] {
        assert!(found.iter().any(|text| text.contains(&format!("`{key}`"))), "{key} in {found:?}");
    }
}

#[test]
fn quoted_values_and_scalars_are_coerced_to_the_field_type() {
    let meant = loaded(
        "port: 7\nraft: { voters: 3, quiet: true, members: [{ id: 1 }] }\naddresses: [a]\n",
        &[],
        Flags::default(),
    )
    .unwrap();
    let quoted = "port: '7'\nraft: { voters: \"3\", quiet: 'true', members: [{ id: '1', listen: }] }\naddresses: a\n";
    assert_eq!(loaded(quoted, &[], Flags::default()).unwrap(), meant);
    let env = [
        ("URSA_PORT", " 7 "),
        ("URSA_RAFT__VOTERS", "3"),
        ("URSA_RAFT__QUIET", "True"),
        ("URSA_RAFT__MEMBERS", "[{id=1}]"),
        ("URSA_ADDRESSES", "a"),
        ("URSA_NAME", "\"zone-1\""),
    ];
    assert_eq!(loaded("", &env, Flags::default()).unwrap(), meant);
    let several = loaded("", &[("URSA_ADDRESSES", "[::1]:5685, b:5685")], Flags::default()).unwrap();
    assert_eq!(several.addresses, ["[::1]:5685", "b:5685"]);
    // Every key of the section `raft` is commented out.
    assert_eq!(
        loaded("raft:\n  # voters: 3\nname:\n", &[], Flags::default()).unwrap(),
        Sample::default()
    );
    let of_windows = "\u{feff}port: 7\r\nraft:\r\n  voters: 3\r\n";
    assert_eq!(loaded(of_windows, &[], Flags::default()).unwrap().raft.voters, 3);
}

#[test]
fn kubernetes_service_variables_are_ignored() {
    let env = [
        ("URSA_GLOBAL_SERVICE_HOST", "10.0.0.1"),
        ("URSA_GLOBAL_SERVICE_PORT", "5682"),
        ("URSA_GLOBAL_SERVICE_PORT_API", "5682"),
        ("URSA_GLOBAL_PORT", "tcp://10.0.0.1:5682"),
        ("URSA_GLOBAL_PORT_5682_TCP_ADDR", "10.0.0.1"),
    ];
    assert_eq!(loaded("", &env, Flags::default()).unwrap(), Sample::default());
    assert_eq!(problems(loaded("", &[("URSA_RAFT_PORT", "5682")], Flags::default())).len(), 1);
}

#[test]
fn unknown_variable_is_refused_only_if_it_resembles_a_setting() {
    let env = [("URSA_VERSION", "0.5.0"), ("URSA_HOME", "/opt"), ("URSA_PORT", "7")];
    assert_eq!(loaded("", &env, Flags::default()).unwrap().port, 7);
    assert_eq!(problems(loaded("version: 1", &env, Flags::default())).len(), 1);
    for name in ["URSA_PROT", "URSA_RAFT_VOTERS", "URSA_RAFT__VERSION", "URSA_CLUSTER__VOTERS"] {
        assert_eq!(problems(loaded("", &[(name, "3")], Flags::default())).len(), 1, "{name}");
    }
}

/// Phrases from libraries and names of Rust types. Error messages must not contain them, because users do not know them.
const FOREIGN: [&str; 16] = [
    "DuplicateKeyPolicy",
    "from_str",
    "from_multiple",
    "Options",
    "invalid type",
    "invalid value",
    "expected one of",
    "a sequence",
    "struct",
    "variant",
    "field",
    "u16",
    "u32",
    "Some(",
    "figment",
    "serde",
];

#[test]
fn config_errors_name_keys_instead_of_rust_types() {
    for (text, wanted) in [
        ("port: 70000", "`port` in file /"),
        ("port: 70000", "must be a whole number from 0 to 65535, not 70000"),
        ("port: [1]", "must be a whole number from 0 to 65535, not a list"),
        ("name: 2.10", "`name` in file /"),
        ("name: 2.10", "must be text: put it in quotes"),
        ("addresses: { a: b }", "must be a list, not a group of keys"),
        ("raft: fast", "`raft` in file /"),
        ("raft: fast", "must be a group of keys (`key: value`), not a text"),
        ("raft: { heartbeat: 5 }", "must be a time such as 500ms, 10s or 5m, not 5"),
        ("raft: { heartbeat: soon }", "must be a time such as 500ms, 10s or 5m, not \"soon\""),
        ("raft: { quiet: 1 }", "must be true or false, not 1"),
        ("raft: { start: founded }", "must be one of found, join, not \"founded\""),
        ("raft: { start: 1 }", "must be one of found, join, not 1"),
        ("raft: { members: [{ id: 1 }, {}] }", "`raft.members[1].id` in file /"),
        ("raft: { members: [{ id: 1 }, {}] }", "it is missing"),
        (
            "raft: { members: [{ id: 1, listen: 'localhost:1' }] }",
            "must be an IP address and a port, such as",
        ),
        ("raft: { members: [{ id: 1, lisen: a }] }", "did you mean `raft.members[0].listen`?"),
        ("datacenter: x", "unknown key `datacenter`"),
        ("datacenter: x", "there are name, port, addresses, labels, token, raft"),
        ("dataDir: x\nraft: { heart-beat: 1s }", "did you mean `raft.heartbeat`?"),
        ("port: 1\nport: 2", "the key `port` is there twice at line 2 column 1"),
        ("port: 1\n---\nport: 2", "more than one document"),
        ("- port: 1", "must be a YAML mapping"),
        ("port", "must be a YAML mapping"),
        ("raft: [", "at line "),
        ("name: [::]:5682", "an address such as \"[::]:5682\" needs quotes"),
        ("raft:\n\tvoters: 3", "there is a tab: YAML is indented with spaces at line 2"),
        (
            "name: {{ .Values.name }}",
            "`{{ .Values.name }}` in line 1 is part of a template that was not filled in",
        ),
        (
            "raft:\n  voters: 3\n quiet: true",
            "not indented like those that it belongs to at line 3",
        ),
    ] {
        let told = problems(loaded(text, &[], Flags::default())).join("; ");
        assert!(told.contains(wanted), "{text}: {told}");
        let foreign: Vec<_> = FOREIGN.iter().filter(|phrase| told.contains(**phrase)).collect();
        assert!(foreign.is_empty(), "{text}: {foreign:?} in {told}");
    }
}

#[test]
fn request_body_errors_use_the_same_wording_as_config_errors() {
    assert_eq!(from_json::<Member>(br#"{"id": 1}"#).unwrap().id, 1);
    for (body, wanted) in [
        ("{}", "`id`: it is missing"),
        (r#"{"id": -1}"#, "`id`: must be a whole number, 0 or greater, not -1"),
        (r#"{"id": 1, "listn": "a"}"#, "unknown key `listn`: did you mean `listen`?"),
        ("7", "must be a group of keys (`key: value`), not 7"),
        ("{\n\"id\" 1}", "a colon is missing after the key at line 2 column 6"),
    ] {
        assert_eq!(from_json::<Member>(body.as_bytes()).unwrap_err(), wanted, "{body}");
    }
}

#[test]
fn named_file_must_exist_and_be_small() {
    let missing = load_with_env::<Sample>(Some(Path::new("/nowhere/ursa.yaml")), [], ());
    assert!(matches!(missing, Err(Error::Read { .. })));
    let large = file(&"#".repeat(usize::try_from(MAX_FILE_BYTES).unwrap() + 1));
    assert!(matches!(
        load_with_env::<Sample>(Some(large.path()), [], ()),
        Err(Error::TooLarge { .. })
    ));
}

#[test]
fn contradicting_variables_are_refused() {
    let found = problems(loaded("", &[("URSA_RAFT", "1"), ("URSA_RAFT__VOTERS", "1")], Flags::default()));
    assert!(found.iter().any(|text| text.contains("URSA_RAFT__VOTERS")), "{found:?}");
    assert!(!problems(loaded("", &[("URSA_", "1")], Flags::default())).is_empty());
}

#[test]
fn secret_is_read_and_never_shown() {
    let config = loaded("token: hunter2\n", &[], Flags::default()).unwrap();
    let secret = config.token.as_ref().unwrap();
    assert_eq!(secret.expose(), "hunter2");
    let shown = format!("{config:?} {secret} {}", serde_json::to_string(&config).unwrap());
    assert!(!shown.contains("hunter2"), "{shown}");
    let from_env = loaded("", &[("URSA_TOKEN", "hunter3")], Flags::default()).unwrap();
    assert_eq!(from_env.token.unwrap().expose(), "hunter3");
}

#[test]
fn redacted_or_mistyped_secret_is_rejected_without_being_shown() {
    assert!(problems(loaded("token: '***'\n", &[], Flags::default()))[0].contains("redacted"));
    let found = problems(loaded("token: {nested: hunter2}\n", &[], Flags::default()));
    assert!(!found.concat().contains("hunter2"), "{found:?}");
}

#[test]
fn problems_are_reported_all_at_once() {
    let mut problems = ConfigProblems::new();
    problems.check(true, || unreachable!());
    problems.check(false, || "a is wrong".into());
    problems.check(false, || "b is wrong".into());
    let text = problems.into_result().unwrap_err().to_string();
    assert_eq!(text, "invalid configuration: a is wrong; b is wrong");
}

/// Loads a valid configuration, and returns its warnings.
fn warnings(text: &str, env: &[(&str, &str)]) -> (Sample, String) {
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let mut warnings = Vec::new();
    let config = load_from(Some(file(text).path()), env.collect(), &(), Vec::new(), &mut warnings).unwrap();
    (config, warnings.join("\n"))
}

#[test]
fn unit_m_still_means_months_but_causes_a_warning() {
    for (text, env) in [("raft: {heartbeat: 1M}", &[][..]), ("{}", &[("URSA_RAFT__HEARTBEAT", "1M 2s")])] {
        let (config, warned) = warnings(text, env);
        assert!(config.raft.heartbeat > Duration::from_secs(30 * 86_400));
        assert!(
            warned.contains("`raft.heartbeat`: M in `1M") && warned.contains("means months"),
            "{warned}"
        );
    }
    for text in ["raft: {heartbeat: 1m}", "raft: {heartbeat: 1month}", "name: 1M", "token: 1M"] {
        assert_eq!(warnings(text, &[]).1, "", "{text}");
    }
    assert_eq!(warnings("raft: {heartbeat: 1M}", &[("URSA_RAFT__HEARTBEAT", "1s")]).1, "");
}

#[test]
fn empty_file_and_key_without_a_value_cause_a_warning() {
    for (text, expected) in [
        ("", "is empty"),
        ("# port: 1\n", "is empty"),
        ("raft:\n  voters:\n", "`raft.voters` in file"),
        ("raft:\n  # voters: 3\n", "`raft` in file"),
    ] {
        let (config, warned) = warnings(text, &[]);
        assert!(config == Sample::default() && warned.contains(expected), "{text}: {warned}");
    }
    assert_eq!(warnings("{}", &[]).1, "");
    assert_eq!(warnings("port:\n", &[("URSA_PORT", "7")]).1, "");
}
