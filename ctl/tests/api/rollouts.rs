//! Tests `apply` and `diff` with a file that equals the stored resource, while a rollout is changing that resource. `make manual` runs this
//! against real control planes.
use serde_json::json;

use crate::{TIMEOUTS, bed::CtlFixture};

/// Returns a mock control plane, and the path of a file that holds the same resources as the mock. A running rollout is changing the
/// resource `b`, and a finished rollout lists the resource `c`.
fn rolling_out() -> (CtlFixture, String) {
    let bed = CtlFixture::new();
    let file = bed.file("all.yaml", TIMEOUTS);
    assert_eq!(bed.run(&["apply", "-f", &file]).code, 0);
    let rollout = |name: &str, phase: &str| {
        let changes = json!([{"type": "MeshTimeout", "name": name}]);
        json!({"name": format!("of-{name}"), "spec": {"changes": changes}, "status": {"phase": phase}})
    };
    let mut api = bed.api.lock().unwrap();
    api.rollouts = Some(vec![rollout("b", "Running"), rollout("c", "Aborted")]);
    api.seen.clear();
    drop(api);
    (bed, file)
}

#[test]
fn forced_apply_rewrites_only_the_resource_under_rollout() {
    let (bed, file) = rolling_out();
    let done = bed.run(&["apply", "-f", &file, "--force"]);
    assert_eq!((done.code, done.out.matches("unchanged").count()), (0, 3), "{}", done.err);
    assert!(done.out.contains("MeshTimeout default/b restored"), "{}", done.out);
    let paths: Vec<String> = bed.seen("PUT").into_iter().map(|(path, _)| path).collect();
    assert_eq!(paths, ["/meshes/default/meshtimeouts/b?force=true"]);
}

#[test]
fn diff_names_the_rollout() {
    let (bed, file) = rolling_out();
    let done = bed.run(&["diff", "-f", &file]);
    assert!(done.err.contains("rollout of-b is changing MeshTimeout default/b"), "{}", done.err);
    assert!(!done.err.contains("of-c"), "{}", done.err);
}

#[test]
fn change_whose_annotation_asks_for_a_rollout_is_not_stored_at_once() {
    let bed = CtlFixture::new();
    let object = |annotations: &str| {
        let metadata = format!("metadata: {{name: a, annotations: {{{annotations}}}}}");
        bed.file(
            "a.yaml",
            &format!("apiVersion: kuma.io/v1alpha1\nkind: MeshTimeout\n{metadata}\nspec: {{idle: 1s}}\n"),
        )
    };
    let file = object("ursa.io/rollout: east; rest, ursa.io/rollout-bake: 1m");
    for (flags, advice) in [
        (&[][..], "add --rollout \"east; rest\" --bake \"1m\""),
        (&["--rollout", "east; rest"], "add --bake \"1m\""),
    ] {
        let done = bed.run(&[&["apply", "-f", &file], flags].concat());
        assert!(done.code == 2 && done.err.contains(advice), "{}", done.err);
    }
    bed.api.lock().unwrap().has_changesets = true;
    let done = bed.run(&["apply", "-f", &file, "--dry-run"]);
    assert!(done.code == 0 && done.err.contains("add --rollout"), "{}", done.err);
    assert_eq!(bed.seen("PUT"), []);
    let done = bed.run(&["apply", "-f", &file, "--rollout", "west; rest", "--bake", "60s"]);
    assert!(
        done.err.contains("but --rollout applies") && !done.err.contains("--bake"),
        "{}",
        done.err
    );
    assert!(bed.seen("POST").iter().any(|(path, _)| path == "/meshes/default/rollouts"));
    // A resource that does not change needs no rollout.
    assert_eq!(bed.run(&["apply", "-f", &object("")]).code, 0);
    let done = bed.run(&["apply", "-f", &object("ursa.io/rollout: rest")]);
    assert_eq!((done.code, &*done.out, &*done.err), (0, "MeshTimeout default/a unchanged\n", ""));
}
