//! Follows `docs/start/install-kubernetes.md` for production, in two empty, awkward clusters. `make test-platforms` runs it.
//!
//! `KUBECONFIG` has the page's contexts `one` and `east`. The folder `WORK` gets the files that the commands write.
use std::time::Duration;

use ursa_test_kit::cluster::{TestCommand, setting, wait};

use crate::installation::deploy;

/// Adds the test's images to each installation.
const HELM: &str = r#"helm() {
  local images=image.repository=${IMAGE%:*},image.tag=${IMAGE##*:}
  [[ $* != *ursa-zone* ]] || images+=,dataPlane.image.repository=${SIDECAR%:*},dataPlane.image.tag=${SIDECAR##*:}
  command helm "$@" --set-string "$images"
}"#;
/// The page's longest step starts three nodes, and waits for a backup.
const STEP: Duration = Duration::from_secs(600);

fn shell(script: &str) -> TestCommand {
    let script = script.replace("deploy/", &deploy(""));
    TestCommand::new("bash -euo pipefail -c").arg(format!("cd \"$WORK\"\nexport URSACTL_CONFIG=$WORK/ursactl.yaml\n{HELM}\n{script}"))
}

/// Runs a script once, and returns its output.
async fn run(script: &str) -> String {
    let command = shell(script);
    let output = wait(script).deadline(STEP).within(command.output()).await;
    output.unwrap_or_else(|failure| panic!("{script}\nfailed: {failure:?}")).stdout
}

/// Returns the `sh` blocks below a heading of the page.
fn blocks(heading: &str) -> Vec<String> {
    let page = std::fs::read_to_string(deploy("../") + "docs/start/install-kubernetes.md").unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let blocks = section.split("```sh\n").skip(1);
    blocks.map(|rest| rest.split_once("```").unwrap().0.to_owned()).collect()
}

async fn upgrade(context: &str, release_and_chart: &str, value: &str) {
    let flags = "-n ursa-system --reset-then-reuse-values --wait --wait-for-jobs";
    run(&format!(
        "helm --kube-context {context} upgrade {release_and_chart} {flags} --set {value}"
    ))
    .await;
}

#[tokio::test]
#[ignore = "needs two awkward clusters: make test-platforms"]
async fn production_guide_installs_and_each_failure_names_its_chart_value() {
    assert!(!setting("WORK", "").is_empty(), "WORK is not set: run `make test-platforms`");
    for heading in ["Install the global control plane", "Make a cluster a zone"] {
        let commands = blocks(heading).concat();
        assert!(commands.contains("production=true") && commands.contains("--wait"), "{commands}");
        run(&commands).await;
    }

    shell("! ursactl check 2>&1").prints("controlPlane.webhooks.port").await;
    upgrade("east", "east deploy/charts/ursa-zone", "controlPlane.webhooks.port=10250").await;

    run("kubectl config use-context east; kubectl create namespace shop; kubectl label namespace shop kuma.io/sidecar-injection=enabled")
        .await;
    let pod = "kubectl -n shop run trial --image \"$SHELL_IMAGE\" --dry-run=server 2>&1";
    shell(&format!("! {pod}")).prints("cni.enabled").await;
    upgrade("east", "east deploy/charts/ursa-zone", "cni.enabled=true").await;

    run("sed \"s|busybox:1|$SHELL_IMAGE|\" deploy/kubernetes/shop.yaml >shop.yaml").await;
    let applications = blocks("From an empty cluster")[1].replace("deploy/kubernetes/", "");
    let output = run(&applications).await;
    assert!(output.ends_with("hello\n"), "{output}");
    let order = run("kubectl -n shop get pods -l app=web -o 'jsonpath={.items[0].spec.initContainers[*].name}'").await;
    assert_eq!(order, "kuma-sidecar agent");
    shell("ursactl check --production").prints("A backup was made").await;

    // The label changes the Pod of the first backup's Job. The name resolves nowhere: curl connects to the load balancer.
    upgrade(
        "one",
        "ursa deploy/charts/ursa-global",
        "kds.address=global.example.com:5685,podLabels.team=mesh",
    )
    .await;
    let connect = r#"get() { kubectl --context one -n ursa-system get "$@"; }
        get secret ursa-join-east -o 'go-template={{index .data "ca.crt" | base64decode}}' >ca.crt
        balancer=$(get service ursa-global-kds -o 'jsonpath={.status.loadBalancer.ingress[0].ip}')
        curl -sS --noproxy '*' --max-time 10 --cacert ca.crt --connect-to "::[$balancer]:" https://global.example.com:5685 -w verified"#;
    shell(connect).prints("verified").await;
}
