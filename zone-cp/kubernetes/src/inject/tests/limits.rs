//! Tests the requests and limits of the injected containers.

use super::*;

fn pod(resources: Value) -> Value {
    json!({"spec": {"containers": [{"name": "web", "resources": resources}]}})
}

/// Returns the resources of the init container and the sidecar.
fn injected(sidecar: &Sidecar, patches: &Patches) -> [Value; 2] {
    let pod = patch(&pod(json!({})), "default", sidecar, patches).unwrap().unwrap();
    [0, 1].map(|at| pod["spec"]["initContainers"][at]["resources"].clone())
}

#[test]
fn init_container_has_the_resources_of_the_sidecar_unless_it_has_its_own() {
    let (mut sidecar, mut patches) = (sidecar(), Patches::default());
    assert_eq!(injected(&sidecar, &patches)[0], json!(sidecar.resources));
    let low_limit = json!({"initPatch": [{"op": "add", "path": "/resources/limits/cpu", "value": "20m"}]});
    patches.take("low", &low_limit).unwrap();
    assert_eq!(injected(&sidecar, &patches)[0]["requests"], json!({"cpu": "20m", "memory": "20Mi"}));
    sidecar.init_resources = Some(resources::requirements("5m", "32Mi", "48Mi"));
    assert_eq!(injected(&sidecar, &Patches::default())[0], json!(sidecar.init_resources));
}

#[test]
fn cpu_limit_is_only_for_a_pod_that_a_quota_would_refuse_without_it() {
    let (mut sidecar, limited) = (sidecar(), typed(&pod(json!({"limits": {"cpu": "100m"}}))));
    assert!(sidecar.alone_lacks_cpu_limit(&limited) && !sidecar.alone_lacks_cpu_limit(&typed(&pod(json!({})))));
    sidecar.limit_cpu();
    assert!(!sidecar.alone_lacks_cpu_limit(&limited));
    let limits = injected(&sidecar, &Patches::default()).map(|resources| resources["limits"].clone());
    assert_eq!(limits, [0; 2].map(|_| json!({"cpu": "1", "memory": "1Gi"})));
    let requires = |spec: Value| resources::requires_cpu_limit(&serde_json::from_value(json!({"spec": spec})).unwrap());
    assert!(requires(json!({"hard": {"limits.cpu": "4"}})));
    assert!(!requires(json!({"hard": {"cpu": "4"}})) && !requires(json!({"hard": {"limits.cpu": "4"}, "scopes": ["Terminating"]})));
}

#[test]
fn pod_that_loses_the_class_guaranteed_gets_a_warning() {
    let fixed = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1", "memory": "1Gi"}});
    let warns = |resources: &Value, sidecar: &Sidecar| {
        let injection = crate::inject::patch(&typed(&pod(resources.clone())), "default", sidecar, &Patches::default());
        injection.unwrap().unwrap().warnings.concat().contains("Guaranteed")
    };
    let resources = serde_json::from_value(fixed.clone()).unwrap();
    assert!(warns(&fixed, &sidecar()));
    assert!(!warns(&json!({}), &sidecar()) && !warns(&fixed, &Sidecar { resources, ..sidecar() }));
}
