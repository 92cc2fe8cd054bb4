//! The ordinary values of the charts reach each Pod and Service, and the API server accepts the result.
use serde_json::{Value, json};
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand};

use crate::installation::deploy;

/// Returns `helm template` for the chart `zone` or `global`, with all its kinds of Pods.
fn template(chart: &str, values: &Value) -> TestCommand {
    let all_pods = match chart {
        "zone" => "controlPlane.zone=east,cni.enabled=true,crds.install=false".to_owned(),
        _ => format!("backup.schedule=@daily,backup.recipients={{age1{}}}", "q".repeat(58)),
    };
    let helm = TestCommand::new("helm template values -n default -f - --set").arg(all_pods);
    helm.arg(deploy(&format!("charts/ursa-{chart}"))).stdin(values.to_string())
}

/// Returns the chart's objects as the API server would store them.
async fn objects(chart: &str, values: &Value) -> Vec<Value> {
    let apply = TestCommand::new("kubectl apply --dry-run=server -o json -f -").stdin(template(chart, values).run().await);
    let list: Value = serde_json::from_str(&apply.run().await).unwrap();
    list["items"].as_array().unwrap().clone()
}

fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let is_it = |object: &&Value| object["kind"] == kind && object["metadata"]["name"] == name;
    objects.iter().find(is_it).unwrap()
}

#[tokio::test]
#[ignore = "needs a cluster: make test-platforms"]
async fn top_level_values_apply_to_all_pods_except_agents() {
    let _cluster = KubeTestCluster::shared().await;
    let term = json!({"matchExpressions": [{"key": "pool", "operator": "Exists"}]});
    let values = json!({
        "commonLabels": {"owner": "platform"},
        "podLabels": {"team": "mesh"},
        "podAnnotations": {"note": "x"},
        "podSecurity": {"runAsUser": 1_000_650_001},
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}},
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}],
    });
    let mut kinds = Vec::new();
    for object in [objects("global", &values).await, objects("zone", &values).await].concat() {
        assert_eq!(object["metadata"]["labels"]["owner"], "platform", "{object}");
        let paths = ["/spec/template", "/spec/jobTemplate/spec/template"];
        let Some(pod) = paths.iter().find_map(|path| object.pointer(path)) else {
            continue;
        };
        let (kind, labels, spec) = (object["kind"].as_str().unwrap(), &pod["metadata"]["labels"], &pod["spec"]);
        assert!(labels["team"] == "mesh" && labels["owner"] == "platform", "{pod}");
        let counted = &spec["topologySpreadConstraints"][0]["labelSelector"]["matchLabels"];
        let placed = [
            spec["securityContext"]["runAsUser"] == 1_000_650_001,
            spec["affinity"]["nodeAffinity"].is_object(),
            counted["app.kubernetes.io/name"] == labels["app.kubernetes.io/name"],
        ];
        assert_eq!(placed, [kind != "DaemonSet"; 3], "{pod}");
        let serves = [
            pod["metadata"]["annotations"]["note"] == "x",
            spec["affinity"]["podAntiAffinity"].is_object(),
        ];
        assert_eq!(serves, [matches!(kind, "Deployment" | "StatefulSet"); 2], "{pod}");
        assert_eq!(pod.to_string().contains("--keep="), kind == "CronJob", "{pod}");
        kinds.push(kind.to_owned());
    }
    kinds.sort();
    assert_eq!(kinds, ["CronJob", "DaemonSet", "Deployment", "Deployment", "Job", "StatefulSet"]);
}

#[tokio::test]
#[ignore = "needs a cluster: make test-platforms"]
async fn overlays_change_one_kind_of_pod_or_service() {
    let _cluster = KubeTestCluster::shared().await;
    let service = json!({"port": 443, "nodePort": 30003, "loadBalancerClass": "example.com/lb", "externalTrafficPolicy": "Local", "spec": {"sessionAffinity": "ClientIP"}});
    let containers = json!([{"name": "zone-ingress", "env": [{"name": "ADDED", "value": "1"}]}, {"name": "more", "image": "more"}]);
    let ingress = json!({"service": service, "nodeSelector": {"pool": "edge"}, "podTemplate": {"spec": {"containers": containers}}});
    let zone = objects("zone", &json!({"nodeSelector": {"pool": "system"}, "ingress": ingress})).await;
    let global = objects("global", &json!({"kds": {"service": service}})).await;

    let [plane, ingress] =
        ["values-zone-cp", "values-zone-ingress"].map(|name| &find(&zone, "Deployment", name)["spec"]["template"]["spec"]);
    assert!(
        plane["nodeSelector"]["pool"] == "system" && plane["containers"][1].is_null(),
        "{plane}"
    );
    assert!(
        ingress["nodeSelector"]["pool"] == "edge" && ingress["containers"][1]["name"] == "more",
        "{ingress}"
    );
    let variables = ingress["containers"][0]["env"].to_string();
    assert!(variables.contains("POD_IP") && variables.contains("ADDED"), "{variables}");

    for object in [
        find(&zone, "Service", "values-zone-ingress"),
        find(&global, "Service", "values-global-kds"),
    ] {
        let spec = &object["spec"];
        let port = spec["ports"].as_array().unwrap().last().unwrap();
        assert!(
            port["port"] == 443 && port["nodePort"] == 30003 && spec["sessionAffinity"] == "ClientIP",
            "{spec}"
        );
        for field in ["loadBalancerClass", "externalTrafficPolicy"] {
            assert_eq!(spec[field], service[field]);
        }
    }
}

#[tokio::test]
#[ignore = "needs helm: make test-platforms"]
async fn value_that_cannot_work_is_refused() {
    for (values, reason) in [
        (
            json!({"podLabels": {"app.kubernetes.io/name": "mine"}}),
            "sets the label app.kubernetes.io/name",
        ),
        (json!({"podTemplate": {"spec": {"containers": [{"image": "x"}]}}}), "needs a name"),
        (
            json!({"config": {"kubernetes": {"webhooks": {"address": "0.0.0.0:1"}}}}),
            "use the value controlPlane.webhooks.port",
        ),
        (
            json!({"hostNetwork": true, "webhooks": {"port": 10250}}),
            "the kubelet has port 10250",
        ),
    ] {
        template("zone", &json!({"controlPlane": values})).refused(reason).await;
    }
}

#[tokio::test]
#[ignore = "needs helm: make test-platforms"]
async fn digest_pins_each_image() {
    let [plane, proxy] = ["a", "b"].map(|digit| json!({"tag": "1", "digest": format!("sha256:{}", digit.repeat(64))}));
    let all = template("global", &json!({"image": plane})).run().await
        + &template("zone", &json!({"image": plane, "dataPlane": {"image": proxy}}))
            .run()
            .await;
    for (image, digest) in [("localhost/ursa:", "1@sha256:a"), ("localhost/ursa-proxy:", "1@sha256:b")] {
        assert!(
            all.contains(image) && all.split(image).skip(1).all(|rest| rest.starts_with(digest)),
            "{all}"
        );
    }
    template("zone", &json!({"image": {"digest": "abc"}})).refused("digest").await;
}
