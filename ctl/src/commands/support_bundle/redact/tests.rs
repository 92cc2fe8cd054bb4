//! Plants secrets in every text field of every kind and of every Envoy message, and checks what a support bundle keeps.
use std::collections::BTreeSet;
use std::path::Path;

use base64::{Engine, engine::general_purpose::STANDARD};
use prost_reflect::Kind as FieldKind;
use serde_json::json;
use ursa_model::{
    envoy::descriptors,
    kind::{ALL, SpecEncoding},
};

use super::*;

/// A secret that looks like a name. Only a field that is listed as a name may keep it.
const LIKE_A_NAME: &str = "zqxjkvw";
/// Secrets that no field may keep.
const CREDENTIALS: [&str; 5] = [
    "Basic zqxjkvw",
    "jo:zqxjkvw@host",
    "https://jo:zqxjkvw@host/",
    "https://host/zqxjkvw?key=zqxjkvw",
    "eyJhbGciOiJub25lIn0.zqxjkvw.",
];

fn redacted(parts: Value) -> Value {
    let mut parts = serde_json::from_value(parts).unwrap();
    bundle(&mut parts, &mut BTreeMap::new());
    json!(parts)
}

/// Builds a value of `schema` with a text in every text field, and in every key of a map. `secret` gets the path of the field.
fn planted(schema: &Value, path: &str, secret: &mut dyn FnMut(&str) -> String) -> Value {
    if let Some(fields) = schema["properties"].as_object() {
        let field = |(name, schema): (&String, &Value)| (name.clone(), planted(schema, &format!("{path}.{name}"), secret));
        return Value::Object(fields.iter().map(field).collect());
    }
    match schema["type"].as_str() {
        Some("array") => json!([planted(&schema["items"], path, secret)]),
        Some("object") => {
            let key = secret(&format!("{path}.KEY"));
            json!({key: planted(&schema["additionalProperties"], &format!("{path}.VALUE"), secret)})
        }
        Some("integer" | "number") => json!(1),
        Some("boolean") => json!(true),
        _ => json!(secret(path)),
    }
}

/// Builds one resource of every kind, in the form of the REST API.
fn every_kind(secret: &mut dyn FnMut(&str) -> String) -> Value {
    let mut all = Vec::new();
    for kind in ALL {
        let mut spec = planted(&kind.schema(), "spec", secret);
        spec["addedLater"] = json!({"name": secret("spec.addedLater.name")});
        let mut resource = if kind.descriptor().encoding == SpecEncoding::Json {
            json!({"spec": spec})
        } else {
            spec
        };
        resource["type"] = json!(kind.name());
        resource["labels"] = json!({"note": secret("labels.VALUE")});
        all.push(resource);
    }
    all.push(json!({"type": "AddedLater", "spec": {"networking": {"address": secret("spec.addedLater")}}}));
    json!({"resources/all": all})
}

#[test]
fn no_text_field_of_any_kind_keeps_a_credential() {
    for credential in CREDENTIALS {
        let text = redacted(every_kind(&mut |_| credential.to_owned())).to_string();
        assert!(!text.contains(LIKE_A_NAME), "{credential}");
    }
}

#[test]
fn only_allowlisted_resource_fields_keep_their_text() {
    let mut paths = Vec::new();
    let parts = every_kind(&mut |path| {
        paths.push(path.to_owned());
        format!("{LIKE_A_NAME}{}x", paths.len() - 1)
    });
    assert!(paths.len() > 500, "{}", paths.len());
    let text = redacted(parts).to_string();
    let is_listed = |path: &str, entry: &str| format!(".{path}").ends_with(&format!(".{entry}"));
    for (number, path) in paths.iter().enumerate() {
        let is_name = resources::NAMES.iter().any(|entry| is_listed(path, entry));
        assert_eq!(text.contains(&format!("{LIKE_A_NAME}{number}x")), is_name, "{path}");
    }
    for entry in resources::NAMES.iter().chain(resources::KEYWORDS) {
        assert!(
            paths.iter().any(|path| is_listed(path, entry)),
            "no kind has the text field {entry}"
        );
    }
}

#[test]
fn only_the_listed_fields_of_any_envoy_message_keep_a_text() {
    let (mut messages, mut fields) = (Vec::new(), Vec::new());
    for message in descriptors().all_messages().filter(|message| !message.is_map_entry()) {
        let mut value = json!({"@type": format!("type.googleapis.com/{}", message.full_name()), "added_later": {"name": LIKE_A_NAME}});
        for field in message.fields() {
            let secret = format!("{LIKE_A_NAME}{}x", fields.len());
            value[field.name()] = match field.kind() {
                FieldKind::Message(_) => json!({&secret: &secret}),
                _ if field.is_list() => json!([secret]),
                _ => json!(secret),
            };
            fields.push(field);
        }
        messages.push(value);
    }
    let text = redacted(json!({"proxy/a/configDump": {"configs": messages}})).to_string();
    let numbers = text
        .split(LIKE_A_NAME)
        .skip(1)
        .map(|rest| rest.split('x').next().unwrap().parse().unwrap());
    let kept: BTreeSet<usize> = numbers.collect();
    let mut used = BTreeSet::new();
    for (number, field) in fields.iter().enumerate() {
        let path = format!("{}.{}", field.parent_message().name(), field.name());
        let is_name = field.kind() == FieldKind::String
            && !field.full_name().starts_with("google.protobuf.")
            && (envoy::NAMES.contains(&field.name()) || envoy::NAMES.contains(&path.as_str()));
        assert_eq!(kept.contains(&number), is_name, "{}", field.full_name());
        used.extend([path, field.name().to_owned()]);
    }
    for entry in envoy::NAMES.iter().chain(envoy::KEYWORDS) {
        assert!(used.contains(*entry), "Envoy has no field {entry}");
    }
}

#[test]
fn no_message_keeps_a_secret_in_any_encoding() {
    let hex: String = "AUTH zqxjkvw".bytes().map(|byte| format!("{byte:02x}")).collect();
    let encoded = [LIKE_A_NAME, &hex, &hex.to_uppercase(), &STANDARD.encode("jo:zqxjkvw"), "41555448"].map(str::to_owned);
    for secret in encoded.iter().map(String::as_str).chain(CREDENTIALS) {
        for form in [
            "bad: §",
            "bad '§'.",
            "value: \"§\"",
            "cut \"a\\\" §",
            "/health?token=§",
            "{\"name\":\"§\"}",
            "(§",
        ] {
            let message = form.replace('§', secret);
            let mut parts = BTreeMap::from([
                ("events".to_owned(), json!([{"message": message, "addedLater": message}])),
                ("proxy/a/configDump".to_owned(), json!({"error_state": {"details": message}})),
                ("proxy/a/stats".to_owned(), json!([format!("a.text: \"{message}\"")])),
            ]);
            let mut missing = BTreeMap::from([("cluster".to_owned(), message.clone())]);
            bundle(&mut parts, &mut missing);
            let text = json!([parts, missing]).to_string();
            assert!(encoded.iter().all(|secret| !text.contains(secret)), "{message}: {text}");
        }
    }
    // Ordinary words can be a password too.
    let dump = "goo.gle/debugstr \nvalue: open the door\n: Proto constraint validation failed (\"open the door\")";
    assert_eq!(
        redacted(json!({"events": dump}))["events"],
        "(configuration omitted): Proto constraint validation failed (\"***1\")"
    );
}

#[test]
fn url_is_stripped_from_trace_collector_cluster_names() {
    let parts = |name: &str| {
        json!({
            "proxy/a/configDump": {"@type": "type.googleapis.com/envoy.config.cluster.v3.Cluster", "name": name},
            "proxy/a/stats": [format!("cluster.{name}.upstream_rq_total: 7")],
            "proxy/a/clusters": [format!("{name}::10.0.0.7:9411::rq_total::7")],
        })
    };
    let with_token = parts("system_meshtrace_zipkin_http-10-0-0-7-9411-v1-9f8e7d6c5b4a-spans");
    assert_eq!(redacted(with_token), parts("system_meshtrace_zipkin"));
}

#[test]
fn redaction_keeps_fields_needed_for_diagnosis() {
    let service = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "zebra"}});
    let cluster = json!({
        "@type": "type.googleapis.com/envoy.config.cluster.v3.Cluster", "name": "kri_msvc_shop_east__zebra_80", "type": "EDS",
        "connect_timeout": "0.250s", "per_connection_buffer_limit_bytes": 32768,
    });
    let parts = json!({
        "resources/meshtimeouts": [{
            "type": "MeshTimeout", "mesh": "shop", "name": "patient", "creationTime": "2026-01-02T03:04:05.678Z", "labels": {"app": "zebra", "version": "v2"},
            "spec": {"to": [{"targetRef": service, "default": {"http": {"requestTimeout": "1m30s"}}}]},
        }],
        "events": [
            {"reason": "ConfigRefused", "message": "its Envoy refused listeners: cannot bind '10.0.0.7:8080': Address already in use"},
            {"message": "12.5% of the calls from spiffe://shop/web to \"zebra\" get 5xx since revision 17 (MeshTimeout shop/patient)"},
            {"message": "HttpConnectionManagerValidationError.StatPrefix: value length must be at least 1 characters"},
        ],
        "proxy/a/configDump": {"configs": [{"@type": "type.googleapis.com/envoy.admin.v3.ClustersConfigDump", "clusters": [cluster]}]},
        "proxy/a/stats": ["cluster.zebra.upstream_rq_total: 123456789012", "http.rq_time: P0(nan,1) P99.5(nan,1.05e+03)"],
        "traffic": {"reasons": [{"reason": "status403"}], "memory": "512Mi"},
        "proxies": [{"dataplane.resource": r#"{"networking":{"address":"10.0.0.7"},"type":"Dataplane"}"#}],
        "proxy/a/clusters": ["zebra::[fd00::1]:80::health_flags::/failed_active_hc"],
    });
    assert_eq!(redacted(parts.clone()), parts);
    let route = |path: &str| json!({"@type": "type.googleapis.com/envoy.config.route.v3.RouteMatch", "prefix": path});
    let shown = redacted(json!({"a": [route("/a"), route("/b"), route("/a"), route("/")], "b": {"endpoint": "https://otel:4318/v1?k=1"}}));
    assert_eq!(shown["a"], json!([route("***1"), route("***2"), route("***1"), route("/")]));
    assert_eq!(shown["b"]["endpoint"], "https://otel:4318/***3");
}

/// Adds the lower-case words of the sentences in the string literals under `path`. Tests are skipped.
fn add_words(path: &Path, words: &mut BTreeSet<String>) {
    if path.is_dir() {
        return std::fs::read_dir(path)
            .unwrap()
            .for_each(|entry| add_words(&entry.unwrap().path(), words));
    }
    if path.extension().is_none_or(|ending| ending != "rs") || path.ends_with("tests.rs") || path.iter().any(|part| part == "tests") {
        return;
    }
    let text = std::fs::read_to_string(path).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let literals = lines.flat_map(|line| line.split('"').skip(1).step_by(2));
    let found = literals
        .flat_map(|literal| literal.split(' '))
        .map(|word| word.trim_end_matches([',', '.', ':', ';']));
    words.extend(
        found
            .filter(|word| word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_lowercase()))
            .map(str::to_owned),
    );
}

/// A word that the list lacks is only a placeholder in a bundle, so a few may be missing.
#[test]
fn word_allowlist_covers_most_words_of_our_messages() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut used = BTreeSet::new();
    for folder in [
        "shared/diagnosis",
        "shared/plane",
        "shared/rollout",
        "shared/sync",
        "zone-cp",
        "ctl/src/commands/check",
    ] {
        add_words(&root.join(folder), &mut used);
    }
    let listed: BTreeSet<&str> = filter::WORDS.split_whitespace().collect();
    let missing: Vec<&str> = used.iter().map(String::as_str).filter(|word| !listed.contains(word)).collect();
    assert!(used.len() > 500, "{}", used.len());
    assert!(missing.len() * 20 < used.len(), "add these to words.txt: {}", missing.join(" "));
}
