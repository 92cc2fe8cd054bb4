//! Installs and removes both charts. The three tests here are the steps that `chaos-tests/cluster/run.sh` runs around all others.
use k8s_openapi::api::core::v1::{Namespace, Secret, Service};
use kube::api::ObjectMeta;
use kube::{Api, ResourceExt};
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand, ZONE, setting, wait_for};

/// The annotation of the zone's namespace that holds the `BUILD_ID` of a complete installation.
const BUILD: &str = "ursa.io/check-build";

/// Returns the path of a file or folder in `deploy`.
pub fn deploy(path: &str) -> String {
    let repository = setting("REPOSITORY", concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    format!("{repository}/deploy/{path}")
}

/// Returns the arguments of helm that set the image `value` to the one in the environment `variable`.
fn image(value: &str, variable: &str, default_repository: &str) -> String {
    let image = setting(variable, &format!("{default_repository}:{}", env!("CARGO_PKG_VERSION")));
    let (repository, tag) = image.rsplit_once(':').unwrap_or_else(|| panic!("{variable} has no tag"));
    format!("--set-string {value}.repository={repository},{value}.tag={tag}")
}

fn helm_install(release: &str, chart: &str, namespace: &str) -> TestCommand {
    let helm = TestCommand::new(&format!("helm upgrade --install {release} -n {namespace}"));
    helm.arg(deploy(chart)).args(&image("image", "IMAGE", "localhost/ursa"))
}

/// Installs or upgrades the zone's chart with more arguments of helm, and waits until the zone serves.
pub async fn install_zone(cluster: &KubeTestCluster, release: &str, arguments: &str) {
    helm_install(release, "charts/ursa-zone", &cluster.zone_namespace)
        .args(&format!("--set controlPlane.zone={ZONE},join.existingSecret=ursa-join-{ZONE}"))
        .args(&image("dataPlane.image", "SIDECAR", "localhost/ursa-proxy"))
        .args(&setting("ZONE_VALUES", ""))
        .args(arguments)
        .run()
        .await;
    cluster.system().rolled_out(&format!("{release}-zone-cp")).await;
    cluster.zone_serves().await;
}

/// Uninstalls the zone's chart, and returns the name that its release had.
pub async fn uninstall_zone(cluster: &KubeTestCluster) -> String {
    let release = zone_release(cluster).await;
    let uninstall = format!("helm uninstall {release} -n {} --wait", cluster.zone_namespace);
    TestCommand::new(&uninstall).run().await;
    release
}

/// Returns the name of the zone's release: `ursa`, or `other` after a test has installed it anew.
pub async fn zone_release(cluster: &KubeTestCluster) -> String {
    let service = cluster.system().api::<Service>().get("ursa-zone-cp").await.unwrap();
    service.labels()["app.kubernetes.io/instance"].clone()
}

/// Returns the CRDs of a mesh that the cluster has: those that these tests installed, and the others.
async fn mesh_crds(cluster: &KubeTestCluster) -> (Vec<String>, Vec<String>) {
    let columns = r"custom-columns=:.metadata.name,:.metadata.annotations.meta\.helm\.sh/release-namespace";
    let table = TestCommand::new("kubectl get crd --no-headers -o").arg(columns).run().await;
    let (mut ours, mut others) = (Vec::new(), Vec::new());
    for (name, namespace) in table.lines().filter_map(|line| line.split_once(' ')) {
        let list = if namespace.trim() == cluster.zone_namespace {
            &mut ours
        } else {
            &mut others
        };
        list.extend(name.ends_with(".kuma.io").then(|| name.to_owned()));
    }
    (ours, others)
}

async fn remove_all(cluster: &KubeTestCluster) {
    let (global, zone) = (&cluster.global_namespace, &cluster.zone_namespace);
    let run = async |line: String| TestCommand::new(&line).arg("--ignore-not-found").run().await;
    run(format!("kubectl delete namespace -l ursa.io/check={global} --wait=false")).await;
    for (release, namespace) in [("ursa", zone), ("other", zone), ("ursa", global)] {
        run(format!("helm uninstall {release} -n {namespace}")).await;
    }
    // Kubernetes looks at a namespace that still has Pods again only after half of their grace period.
    for namespace in [global, zone] {
        run(format!("kubectl delete pod --all -n {namespace} --grace-period 1")).await;
    }
    run(format!("kubectl delete namespace {global} {zone}")).await;
    run(format!("kubectl delete namespace -l ursa.io/check={global}")).await;
    // The CRDs stay when the chart goes.
    let (ours, _) = mesh_crds(cluster).await;
    if !ours.is_empty() {
        run(format!("kubectl delete crd {}", ours.join(" "))).await;
    }
    run("kubectl delete crd -l ursa.io/check=true".to_owned()).await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn refuse_another_mesh() {
    let (_, others) = mesh_crds(&KubeTestCluster::bare().await).await;
    assert!(
        others.is_empty(),
        "this cluster has a mesh already (kubectl get kuma --all-namespaces): take another one"
    );
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn install() {
    let cluster = KubeTestCluster::bare().await;
    let (global, zone) = (&cluster.global_namespace, &cluster.zone_namespace);
    let namespaces = Api::<Namespace>::all(cluster.client.clone());
    let build = setting("BUILD_ID", "");
    if let Some(namespace) = namespaces.get_opt(zone).await.unwrap() {
        let has_service = cluster.system().api::<Service>().get_opt("ursa-zone-cp").await.unwrap().is_some();
        if has_service && !build.is_empty() && namespace.annotations().get(BUILD) == Some(&build) {
            return;
        }
    }
    remove_all(&cluster).await;

    helm_install("ursa", "charts/ursa-global", global)
        .args(&format!("--create-namespace --set replicas=1,zones={{{ZONE}}},storage.size=1Gi"))
        .args(&setting("VALUES", ""))
        .run()
        .await;
    TestCommand::new("kubectl create namespace").arg(zone).run().await;
    let secrets = Api::<Secret>::namespaced(cluster.client.clone(), global);
    let mut join = wait_for(&secrets, &format!("ursa-join-{ZONE}"), "the global has made it", |_| true).await;
    join.metadata = ObjectMeta {
        name: join.metadata.name,
        ..ObjectMeta::default()
    };
    cluster.system().api().create(&Default::default(), &join).await.unwrap();
    install_zone(&cluster, "ursa", "").await;

    cluster
        .zone()
        .await
        .wait_for("/meshes/default", "the zone takes its token", |_| true)
        .await;
    cluster
        .global()
        .await
        .wait_for("/zones", "the zone is there", |zones| zones["total"] == 1)
        .await;
    let annotate = TestCommand::new("kubectl annotate namespace").arg(zone);
    annotate.arg(format!("{BUILD}={build}")).run().await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn remove() {
    remove_all(&KubeTestCluster::bare().await).await;
}
