//! Taps a service in another zone, of which one instance fails, and compares the shown calls with those that were made.
use std::process::Stdio;

use http::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, ServerFault};

use super::applications::error;
use super::mesh::{OutageMesh, instance};
use super::verdicts::items;

/// A running `ursactl tap --json` of the user jane.
struct Tap {
    process: Child,
    calls: Lines<BufReader<ChildStdout>>,
}

impl Tap {
    /// Starts a tap, and waits for its first note, which must contain `note`.
    async fn start(mesh: &OutageMesh, arguments: &str, note: &str) -> Self {
        let (host, mut command) = (&mesh.clouds.nodes[0], mesh.clouds.command("ursactl"));
        let line = format!(
            "--address {} --ca-file ca/ca.crt --token-file jane.token tap --json {arguments}",
            host.socket(port::API)
        );
        command
            .args(line.split(' '))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut process = host.start(command).await.unwrap();
        let (mut notes, mut seen) = (BufReader::new(process.stderr.as_mut().unwrap()), String::new());
        while !seen.contains(note) {
            assert!(wait::within(note, notes.read_line(&mut seen)).await.unwrap() > 0, "{seen}");
        }
        Self {
            calls: BufReader::new(process.stdout.take().unwrap()).lines(),
            process,
        }
    }

    async fn next(&mut self) -> Value {
        let line = wait::within("the tap shows a call", self.calls.next_line()).await.unwrap().unwrap();
        assert!(!line.contains("secret"), "{line}");
        serde_json::from_str(&line).unwrap()
    }
}

async fn let_jane_tap(mesh: &OutageMesh, service: &str) {
    let role =
        json!({"type": "AccessRole", "name": "tap", "rules": [{"names": [service], "access": ["TAP"]}, {"access": ["VIEW_CONFIG_DUMP"]}]});
    let binding = json!({"type": "AccessRoleBinding", "name": "tap", "subjects": [{"type": "User", "name": "jane"}], "roles": ["tap"]});
    let global = mesh.global();
    global
        .call(Method::POST, "/changesets", Some(json!({"put": [role, binding]})))
        .await
        .unwrap();
    let token = global
        .call(
            Method::POST,
            "/tokens/user",
            Some(json!({"name": "jane", "groups": [], "validFor": "1h"})),
        )
        .await;
    std::fs::write(mesh.clouds.paths.data.join("jane.token"), token.unwrap().text()).unwrap();
}

/// Returns the statistics of the HTTP caller's Envoy whose names begin with `prefix`.
async fn statistics(mesh: &OutageMesh, prefix: &str) -> Vec<String> {
    let (_, all) = mesh
        .clouds
        .ursactl(&["inspect", "proxy", &instance("http", 0), "--type", "stats"])
        .await
        .unwrap();
    let found = Vec::from_iter(all.lines().filter(|line| line.starts_with(prefix)).map(str::to_owned));
    assert!(!found.is_empty(), "{prefix}");
    found
}

#[tokio::test]
async fn tap_streams_calls_to_authorized_users_until_they_disconnect() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    mesh.use_round_robin().await;
    mesh.add_service("pay", 2).await;
    mesh.add_instance_in("east", "near", None).await;
    mesh.call(&["pay", "near"], 1, 2).await;
    futures::future::join_all(mesh.cells.iter_mut().map(super::mesh::OutageCase::stop)).await;
    let_jane_tap(&mesh, "pay").await;
    let listeners = statistics(&mesh, "listener_manager.listener_").await;
    Tap::start(&mesh, "near", "need the access TAP").await;
    Tap::start(&mesh, "pay --from htpp", "Did you mean http?").await;

    let mut tap = Tap::start(&mesh, "pay", "Tapping").await;
    let http = &mesh.cells_of("pay").next().unwrap().callers[0];
    mesh.cells_of("near").next().unwrap().callers[0].call(CallSpec::default()).await;
    for cell in mesh.cells_of("pay") {
        let (made, shown) = (cell.callers[0].call(CallSpec::default()).await, tap.next().await);
        let expected = match cell.column.protocol.is_tcp() {
            true => "the ingress of west".to_owned(),
            false => format!("{} in west", made.instance.unwrap()),
        };
        assert_eq!(
            [&shown["from"]["workload"], &shown["instance"], &shown["result"]],
            [&*cell.from, &expected, "ok"],
            "{shown}"
        );
    }
    http.call(CallSpec::default().path("/a%0A&b?key=secret").header("authorization", "secret"))
        .await;
    assert_eq!(tap.next().await["path"], "/a%0A&b");
    http.call(CallSpec::default().path(&"/x".repeat(29_000))).await;
    assert_eq!(tap.next().await["path"], "/x".repeat(128) + "…");

    // One failure among many calls at once must stay in the sample, and the weights must add up.
    mesh.servers["pay"]
        .iter()
        .for_each(|servers| servers[0].fail_below("/rare", ServerFault::Status(500)));
    let many = (0..40).map(async |caller| {
        for call in 0..20 {
            http.call(CallSpec::default().path(if (caller, call) == (7, 7) { "/rare" } else { "/" }))
                .await;
        }
    });
    futures::future::join_all(many).await;
    let (mut sum, mut failed) = (0, Vec::new());
    while sum < 800 {
        let call = tap.next().await;
        sum += call["weight"].as_u64().unwrap();
        failed.extend((call["result"] != "ok").then(|| format!("{} {}", call["path"], call["reason"])));
    }
    assert_eq!(
        (sum, failed),
        (800, vec![r#""/rare" "got status 500 from the service or its proxy""#.to_owned()])
    );

    let_jane_tap(&mesh, "nothing").await;
    sums_name_the_failing_instance(&mut mesh).await;
    let rest = async { while tap.calls.next_line().await.unwrap().is_some() {} };
    wait::within("the tap ends with the role", rest).await;
    assert!(!tap.process.wait().await.unwrap().success());
    let log = || mesh.clouds.log(&ursa_harness::clouds::node_name(1));
    let audited = async || ["tap_started", "tap_ended"].map(|event| log().matches(event).count());
    wait::for_state("each tap has ended", audited, |[started, ended]| *started >= 3 && started == ended).await;
    wait::until("Envoy no longer logs its calls", async || {
        let before = statistics(&mesh, "filesystem.write_buffered").await;
        mesh.wait_for_good_calls(1).await;
        statistics(&mesh, "filesystem.write_buffered").await == before
    })
    .await;
    assert_eq!(statistics(&mesh, "listener_manager.listener_").await, listeners);
}

async fn sums_name_the_failing_instance(mesh: &mut OutageMesh) {
    mesh.fail("pay", 1, error);
    mesh.cells.iter_mut().for_each(super::mesh::OutageCase::start);
    let shares = async |service, from, expected: &[(usize, &str, u8)]| {
        let expected = Vec::from_iter(
            expected
                .iter()
                .map(|(index, zone, share)| json!([format!("{} in {zone}", instance(service, *index)), f64::from(*share)])),
        );
        let shares = async || {
            let (_, top) = mesh
                .clouds
                .ursactl(&["top", service, "--by", "instance", "--from", from, "--for", "3s", "--json"])
                .await
                .unwrap();
            let top: Value = serde_json::from_str(&top).unwrap();
            Vec::from_iter(
                items(&top["top"], "groups")
                    .iter()
                    .map(|group| json!([group["name"], group["failedShare"]])),
            )
        };
        wait::for_state("top has each instance", shares, |shares| *shares == expected).await;
    };
    tokio::join!(
        shares("pay", "grpc", &[(0, "west", 1), (1, "west", 0)]),
        shares("near", "tcp", &[(0, "east", 0)])
    );
}
