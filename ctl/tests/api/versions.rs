//! Tests responses of other versions: with unknown fields and values, and with `null` for what is empty.
use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::bed::CtlFixture;
use crate::mock::types;

/// Runs a command that gets these responses. Returns its output with single spaces between the words.
fn output(args: &[&str], responses: &[Value]) -> String {
    let bed = CtlFixture::new();
    bed.api.lock().unwrap().first = responses.iter().map(|body| (StatusCode::OK, body.clone())).collect();
    let done = bed.run(args);
    assert_eq!(done.code, 0, "{}", done.err);
    Vec::from_iter(done.out.split_whitespace()).join(" ")
}

#[test]
fn get_keeps_fields_unknown_to_this_version() {
    let policy = json!({"name": "a", "labels": null, "later": null, "spec": {"targetRef": {"kind": "MeshSubset", "tags": {"v": "1"}}}});
    let responses = [types(), json!({"total": 1, "items": [policy]})];
    assert_eq!(output(&["get", "mt"], &responses), "NAME TARGET a MeshSubset v=1");
    assert_eq!(output(&["get", "mt", "-ojson"], &responses).parse::<Value>().unwrap(), responses[1]);
}

#[test]
fn whoami_lists_a_permission_unknown_to_this_version() {
    let access = json!({"rules": [{"access": ["CREATE", "LATER"]}], "allowed": true});
    let listed = output(&["auth", "whoami"], &[json!({"name": "me", "groups": null}), access.clone()]);
    assert!(listed.ends_with("create, later all all"), "{listed}");
    assert_eq!(output(&["auth", "can-i", "later"], &[access]), "yes");
}

#[test]
fn permission_with_an_unknown_condition_does_not_seem_to_allow_everybody() {
    let types = json!({"resources": [{"name": "Dataplane", "scope": "Mesh", "path": "dataplanes"}]});
    let conf = json!({"allow": [{"later": 1}, {"spiffeID": {"type": "Prefix", "value": "spiffe://a/"}}]});
    let rule = json!({"conf": [conf], "origin": [{"resourceMeta": {"name": "p", "labels": null}}]});
    let inbound = json!({"inbound": {"port": 80}, "rules": [rule]});
    let rules = json!({"rules": [{"type": "MeshTrafficPermission", "inboundRules": [inbound], "toResourceRules": null}]});
    let text = output(
        &["inspect", "proxy/a"],
        &[types, json!({}), rules, json!({"outbounds": null}), json!({}), json!({})],
    );
    assert!(text.contains(r#"80 {"later":1} allowed p 80 spiffe://a/* allowed p"#), "{text}");
    assert!(text.ends_with("MeshTrafficPermission inbound 80 p"), "{text}");
}

#[test]
fn upgrade_check_names_the_stored_resources_that_fail_the_validation() {
    let bed = CtlFixture::new();
    let denial = |name: &str, path: &str| json!({"mesh": "shop", "name": name, "spec": {"rules": [{"default": {"deny": [{"path": {"type": "Exact", "value": path}}]}}]}});
    let responses = [
        ("/cluster", json!({})),
        (
            "/meshes",
            json!({"items": [{"name": "shop", "labels": {"ursa.io/outbond": "closed"}}]}),
        ),
        (
            "/meshtrafficpermissions",
            json!({"items": [denial("old", "/api/*"), denial("good", "/api")]}),
        ),
    ];
    bed.api
        .lock()
        .unwrap()
        .resources
        .extend(responses.map(|(path, body)| (path.to_owned(), body)));
    let done = bed.run(&["upgrade", "check"]);
    let named = ["Mesh shop: labels", "shop/old: spec.rules[0]", "shop/good"].map(|text| done.out.contains(text));
    assert_eq!((done.code, named), (0, [true, true, false]), "{}{}", done.out, done.err);
}

#[test]
fn upgrade_check_asks_to_review_only_the_permissions_that_deny() {
    for (list, is_asked) in [("allow", false), ("deny", true)] {
        let bed = CtlFixture::new();
        let rule = json!({"default": {list: [{"spiffeID": {"type": "Exact", "value": "spiffe://shop/web"}}]}});
        let permissions = json!({"items": [{"mesh": "shop", "name": "web", "spec": {"rules": [rule]}}]});
        let responses = [("/cluster", json!({})), ("/meshtrafficpermissions", permissions)];
        let responses = responses.map(|(path, body)| (path.to_owned(), body));
        bed.api.lock().unwrap().resources.extend(responses);
        let done = bed.run(&["upgrade", "check", "--from", "0.7"]);
        let shown = ["Review your denials", "Give a token"].map(|text| done.out.contains(text));
        assert_eq!((done.code, shown), (0, [is_asked, true]), "{}{}", done.out, done.err);
    }
}

#[test]
fn upgrade_check_fails_for_ports_and_proxies_that_only_a_zone_of_0_7_lets_work() {
    let provider = json!({"name": "a", "issuer": "https://id", "audiences": ["db"], "jwks": {"uri": "https://id/keys"}});
    let jwt = json!({"mesh": "shop", "name": "all", "spec": {"rules": [{"default": {"providers": [provider]}}]}});
    let labels = json!({"kuma.io/workload": "db", "kuma.io/zone": "east", "kuma.io/origin": "zone"});
    let proxy =
        json!({"mesh": "shop", "name": "db-1", "labels": labels, "networking": {"address": "192.0.2.1", "inbound": [{"port": 5432}]}});
    let lenient = json!({"check": "zone-checks/token-binding", "code": "token-binding", "verdict": "warning",
        "message": "In zone east: A proxy of mesh shop can get a SPIFFE ID or a role that its token does not name",
        "advice": "Give these proxies new tokens, and restart them: db-1 (--tag app=db). When no zone lists such proxies, add the label"});
    for (version, guards, checks, code, named) in [
        ("0.7.0", "open", json!([]), 1, [true, true, false]),
        ("0.7.0", "closed", json!([lenient]), 1, [false, false, true]),
        ("0.7.0", "closed", json!([]), 0, [false; 3]),
        ("0.8.0", "open", json!([]), 0, [false; 3]),
    ] {
        let subscription = json!({"version": {"kumaCp": {"version": format!("3.0.0-preview.ursa.{version}")}}});
        let zone = json!({"name": "east", "zoneInsight": {"subscriptions": [subscription], "ursaProgress": {}}});
        let responses = [
            ("/cluster", json!({})),
            ("/_health", json!({"checks": checks})),
            ("/zones/_overview", json!({"items": [zone]})),
            (
                "/meshes",
                json!({"items": [{"name": "shop", "labels": {"ursa.io/guards": guards}}]}),
            ),
            ("/meshjwts", json!({"items": [jwt]})),
            ("/dataplanes", json!({"items": [proxy]})),
        ];
        let bed = CtlFixture::new();
        bed.api
            .lock()
            .unwrap()
            .resources
            .extend(responses.map(|(path, body)| (path.to_owned(), body)));
        let done = bed.run(&["upgrade", "check"]);
        let out = Vec::from_iter(done.out.split_whitespace()).join(" ");
        let found = [
            "port 5432 of db in east will refuse",
            r#""sectionName":"5432""#,
            "db-1 (--tag app=db)",
        ]
        .map(|text| out.contains(text));
        assert_eq!((done.code, found), (code, named), "{version}, {guards}: {out}{}", done.err);
    }
}

#[test]
fn unchanged_file_that_violates_a_newer_rule_gets_a_warning() {
    let bed = CtlFixture::new();
    let file = bed.file("old.yaml", "type: Mesh\nname: default\nlabels: {ursa.io/outbond: closed}\n");
    bed.run(&["apply", "-f", &file]);
    let again = bed.run(&["apply", "-f", &file]);
    assert_eq!((again.code, again.out.as_str()), (0, "Mesh default unchanged\n"));
    assert!(again.err.contains("did you mean the label ursa.io/outbound?"), "{}", again.err);
}
