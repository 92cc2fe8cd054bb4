//! Runs the commands of `docs/start/clusters.md` in two empty clusters, while a Traefik without a sidecar calls the example.
//!
//! `make test-first-hour` provides kubectl's contexts `east` and `west`, the folder `WORK`, and the platform's `VALUES` and `ZONE_VALUES`.
pub mod steps;

use std::fs;
use std::net::SocketAddr;

use tokio::time::Instant;
use ursa_test_kit::cluster::{TestCommand, setting};

/// Answers the questions of the page's commands, and gives `install` the values of the test clusters.
const PRELUDE: &str = r#"exec 2>&1; set -eo pipefail; cd "$WORK"; export URSACTL_CONFIG=$WORK/config.yaml
ursactl() {
  case $1 in
    install) command ursactl install --set replicas=1 --set image.tag=test --set dataPlane.image.tag=test $VALUES $ZONE_VALUES "${@:2}" ;;
    lock | uninstall) command ursactl "$@" --yes ;;
    *) command ursactl "$@" ;;
  esac
}
east() { kubectl --context east "$@"; }
front() { kubectl --context west -n front "$@"; }
outside() { east -n kube-system exec traefik-shop -c app -- sh -c "$1"; }
call() { kubectl --context $1 -n shop exec deploy/$2 -c app -- wget -qO- http://$3; }
"#;
/// Each call passes Traefik, `store` and `orders`, and leaves one line.
const CALLS: &str = "outside '(while sleep 0.1; do echo $(busybox date +%T) $(busybox timeout 20 wget -qO- http://127.0.0.1:8000 2>&1); done) \
    >/tmp/calls 2>&1 </dev/null &'";

/// Starts a caller of `store` in another namespace of west, which gets its sidecar after `shop` is locked.
const FRONT: &str = "front create namespace front; front create deployment front --image $SHELL_IMAGE -- \
    sh -c 'trap exit TERM; while sleep 1; do wget -qO- http://store.shop.svc.cluster.local; done'";

pub fn shell(script: &str) -> TestCommand {
    TestCommand::new("bash -c").arg(format!("{PRELUDE}{script}"))
}

/// Runs a script once, and returns what it has printed. `ursactl` has its own time limits.
pub async fn run(script: &str) -> String {
    let begun = Instant::now();
    let output = shell(script)
        .output()
        .await
        .unwrap_or_else(|failure| panic!("`{script}` failed: {failure:?}"))
        .stdout;
    println!("$ {script}\n{output}({:.0?})", begun.elapsed());
    let expected = script.split_once("# expect: ").map_or("", |(_, text)| text);
    assert!(output.contains(expected), "`{script}` has printed: {output}");
    output
}

/// Waits for 20 more calls, and asserts that none has failed so far.
async fn assert_no_call_failed() {
    let read = "outside 'n=$(busybox wc -l </tmp/calls); until [ $(busybox wc -l </tmp/calls) -gt $((n + 20)) ]; do sleep 1; done; cat /tmp/calls'";
    let calls = shell(read).run().await;
    let failed = Vec::from_iter(calls.lines().filter(|call| !call.contains("hello from orders")));
    assert!(failed.is_empty(), "{failed:#?}");
    println!("0 of {} calls have failed", calls.lines().count());
}

pub fn read(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", setting("REPOSITORY", "."))).unwrap()
}

/// Returns the code blocks of a page that have this language.
pub fn code_blocks(path: &str, language: &str) -> Vec<String> {
    let (page, start) = (read(path), format!("```{language}\n"));
    let blocks = page.split(&start).skip(1).filter_map(|rest| rest.split("```").next());
    blocks.map(str::to_owned).collect()
}

async fn start_ingress_controller() {
    let owner = shell("east get namespace shop -o jsonpath={.metadata.uid}").run().await;
    let mut objects = read("chaos-tests/cluster/neighbours/traefik.yaml");
    for (word, value) in [
        ("injection: enabled", "injection: disabled"),
        ("name: web", "name: store"),
        ("$MESH", "default"),
        ("$NAMESPACE", "shop"),
        ("$OWNER", owner.trim()),
        ("$SHELL_IMAGE", &setting("SHELL_IMAGE", "busybox:1")),
        ("$TRAEFIK_BIN", &setting("TRAEFIK_BIN", "/usr/bin/traefik")),
    ] {
        objects = objects.replace(word, value);
    }
    shell("east apply -f -").stdin(objects).run().await;
    shell("outside 'wget -qO- http://127.0.0.1:8000'").prints("hello").await;
}

/// Leaves a mesh of one cluster, whose first installation was killed while Helm ran.
async fn begin_badly() {
    shell("ursactl install east wets").refused("did you mean \"west\"").await;
    shell("ursactl install east --set storage.class=absent")
        .refused("has no StorageClass")
        .await;
    shell("ursactl install east --set image.tag=absent,image.pullPolicy=Never")
        .refused("--registry")
        .await;
    if setting("ZONE_VALUES", "").contains("cni.enabled") {
        shell("ursactl install east --set cni.enabled=false")
            .refused("--set cni.enabled=true")
            .await;
    }
    run("ursactl install east west --dry-run # expect: existingSecret: ursa-join-west").await;
    shell("east get namespace ursa-system").refused("NotFound").await;
    if setting("VALUES", "").contains("initOwner") {
        shell("ursactl install east --set storage.initOwner=false")
            .refused("again with --set storage.initOwner=true")
            .await;
    }
    run("set -m; ursactl install east & east -n ursa-system wait --for=create secret/sh.helm.release.v1.east.v1 --timeout=5m; kill -KILL -- -$!").await;
    run("helm --kube-context east list -A; ursactl install east # expect: east calls east").await;
    // An earlier zone west has left a Secret with a revoked token.
    run("east -n ursa-system create secret generic ursa-join-west --from-literal token=$(ursactl token zone --zone west --valid-for 900d)")
        .await;
    shell("ursactl check").prints("Zone west has a token").await;
    run("ursactl token revoke --zone west").await;
}

/// Denies a caller while `shop` is unlocked, and calls a port that the Pod does not declare.
async fn deny_at_an_undeclared_port() {
    let pod = "kubectl --context west -n shop get pods -l app=orders -o 'jsonpath={.items[0].metadata.name} {.items[0].status.podIP}'";
    let pod = run(pod).await;
    let (name, ip) = pod.trim().split_once(' ').unwrap();
    let address = SocketAddr::new(ip.parse().unwrap(), 9191);
    run(&format!(
        "kubectl --context west -n shop exec {name} -c app -- sh -c 'busybox httpd -p 9191 -h /tmp >/dev/null 2>&1'"
    ))
    .await;
    let call = format!("call west store '{address}' # expect: hello");
    run("ursactl deny west/store.shop west/orders.shop").await;
    // Only the first connection waits for the zone.
    for _ in 0..2 {
        shell(&call).refused("wget: error getting response").await;
    }
    run(&format!("front exec deploy/front -- wget -qO- 'http://{address}' # expect: hello")).await;
    run("ursactl allow west/store.shop west/orders.shop").await;
    run(&call).await;
}

#[tokio::test]
#[ignore = "needs two clusters: make test-first-hour"]
async fn four_command_quickstart_builds_a_mesh_without_failed_calls() {
    let blocks = code_blocks("docs/start/clusters.md", "sh");
    let lines = Vec::from_iter(blocks.iter().flat_map(|block| block.lines()));
    let [in_east, in_west, install, add, call, allow, lock, uninstall] = lines[..] else {
        panic!("the page must not need more commands: {lines:#?}")
    };
    let example = read("deploy/kubernetes/store.yaml").replace("busybox:1", &setting("SHELL_IMAGE", "busybox:1"));
    shell("mkdir -p deploy/kubernetes; cat >deploy/kubernetes/store.yaml")
        .stdin(example)
        .run()
        .await;
    run(in_east).await;
    run(in_west).await;
    start_ingress_controller().await;
    begin_badly().await;
    run(install).await;
    run("export URSACTL_CONFIG=$WORK/colleague.yaml; ursactl login east; ursactl zones # expect: west").await;

    run(FRONT).await;
    shell(CALLS).run().await;
    shell("ursactl add east/shop west/shpo").refused("did you mean \"shop\"").await;
    run("ursactl add east/shop --dry-run | ursactl apply --dry-run -f - # expect: would be created").await;
    run(add).await;
    run(call).await;
    assert_no_call_failed().await;
    run("ursactl check # expect: `ursactl lock shop`").await;
    deny_at_an_undeclared_port().await;

    run("call west orders store # expect: hello").await;
    run(allow).await;
    shell("ursactl lock shpo").refused("did you mean \"shop\"").await;
    run("ursactl lock shop --dry-run # expect: mode: Permissive").await;
    shell("ursactl lock shop --dry-run").prints("from orders.shop in west").await;
    run(lock).await;
    let front_calls = "front exec deploy/front -- wget -qO- http://store.shop.svc.cluster.local # expect: hello";
    run("ursactl add west/front").await;
    run(front_calls).await;
    shell("ursactl lock west/shop --strict --dry-run")
        .prints("from front.front in west")
        .await;
    run("ursactl lock west/shop --strict --bake 10s --ignore proxies,volume # expect: west/shop is locked.").await;
    let rollout = run("ursactl get rollout lock-shop -o yaml").await;
    assert!(rollout.contains("- slow") && rollout.contains("- proxies"));
    run(front_calls).await;
    shell("call west store store").refused("403").await;
    // A second `add` must not open the namespace again.
    run(add).await;
    assert!(!run("ursactl check").await.contains("shop is not locked"));
    run("call west orders store # expect: hello").await;
    run("call west store orders.shop.svc.east.mesh.local # expect: hello").await;
    shell("call east orders orders.shop.svc.west.mesh.local").refused("403").await;
    shell("call west orders store.shop.svc.east.mesh.local").refused("403").await;
    shell("outside 'wget -qO- http://orders.shop.svc.cluster.local'")
        .refused("error getting response")
        .await;
    run("ursactl deny west/store.shop orders.shop").await;
    shell("call west store orders").refused("403").await;
    assert_no_call_failed().await;

    shell("ursactl uninstall east")
        .refused("zone west needs the global control plane")
        .await;
    run("ursactl uninstall west # expect: of zone west is revoked").await;
    assert!(!run("ursactl zones; ursactl token list zone").await.contains("west"));
    run(uninstall).await;
    assert_no_call_failed().await;
    run("kubectl --context east -n ursa-system get pvc/ursa-global-backup secret/ursa-global-backup").await;
    assert!(
        !run("kubectl --context east -n ursa-system get pvc,pods -o name")
            .await
            .contains("ursa-global-0")
    );
    run("kubectl --context east delete namespace ursa-system").await;
    let kinds = "namespaces,crds,clusterroles,mutatingwebhookconfigurations,daemonsets,pvc,pods";
    let columns = "custom-columns=:.metadata.name,:.spec.initContainers[*].name";
    let left = shell(&format!(
        "for c in east west; do kubectl --context $c get {kinds} -A -o '{columns}'; done"
    ))
    .run()
    .await;
    assert!(!left.contains("ursa") && !left.contains("kuma"), "{left}");
    run("ursactl context list # expect: There are no contexts").await;
}
