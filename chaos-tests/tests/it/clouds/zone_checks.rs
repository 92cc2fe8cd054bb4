//! Tests that the global control plane knows what its zones know: a full disk, and what they still hold after a restore. Real calls show
//! which resources apply.
use std::process::Stdio;

use nix::sys::signal::Signal;
use serde_json::json;
use ursa_harness::builder::TokenIssuer as _;
use ursa_harness::clouds::proxies::{BackendDestination, resource};
use ursa_harness::clouds::{TestMesh, node_name};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, WorkloadClient, WorkloadProtocol};

use super::calls::mesh;

/// Size of the small file system, in MiB.
const SMALL_DISK: usize = 64;

/// Runs `ursactl` at the global control plane. Returns whether it succeeded, and all that it printed.
async fn ursactl(clouds: &TestMesh, words: &str) -> (bool, String) {
    let (succeeded, output, notes) = clouds.ursactl_with_notes(&Vec::from_iter(words.split(' '))).await.unwrap();
    eprintln!("$ ursactl {words}\n{output}{notes}");
    (succeeded, output + &notes)
}

/// Repeats a command until it ends as `succeeds` says and prints all `parts`. Returns what it printed.
pub(super) async fn says(clouds: &TestMesh, words: &str, succeeds: bool, parts: &[&str]) -> String {
    let is_it = |(succeeded, text): &(bool, String)| *succeeded == succeeds && parts.iter().all(|part| text.contains(part));
    let what = format!("`ursactl {words}` says {parts:?}");
    wait::for_state(&what, async || ursactl(clouds, words).await, is_it).await.1
}

/// Runs a command once. It must succeed. Returns what it printed.
async fn run(clouds: &TestMesh, words: &str) -> String {
    let (succeeded, text) = ursactl(clouds, words).await;
    assert!(succeeded, "{words}: {text}");
    text
}

/// Runs `global-cp`, and returns its standard output.
async fn operate(clouds: &TestMesh, words: &str) -> String {
    let (host, mut command) = (&clouds.nodes[0], clouds.command("global-cp"));
    command.args(words.split(' ')).stdout(Stdio::piped());
    let output = host.start(command).await.unwrap().wait_with_output().await.unwrap();
    assert!(output.status.success(), "{words}");
    String::from_utf8(output.stdout).unwrap()
}

/// Waits until `instance` answers a call, or until a call fails if it is `None`.
async fn is_served_by(caller: &WorkloadClient, instance: Option<&str>) {
    let call = async || Some(caller.call(CallSpec::default()).await).filter(|outcome| outcome.is_ok());
    let served = async || call().await.and_then(|outcome| outcome.instance);
    wait::for_state(&format!("{instance:?} answers"), served, |got| got.as_deref() == instance).await;
}

/// Stops the control plane of `hub`, starts it on a small file system, and fills that. Returns its process, with room on its disk again.
async fn a_full_disk_is_named(clouds: &mut TestMesh) -> tokio::process::Child {
    clouds.signal("hub", Signal::SIGKILL).unwrap().wait().await.unwrap();
    says(
        clouds,
        "check",
        false,
        &[
            "The own checks of zone hub are not known",
            "The own checks of zones east, west pass",
        ],
    )
    .await;

    let script = format!(
        "mv hub hub-old && mkdir hub && mount -t tmpfs -o size={SMALL_DISK}m,mode=700 tmpfs hub && cp -R hub-old/. hub && exec \"$0\" run --config hub.yaml"
    );
    let mut command = tokio::process::Command::new("unshare");
    command.args(["--mount", "sh", "-c", &script]).arg(clouds.paths.bin.join("zone-cp"));
    command.current_dir(&clouds.paths.data).kill_on_drop(true);
    let hub = clouds.hub.start(command).await.unwrap();
    says(clouds, "check", true, &["3 of 3 zones pass their own checks", "All is well."]).await;

    // The file system is mounted only in the mount namespace of that process.
    let ballast = format!("/proc/{}/root{}/hub/ballast", hub.id().unwrap(), clouds.paths.data.display());
    std::fs::write(&ballast, vec![1; SMALL_DISK << 20]).unwrap_err();
    says(clouds, "check", false, &["In zone hub: The disk of the control plane is full"]).await;
    std::fs::remove_file(&ballast).unwrap();
    hub
}

#[tokio::test]
async fn global_reports_full_zone_disk_and_pending_deletions_after_restore() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = mesh(&data).await else { return };
    clouds.start_zone("hub", port::KDS, &[]).await.unwrap();
    let _servers = [
        clouds.start_backend(1).await.unwrap(),
        clouds.start_backend_in("east", 2).await.unwrap(),
    ];
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    let _hub = a_full_disk_is_named(&mut clouds).await;
    let of_west = clouds.caller(BackendDestination::West, WorkloadProtocol::Http1).await.unwrap();
    let of_all = clouds.caller(BackendDestination::AllZones, WorkloadProtocol::Http1).await.unwrap();

    // The backup lacks a mesh, a policy, a drain and a rollout.
    let recipient = operate(&clouds, "backup keys --out key").await;
    let config = format!("--config {}.yaml", node_name(1));
    operate(
        &clouds,
        &format!("backup {config} --out backup.age --recipient {}", recipient.trim()),
    )
    .await;
    let global = clouds.node(1).unwrap();
    global.put(json!({"type": "Mesh", "name": "later"})).await.unwrap();
    let token = global.issue("dataplane", &json!({"mesh": "later"})).await.unwrap();
    let default_retry = "/meshes/later/meshretries/mesh-retry-all-later";
    global.call(http::Method::DELETE, default_retry, None).await.unwrap();
    let timeout = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "47s"}}]});
    global.put(resource("MeshTimeout", "kept", timeout.clone())).await.unwrap();
    run(&clouds, "zone drain east --now --force").await;
    is_served_by(&of_all, Some("backend-1")).await;
    let everybody = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
    let shut = resource(
        "MeshTrafficPermission",
        "shut",
        json!({"rules": [{"default": {"deny": everybody}}]}),
    );
    std::fs::write(data.path().join("shut.json"), shut.to_string()).unwrap();
    run(&clouds, "apply -f shut.json --rollout west --bake 30m --ignore refused,failed").await;
    is_served_by(&of_west, None).await;

    clouds.signal(&node_name(1), Signal::SIGKILL).unwrap().wait().await.unwrap();
    std::fs::rename(data.path().join(node_name(1)), data.path().join("lost")).unwrap();
    operate(&clouds, &format!("restore --from backup.age --identity key {config}")).await;
    clouds.start_node(1).await.unwrap();

    let (drain, policy) = ("the drain of zone east (100 %)", "MeshTrafficPermission shut of rollout");
    let check = says(
        &clouds,
        "check",
        false,
        &["In zones east, hub: Resources that the global", "In zone west: Resources", drain],
    )
    .await;
    assert!(!check.contains("No deletion is pending"), "{check}");
    let zones = says(&clouds, "zones west", true, &["deletions pending", drain]).await;
    assert!(zones.contains("west  behind") || zones.contains("west   behind"), "{zones}");
    let commands = ["zone deletions global --restore --in west", "zone undrain east"];
    says(
        &clouds,
        "zone deletions",
        true,
        &[drain, policy, "MeshTimeout kept", commands[0], commands[1]],
    )
    .await;
    says(&clouds, "zone drain-status east", true, &["zones east, hub, west still follow one"]).await;
    let why = async || ursactl(&clouds, "why frontend 127.0.0.1:20080").await.1;
    let why = wait::for_state("`why` names the policy", why, |text| {
        text.contains("still apply in zones east, west") && text.contains(policy)
    })
    .await;
    assert!(!why.contains("should work"), "{why}");

    says(&clouds, "zone undrain east --now", true, &["east: undrained"]).await;
    is_served_by(&of_all, Some("backend-2")).await;

    let restore = "zone deletions global --restore --in west";
    assert!(
        run(&clouds, &format!("{restore} --dry-run"))
            .await
            .contains("would be stored: MeshTimeout kept")
    );
    says(&clouds, "get meshtimeout kept", false, &["there is no"]).await;
    let restored = run(&clouds, restore).await;
    assert!(restored.contains(&format!("left out: {policy}")), "{restored}");
    let global = clouds.node(1).unwrap();
    assert_eq!(global.get("/meshes/default/meshtimeouts/kept").await.unwrap()["spec"], timeout);
    global.get("/meshes/later").await.unwrap();
    let renewed = global.issue("renew", &json!({"token": token})).await;
    renewed.expect("tokens of that mesh stay valid, and a new key signs");
    global.get(default_retry).await.expect_err("a deleted default policy stays deleted");
    global.get("/meshes/default/meshtrafficpermissions/shut").await.unwrap_err();
    is_served_by(&of_west, None).await;

    run(&clouds, "zone deletions global --confirm").await;
    is_served_by(&of_west, Some("backend-1")).await;
    says(&clouds, "zone deletions", true, &["No deletion is pending."]).await;
    assert!(!run(&clouds, "zones").await.contains("behind"));
    let at_east = clouds.zone("east").unwrap().get("/meshes/default/meshtimeouts").await.unwrap();
    assert!(at_east.to_string().contains("47s"), "the restored policy stays: {at_east}");
}
