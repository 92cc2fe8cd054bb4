//! Runs `ursactl upgrade clusters` in two clusters, while a Pod of one calls the other.
//!
//! The earlier release is imitated: it has today's programs, under the version `OLD` and in another registry. Its charts are those of
//! `OLD_SOURCE`, or else today's. `deploy/kubernetes/check-upgrade.sh` tests the real programs of the last release, with Helm.
use ursa_test_kit::cluster::{TestCommand, setting};

const PRELUDE: &str = r#"exec 2>&1; set -eo pipefail; cd "$WORK"; export URSACTL_CONFIG=$WORK/config.yaml
east() { kubectl --context east -n ursa-system "$@"; }
west() { kubectl --context west -n ursa-system "$@"; }
helm() { command helm -n ursa-system --kube-context "$@"; }
store() { kubectl --context east -n shop exec deploy/store -c app -- sh -c "$1"; }
revisions() { for c in east west; do $c get secrets -l owner=helm -o name; done; }
images() { for c in east west; do $c get statefulsets,deployments -o 'jsonpath={range .items[*]}{..image}{"\n"}{end}'; done; }
"#;

/// Installs the releases with the values that `ursactl install` gives them, and some of a user. Zone west pins its image.
const INSTALL: &str = r#"cp -r "${OLD_SOURCE:-$REPOSITORY}/deploy/charts" old
sed -i -E "s/^(version|appVersion):.*/\1: $OLD/" old/*/Chart.yaml
sed -i 's|repository: localhost/|&released/|' old/*/values.yaml
helm east install ursa old/ursa-global --create-namespace --set 'zones={east,west},podLabels.team=mesh' $VALUES
for zone in east west; do east wait --for=create secret/ursa-join-$zone --timeout=10m; done
west create namespace ursa-system
east get secret ursa-join-west -o yaml | west apply -f -
helm east install east old/ursa-zone --set controlPlane.zone=east,join.existingSecret=ursa-join-east,image.tag=$OLD $ZONE_VALUES
helm west install west old/ursa-zone --set controlPlane.zone=west,join.existingSecret=ursa-join-west,image.tag=pinned $ZONE_VALUES
east rollout status statefulset --timeout=10m
ursactl login east
ursactl apply -f - <<YAML
type: MeshIdentity
name: identity
spec:
  selector: { dataplane: { matchLabels: {} } }
  provider: { type: Bundled, bundled: { insecureAllowSelfSigned: true, autogenerate: { enabled: true } } }
---
type: MeshTrafficPermission
name: east
spec: { rules: [{ default: { allow: [{ spiffeID: { type: Prefix, value: "spiffe://default.east.mesh.local/" } }] } }] }
YAML
for zone in east west; do $zone rollout status deployment --timeout=10m; done
for zone in east west; do
  $zone create namespace shop
  $zone label namespace shop kuma.io/sidecar-injection=enabled
  sed "s|busybox:1|$SHELL_IMAGE|" "$REPOSITORY/deploy/kubernetes/store.yaml" | kubectl --context $zone apply -f -
done
for zone in east west; do kubectl --context $zone -n shop rollout status deployment --timeout=10m; done"#;

const CALL: &str = "busybox timeout 30 wget -qO- http://orders.shop.svc.west.mesh.local";

fn shell(script: &str) -> TestCommand {
    TestCommand::new("bash -c").arg(format!("{PRELUDE}{script}"))
}

/// Runs a script once, and asserts that it succeeds and prints each of the texts. `ursactl` has its own time limits.
async fn run(script: &str, expected: &[&str]) -> String {
    let output = shell(script).output().await;
    let output = output.unwrap_or_else(|failure| panic!("`{script}` failed: {failure:?}")).stdout;
    println!("$ {script}\n{output}");
    assert!(expected.iter().all(|text| output.contains(text)), "expected {expected:?}");
    output
}

/// Like [`run`], for a command that must fail.
async fn refused(command: &str, expected: &[&str]) {
    run(&format!("if {command}; then exit 1; fi"), expected).await;
}

/// Tests that `install` tries a volume before it installs anything, and leaves none behind.
async fn try_volumes() {
    let classes = "for class in 'gp2 kubernetes.io/aws-ebs WaitForFirstConsumer' 'kept kubernetes.io/host-path Immediate'; do set -- $class
        echo \"{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: $1}, provisioner: $2, volumeBindingMode: $3, reclaimPolicy: Retain}\" |
        east create -f -; done";
    run(classes, &[]).await;
    let install = "ursactl install east --set image.tag=test,image.pullPolicy=Never";
    refused(
        &format!("{install} --set dataPlane.image.tag=test --set storage.class=gp2 --timeout 45s"),
        &["trial-data is pending", "aws-ebs-csi-driver"],
    )
    .await;
    refused(
        &format!("{install} --set storage.class=kept --set dataPlane.image.tag=absent"),
        &["--registry"],
    )
    .await;
    shell("east get persistentvolumes").prints("No resources found").await;
    refused("east get namespace ursa-system", &["NotFound"]).await;
}

/// Tests that the command leaves a control plane alone that another tool manages.
async fn meet_other_tools() {
    refused("ursactl upgrade clusters", &["knows no cluster"]).await;
    refused("ursactl upgrade clusters west", &["has no control plane"]).await;
    let other = "kubectl --context west -n default";
    let create =
        format!("{other} create deployment other --image none --replicas 0; {other} label deploy/other app.kubernetes.io/name=ursa-zone");
    run(&create, &[]).await;
    refused("ursactl upgrade clusters west", &["Helm has not installed ursa-zone"]).await;
    run(&format!("{other} label deploy/other helm.toolkit.fluxcd.io/name=ursa"), &[]).await;
    refused("ursactl upgrade clusters west", &["Flux manages ursa-zone"]).await;
    run(&format!("{other} delete deploy/other"), &[]).await;
}

/// Tests that the lock of a colleague's `helm upgrade --wait` stays, although Helm gives it the labels of `ursactl`'s revision.
async fn meet_a_colleague() {
    let record = "sh.helm.release.v1.west.v3";
    let script = format!(
        "set -m; helm west upgrade west $REPOSITORY/deploy/charts/ursa-zone --reuse-values --set ingress.nodeSelector.absent=node --wait --timeout 20m &
        trap \"kill -KILL -- -$!\" EXIT; west wait --for=create secret/{record} --timeout=5m
        if ursactl upgrade clusters --yes; then exit 1; fi; west get secret {record} --show-labels"
    );
    run(
        &script,
        &[&format!("delete secret {record}"), "installer=ursactl-2", "status=pending-upgrade"],
    )
    .await;
    run(&format!("west delete secret {record}"), &[]).await;
}

#[tokio::test]
#[ignore = "needs two clusters: make test-kubernetes CHECKS=upgrade-command"]
async fn upgrade_clusters_survives_an_interruption_and_no_call_fails() {
    let (old, new) = (setting("OLD", ""), env!("CARGO_PKG_VERSION"));
    meet_other_tools().await;
    try_volumes().await;
    run(INSTALL, &[]).await;
    shell(&format!("store '{CALL}'")).prints("hello").await;
    let calls = format!("store '(while sleep 0.3; do echo $(busybox date +%T) $({CALL} 2>&1); done) >/tmp/calls 2>&1 </dev/null &'");
    run(&calls, &[]).await;

    let before = run("revisions; images", &[]).await;
    refused("ursactl install east west", &["ursactl upgrade clusters"]).await;
    refused("ursactl upgrade clusters east west --yes", &["--set west:image.tag=NEW"]).await;
    refused("ursactl upgrade clusters", &["confirm it with --yes"]).await;
    let absent = "ursactl upgrade clusters --yes --set east:dataPlane.image.tag=absent --set image.pullPolicy=Never";
    refused(absent, &["nothing was changed", "ursa-proxy:absent"]).await;
    let change = format!("localhost/released/ursa:{old} -> localhost/released/ursa:{new}");
    run("ursactl upgrade clusters --dry-run", &[&change, "team: mesh", "After:"]).await;
    run(
        "ursactl upgrade clusters --dry-run --registry mirror",
        &[&format!("-> mirror/ursa-proxy:{new}")],
    )
    .await;
    assert_eq!(run("revisions; images", &[]).await, before);

    let killed = "set -m; ursactl upgrade clusters --yes & trap \"kill -KILL -- -$!\" EXIT
        east wait --for=create secret/sh.helm.release.v1.east.v2 --timeout=15m";
    run(killed, &[&format!("the global control plane in east runs {new}")]).await;
    // This login knows only the cluster of the global control plane.
    run(
        "helm east list; ursactl upgrade clusters --yes",
        &[&format!("zone east in east runs {new}"), "west was"],
    )
    .await;
    run(
        "ursactl upgrade clusters west --yes --set image.tag=",
        &["Next: ursactl upgrade proxies"],
    )
    .await;
    let images = run("images", &[]).await;
    let is_new = |image: &str| image.starts_with("localhost/released/") && image.ends_with(new);
    assert!(images.split_whitespace().all(is_new));
    run("east get pods -l team=mesh", &["ursa-global-2"]).await;

    let before = run("revisions", &[]).await;
    run("ursactl install east west", &["east calls west"]).await;
    run("ursactl upgrade clusters", &[&format!("zone west in west: has {new} already")]).await;
    assert_eq!(run("revisions", &[]).await, before);
    meet_a_colleague().await;
    run(
        "ursactl upgrade clusters --yes --set restartWorkloads.enabled=true",
        &["zone west in west: new values"],
    )
    .await;
    shell("ursactl upgrade proxies").prints("ready for").await;

    let calls = shell("store 'cat /tmp/calls'").run().await;
    let failed = Vec::from_iter(calls.lines().filter(|call| !call.contains("hello")));
    assert!(failed.is_empty() && calls.lines().count() > 20, "{failed:#?}");
    println!("0 of {} calls have failed", calls.lines().count());
}
