//! Tests that an injected Pod fits the other parts of its cluster.

use super::*;

fn admit(pod: &Value, sidecar: &Sidecar) -> Value {
    patch(pod, "default", sidecar, &Patches::default())
        .unwrap()
        .unwrap_or_else(|| pod.clone())
}

fn pod(mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "web"}]);
    json!({"metadata": {}, "spec": spec})
}

#[test]
fn pod_keeps_its_pull_secrets_and_evictable_volumes_beside_those_of_the_sidecar() {
    let evictable = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
    let private = Sidecar {
        pull_secrets: vec!["a".into(), "b".into()],
        ..sidecar()
    };
    let lists = |pod: &Value, sidecar: &Sidecar| {
        let pod = admit(pod, sidecar);
        json!([pod["spec"]["imagePullSecrets"], pod["metadata"]["annotations"][evictable]])
    };
    assert_eq!(lists(&pod(json!({})), &sidecar()), json!([null, "ursa-sidecar"]));
    assert_eq!(lists(&pod(json!({})), &private)[0], json!([{"name": "a"}, {"name": "b"}]));
    let mut own = pod(json!({"imagePullSecrets": [{"name": "own"}, {"name": "b"}]}));
    own["metadata"]["annotations"] = json!({evictable: "cache"});
    assert_eq!(
        lists(&own, &private),
        json!([[{"name": "own"}, {"name": "b"}, {"name": "a"}], "cache,ursa-sidecar"])
    );
    assert_eq!(warnings(&own), [""; 0]);
}

#[test]
fn no_container_of_a_later_webhook_runs_between_the_redirection_and_the_sidecar() {
    for (cni, at, expected) in [
        (true, 0, json!([SIDECAR, "agent"])),
        (false, 0, json!(["agent", INIT, SIDECAR])),
        (false, 1, json!([INIT, SIDECAR, "agent"])),
    ] {
        let sidecar = Sidecar { cni, ..sidecar() };
        let mut pod = admit(&pod(json!({})), &sidecar);
        pod["spec"]["initContainers"]
            .as_array_mut()
            .unwrap()
            .insert(at, json!({"name": "agent"}));
        let init = typed(&admit(&pod, &sidecar)).spec.unwrap().init_containers.unwrap();
        assert_eq!(Value::from_iter(init.into_iter().map(|container| container.name)), expected);
    }
}

#[test]
fn sidecar_runs_as_the_last_uid_of_the_namespaces_range() {
    let user = |range: &str| {
        platform::user_in(&typed(&json!({"metadata": {"annotations": {"openshift.io/sa.scc.uid-range": range}}})).metadata).ok()
    };
    assert_eq!(["1000/100", "1000-1099"].map(user), [Some(1099); 2]);
    assert_eq!(["", "1000", "1000/0", "0/1", "9-1", "2147483647/2"].map(user), [None; 6]);
    let sidecar = Sidecar { user: 1099, ..sidecar() };
    let as_user = |user: i64| pod(json!({"securityContext": {"runAsUser": user}}));
    let init = &admit(&as_user(5678), &sidecar)["spec"]["initContainers"];
    assert!(init[0]["args"].to_string().contains("--kuma-dp-user=1099") && init[1]["securityContext"]["runAsUser"] == 1099);
    assert!(
        patch(&as_user(1099), "default", &sidecar, &Patches::default())
            .unwrap_err()
            .contains("user 1099")
    );
}

#[test]
fn only_a_pod_without_the_clusters_domain_needs_the_address_of_its_control_plane() {
    for (policy, searches, lacks) in [
        ("ClusterFirst", json!([]), false),
        ("Default", json!([]), true),
        ("None", json!(["svc.cluster.local"]), true),
        ("None", json!(["cluster.local"]), false),
        ("None", json!(["svc.own.test", "own.test"]), false),
    ] {
        let spec = typed(&pod(json!({"dnsPolicy": policy, "dnsConfig": {"searches": searches}})))
            .spec
            .unwrap();
        assert_eq!(platform::lacks_cluster_dns(&spec), lacks, "{policy} {searches}");
    }
}

#[test]
fn resources_of_a_whole_pod_grow_by_those_of_the_sidecar() {
    let sidecar = Sidecar {
        resources: resources::requirements("50m", "64Mi", "512Mi"),
        ..sidecar()
    };
    let grown = |resources: Value| admit(&pod(json!({"resources": resources})), &sidecar)["spec"]["resources"].clone();
    assert_eq!(
        grown(json!({"requests": {"cpu": "0.1", "memory": "1e6"}, "limits": {"memory": "1Gi"}})),
        json!({"requests": {"cpu": "150m", "memory": "68108864000m"}, "limits": {"memory": "1536Mi"}})
    );
    let fixed = |cpu: &str, memory: &str| json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu, "memory": memory}});
    assert_eq!(grown(fixed("2", "1Gi")), fixed("2050m", "1088Mi"));
}
