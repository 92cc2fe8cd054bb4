//! Tests that a dry run, a check or a wait does not exit with 0 if it could not check.
use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::bed::{CtlFixture, CtlOutput};
use crate::mock::types;

fn with_file() -> (CtlFixture, String) {
    let bed = CtlFixture::new();
    let file = bed.file("a.yaml", "type: MeshTimeout\nname: a\nspec: {idle: 1s}\n");
    (bed, file)
}

fn serve(bed: &CtlFixture, path: &str, body: Value) {
    bed.api.lock().unwrap().resources.insert(path.to_owned(), body);
}

/// Prepares the next responses. A number stands for an error with that status.
fn prepare(bed: &CtlFixture, responses: &[Value]) {
    let response = |one: &Value| match one.as_u64() {
        Some(status) => (
            StatusCode::from_u16(status.try_into().unwrap()).unwrap(),
            json!({"title": "T", "detail": "no"}),
        ),
        None => (StatusCode::OK, one.clone()),
    };
    bed.api.lock().unwrap().first = responses.iter().map(response).collect();
}

#[track_caller]
fn expect(done: &CtlOutput, code: i32, text: &str) {
    let all = format!("{}{}", done.out, done.err);
    assert!(done.code == code && all.contains(text), "exit {}: {all}", done.code);
}

#[test]
fn apply_dry_run_fails_without_the_right_to_write() {
    let (bed, file) = with_file();
    for flag in ["--dry-run", "--dry-run=server"] {
        prepare(&bed, &[types(), json!(404), json!(403)]);
        let done = bed.run(&["apply", "-f", &file, flag]);
        assert_eq!((done.code, done.out.as_str()), (6, ""), "{}", done.err);
    }
}

#[test]
fn diff_works_without_the_right_to_write_and_says_so() {
    let (bed, file) = with_file();
    let stored = json!({"type": "MeshTimeout", "mesh": "default", "name": "a", "spec": {"idle": "2s"}});
    prepare(&bed, &[types(), stored, json!(403)]);
    let done = bed.run(&["diff", "-f", &file]);
    expect(&done, 1, "are not validated");
    expect(&done, 1, "+   idle: 1s");
}

#[test]
fn apply_dry_run_checks_the_deletions_of_prune() {
    let (bed, file) = with_file();
    let labels = json!({"ursa.io/set": "git", "kuma.io/origin": "global"});
    let stored = |name: &str| json!({"type": "MeshTimeout", "mesh": "default", "name": name, "labels": labels, "spec": {"idle": "1s"}});
    serve(&bed, "/", json!({"mode": "global"}));
    serve(&bed, "/meshes", json!({"items": []}));
    serve(&bed, "/meshtimeouts", json!({"items": [stored("a"), stored("old")]}));
    serve(&bed, "/meshes/default/meshtimeouts/a", stored("a"));
    bed.api.lock().unwrap().has_changesets = true;
    let command = ["apply", "--dry-run", "--prune", "--set", "git", "-f", &file];
    expect(
        &bed.run(&command),
        0,
        "default/a unchanged\nMeshTimeout default/old would be deleted",
    );
    let weak = bed.file("weak", "eyJhbGciOiJFUzI1NiJ9.eyJhIjoyfQ.AAAA");
    expect(&bed.run(&[&command[..], &["--token-file", &weak]].concat()), 6, "user cannot write");
}

#[test]
fn wait_fails_only_if_a_zone_refuses_a_resource_of_the_command() {
    for (name, code) in [("a", 4), ("other", 0)] {
        let (bed, file) = with_file();
        let refused = json!([{"type": "MeshTimeout", "mesh": "default", "name": name, "revision": 77}]);
        let zone = json!({"name": "east", "online": true, "reports": true, "applied": true, "refused": refused});
        serve(&bed, "/zones/_applied", json!({"zones": [zone]}));
        // The second and the third command write nothing.
        for flag in ["--wait", "--wait", "--wait=zones"] {
            let done = bed.run(&["apply", "-f", &file, flag]);
            expect(&done, code, &format!("zone east refuses MeshTimeout default/{name}"));
            assert_eq!(done.err.contains("is in east"), code == 0);
        }
    }
}

#[test]
fn wait_fails_if_no_zone_is_connected() {
    let (bed, file) = with_file();
    let (offline, online) = (
        json!({"name": "east"}),
        json!({"name": "west", "online": true, "reports": true, "applied": true}),
    );
    for (zones, code, text) in [
        (json!([offline]), 4, "not in east"),
        (json!([offline, online]), 0, "offline"),
        (json!([]), 0, ""),
    ] {
        serve(&bed, "/zones/_applied", json!({"zones": zones}));
        expect(&bed.run(&["apply", "-f", &file, "--wait", "--timeout", "0s"]), code, text);
    }
}

#[test]
fn wait_for_proxies_fails_at_a_control_plane_that_does_not_know_them() {
    let (bed, file) = with_file();
    bed.api.lock().unwrap().lacks_in_effect = true;
    expect(&bed.run(&["apply", "-f", &file, "--wait"]), 3, "--wait=zones");
    expect(&bed.run(&["apply", "-f", &file, "--wait=zones"]), 0, "is in east");
}

#[test]
fn repeated_rollback_still_waits() {
    let bed = CtlFixture::new();
    serve(
        &bed,
        "/zones/_applied",
        json!({"zones": [{"name": "east", "online": true, "reports": true}]}),
    );
    prepare(
        &bed,
        &[json!({"history": "h", "revision": 2, "to": 1, "dryRun": true, "changes": [], "skipped": [], "warnings": []})],
    );
    expect(
        &bed.run(&["rollback", "1", "--yes", "--wait", "--timeout", "0s"]),
        4,
        "not in east yet",
    );
}

#[test]
fn check_fails_if_it_may_not_read_the_health_report() {
    let bed = CtlFixture::new();
    for (status, code) in [(403, 6), (500, 1)] {
        prepare(&bed, &[json!({}), json!({}), json!(status)]);
        expect(&bed.run(&["check"]), code, "cannot run without /_health");
    }
}

#[test]
fn check_names_a_part_that_it_may_not_read() {
    let bed = CtlFixture::new();
    prepare(
        &bed,
        &[
            json!({}),
            json!({}),
            json!({"verdict": "ok", "zones": [], "checks": []}),
            json!(403),
        ],
    );
    expect(&bed.run(&["check"]), 0, "The checks that need /cluster did not run");
}

#[test]
fn upgrade_check_does_not_take_a_global_control_plane_for_a_zone() {
    let bed = CtlFixture::new();
    let index = json!({"mode": "global", "version": "3.0.0-preview.ursa.0.6.0"});
    for (status, code) in [(403, 6), (500, 1)] {
        prepare(&bed, &[json!({}), index.clone(), json!(status), index.clone()]);
        expect(&bed.run(&["upgrade", "check"]), code, "the zones: no");
    }
}

#[test]
fn dry_runs_of_drain_and_rotation_fail_for_an_empty_answer() {
    let bed = CtlFixture::new();
    for (command, text) in [
        (["zone", "drain", "east"], "no plan"),
        (["ca", "rotate", "identity"], "not answered with a dry run"),
    ] {
        prepare(&bed, &[json!({})]);
        expect(&bed.run(&[&command[..], &["--dry-run"]].concat()), 1, text);
    }
}

#[test]
fn lock_fails_if_it_cannot_read_the_cluster() {
    let bed = CtlFixture::new();
    let service = json!({"name": "web", "labels": {"kuma.io/zone": "east", "k8s.kuma.io/namespace": "shop"}});
    for (kind, items) in [
        ("meshtlses", json!([])),
        ("meshtrafficpermissions", json!([])),
        ("meshservices", json!([service])),
    ] {
        serve(&bed, &format!("/meshes/default/{kind}"), json!({"items": items}));
    }
    // This folder has no kubectl.
    let path = bed.path("");
    let lock = |flags: &[&str]| bed.run_with(&[&["lock", "shop", "--yes"], flags].concat(), &[("PATH", &path)]);
    expect(&lock(&[]), 1, "--allow-unchecked");
    expect(&lock(&["--dry-run"]), 1, "--allow-unchecked");
    expect(&lock(&["--allow-unchecked"]), 0, "warning: cannot check webhooks");
}

#[test]
fn plan_and_check_fail_for_a_silent_zone_that_could_answer() {
    let (bed, file) = with_file();
    let states = json!([{"name": "east", "reports": true}, {"name": "kuma", "online": true}, {"name": "off", "reports": true}]);
    serve(&bed, "/zones/_applied", json!({"revision": 1, "zones": states}));
    serve(&bed, "/zones", json!({"total": 1, "items": [{"name": "off", "enabled": false}]}));
    for (zone, code) in [("east", 1), ("kuma", 0), ("off", 0)] {
        let health =
            json!({"verdict": "unknown", "checks": [], "zones": [], "checksItself": true, "hasCodes": true, "uncheckedZones": [zone]});
        serve(&bed, "/_health", health);
        let done = bed.run(&["check"]);
        assert_eq!(
            (done.code, done.err.contains("checks of east")),
            (code, code == 1),
            "{}{}",
            done.out,
            done.err
        );

        let change = json!({"type": "MeshTimeout", "mesh": "default", "name": "a", "after": {"spec": {"idle": "1s"}}});
        let plan = json!({"hash": "abc", "zones": [], "missing": [{"zone": zone, "reason": "it does not answer"}]});
        let result = json!({"history": "h", "revision": 1, "dryRun": true, "changes": [change], "warnings": [], "plan": plan});
        serve(&bed, "POST /changesets", result);
        let done = bed.run(&["apply", "-f", &file, "--plan"]);
        assert_eq!(
            (done.code, done.out.contains("Plan: abc")),
            (code, true),
            "{}{}",
            done.out,
            done.err
        );
    }
}
