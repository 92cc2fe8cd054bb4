//! Tests how a policy is parsed, and that unchanged policies are reused.

use serde_json::json;
use ursa_model::labels;

use super::*;
use crate::testing::{MESH, resource};

#[test]
fn common_policy_fields_are_parsed() {
    let spec = json!({
        "targetRef": {"kind": "Dataplane", "sectionName": "http"},
        "to": [{"targetRef": {"kind": "MeshService", "labels": {"a": "b"}}, "rules": [{"matches": [{}], "default": {}}]}],
    });
    let route = ParsedPolicy::parse(Arc::new(resource(Kind::MeshHTTPRoute, "r", &[], spec))).unwrap();
    assert_eq!(route.target.unwrap().section_name.as_deref(), Some("http"));
    assert_eq!(*route.to[0].conf, json!({"rules": [{"matches": [{}], "default": {}}]}));

    let conf = json!({"idleTimeout": "1s"});
    let spec = json!({"rules": [{"default": conf}], "from": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
    let timeout = ParsedPolicy::parse(Arc::new(resource(Kind::MeshTimeout, "t", &[], spec))).unwrap();
    assert_eq!((timeout.target, timeout.to.len(), timeout.rules.len()), (None, 0, 2));
    assert!(timeout.rules.iter().all(|rule| rule.matches.is_empty() && *rule.conf == conf));
}

#[test]
fn only_changed_policies_are_reparsed_and_invalid_ones_skipped() {
    let of = |name: &str, idle: serde_json::Value| {
        let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": idle}}]});
        Arc::new(resource(Kind::MeshTimeout, name, &[(labels::DISPLAY_NAME, name)], spec))
    };
    let next = |old: &PolicyIndex, all: &[Arc<Resource>], problems: &mut Vec<String>| {
        old.next(
            |kind| all.iter().filter(move |r| r.kind() == kind).cloned().collect::<Vec<_>>(),
            problems,
        )
    };
    let mut problems = Vec::new();
    let mut all = vec![of("a", json!("1s")), of("b", json!("1s")), of("c", json!(true))];
    let first = next(&PolicyIndex::default(), &all, &mut problems);
    assert_eq!(first.of(Kind::MeshTimeout).len(), 2);
    assert!(
        problems[0].starts_with(&format!("MeshTimeout/{MESH}/c is left out: ")),
        "{problems:?}"
    );
    assert!(next(&first, &all, &mut problems).same(&first));

    all[1] = of("b", json!("2s"));
    let second = next(&first, &all, &mut problems);
    let same = |i: usize| Arc::ptr_eq(&first.of(Kind::MeshTimeout)[i], &second.of(Kind::MeshTimeout)[i]);
    assert!(!second.same(&first) && same(0) && !same(1));
}
