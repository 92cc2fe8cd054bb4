//! A resource of each kind that can be written: the one that the documentation has, where it has one.

use serde_json::{Value, json};
use ursa_model::Kind;

const PAGES: [&str; 6] = [
    include_str!("../../../../docs/policies.md"),
    include_str!("../../../../docs/services.md"),
    include_str!("../../../../docs/identity.md"),
    include_str!("../../../../docs/names.md"),
    include_str!("../../../../docs/access.md"),
    include_str!("../../../../docs/gateway.md"),
];

pub(super) fn of(kind: Kind) -> Option<Value> {
    let blocks = PAGES
        .iter()
        .flat_map(|page| page.split("\n```").filter_map(|block| block.strip_prefix("yaml\n")));
    let begin = format!("type: {kind}\n");
    let text = blocks.flat_map(|block| block.split("---\n")).find(|text| text.starts_with(&begin));
    text.and_then(|text| ursa_runtime::document::from_yaml(text).ok())
        .or_else(|| other(kind))
}

/// Of kinds that people seldom write.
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
    if kind.descriptor().scope == ursa_model::Scope::Mesh {
        more["mesh"] = json!("default");
    }
    Some(more)
}
