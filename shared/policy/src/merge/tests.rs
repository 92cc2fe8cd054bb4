//! Tests of merging: examples and properties.

use proptest::prelude::*;
use serde_json::json;

use super::*;

fn merged(docs: &[Value]) -> Value {
    let mut out = docs[0].clone();
    for doc in &docs[1..] {
        merge_patch(&mut out, doc);
    }
    out
}

#[test]
fn merge_matches_the_examples_of_rfc_7396() {
    for (target, patch, want) in [
        (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
        (json!({"a": "b"}), json!({"b": "c"}), json!({"a": "b", "b": "c"})),
        (json!({"a": "b"}), json!({"a": null}), json!({})),
        (json!({"a": "b", "b": "c"}), json!({"a": null}), json!({"b": "c"})),
        (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
        (json!({"a": "c"}), json!({"a": ["b"]}), json!({"a": ["b"]})),
        (
            json!({"a": {"b": "c"}}),
            json!({"a": {"b": "d", "c": null}}),
            json!({"a": {"b": "d"}}),
        ),
        (json!({"a": [{"b": "c"}]}), json!({"a": [1]}), json!({"a": [1]})),
        (json!(["a", "b"]), json!(["c", "d"]), json!(["c", "d"])),
        (json!({"a": "b"}), json!(["c"]), json!(["c"])),
        (json!({"a": "foo"}), json!(null), json!(null)),
        (json!({"a": "foo"}), json!("bar"), json!("bar")),
        (json!({"e": null}), json!({"a": 1}), json!({"e": null, "a": 1})),
        (json!([1, 2]), json!({"a": "b", "c": null}), json!({"a": "b"})),
        (json!({}), json!({"a": {"bb": {"ccc": null}}}), json!({"a": {"bb": {}}})),
    ] {
        assert_eq!(merged(&[target.clone(), patch.clone()]), want, "{target} {patch}");
    }
}

#[test]
fn lists_named_append_are_concatenated() {
    let a = json!({"sidecar": {"appendProfiles": [1], "profiles": [1]}, "appendMatch": ["x"], "appendix": [1]});
    let b = json!({"sidecar": {"appendProfiles": [2], "profiles": [2]}, "appendix": [2]});
    let c = json!({"appendMatch": ["y", "x"]});
    let want = json!({"sidecar": {"appendProfiles": [1, 2], "profiles": [2]}, "appendMatch": ["x", "y", "x"], "appendix": [2]});
    assert_eq!(merged(&[a, b, c]), want);
}

fn merge(confs: &[&Value]) -> Option<Value> {
    let confs: Vec<Arc<Value>> = confs.iter().map(|conf| Arc::new((*conf).clone())).collect();
    merge_confs(&confs).map(|merged| Value::clone(&merged))
}

#[test]
fn absent_field_is_left_alone_and_a_zero_is_not_absent() {
    let low = json!({"connectionTimeout": "10s", "idleTimeout": "1h", "http": {"requestTimeout": "5s", "maxStreamDuration": "1s"}});
    let high = json!({"idleTimeout": "0s", "http": {"requestTimeout": "0s"}});
    let want = json!({"connectionTimeout": "10s", "idleTimeout": "0s", "http": {"requestTimeout": "0s", "maxStreamDuration": "1s"}});
    assert_eq!(merge(&[&low, &high]), Some(want));
    assert_eq!(merge(&[]), None);
    assert_eq!(merge(&[&low]), Some(low));
}

#[test]
fn other_lists_are_replaced_even_by_an_empty_list() {
    let low = json!({"http": {"retryOn": ["5xx", "Reset"], "numRetries": 3}});
    let high = json!({"http": {"retryOn": []}});
    assert_eq!(merge(&[&low, &high]), Some(json!({"http": {"retryOn": [], "numRetries": 3}})));
}

fn rule(path: &str, backend: Option<&str>, header: Option<&str>) -> Value {
    let mut conf = json!({});
    if let Some(name) = backend {
        conf["backendRefs"] = json!([{"kind": "MeshService", "labels": {"kuma.io/display-name": name}}]);
    }
    if let Some(name) = header {
        conf["filters"] = json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": [name]}}]);
    }
    json!({"matches": [{"path": {"type": "Exact", "value": path}}], "default": conf})
}

fn merge_lists(lists: &[Value]) -> Value {
    let lists = lists.iter().map(|list| list.as_array().unwrap().as_slice());
    Value::Array(merge_rules(lists).into_iter().map(|merged| merged.rule).collect())
}

#[test]
fn route_rules_are_keyed_by_their_matches() {
    // Within one policy the first rule is the more important one, so it comes first and wins.
    let one = json!([
        rule("/a", Some("x"), None),
        rule("/b", None, None),
        rule("/a", Some("y"), Some("h"))
    ]);
    assert_eq!(
        merge_lists(&[one]),
        json!([rule("/a", Some("x"), Some("h")), rule("/b", None, None)])
    );

    // Between policies, the later list has precedence: its rules come first, and replace those with the same matches.
    let low = json!([rule("/a", Some("x"), Some("h")), rule("/b", Some("x"), None)]);
    let high = json!([rule("/c", None, None), rule("/b", None, Some("i"))]);
    let want = json!([
        rule("/c", None, None),
        rule("/b", Some("x"), Some("i")),
        rule("/a", Some("x"), Some("h"))
    ]);
    assert_eq!(merge_lists(&[low.clone(), high.clone()]), want);
    // Each merged rule names the list with the highest precedence that contributed to it.
    let merged = merge_rules([&low, &high].map(|list| list.as_array().unwrap().as_slice()));
    assert_eq!(merged.iter().map(|rule| rule.list).collect::<Vec<_>>(), [1, 1, 0]);

    assert_eq!(merge_lists(&[]), json!([]));
    assert_eq!(merge_lists(&[json!([]), json!([])]), json!([]));
}

#[test]
fn matches_are_compared_as_whole_lists_in_order() {
    let a = json!({"path": {"type": "Exact", "value": "/a"}});
    let b = json!({"method": "GET"});
    let list = json!([{"matches": [a, b], "default": {}}, {"matches": [b, a], "default": {}}, {"matches": [a], "default": {}}]);
    assert_eq!(merge_lists(&[list]).as_array().unwrap().len(), 3);
}

fn duration() -> impl Strategy<Value = Option<Value>> {
    proptest::option::of((0_u32..5).prop_map(|n| json!(format!("{n}s"))))
}

fn object(fields: Vec<(&'static str, Option<Value>)>) -> Value {
    Value::Object(fields.into_iter().filter_map(|(k, v)| Some((k.to_owned(), v?))).collect())
}

fn conf() -> impl Strategy<Value = Value> {
    let http = (duration(), duration(), duration())
        .prop_map(|(a, b, c)| object(vec![("requestTimeout", a), ("streamIdleTimeout", b), ("maxStreamDuration", c)]));
    (duration(), duration(), proptest::option::of(http))
        .prop_map(|(a, b, http)| object(vec![("connectionTimeout", a), ("idleTimeout", b), ("http", http)]))
}

fn route_rules() -> impl Strategy<Value = Value> {
    let one = (0_u8..3, proptest::option::of(0_u8..3), proptest::option::of(0_u8..3)).prop_map(|(path, backend, header)| {
        rule(
            &format!("/{path}"),
            backend.map(|b| b.to_string()).as_deref(),
            header.map(|h| h.to_string()).as_deref(),
        )
    });
    proptest::collection::vec(one, 0..5).prop_map(Value::Array)
}

proptest! {
    #[test]
    fn merging_confs_is_associative(a in conf(), b in conf(), c in conf()) {
        let two = |x: &Value, y: &Value| merge(&[x, y]).unwrap();
        let all = merge(&[&a, &b, &c]).unwrap();
        prop_assert_eq!(&two(&two(&a, &b), &c), &all);
        prop_assert_eq!(&two(&a, &two(&b, &c)), &all);
    }

    #[test]
    fn merge_is_idempotent_and_empty_conf_is_neutral(a in conf()) {
        let empty = json!({});
        prop_assert_eq!(merge(&[&empty, &a]).unwrap(), a.clone());
        prop_assert_eq!(merge(&[&a, &empty]).unwrap(), a.clone());
        prop_assert_eq!(merge(&[&a, &a]).unwrap(), a);
    }

    #[test]
    fn later_conf_overrides_the_earlier_one(a in conf(), b in conf()) {
        let both = merge(&[&a, &b]).unwrap();
        for field in ["/connectionTimeout", "/idleTimeout", "/http/requestTimeout"] {
            prop_assert_eq!(both.pointer(field), b.pointer(field).or(a.pointer(field)));
        }
    }

    #[test]
    fn merging_rules_is_associative_and_leaves_each_match_once(a in route_rules(), b in route_rules(), c in route_rules()) {
        let all = merge_lists(&[a.clone(), b.clone(), c.clone()]);
        let ab = merge_lists(&[a.clone(), b.clone()]);
        let bc = merge_lists(&[b.clone(), c.clone()]);
        prop_assert_eq!(&merge_lists(&[ab, c.clone()]), &all);
        prop_assert_eq!(&merge_lists(&[a.clone(), bc]), &all);
        prop_assert_eq!(&merge_lists(std::slice::from_ref(&all)), &all);
        let all = all.as_array().unwrap();
        for (i, rule) in all.iter().enumerate() {
            prop_assert!(!all[i + 1..].iter().any(|other| other["matches"] == rule["matches"]));
        }
        for rule in [&a, &b, &c].into_iter().flat_map(|list| list.as_array().unwrap()) {
            prop_assert!(all.iter().any(|have| have["matches"] == rule["matches"]));
        }
    }
}
