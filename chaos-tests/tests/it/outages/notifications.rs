//! The messages that a chat gets during outages of real calls.
use http::Method;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use ursa_harness::clouds::{node_name, proxies::resource};
use ursa_test_kit::{wait, webhook::Webhook, workloads::Server};

use super::applications::error;
use super::mesh::Mesh;

/// Restarts the global control plane with a webhook as its receiver.
pub async fn add_chat(mesh: &mut Mesh, settle: &str) -> Webhook {
    let clouds = &mut mesh.clouds;
    let chat = clouds.nodes[0].run(Webhook::start()).await;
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
async fn a_firewall_before_a_zones_control_plane_is_one_warning_and_fails_a_wait_for_all() {
    let Some(mut mesh) = Mesh::start().await else { return };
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
async fn a_chain_of_failures_is_one_message_and_a_rollback_is_another() {
    let Some(mut mesh) = Mesh::start().await else { return };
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
    mesh.servers["last"][0].iter().for_each(Server::recover);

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
