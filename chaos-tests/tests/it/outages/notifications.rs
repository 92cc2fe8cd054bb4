//! The messages that a chat gets during outages of real calls.
use std::time::Duration;

use http::Method;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use ursa_harness::clouds::{node_name, proxies::resource};
use ursa_test_kit::{wait, webhook::FakeWebhook, workloads::WorkloadServer};

use super::applications::error;
use super::mesh::{COLUMNS, OutageCase, OutageMesh};
use super::verdicts::items;

/// Restarts the global control plane with a webhook as its receiver.
pub async fn add_chat(mesh: &mut OutageMesh, settle: &str) -> FakeWebhook {
    let clouds = &mut mesh.clouds;
    let chat = clouds.nodes[0].run(FakeWebhook::start()).await;
    let address: std::net::SocketAddr = chat.url.split('/').nth(2).unwrap().parse().unwrap();
    for id in 1..=clouds.nodes.len() {
        // The webhook listens on the loopback of the first node's host.
        if id > 1 {
            let (host, first) = (&clouds.nodes[id - 1], clouds.nodes[0].clone());
            let listener = host.run(TcpListener::bind(address)).await.unwrap();
            tokio::spawn(async move {
                while let Ok((mut from, _)) = listener.accept().await {
                    let mut to = first.run(TcpStream::connect(address)).await.unwrap();
                    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
                }
            });
        }
        let file = clouds.paths.data.join(format!("{}.yaml", node_name(id)));
        let mut config: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        config["notifications"] = json!({"interval": "2s", "settle": settle, "receivers": {"chat": {"type": "slack", "url": chat.url}}});
        std::fs::write(file, config.to_string()).unwrap();
        clouds.signal(&node_name(id), Signal::SIGTERM).unwrap().wait().await.unwrap();
        clouds.start_node(id).await.unwrap();
        clouds.leader().await.unwrap();
    }
    chat
}

#[tokio::test]
async fn firewalled_zone_control_plane_warns_once_and_fails_wait_for_all() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    let chat = add_chat(&mut mesh, "4s").await;
    mesh.add_service("cart", 2).await;
    mesh.add_service("pay", 1).await;
    mesh.call(&["cart"], 1, 5).await;
    let ursactl = async |words: &str| {
        let (succeeded, output, notes) = mesh.clouds.ursactl_with_notes(&Vec::from_iter(words.split(' '))).await.unwrap();
        (succeeded, output + &notes)
    };
    let nft = async |rules: &str| {
        let mut command = tokio::process::Command::new("nft");
        command.arg(rules);
        assert!(
            mesh.clouds
                .host("west")
                .start(command)
                .await
                .unwrap()
                .wait()
                .await
                .unwrap()
                .success()
        );
    };
    wait::for_state(
        "calls are counted",
        async || ursactl("traffic").await,
        |(_, text)| text.contains("cart"),
    )
    .await;
    let (is_silenced, text) = ursactl("alarms silence pay --for 1h").await;
    assert!(is_silenced && text.contains("silence of pay of mesh default until"), "{text}");

    nft(
        "add table ip cut; add chain ip cut in { type filter hook input priority 0; }; add rule ip cut in tcp flags & rst != 0 accept; \
         add rule ip cut in tcp dport 5678 reject with tcp reset; add rule ip cut in tcp sport 5678 reject with tcp reset",
    )
    .await;
    // The zone notices at once that all connections are gone if it has something to send.
    let timeout = json!({"rules": [{"default": {"idleTimeout": "7m"}}]});
    mesh.global().put(resource("MeshTimeout", "idle", timeout)).await.unwrap();
    let warning = "No proxy of west reaches its control plane. Calls still work";
    chat.wait_for(&format!("Warning: {warning}")).await;
    let (is_well, text) = ursactl("check").await;
    assert!(is_well && text.contains(warning), "{text}");
    let (is_done, text) = ursactl("delete meshtimeout idle --wait=all --timeout 5s").await;
    assert!(
        !is_done && text.contains("proxies of zone west are not connected") && text.contains("cart-1"),
        "{text}"
    );

    nft("delete table ip cut").await;
    chat.wait_for(&format!("Resolved: {warning}")).await;
    assert_eq!(chat.texts_with("cannot call"), [""; 0]);
}

#[tokio::test]
async fn denial_and_stranger_page_nobody_but_a_removed_permission_pages_until_it_is_accepted() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    let chat = add_chat(&mut mesh, "4s").await;
    let permission = |name: &str, service: &str, list: &str, callers: &[&str]| {
        let id = |caller| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default.east.mesh.local/workload/{caller}")}});
        let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": service}});
        let rule = json!({"default": {list: Vec::from_iter(callers.iter().map(id))}});
        resource("MeshTrafficPermission", name, json!({"targetRef": target, "rules": [rule]}))
    };
    let (global, callers) = (mesh.global(), COLUMNS.map(|column| column.name));
    global.put(permission("all", "cart", "allow", &callers)).await.unwrap();
    mesh.add_service("cart", 1).await;
    mesh.add_instance_in("east", "vault", None).await;
    let cells = mesh.add_callers("", &["cart", "vault"], 1).await;
    mesh.cells[cells].iter_mut().for_each(OutageCase::start);
    for cell in mesh.cells_of("cart") {
        let works = async || cell.outcomes().iter().filter(|outcome| outcome.is_ok()).count() >= 5;
        wait::until(&format!("{cell} works"), works).await;
    }
    let ursactl = async |words: &str| {
        let (succeeded, output, notes) = mesh.clouds.ursactl_with_notes(&Vec::from_iter(words.split(' '))).await.unwrap();
        (succeeded, output + &notes)
    };
    let wait = |what| wait::ConditionWaiter::new(what).deadline(Duration::from_secs(90));

    global
        .put(permission("shut", "cart", "deny", &["grpc", "tcp", "greeting"]))
        .await
        .unwrap();
    let notices = [
        "Calls from greeting, grpc, tcp to cart in west are denied",
        "Calls from greeting, grpc, http, tcp to vault in east are not allowed",
    ];
    let has_notices = |alarms: &Value| notices.iter().all(|notice| alarms.to_string().contains(notice));
    for plane in [mesh.global(), mesh.clouds.zone("east").unwrap()] {
        let alarms = async || plane.get("/traffic/alarms").await.unwrap();
        let alarms = wait("the refusals are notices").for_state(alarms, has_notices).await;
        assert!(items(&alarms, "alarms").iter().all(|one| one["blame"] == "denial"), "{alarms}");
    }
    let (is_well, text) = ursactl("check").await;
    assert!(is_well && text.contains("shut, written by mesh-system:admin"), "{text}");
    assert!(!text.contains("rollback"), "{text}");
    assert_eq!(chat.texts_with("Critical"), [""; 0]);
    for reason in ["CallsFail", "CallsRefused"] {
        let (succeeded, events) = ursactl(&format!("events --reason {reason}")).await;
        assert!(succeeded && !events.contains("calls from"), "{events}");
    }

    global.put(permission("all", "cart", "allow", &["tcp"])).await.unwrap();
    let page = "Critical: Calls to cart in west are refused";
    wait("the removed permission pages")
        .until(async || !chat.texts_with(page).is_empty())
        .await;
    let message = chat.wait_for(page).await;
    assert!(
        message.contains("MeshTrafficPermission all") && !message.contains("shut"),
        "{message}"
    );
    assert!(!ursactl("check").await.0);
    assert!(ursactl("alarms accept cart").await.0);
    chat.wait_for("Accepted: Calls to cart in west are refused").await;
    // An outage would return within 30 calls.
    let http = mesh.cells_of("cart").next().unwrap();
    let calls = http.outcomes().len() + 40;
    wait("more calls are refused").until(async || http.outcomes().len() >= calls).await;
    let (is_well, text) = ursactl("check").await;
    assert!(
        is_well && chat.texts_with("Critical").len() == 1,
        "{text} {:#?}",
        chat.texts_with("")
    );
}

#[tokio::test]
async fn failure_chain_and_rollback_send_one_notification_each() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    let chat = add_chat(&mut mesh, "4s").await;
    mesh.add_service("last", 1).await;
    mesh.add_instance("middle", Some("last")).await;
    mesh.call(&["middle"], 1, 5).await;

    mesh.fail("last", 1, error);
    let message = chat.wait_for(" in west fail").await;
    assert!(message.starts_with("Critical: ") && message.contains("last in west"), "{message}");
    let id = message.rsplit('/').next().unwrap();
    let list = async || mesh.clouds.ursactl(&["alarms"]).await.unwrap().1;
    wait::for_state("the alarm names the consequence", list, |list| {
        list.contains("This affects middle in west")
    })
    .await;
    let (done, shown) = mesh.clouds.ursactl(&["alarms", "ack", id, "--comment", "mine"]).await.unwrap();
    assert!(done && shown.contains("by mesh-system:admin: mine"), "{shown}");
    chat.wait_for("Acknowledged: ").await;
    mesh.servers["last"][0].iter().for_each(WorkloadServer::recover);

    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "http"}});
    let patch = json!({"cluster": {"operation": "Add", "value": "name: refused\ntype: EDS\nconnectTimeout: 1s"}});
    let refused = resource(
        "MeshProxyPatch",
        "refused",
        json!({"targetRef": target, "default": {"appendModifications": [patch]}}),
    );
    let rollout = json!({"name": "bad", "waves": "east", "put": [refused]});
    mesh.global()
        .call(Method::POST, "/meshes/default/rollouts", Some(rollout))
        .await
        .unwrap();
    chat.wait_for("Warning: Rollout bad was rolled back").await;

    chat.wait_for(&message.lines().next().unwrap().replace("Critical", "Resolved"))
        .await;
    for (words, count) in [(" in west fail: ", 3), ("Rollout bad", 1)] {
        assert_eq!(chat.texts_with(words).len(), count, "{:#?}", chat.texts_with(""));
    }
}
