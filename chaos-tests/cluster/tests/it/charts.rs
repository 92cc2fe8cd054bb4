//! The objects that the charts render, without installing them.
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand};

use crate::installation::deploy;

async fn template(chart: &str, arguments: &str) -> String {
    TestCommand::new("helm template ursa")
        .arg(deploy(chart))
        .args(arguments)
        .run()
        .await
}

/// The cluster lacks the CRDs of the Prometheus operator, so these objects are only rendered.
#[tokio::test]
#[ignore = "needs helm: make test-kubernetes"]
async fn charts_make_monitors_alerts_and_dashboards() {
    let on = "--set monitoring.podMonitor.enabled=true";
    let zone = format!("{on},controlPlane.zone=east,monitoring.podMonitor.sidecarPort=5670");
    let all = template("charts/ursa-global", on).await + &template("charts/ursa-zone", &zone).await + &template("monitoring", "").await;
    let alerts = std::fs::read_to_string(deploy("monitoring/alerts.yaml")).unwrap();
    assert!(alerts.contains("alert: Ursa"));
    assert_eq!(all.matches("\nkind: PodMonitor").count(), 3);
    assert!(all.contains("prometheus_token_file: /metrics/token") && all.contains("credentials: { name: ursa-zone-cp-metrics"));
    assert_eq!(all.matches("alert: Ursa").count(), alerts.matches("alert: Ursa").count());
    assert_eq!(all.matches(r#"grafana_dashboard: "1""#).count(), 4);
}

#[tokio::test]
#[ignore = "needs helm: make test-kubernetes"]
async fn zone_takes_one_address_of_the_global_or_several() {
    for (value, list) in [("a:1", r#"["a:1"]"#), ("{a:1,b:2}", r#"["a:1","b:2"]"#)] {
        let values = format!("--set controlPlane.zone=east,controlPlane.kdsGlobalAddress={value}");
        let objects = template("charts/ursa-zone", &values).await;
        let words = Vec::from_iter(objects.split_whitespace()).join(" ");
        assert!(words.contains(&format!("name: URSA_GLOBAL__ADDRESSES value: '{list}'")), "{value}");
    }
}

#[tokio::test]
#[ignore = "needs helm: make test-kubernetes"]
async fn ingress_stores_its_configuration_in_memory_unless_switched_off() {
    for (value, has_volume, is_off) in [("image.tag=1.0.0", true, false), ("storeConfig=false", false, true)] {
        let values = format!("--set controlPlane.zone=east,crds.install=false,dataPlane.{value}");
        let objects = template("charts/ursa-zone", &values).await;
        let found = ["medium: Memory", "STATE_DIRECTORY", "STORE_CONFIG", "store_config: false"].map(|text| objects.contains(text));
        assert_eq!(found, [has_volume, has_volume, is_off, is_off], "{value}");
    }
}

/// `helm template | kubectl apply` would put an object without a namespace into kubectl's own.
#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn charts_name_the_namespace_of_each_object() {
    let _cluster = KubeTestCluster::shared().await;
    for (chart, values) in [
        ("charts/ursa-zone", "controlPlane.zone=east,cni.enabled=true,crds.install=false"),
        ("charts/ursa-global", "backup.schedule="),
    ] {
        let objects = template(chart, &format!("-n chosen --set {values}")).await;
        let apply = TestCommand::new("kubectl apply --dry-run=client -f - -o jsonpath={.items[*].metadata.namespace}");
        let namespaces = apply.stdin(objects).run().await;
        let mut others = namespaces
            .split(' ')
            .filter(|namespace| !["chosen", "kube-system"].contains(namespace));
        assert_eq!(others.next(), None, "{chart}: {namespaces}");
    }
}

#[tokio::test]
#[ignore = "needs helm: make test-kubernetes"]
async fn global_makes_backups_and_renders_no_key_and_production_needs_keys() {
    let objects = template("charts/ursa-global", "").await;
    assert!(objects.contains("kind: CronJob") && objects.contains("--recipient-file="));
    assert!(
        !objects.contains("kind: Secret"),
        "Argo CD would replace a rendered key at each sync"
    );
    assert!(
        !template("charts/ursa-global", "--set backup.enabled=false")
            .await
            .contains("kind: CronJob")
    );
    let keys = format!("backup.recipients={{age1{}}},encryption.existingSecret=key", "q".repeat(58));
    let objects = template("charts/ursa-global", &format!("--set production=true,{keys}")).await;
    assert!(objects.contains("--recipient=age1") && !objects.contains("--recipient-file="));
    let without_keys = TestCommand::new("helm template ursa --set production=true").arg(deploy("charts/ursa-global"));
    without_keys.refused("backup.recipients").await;
}
