//! Runs the commands of `docs/guides/migrate-a-cluster.md` in a cluster with a real Kuma 2, under allowed and forbidden calls.
//!
//! `make test-migration-cluster` provides an empty cluster as kubectl's context `east`, Kuma's images, `kumactl`, and the folder `WORK`.
//! `MESH_SERVICES` is the mode of Kuma's mesh.
use std::fs;

use ursa_test_kit::cluster::{CommandFailure, setting, wait};

use super::first_hour::{read, run, shell};

/// The namespace and name of each caller, and whether it may call. The last one has no sidecar.
const CALLERS: [(&str, &str, bool); 4] = [
    ("front", "web", true),
    ("front", "worker", true),
    ("front", "guest", false),
    ("default", "stranger", false),
];
/// Prints the version of each object of Kuma that a zone could overwrite.
const OF_KUMA: &str = "kubectl get meshes.kuma.io,dataplanes.kuma.io,meshtrafficpermissions.kuma.io,meshzoneaddresses.kuma.io,crds -A \
    -o custom-columns=:.metadata.name,:.metadata.generation | grep -v move.ursa.io | tr -s ' '";
const PROBLEMS: &str = "kubectl get pods -A; kubectl get events -A --field-selector type=Warning | tail -n 30; \
    kubectl -n ursa-system logs -l app.kubernetes.io/name=ursa-zone --tail=40";

fn example(name: &str) -> String {
    read(&format!("chaos-tests/cluster/migration/{name}.yaml"))
}

/// Returns the complete lines that a caller has written, one for each call.
fn calls(caller: &str) -> Vec<String> {
    let text = fs::read_to_string(format!("{}/{caller}.calls", setting("WORK", "."))).unwrap_or_default();
    text.split_inclusive('\n')
        .filter(|line| line.ends_with('\n'))
        .map(str::to_owned)
        .collect()
}

fn is_answered(call: &str) -> bool {
    call.contains("caller=")
}

/// Judges the calls of all [`CALLERS`]. Dropping it in a failed test prints the state of the cluster.
#[derive(Default)]
struct Judge {
    /// How many calls of each caller have been read.
    read: [usize; 4],
    wrong: Vec<String>,
}

impl Judge {
    /// Waits until Kuma treats each caller as it should, and ignores the calls before that.
    async fn begin(&mut self) {
        for ((_, caller, is_allowed), read) in CALLERS.into_iter().zip(&mut self.read) {
            let settled = async || {
                let all = calls(caller);
                let right = all.iter().rev().take_while(|call| is_answered(call) == is_allowed).count();
                if right >= 12 {
                    Ok(all.len())
                } else {
                    Err(CommandFailure(format!("{:?}", all.last())))
                }
            };
            *read = wait(&format!("Kuma's policies apply to {caller}")).until(settled).await;
        }
    }

    /// Waits for more calls of each caller, and notes the wrong ones since the last step.
    async fn after(&mut self, step: &str) {
        let counts = CALLERS.map(|(_, caller, _)| calls(caller).len());
        for (((_, caller, is_allowed), read), count) in CALLERS.into_iter().zip(&mut self.read).zip(counts) {
            let more = async || {
                Some(calls(caller))
                    .filter(|all| all.len() >= count + 12)
                    .ok_or(CommandFailure("too few".into()))
            };
            let new = wait(&format!("{caller} makes more calls")).until(more).await.split_off(*read);
            let wrong = Vec::from_iter(new.iter().filter(|call| is_answered(call) != is_allowed));
            println!("{step}: {} of {} calls of {caller} are wrong", wrong.len(), new.len());
            self.wrong.extend(wrong.iter().take(5).map(|call| format!("{step}: {call}")));
            *read += new.len();
        }
    }

    /// Runs a block of the page for a namespace, and waits until all its Pods have the sidecar of this image.
    async fn switch(&mut self, block: &str, namespace: &str, image: &str) {
        run(&block.replace("shop", namespace)).await;
        let images = format!("kubectl -n {namespace} get pods --no-headers -o custom-columns=:.spec.initContainers[1].image | sort -u");
        shell(&format!("echo only $({images}) runs"))
            .prints(&format!("only localhost/{image}:test runs"))
            .await;
        self.after(&format!("{namespace} gets {image}")).await;
    }
}

impl Drop for Judge {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("wrong calls: {:#?}", self.wrong);
            let _ = std::process::Command::new("sh").args(["-c", PROBLEMS]).status();
        }
    }
}

async fn start_kuma() {
    shell("cat >kuma-values.yaml").stdin(example("kuma-values")).run().await;
    run("kumactl install control-plane -f kuma-values.yaml | kubectl create -f - >/dev/null; kubectl -n kuma-system rollout status deployment").await;
    shell("kubectl get meshes").prints("default").await;
    run("for name in shop front; do kubectl create namespace $name; kubectl label namespace $name kuma.io/sidecar-injection=enabled; done")
        .await;
    let mode = setting("MESH_SERVICES", "Disabled");
    shell("kubectl apply -f -")
        .stdin(example("policies").replace("$MESH_SERVICES", &mode))
        .prints("tcp")
        .await;
    shell("kubectl apply -f -").stdin(example("shop")).run().await;
    for (namespace, caller, _) in CALLERS {
        let name = if mode == "Disabled" && namespace == "front" {
            "orders_shop_svc_80.mesh"
        } else {
            ""
        };
        let objects = example("caller").replace("$CALLER", caller).replace("$WORK", &setting("WORK", "."));
        let objects = objects.replace("$HOSTS", &format!("orders.shop orders.shop:7000 {name}"));
        shell(&format!("kubectl -n {namespace} apply -f -")).stdin(objects).run().await;
    }
    run("for name in shop front; do kubectl -n $name rollout status deployment; done").await;
}

/// Installs a zone without the value: by `ursactl`, and by a tool that does not tell the chart about the cluster.
async fn install_wrongly() {
    shell("ursactl install east").refused("besideKuma=true").await;
    shell("kubectl get namespace ursa-system").refused("NotFound").await;
    let chart = "wrong $REPOSITORY/deploy/charts/ursa-zone --set controlPlane.zone=east,controlPlane.replicas=1,ingress.enabled=false,image.tag=test";
    shell(&format!("helm install {chart},besideKuma=true -n kuma-system"))
        .refused("Kuma's namespace")
        .await;
    run(&format!(
        "helm template {chart},crds.install=false >wrong.yaml; kubectl create -f wrong.yaml >/dev/null"
    ))
    .await;
    shell("kubectl logs deployment/wrong-zone-cp").prints("besideKuma=true").await;
    run("kubectl delete -f wrong.yaml >/dev/null; kubectl get secrets,leases # expect: No resources found").await;
}

#[tokio::test]
#[ignore = "needs Kuma and a cluster: make test-migration-cluster"]
async fn cluster_migration_fails_no_call_and_admits_no_denied_caller() {
    let page = read("docs/guides/migrate-a-cluster.md");
    let blocks = Vec::from_iter(page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()));
    let [install, convert, apply, forth, back, check, remove, turn_off, identities] = blocks[..] else {
        panic!("the page has other blocks than this test runs: {blocks:#?}")
    };
    let mut judge = Judge::default();
    start_kuma().await;
    judge.begin().await;
    let before = shell(OF_KUMA).run().await;
    install_wrongly().await;
    run(install).await;
    run("ursactl uninstall east").await;
    assert!(!shell("kubectl get crds,mutatingwebhookconfigurations").run().await.contains("ursa"));
    run(install).await;
    assert_eq!(shell(OF_KUMA).run().await, before);
    run("kubectl create namespace early; kubectl label namespace early kuma.io/sidecar-injection=enabled ursa.io/moved=true").await;
    let new_pod = "kubectl -n early run new --image $SHELL_IMAGE --dry-run=server -o yaml";
    shell(&format!("! {new_pod}")).prints("lacks its MeshIdentity").await;
    run(convert).await;
    run(apply).await;
    run("echo '{type: MeshTLS, name: stale, spec: {rules: [{default: {mode: Strict}}]}}' | ursactl apply --set kuma -f -").await;
    let repeated = run(apply).await;
    assert!(repeated.contains("stale deleted") && repeated.matches(" deleted").count() == 1);
    shell("ursactl move status").prints("0 moved, 5 left").await;
    judge.after("Ursa is installed").await;

    // Each kind of sidecar calls each kind.
    judge.switch(forth, "shop", "ursa-proxy").await;
    judge.switch(forth, "front", "ursa-proxy").await;
    judge.switch(back, "shop", "kuma-dp").await;
    shell("ursactl install east --set besideKuma=false")
        .refused("has Kuma's CRDs")
        .await;
    shell("ursactl uninstall east").refused("back to Kuma").await;
    shell("ursactl add east/shop").refused("runs beside Kuma").await;
    run("kubectl -n ursa-system delete pod -l ursa.io/active").await;
    // The forbidden calls raise alarms, for which `check` fails.
    shell("ursactl check || true").prints("still belong to Kuma").await;
    judge.after("another Pod of the zone is active").await;
    judge.switch(forth, "shop", "ursa-proxy").await;

    for line in check.lines() {
        run(line).await;
    }
    run(remove).await;
    judge.after("Kuma is removed").await;
    run(turn_off).await;
    shell(new_pod).prints("ursa-proxy").await;
    shell("ursactl install east --set besideKuma=true")
        .refused("set besideKuma=false")
        .await;
    run("kubectl -n shop get meshservices.kuma.io # expect: orders").await;
    assert!(!shell("kubectl get crds").run().await.contains("move.ursa.io"));
    judge.after("the value is off").await;
    run(identities).await;
    shell("ursactl apply -R -f ursa/resources --set kuma --prune")
        .refused("stored resources")
        .await;
    shell("ursactl move status").prints("The move is complete").await;
    judge
        .switch(
            "kubectl -n shop rollout restart deployment; kubectl -n shop rollout status deployment",
            "shop",
            "ursa-proxy",
        )
        .await;
    shell("ursactl check || true").prints("All 7 proxies are connected and ready").await;
    assert!(judge.wrong.is_empty());
}
