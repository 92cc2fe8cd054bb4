//! An example resource for each writable kind. It comes from the documentation, if that has one.

use serde_json::{Value, json};
use ursa_model::Kind;

/// A copy of the documentation's examples. Including the pages directly would recompile the control planes whenever a page changes.
const COPIED: &str = include_str!("examples.yaml");

pub(super) fn of(kind: Kind) -> Option<Value> {
    let begin = format!("type: {kind}\n");
    let text = COPIED.split("---\n").find(|text| text.starts_with(&begin));
    text.and_then(|text| ursa_runtime::document::from_yaml(text).ok())
        .or_else(|| other(kind))
}

/// Returns an example resource for a kind that has no example in the documentation.
fn other(kind: Kind) -> Option<Value> {
    let (name, mut more) = match kind {
        Kind::Zone => ("east", json!({"enabled": true})),
        Kind::Secret => ("api-key", json!({"data": "c2VjcmV0"})),
        Kind::GlobalSecret => ("api-key", json!({"data": "c2VjcmV0"})),
        Kind::MeshTrust => (
            "others",
            json!({"spec": {"trustDomain": "others.example.com", "caBundles": [{"type": "Pem", "pem": {"value": "-----BEGIN CERTIFICATE-----\n…\n-----END CERTIFICATE-----"}}]}}),
        ),
        Kind::MeshService => (
            "backend",
            json!({"spec": {"selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "backend"}}}, "ports": [{"port": 80, "targetPort": 8080, "appProtocol": "http"}]}}),
        ),
        Kind::MeshZoneAddress => ("ingress", json!({"spec": {"address": "ingress.example.com", "port": 10001}})),
        _ => return None,
    };
    more["type"] = json!(kind.name());
    more["name"] = json!(name);
    if kind.descriptor().scope == ursa_model::KindScope::Mesh {
        more["mesh"] = json!("default");
    }
    Some(more)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, path::Path};

    use super::*;

    const PAGES: [&str; 6] = [
        "reference/policies",
        "guides/call-services",
        "guides/manage-certificates",
        "guides/call-services-by-name",
        "guides/control-api-access",
        "guides/expose-services",
    ];

    #[test]
    fn openapi_examples_match_the_manual() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let pages = PAGES.map(|page| fs::read_to_string(root.join(format!("../../docs/{page}.md"))).unwrap());
        let blocks = pages
            .iter()
            .flat_map(|page| page.split("\n```").filter_map(|block| block.strip_prefix("yaml\n")));
        let mut first = BTreeMap::new();
        for text in blocks.flat_map(|block| block.split("---\n")) {
            if let Some(kind) = text.strip_prefix("type: ").and_then(|rest| rest.lines().next()) {
                first.entry(kind).or_insert(text.trim_end_matches('\n'));
            }
        }
        let mut expected = "# The first example of each kind in docs/. A test of examples.rs writes this file.\n".to_owned();
        expected.extend(first.values().flat_map(|text| ["---\n", text, "\n"]));
        if std::env::var_os("UPDATE_DOCS").is_some() {
            fs::write(root.join("src/describing/examples.yaml"), expected).unwrap();
            return;
        }
        assert!(
            COPIED == expected,
            "an example in docs/ has changed: run `UPDATE_DOCS=1 cargo test -p ursa-rest --lib describing::examples` and commit examples.yaml"
        );
    }
}
