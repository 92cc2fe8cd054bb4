//! Tests the spellings that users of kubectl expect: `-o`, `-n`, `ZONE/NAME`, and `get` for everything that can be listed.
use axum::http::StatusCode;
use serde_json::{Value, json};
use ursa_model::kind::ca_rotation::CaRotationStep;

use crate::bed::CtlFixture;

const NAMESPACE_FILTER: &str = "filter%5Blabels.k8s.kuma.io%2Fnamespace%5D=shop";

/// Returns a mock control plane that answers each path with its value, whatever the query.
fn serving(answers: &[(&str, Value)]) -> CtlFixture {
    let bed = CtlFixture::new();
    let answers = answers.iter().map(|(path, value)| ((*path).to_owned(), value.clone()));
    bed.api.lock().unwrap().resources.extend(answers);
    bed
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn output(bed: &CtlFixture, line: &str) -> String {
    let done = bed.run(&Vec::from_iter(line.split(' ')));
    assert_eq!(done.code, 0, "{line}: {}", done.err);
    done.out
}

/// Runs a command, and returns the paths that it has read, one in each line.
fn requests(bed: &CtlFixture, line: &str) -> String {
    bed.api.lock().unwrap().seen.clear();
    bed.run(&Vec::from_iter(line.split(' ')));
    bed.seen("GET").into_iter().map(|(path, _)| path + "\n").collect()
}

fn types() -> (&'static str, Value) {
    let kinds = json!({"resources": [
        {"name": "Zone", "scope": "Global", "path": "zones"},
        {"name": "MeshService", "scope": "Mesh", "path": "meshservices"},
        {"name": "MeshRetry", "scope": "Mesh", "path": "meshretries", "policy": {}},
        {"name": "MeshTimeout", "scope": "Mesh", "path": "meshtimeouts", "policy": {}},
    ]});
    ("/_resources", kinds)
}

fn event(reason: &str) -> Value {
    json!({"reason": reason, "message": "text", "subject": {"kind": "Zone", "name": "east"}})
}

#[test]
fn output_flag_and_json_flag_print_the_same_data() {
    let bed = serving(&[
        ("/events", json!({"items": [event("ZoneOnline")]})),
        ("/alarms", json!({"items": []})),
        ("/cluster", json!({"leader": 1})),
        ("/_history", json!({"items": [{"revision": 7}]})),
        ("/zones/_overview", json!({"items": []})),
        ("/held-removals", json!({"items": []})),
        ("/meshes/default/meshtimeouts/a", json!({"type": "MeshTimeout", "name": "a"})),
    ]);
    for command in [
        "events",
        "get events",
        "alarms",
        "get alarms",
        "get mt",
        "describe mt a",
        "cluster status",
        "history",
        "zone list",
        "zone deletions",
        "rollout status",
        "types",
        "version",
        "auth whoami",
        "context list",
    ] {
        let data = output(&bed, &format!("{command} -o json"));
        assert_eq!(output(&bed, &format!("{command} --json")), data, "{command}");
        assert!(serde_json::from_str::<Value>(&data).is_ok(), "{command}: {data}");
        assert!(!data.contains(crate::mock::TOKEN), "{command}");
        assert!(output(&bed, &format!("{command} -o yaml")).contains(':'), "{command}");
    }
    assert_eq!(output(&bed, "events --json"), format!("{}\n", event("ZoneOnline")));
    assert_eq!(output(&bed, "cluster status -o yaml"), "leader: 1\n");
}

#[test]
fn commands_that_write_print_only_data_with_the_output_flag() {
    let bed = CtlFixture::new();
    let file = bed.file("a.yaml", "type: MeshTimeout\nname: a\nspec: {idle: 60s}\n");
    let data = |line: &str| serde_json::from_str::<Value>(&output(&bed, line)).unwrap();

    let differs = bed.run(&["diff", "-f", &file, "-o", "json"]);
    let change = &serde_json::from_str::<Value>(&differs.out).unwrap()["items"][0];
    assert_eq!(
        (differs.code, &change["before"], &change["after"]["name"]),
        (1, &Value::Null, &json!("a"))
    );

    let created = bed.run(&["apply", "-f", &file, "-o", "name"]);
    assert_eq!(created.out, "meshtimeout/a\n");
    assert!(created.err.ends_with("MeshTimeout default/a created\n"), "{}", created.err);
    assert_eq!(data(&format!("apply -f {file} --json")), data("get mt a -o json"));
    assert_eq!(
        output(&bed, &format!("apply -f {file} -o jsonpath={{.creationTime}}")),
        "2026-01-01T00:00:00Z"
    );
    assert_eq!(data(&format!("diff -f {file} -o json"))["items"], json!([]));
    assert_eq!(output(&bed, "delete mt a b --ignore-not-found -o name"), "meshtimeout/a\n");
    assert_eq!(data("explain meshtimeout.spec.to -o json")["type"], "array");
}

/// Runs a command that gets these responses first. Returns its exit code, and its output as JSON.
#[track_caller]
fn data(bed: &CtlFixture, line: &str, responses: &[Value]) -> (i32, Value) {
    bed.api.lock().unwrap().first = responses.iter().map(|body| (StatusCode::OK, body.clone())).collect();
    let done = bed.run(&Vec::from_iter(line.split(' ')));
    (
        done.code,
        done.out.parse().unwrap_or_else(|_| panic!("{line}: {}{}", done.out, done.err)),
    )
}

#[test]
fn can_i_and_current_context_print_data() {
    let bed = CtlFixture::new();
    for (allowed, code) in [(true, 0), (false, 1)] {
        let answer = json!({"allowed": allowed});
        assert_eq!(data(&bed, "auth can-i tap -o json", std::slice::from_ref(&answer)), (code, answer));
    }
    assert_eq!(bed.run(&["auth", "can-i", "tap", "--quiet", "-o", "json"]).code, 2);
    let current = json!({"name": "test", "addresses": [bed.address], "mesh": ""});
    assert_eq!(data(&bed, "context current -o json", &[]), (0, current));
}

#[test]
fn revocation_and_key_rotation_print_data() {
    let bed = CtlFixture::new();
    let revoked = data(&bed, "token revoke 42 --kind user -o json", &[json!({"done": "revoked"})]);
    assert_eq!(revoked, (0, json!({"ids": ["42"]})));

    let rotate = "token rotate-key user --revoke-old --yes -o json";
    let rotated = [json!({"done": "rotated", "token": "new"})];
    let without_context = format!("{rotate} --address {} --ca-file {}", bed.address, bed.path("ca.crt"));
    let other_token = bed.file("other", "eyJhbGciOiJIUzI1NiJ9.eyJOYW1lIjoib3RoZXIifQ.c2lnbmF0dXJl");
    let (code, printed) = data(&bed, &format!("{without_context} --token-file {other_token}"), &rotated);
    assert_eq!((code, &printed["step"], &printed["token"]), (0, &json!("revokeOld"), &json!("new")));
    let (code, saved) = data(&bed, rotate, &rotated);
    assert_eq!((code, &saved["kind"], saved.get("token")), (0, &json!("user"), None));
}

#[test]
fn data_names_each_deletion_also_of_a_prune_or_before_a_failure() {
    let labels = json!({"ursa.io/set": "git", "kuma.io/origin": "global"});
    let member = json!({"type": "MeshTimeout", "mesh": "default", "name": "b", "labels": labels});
    let bed = serving(&[
        ("/", json!({"mode": "global"})),
        ("/meshes", json!({"items": []})),
        ("/meshtimeouts", json!({"items": [member]})),
    ]);
    bed.api.lock().unwrap().has_changesets = true;
    let a = bed.file("a.yaml", "type: MeshTimeout\nname: a\nspec: {idle: 1s}\n");
    output(&bed, &format!("apply --set git -f {a}"));
    let pruned = output(&bed, &format!("apply --set git -f {a} --prune --dry-run -o name"));
    assert_eq!(pruned, "meshtimeout/a\nmeshtimeout/b\n");
    let stopped = bed.run(&["delete", "mt", "a", "missing", "-o", "name"]);
    assert_eq!((stopped.code, &*stopped.out), (3, "meshtimeout/a\n"));
}

#[test]
fn plan_without_changes_prints_data_too() {
    let bed = CtlFixture::new();
    let file = bed.file("a.yaml", "type: MeshTimeout\nname: a\nspec: {idle: 1s}\n");
    output(&bed, &format!("apply -f {file}"));
    let plan: Value = serde_json::from_str(&output(&bed, &format!("apply -f {file} --plan --json"))).unwrap();
    assert_eq!(plan["changes"], json!([]));
}

#[test]
fn rollback_of_a_misspelt_name_says_that_it_does_not_exist() {
    let bed = CtlFixture::new();
    let nothing = json!({"to": 7, "history": "h", "revision": 9, "dryRun": true, "changes": [], "skipped": [], "warnings": []});
    bed.api.lock().unwrap().first = vec![(StatusCode::OK, types().1), (StatusCode::OK, nothing)];
    let done = bed.run(&["rollback", "7", "meshtimeout", "typo", "--yes"]);
    assert!(
        done.err.contains("default/typo exists neither now nor after revision 7"),
        "{}",
        done.err
    );
}

#[test]
fn followed_rollout_and_drain_print_their_last_state_as_data() {
    let mut drain = json!(ursa_rollout::drain::DrainStatus::default());
    drain["zone"] = json!("east");
    let bed = serving(&[
        ("/meshes/default/rollouts/a/_progress", json!({"name": "a", "phase": "Paused"})),
        ("/zones/east/_drain", drain),
    ]);
    let paused = bed.run(&["rollout", "status", "a", "--follow", "--json"]);
    let printed: Value = serde_json::from_str(&paused.out).unwrap();
    assert_eq!((paused.code, &printed["phase"]), (4, &json!("Paused")));
    let drained = bed.run(&["zone", "drain-status", "east", "--follow", "--json"]);
    assert_eq!(serde_json::from_str::<Value>(&drained.out).unwrap()["zone"], "east");
}

#[test]
fn followed_ca_rotation_prints_its_last_step_as_data() {
    for (last, code) in [(CaRotationStep::Done, 0), (CaRotationStep::Aborted, 1)] {
        let rotations = json!({"rotations": [{"identity": "identity", "step": last}]});
        let bed = serving(&[("/meshes/default/_authorities", rotations)]);
        bed.api.lock().unwrap().first = vec![(StatusCode::OK, json!({"step": CaRotationStep::default()}))];
        let done = bed.run(&["ca", "rotate", "identity", "--follow", "-o", "json"]);
        let printed: Value = serde_json::from_str(&done.out).unwrap();
        assert_eq!((done.code, &printed["step"]), (code, &json!(last)));
    }
}

#[test]
fn every_view_of_a_zone_shows_its_drain() {
    let drain = ursa_rollout::drain::DrainStatus::default();
    let mut drain = json!(drain);
    (drain["zone"], drain["percent"]) = (json!("east"), json!(50));
    let east = json!({"type": "ZoneOverview", "name": "east", "zone": {}});
    let bed = serving(&[
        ("/zones/east", json!({"type": "Zone", "name": "east"})),
        ("/zones/east/_overview", east.clone()),
        ("/zones/_overview", json!({"items": [east]})),
        ("/zones/_drains", json!({"items": [drain]})),
        ("/_health", json!({"verdict": "ok", "checks": [], "zones": []})),
    ]);
    for line in ["get zones", "zone list", "describe zone east"] {
        assert!(output(&bed, line).contains(" 50 %"), "{line}");
    }
}

#[test]
fn namespace_flag_filters_lists_and_completes_names() {
    let bed = serving(&[types()]);
    for line in ["get timeouts", "describe timeouts", "get timeouts --watch", "get service orders"] {
        assert!(requests(&bed, &format!("{line} -n shop")).contains(NAMESPACE_FILTER), "{line}");
    }
    assert!(!requests(&bed, "get zones -n shop").contains(NAMESPACE_FILTER));
    for (line, part) in [
        ("traffic orders:http", "service=orders.shop%3Ahttp"),
        ("tap orders", "/_tap/orders.shop?"),
        ("why web orders/admin", "/_why/web.shop/orders.shop%2Fadmin"),
        ("allow web.other orders", "/_permission/web.other/orders.shop?"),
        ("deny east/web", "/_permission/east%2Fweb.shop?"),
    ] {
        let seen = requests(&bed, &format!("-n shop {line}"));
        assert!(seen.contains(part), "{line}: {seen}");
    }
    for line in [
        "traffic",
        "events",
        "history timeouts",
        "get alarms",
        "alarms silence --zone a --for 1h",
    ] {
        let words = Vec::from_iter(line.split(' ').chain(["-n", "shop"]));
        assert_eq!(bed.run(&words).code, 2, "{line}");
    }
}

#[test]
fn service_name_with_a_zone_finds_the_stored_service() {
    let ports = json!([{"port": 80, "name": "http"}, {"port": 5432}]);
    let orders = json!({"type": "MeshService", "name": "orders-x7", "kri": "kri_msvc_default_west__orders_", "spec": {"ports": ports}});
    let unknown = json!({"works": false, "steps": [{"step": "name", "verdict": "failed", "message": "no such service"}]});
    let bed = serving(&[
        types(),
        ("/meshes/default/meshservices", json!({"items": [orders]})),
        ("/meshes/default/meshservices/orders-x7", orders.clone()),
    ]);
    assert_eq!(output(&bed, "get service west/orders:http -o name"), "meshservice/orders-x7\n");
    let seen = requests(&bed, "events service west/orders.shop");
    assert!(seen.contains("zone%5D=west") && seen.contains("%2Forders-x7"), "{seen}");
    for (port, section) in [("", "http"), (":80", "http"), (":5432", "5432")] {
        bed.api.lock().unwrap().first = vec![(StatusCode::OK, unknown.clone())];
        let seen = requests(&bed, &format!("why web west/orders{port}"));
        assert!(
            seen.contains(&format!("/_why/web/kri_msvc_default_west__orders_{section}\n")),
            "{seen}"
        );
    }
}

#[test]
fn get_policies_shows_all_types_in_one_table() {
    let bed = serving(&[
        types(),
        (
            "/meshes/default/meshretries",
            json!({"items": [{"type": "MeshRetry", "name": "a"}]}),
        ),
        ("/meshes/default/meshtimeouts/b", json!({"type": "MeshTimeout", "name": "b"})),
    ]);
    let table = "NAME  TYPE         TARGET\na     MeshRetry    Mesh\nb     MeshTimeout  Mesh\n";
    assert_eq!(output(&bed, "get policies"), table);
    assert_eq!(output(&bed, "get policies -o name"), "meshretry/a\nmeshtimeout/b\n");
}

#[test]
fn events_overview_leaves_created_and_changed_resources_to_history() {
    let events = ["ResourceChanged", "ResourceCreated", "ZoneOnline"].map(event);
    let bed = serving(&[("/events", json!({"items": events}))]);
    let overview = output(&bed, "events -n 1");
    assert!(overview.contains("ZoneOnline") && !overview.contains("Resource"), "{overview}");
    for all in ["--all", "--json", "zone east", "--reason ResourceCreated"] {
        assert!(output(&bed, &format!("events {all}")).contains("ResourceCreated"), "{all}");
    }
}

#[test]
fn other_spellings_read_the_same_as_the_commands_in_the_help() {
    let bed = serving(&[("/meshes/default/meshtimeouts/a", json!({"type": "MeshTimeout", "name": "a"}))]);
    for (released, shown) in [
        ("zones", "zone list"),
        ("top web", "traffic web --watch"),
        ("top web --by path", "traffic web --by path"),
        ("inspect mt a", "describe mt a --type policies"),
        ("-m shop move status", "-m shop migrate status"),
    ] {
        let seen = requests(&bed, released);
        assert!(!seen.is_empty() && seen == requests(&bed, shown), "{released}: {seen}");
    }
    assert_eq!(bed.run(&["migrate", "-f", "a"]).code, 2);
}

#[test]
fn traffic_and_tap_ask_for_the_namespace_of_an_ambiguous_name() {
    let service = |zone: &str, namespace: &str| json!({"labels": {"kuma.io/zone": zone, "k8s.kuma.io/namespace": namespace}});
    let both = json!({"total": 2, "items": [service("east", "prod"), service("west", "staging")]});
    let bed = serving(&[("/meshes/default/meshservices", both)]);
    for line in [
        "traffic pay",
        "traffic pay:grpc",
        "traffic pay --by path",
        "tap pay",
        "tap east/pay",
    ] {
        let done = bed.run(&Vec::from_iter(line.split(' ')));
        assert!(done.code == 1 && done.err.contains("pay.prod, pay.staging"), "{line}: {}", done.err);
    }
    for line in ["traffic pay.prod", "traffic pay -n prod", "traffic east/pay"] {
        assert!(requests(&bed, line).contains("/traffic?"), "{line}");
    }
    let with_machines = json!({"total": 2, "items": [service("east", "prod"), {"labels": {"kuma.io/zone": "vm"}}]});
    let bed = serving(&[("/meshes/default/meshservices", with_machines)]);
    assert!(requests(&bed, "traffic pay").contains("/traffic?"));
}
