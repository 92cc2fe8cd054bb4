//! Tests the copies of a Pod that `kubectl debug --copy-to` makes.

use super::*;

#[test]
fn pod_copy_gets_its_mesh_labels_and_annotations_back() {
    let web = json!({"name": "web", "readinessProbe": {"tcpSocket": {"port": 80}}});
    let pod = json!({"metadata": {"annotations": {PROBE_PORT: "9009"}}, "spec": {"containers": [web]}});
    for cni in [false, true] {
        let admit = |pod: &Value, mesh: &str| patch(pod, mesh, &Sidecar { cni, ..sidecar() }, &Patches::default()).unwrap();
        let mut original = admit(&pod, "payments").unwrap();
        original["metadata"]["annotations"].as_object_mut().unwrap().remove(PROBE_PORT);
        let copy = json!({"metadata": {}, "spec": original["spec"]});
        assert_eq!(
            admit(&copy, "default"),
            Some(original),
            "the sidecar's mesh counts, not the namespace's"
        );
    }
}

#[test]
fn copy_that_the_webhook_has_missed_is_in_the_mesh() {
    let pod = json!({"spec": {"containers": [{"name": "web"}]}});
    let original = patch(&pod, "payments", &sidecar(), &Patches::default()).unwrap().unwrap();
    for (spec, labels, wanted) in [
        (&original["spec"], json!({}), Some("payments")),
        (&original["spec"], json!({INJECTION: "disabled"}), None),
        (&pod["spec"], json!({}), None),
    ] {
        let copy = json!({"metadata": {"labels": labels}, "spec": spec, "status": {"podIP": "10.0.0.1"}});
        let mut copy: Pod = serde_json::from_value(copy).unwrap();
        recognise_copy(&mut copy);
        assert_eq!(crate::pod_state::is_in_mesh(&copy).then(|| mesh_of(&copy)), wanted);
    }
}

#[test]
fn restored_pod_of_an_earlier_release_keeps_its_probe_port() {
    let admit = |pod: &Value| patch(pod, "default", &sidecar(), &Patches::default()).unwrap();
    let web = json!({"name": "web", "readinessProbe": {"tcpSocket": {"port": 80}}});
    let mut pod = admit(&json!({"metadata": {"annotations": {PROBE_PORT: "9001"}}, "spec": {"containers": [web]}})).unwrap();
    // That port was the default.
    pod["metadata"]["annotations"].as_object_mut().unwrap().remove(PROBE_PORT);
    assert_eq!(admit(&pod), None);
}

#[test]
fn copy_without_init_containers_gets_each_volume_once() {
    let admit = |pod: &Value| patch(pod, "default", &sidecar(), &Patches::default()).unwrap().unwrap();
    let original = admit(&json!({"spec": {"containers": [{"name": "web"}]}}));
    let mut copy = json!({"spec": original["spec"]});
    copy["spec"].as_object_mut().unwrap().remove("initContainers");
    assert_eq!(admit(&copy), original);
    copy["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "ursa-token", "mountPath": "/token"}]);
    let volumes = admit(&copy)["spec"]["volumes"].as_array().unwrap().len();
    assert_eq!(
        volumes, 4,
        "the application's own volume stays, and the API server refuses the duplicate"
    );
}

#[test]
fn sidecar_of_another_mesh_is_left_alone() {
    let foreign = json!({"name": SIDECAR, "args": ["run", "--mesh=default"]});
    let pod = json!({"spec": {"initContainers": [foreign], "containers": [{"name": "web"}]}});
    assert_eq!(patch(&pod, "default", &sidecar(), &Patches::default()), Ok(None));
}
