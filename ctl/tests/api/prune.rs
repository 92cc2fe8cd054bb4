//! Input that is empty or unreadable must not count as "no resources".
use axum::http::StatusCode;
use serde_json::json;

use crate::TIMEOUTS;
use crate::bed::CtlFixture;
use crate::mock::types;

#[test]
fn empty_standard_input_stops_a_prune_and_is_a_warning_otherwise() {
    let bed = CtlFixture::new();
    let file = bed.file("all.yaml", TIMEOUTS);
    for command in ["apply", "diff"] {
        let done = bed.run(&[command, "--prune", "--set", "git", "-f", &file, "-f", "-"]);
        assert!(
            done.code == 2 && done.err.contains("standard input has no resource"),
            "{}",
            done.err
        );
    }
    assert_eq!((bed.seen("PUT"), bed.seen("POST")), (vec![], vec![]));
    let done = bed.run(&["apply", "-f", &file, "-f", "-"]);
    assert!(
        done.code == 0 && done.err.contains("warning: standard input has no resource"),
        "{}",
        done.err
    );
}

#[test]
fn response_that_is_no_list_is_not_an_empty_list() {
    let bed = CtlFixture::new();
    for page in [
        json!("Please log in"),
        json!({}),
        json!({"items": [{"name": "a"}], "next": "no link"}),
    ] {
        bed.api.lock().unwrap().first = vec![(StatusCode::OK, types()), (StatusCode::OK, page)];
        let done = bed.run(&["get", "meshtimeouts", "-o", "yaml"]);
        assert!(
            done.code == 1 && done.out.is_empty() && done.err.contains("is not a list"),
            "{}",
            done.err
        );
    }
}
