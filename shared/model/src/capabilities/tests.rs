use std::collections::BTreeSet;

use serde_json::json;

use super::*;
use crate::{
    kind::{ALL, StorageTier},
    schema::CHOICES,
};

/// Adds the path of each field and value below `path`.
fn add_paths(schema: &Value, path: &str, paths: &mut BTreeSet<String>) {
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        paths.insert(format!("{path}.{name}"));
        add_paths(field, &format!("{path}.{name}"), paths);
    }
    for value in schema[CHOICES].as_array().into_iter().flatten() {
        paths.insert(format!("{path}={}", value.as_str().unwrap()));
    }
    for (key, path) in [("items", path.to_owned()), ("additionalProperties", format!("{path}.*"))] {
        if schema[key].is_object() {
            add_paths(&schema[key], &path, paths);
        }
    }
}

#[test]
fn capability_table_lists_every_kind_field_and_value() {
    let mut paths: BTreeSet<String> = ALL.iter().map(Kind::to_string).collect();
    for kind in ALL.iter().filter(|kind| kind.descriptor().tier_zone == StorageTier::Durable) {
        add_paths(&kind.schema(), kind.name(), &mut paths);
    }
    let listed = lines().map(|line| line.split(' ').next().unwrap().to_owned());
    let listed: BTreeSet<String> = listed.filter(|path| !path.contains('[')).collect();
    let missing: Vec<String> = paths
        .difference(&listed)
        .map(|path| format!("{path} {}", UrsaRelease::CURRENT))
        .collect();
    assert!(
        missing.is_empty(),
        "add these lines to capabilities/table.txt, with `protects` if an older program that ignores the field allows more:\n{}",
        missing.join("\n")
    );
    assert_eq!(
        Vec::from_iter(listed.difference(&paths)),
        Vec::<&String>::new(),
        "these do not exist"
    );
}

#[test]
fn release_that_adds_a_security_field_has_a_new_feature_level() {
    assert_eq!(env!("CARGO_PKG_VERSION").parse(), Ok(UrsaRelease::CURRENT));
    assert_eq!(UrsaRelease::all().next_back(), Some(UrsaRelease::CURRENT));
    for line in lines() {
        let capability = ReleaseCapability::parse(line).expect(line);
        let is_known = capability.since == UrsaRelease::KUMA || UrsaRelease::all().any(|release| release == capability.since);
        assert!(is_known && capability.level <= capability.since.level(), "{line}");
    }
    for capability in unknown_to(UrsaRelease::V0_7) {
        let before = UrsaRelease::all().rfind(|release| *release < capability.since).unwrap();
        assert!(capability.level > before.level(), "{capability} needs a new feature level");
    }
    assert_eq!([3, 4].map(UrsaRelease::of_level), [UrsaRelease::V0_7, UrsaRelease::V0_8]);
}

#[test]
fn versions_are_read_in_each_form() {
    let (versions, known) = (["0.7.0", "3.0.0-preview.ursa.0.7.2", "", "dev"], Some(UrsaRelease::V0_7));
    assert_eq!(versions.map(UrsaRelease::of_version), [known, known, None, None]);
    assert_eq!(UrsaRelease::of_control_plane("2.14.3"), None);
}

/// Returns policies that together use each protecting field.
fn protecting_policies() -> Vec<(Kind, Value)> {
    let caller = json!({"type": "Exact", "value": "spiffe://default/web"});
    let entries = json!([
        {"spiffeID": caller, "method": "GET", "path": {"type": "Exact", "value": "/metrics"}},
        {"spiffeID": caller, "grpc": {"service": "shop.Cart"}},
    ]);
    let auth = json!({"protocol": "HTTP", "backendRef": {"kind": "MeshService", "name": "auth", "port": 80}});
    let lists = json!({"allow": entries, "allowWithShadowDeny": entries, "deny": entries});
    let rule = json!({"matches": [], "default": {"filters": [{"type": "ExternalAuth", "externalAuth": auth}]}});
    let provider = json!({"name": "a", "issuer": "https://a.example", "jwks": {}, "claims": {"role": ["admin"]}});
    vec![
        (Kind::MeshTrafficPermission, json!({"rules": [{"default": lists}]})),
        (Kind::MeshTrafficPermission, json!({"rules": [{"default": {"externalAuth": auth}}]})),
        (
            Kind::MeshHTTPRoute,
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}]}),
        ),
        (Kind::MeshJWT, json!({"rules": [{"default": {"providers": [provider]}}]})),
    ]
}

#[test]
fn older_zone_never_gets_a_security_field_it_would_ignore() {
    let (policies, labels) = (protecting_policies(), Labels::new());
    // The next test has the exception.
    let fields =
        |release| unknown_to(release).filter(|one| matches!(one.part, CapabilityScope::Field(path, _) if !path.ends_with(".workload")));
    for field in fields(UrsaRelease::KUMA).filter(|one| one.kind.descriptor().flags.requested_by_zone()) {
        let is_tested = |(kind, spec): &(Kind, Value)| *kind == field.kind && field.is_used(&labels, spec);
        assert!(
            policies.iter().any(is_tested),
            "{field} needs a stricter form, and a policy in this test"
        );
    }
    for release in UrsaRelease::all().chain([UrsaRelease::KUMA]) {
        for (kind, spec) in &policies {
            let ignored = |spec: &Value| fields(release).any(|one| one.kind == *kind && one.is_used(&labels, spec));
            match fallback(release, *kind, spec) {
                OldZonePolicyFallback::Unchanged => assert!(!ignored(spec), "{release} gets {spec}"),
                OldZonePolicyFallback::Stricter(stricter) => assert!(ignored(spec) && !ignored(&stricter), "{release} gets {stricter}"),
                OldZonePolicyFallback::Withheld => panic!("{release} must not lose {spec}"),
            }
        }
    }
}

#[test]
fn older_zone_matches_the_whole_id_of_an_entry_with_a_workload_and_the_writer_is_warned() {
    let entry = json!({"spiffeID": {"type": "Exact", "value": "spiffe://default/ns/shop/sa/default"}, "workload": "web"});
    let (kind, spec) = (Kind::MeshTrafficPermission, json!({"rules": [{"default": {"allow": [entry]}}]}));
    assert_eq!(fallback(UrsaRelease::V0_7, kind, &spec), OldZonePolicyFallback::Unchanged);
    assert!(unknown_to(UrsaRelease::V0_7).any(|one| one.kind == kind && one.is_used(&Labels::new(), &spec)));
}

#[test]
fn jwt_claims_fall_back_to_rejecting_all_tokens_in_kuma_zones() {
    let (kind, spec) = protecting_policies().pop().unwrap();
    let OldZonePolicyFallback::Stricter(stricter) = fallback(UrsaRelease::KUMA, kind, &spec) else {
        panic!("Kuma gets the claims");
    };
    let provider = &stricter["rules"][0]["default"]["providers"][0];
    assert_eq!(provider["audiences"], json!([request_rules::NO_AUDIENCE]));
    assert_eq!(fallback(UrsaRelease::V0_7, kind, &spec), OldZonePolicyFallback::Unchanged);
}

#[test]
fn guards_label_counts_as_used_unless_absent_or_open() {
    let guards = find("Mesh[ursa.io/guards!=open]").unwrap();
    let is_used = |value: Option<&str>| {
        let labels = value.map(|value| ("ursa.io/guards".to_owned(), value.to_owned()));
        guards.is_used(&labels.into_iter().collect(), &json!({}))
    };
    assert_eq!(
        [None, Some("open"), Some("closed"), Some("?")].map(is_used),
        [false, false, true, true]
    );
    assert_eq!(guards.to_string(), "the label ursa.io/guards of a Mesh");
}
