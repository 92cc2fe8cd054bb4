//! Tests `explain`, `get -o jsonpath` and `delete --dry-run`, which follow kubectl.
use axum::http::StatusCode;
use serde_json::json;

use crate::TIMEOUTS;
use crate::bed::CtlFixture;
use crate::mock::types;

/// Returns a mock control plane with a mesh and three timeouts, and the path of their file.
fn with_timeouts() -> (CtlFixture, String) {
    let bed = CtlFixture::new();
    let file = bed.file("all.yaml", TIMEOUTS);
    assert_eq!(bed.run(&["apply", "-f", &file]).code, 0);
    bed.api.lock().unwrap().seen.clear();
    (bed, file)
}

#[test]
fn explain_and_its_completion_ask_no_control_plane() {
    let (bed, _) = with_timeouts();
    assert!(bed.run(&["explain", "--recursive", "retries"]).out.contains("numRetries <integer>"));
    assert_eq!(bed.run(&["explain", "retries.x"]).code, 2);
    assert_eq!(bed.run(&["_complete", "--", "explain", "meshti"]).out, "meshtimeout\n");
    assert_eq!(
        bed.run(&["_complete", "--", "explain", "mt.spec.t"]).out,
        "mt.spec.targetRef\nmt.spec.to\n"
    );
    assert_eq!(bed.seen("GET"), []);
}

#[test]
fn jsonpath_output_reads_the_same_fields_as_json_output() {
    let (bed, _) = with_timeouts();
    for wrong in ["jsonpath", "jsonpath={.a", "jsonpath-file=missing", "jsonpth={.a}"] {
        assert_eq!(bed.run(&["get", "mt", "-o", wrong]).code, 2, "{wrong}");
    }
    assert_eq!(bed.seen("GET"), []);
    let file = format!("-o=jsonpath-file={}", bed.file("template", "{.total}\n"));
    for (what, flag, expected) in [
        ("mt", "-ojsonpath={.items[*].name}", "a b c"),
        ("mt/b", "--output=jsonpath={.name}={.spec.idle}", "b=1s"),
        ("mt", "-ojsonpath-as-json={.items[1:].name}", "[\"b\",\"c\"]\n"),
        ("mt", &file, "3\n"),
    ] {
        let done = bed.run(&["get", what, flag]);
        assert_eq!((done.code, &*done.out, &*done.err), (0, expected, ""));
    }
    assert_eq!(bed.run(&["get", "mt", "-ojsonpath={.items[3]}"]).code, 1);
    assert!(bed.run(&["get", "mt/a", "-ojsonpath={.metadata.name}"]).err.contains("write .name"));
    assert!(bed.run(&["get", "mt/a", "-ojsonpath=.name"]).err.contains("in braces"));
    assert!(
        bed.run(&["get", "mt/a", "-ojsonpath={.labels.kuma.io/zone}"])
            .err
            .contains("escape the dots")
    );
}

#[test]
fn no_form_of_a_dry_run_deletes_even_if_the_control_plane_has_no_dry_runs() {
    let (bed, file) = with_timeouts();
    for has_changesets in [false, true] {
        bed.api.lock().unwrap().has_changesets = has_changesets;
        for form in [
            &["mt", "a", "--dry-run"][..],
            &["--dry-run", "mt/a", "mt/x", "--ignore-not-found"],
            &["-f", &file, "--dry-run=server", "--yes", "--force", "--wait"],
            &["mt/a", "--dry-run=client", "--rollout", "rest"],
        ] {
            let done = bed.run(&[&["delete"], form].concat());
            assert!(
                done.code == i32::from(!has_changesets) && done.out.contains("default/a would be deleted\n") == has_changesets,
                "{form:?}: {}",
                done.err
            );
            assert_eq!(done.err.contains("has no dry runs"), !has_changesets);
        }
        assert_eq!(bed.run(&["delete", "mt/x", "--dry-run"]).code, if has_changesets { 3 } else { 1 });
        assert_eq!(bed.run(&["delete", "mt/a", "--dry-run", "--plan", "abc"]).code, 2);
    }
    let mesh = bed.run(&["delete", "mesh/default", "--dry-run"]).out;
    assert!(
        mesh.starts_with("Mesh default would be deleted\nMeshTimeout default/a would be deleted with its owner\n"),
        "{mesh}"
    );
    assert_eq!(bed.seen("DELETE"), []);
    assert!(bed.seen("POST").iter().all(|(path, _)| path.starts_with("/changesets?dryRun=true")));
    assert_eq!(
        bed.run(&["delete", "mt/a", "--dry-run=none"]).out,
        "MeshTimeout default/a deleted\n"
    );
}

#[test]
fn dry_run_fails_if_the_deletion_would() {
    let (bed, _) = with_timeouts();
    for (status, code) in [(StatusCode::CONFLICT, 1), (StatusCode::FORBIDDEN, 6)] {
        bed.api.lock().unwrap().first = vec![(StatusCode::OK, types()), (status, json!({"title": "T", "detail": "no"}))];
        let done = bed.run(&["delete", "mt/a", "--dry-run"]);
        assert_eq!((done.code, &*done.out), (code, ""));
    }
}

#[test]
fn dry_run_names_the_resource_that_the_user_may_not_delete() {
    let (bed, _) = with_timeouts();
    let denied = (StatusCode::FORBIDDEN, json!({"title": "T", "detail": "no"}));
    let change = json!({"operation": "delete", "type": "MeshTimeout", "mesh": "default", "name": "a"});
    let result = json!({"history": "h", "revision": 3, "dryRun": true, "changes": [change]});
    let allowed = (StatusCode::OK, result);
    bed.api.lock().unwrap().first = vec![(StatusCode::OK, types()), denied.clone(), allowed, denied];
    let done = bed.run(&["delete", "mt", "a", "b", "--dry-run"]);
    assert_eq!((done.code, &*done.out), (6, "MeshTimeout default/a would be deleted\n"));
    assert!(done.err.contains("MeshTimeout default/b"), "{}", done.err);
}
