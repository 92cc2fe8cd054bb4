//! Tests notifications of real nodes, with a real Alertmanager, a webhook in Slack's place, and a receiver that hangs.

use std::{collections::BTreeSet, process::Stdio, sync::Arc};

use serde_json::{Value, json};
use tokio::process::{Child, Command};
use ursa_model::{Timestamp, labels::WritingControlPlane};
use ursa_runtime::tasks::TaskGroup;
use ursa_state::{Changeset, RequestId, WriteOp, records};
use ursa_store::{Store, StoreConfig, disk::RealDisk};
use ursa_test_kit::{wait, webhook::FakeWebhook};

use crate::nodes::{GlobalTestCluster, init, run};

const LINK: &str = "https://ursa.example.com/gui/#/alarms/";

fn configure(cluster: &GlobalTestCluster, receivers: &Value) {
    let settings = json!({"interval": "1s", "settle": "2s", "external_url": "https://ursa.example.com", "receivers": receivers});
    for n in 1..=cluster.size {
        let file = cluster.path(&format!("node{n}.yaml"));
        std::fs::write(
            &file,
            format!("{}notifications: {settings}\n", std::fs::read_to_string(&file).unwrap()),
        )
        .unwrap();
    }
}

/// Starts an Alertmanager that passes the alerts about zones on to `pager`. Skips the test if it is not installed.
fn alertmanager(cluster: &GlobalTestCluster, address: &str, pager: &FakeWebhook) -> Option<Child> {
    let of_zones = json!({"receiver": "pager", "matchers": ["alertname=UrsaAlarmZone"]});
    let config = json!({
        "route": {"receiver": "nobody", "group_by": ["alarm"], "group_wait": "0s", "group_interval": "1s", "routes": [of_zones]},
        "receivers": [{"name": "nobody"}, {"name": "pager", "webhook_configs": [{"url": pager.url}]}],
    });
    let (file, data) = (cluster.path("alertmanager.yaml"), cluster.path("alertmanager"));
    std::fs::write(&file, config.to_string()).unwrap();
    let mut command = Command::new("prometheus-alertmanager");
    command.args([
        "--config.file",
        &file,
        "--storage.path",
        &data,
        "--web.listen-address",
        address,
        "--cluster.listen-address=",
    ]);
    let child = command.stdin(Stdio::null()).kill_on_drop(true).spawn().ok();
    if child.is_none() {
        ursa_test_kit::skip("it needs Alertmanager: apt-get install prometheus-alertmanager");
    }
    child
}

/// Repeats a request until it succeeds, because the nodes may be electing a leader.
async fn send(cluster: &GlobalTestCluster, n: u8, method: &str, path: &str, body: Option<Value>) -> Value {
    let succeeded = |answer: &Option<(u16, Value)>| matches!(answer, Some((200 | 201, _)));
    let answer = wait::for_state(path, async || cluster.call(n, method, path, body.as_ref()).await, succeeded).await;
    answer.unwrap().1
}

/// Waits until the list of alarms at node `n` satisfies `accept`, and returns that list.
async fn listed(cluster: &GlobalTestCluster, n: u8, what: &str, accept: impl FnMut(&Value) -> bool) -> Value {
    wait::for_state(what, async || send(cluster, n, "GET", "/alarms", None).await, accept).await
}

/// Creates a zone that never connects, so that a check fails.
async fn add_zone(cluster: &GlobalTestCluster) {
    send(
        cluster,
        1,
        "PUT",
        "/zones/north",
        Some(json!({"type": "Zone", "name": "north", "enabled": true})),
    )
    .await;
}

fn of_zone(list: &Value) -> &Value {
    let found = list["items"].as_array().unwrap().iter().find(|alarm| alarm["topic"] == "Zone");
    found.unwrap_or(&Value::Null)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incident_notifies_once_despite_leader_change_and_hung_receiver() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    let (chat, pager, address) = (
        FakeWebhook::start().await,
        FakeWebhook::start().await,
        format!("{}:9093", cluster.ip(1)),
    );
    let Some(_alertmanager) = alertmanager(&cluster, &address, &pager) else {
        return;
    };
    let hung = std::net::TcpListener::bind((cluster.ip(1), 0)).unwrap();
    let receivers = json!({
        "a-hung": {"type": "slack", "url": format!("http://{}/hush", hung.local_addr().unwrap())},
        "chat": {"type": "slack", "url": chat.url},
        "pager": {"type": "alertmanager", "url": format!("http://{address}")},
    });
    configure(&cluster, &receivers);
    let leader = cluster.start_all().await;
    add_zone(&cluster).await;
    let list = listed(&cluster, 1, "two receivers have it", |list| {
        of_zone(list)["notified"] == json!(["chat", "pager"])
    })
    .await;
    let id = of_zone(&list)["id"].as_str().unwrap();
    let first = chat.wait_for("Critical: Zone north is not connected").await;
    assert!(
        first.contains("What to do: Start its control plane") && first.ends_with(&format!("{LINK}{id}")),
        "{first}"
    );
    let alert = wait::until("Alertmanager pages", async || pager.documents().pop()).await["alerts"][0].take();
    assert_eq!(
        alert["labels"],
        json!({"alertname": "UrsaAlarmZone", "alarm": id, "code": "zone-offline", "severity": "critical", "zone": "north"})
    );
    assert_eq!(alert["generatorURL"], format!("{LINK}{id}"));

    cluster.kill(leader);
    let [stays, other] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    chat.wait_for(&format!("Warning: Node {leader} of the global control plane")).await;
    for n in [stays, other] {
        send(
            &cluster,
            n,
            "POST",
            &format!("/alarms/{id}/_acknowledge"),
            Some(json!({"comment": "<!channel> mine"})),
        )
        .await;
    }
    chat.wait_for("mesh-system:admin takes care of it: &lt;!channel&gt; mine").await;
    assert!(cluster.log(stays).contains(&format!("acknowledge alarm {id}")), "it is audited");
    send(&cluster, stays, "DELETE", "/zones/north", None).await;
    chat.wait_for("Resolved: Zone north").await;
    let statuses = async || Vec::from_iter(pager.documents().into_iter().map(|mut page| page["status"].take()));
    wait::for_state("Alertmanager resolves it", statuses, |all| *all == ["firing", "resolved"]).await;

    listed(&cluster, other, "the hung receiver is named", |list| {
        list["receivers"][0]["problem"].is_string()
    })
    .await;
    let mut shown = cluster.log(stays) + &cluster.log(other);
    for path in ["/_health", "/config"] {
        shown += &send(&cluster, stays, "GET", path, None).await.to_string();
    }
    assert!(shown.contains("Notifications do not reach a-hung: it does not answer") && !shown.contains("hush"));

    cluster.kill(other);
    let alone = format!("Node {stays} of the global control plane cannot use its store");
    chat.wait_for(&format!("Critical: {alone}")).await;
    cluster.start(other);
    chat.wait_for(&format!("Resolved: {alone}")).await;
    let texts = chat.texts_with("Zone north");
    let titles = Vec::from_iter(texts.iter().filter_map(|text| text.split(':').next()));
    assert_eq!(titles, ["Critical", "Acknowledged", "Resolved"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledgement_is_stored_without_a_receiver_and_survives_restart() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    configure(&cluster, &json!({}));
    cluster.start_all().await;
    add_zone(&cluster).await;
    let list = cluster.get(1, "/alarms").await;
    let path = format!("/alarms/{}/_acknowledge", of_zone(&list)["id"].as_str().unwrap());
    let status = async |cluster: &GlobalTestCluster, path: &str, body: Value| cluster.call(1, "POST", path, Some(&body)).await.unwrap().0;
    assert_eq!(status(&cluster, "/alarms/0/_acknowledge", json!({})).await, 404);
    assert_eq!(status(&cluster, &path, json!({"comment": "ä".repeat(301)})).await, 400);
    assert_eq!(status(&cluster, &path, json!({"comment": "ä".repeat(300)})).await, 200);
    let history = cluster.get(1, "/_history").await;
    let newest = history["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|entry| entry["actor"] == "mesh-system:admin");
    assert_eq!(newest.unwrap()["changes"][0]["name"], "north", "an alarm is no change of the mesh");
    assert_eq!(cluster.call_with(None, 1, "GET", "/alarms", None).await.unwrap().0, 401);
    cluster.kill(1);
    let file = cluster.path("node1.yaml");
    std::fs::write(
        &file,
        std::fs::read_to_string(&file).unwrap() + "login: { anonymous_reads: true }\n",
    )
    .unwrap();
    cluster.start_all().await;
    assert_eq!(
        of_zone(&cluster.get(1, "/alarms").await)["acknowledged"]["comment"],
        "ä".repeat(300)
    );
    let (_, anonymous) = cluster.call_with(None, 1, "GET", "/alarms", None).await.unwrap();
    let shown = &of_zone(&anonymous)["acknowledged"];
    assert!(shown["at"].is_string() && shown["by"] == "" && shown["comment"] == "", "{shown}");
    send(&cluster, 1, "DELETE", "/zones/north", None).await;
    listed(&cluster, 1, "it is resolved", |list| of_zone(list)["state"] == "resolved").await;
    assert_eq!(status(&cluster, &path, json!({})).await, 409);
}

/// Returns a MeshTrust whose CA expires in 23 hours.
fn expiring_trust(mesh: &str) -> Value {
    let (domain, now) = ("old.example".parse().unwrap(), time::OffsetDateTime::now_utc());
    let made = now - ursa_pki::ca::CA_LIFETIME + time::Duration::minutes(23 * 60 + 30);
    let bundle = json!({"type": "Pem", "pem": {"value": ursa_pki::CertificateAuthority::generate(&domain, made).unwrap().cert_pem}});
    json!({"type": "MeshTrust", "mesh": mesh, "name": "old", "spec": {"trustDomain": "old.example", "caBundles": [bundle]}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiring_ca_reaches_the_team_of_its_mesh_and_a_silenced_zone_reaches_nobody() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    let (all, team) = (FakeWebhook::start().await, FakeWebhook::start().await);
    let receivers = json!({"all": {"type": "slack", "url": all.url}, "team": {"type": "slack", "url": team.url, "meshes": ["b"]}});
    configure(&cluster, &receivers);
    cluster.start_all().await;
    send(
        &cluster,
        1,
        "PUT",
        "/zones/north",
        Some(json!({"type": "Zone", "name": "north", "enabled": false})),
    )
    .await;
    let has_warning = async |method, path| {
        send(&cluster, 1, method, path, None)
            .await
            .to_string()
            .contains("team selects nothing with mesh b")
    };
    assert!(has_warning("GET", "/_health").await && has_warning("GET", "/alarms").await);
    for (name, seconds) in [("nort", 60), ("", 60), ("north", 0), ("north", 7 * 86_400 + 1)] {
        let answer = cluster
            .call(1, "POST", "/alarms/_silences", Some(&json!({"name": name, "seconds": seconds})))
            .await;
        assert_eq!(answer.unwrap().0, 400, "{name} {seconds}");
    }
    let silence = send(
        &cluster,
        1,
        "POST",
        "/alarms/_silences",
        Some(json!({"name": "north", "seconds": 7 * 86_400})),
    )
    .await;
    add_zone(&cluster).await;
    for mesh in ["a", "b"] {
        send(
            &cluster,
            1,
            "PUT",
            &format!("/meshes/{mesh}"),
            Some(json!({"type": "Mesh", "name": mesh})),
        )
        .await;
        send(
            &cluster,
            1,
            "PUT",
            &format!("/meshes/{mesh}/meshtrusts/old"),
            Some(expiring_trust(mesh)),
        )
        .await;
    }
    for (chat, mesh) in [(&all, "a"), (&all, "b"), (&team, "b")] {
        chat.wait_for(&format!("Warning: A CA of trust domain old.example expires in 23h (mesh {mesh})"))
            .await;
    }
    assert_eq!(all.texts_with("north"), [""; 0]);
    assert_eq!(of_zone(&cluster.get(1, "/alarms").await)["silence"], silence["id"]);
    send(
        &cluster,
        1,
        "DELETE",
        &format!("/alarms/_silences/{}", silence["id"].as_str().unwrap()),
        None,
    )
    .await;
    all.wait_for("Critical: Zone north").await;
    assert_eq!(team.texts_with("").len(), 1);
    assert!(!has_warning("GET", "/_health").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_is_obeyed_and_a_refused_message_holds_up_no_other() {
    init();
    let (mut cluster, chat) = (GlobalTestCluster::prepare(1), FakeWebhook::start().await);
    chat.refuse("Zone north", 4);
    configure(&cluster, &json!({"chat": {"type": "slack", "url": chat.url}}));
    cluster.start_all().await;
    add_zone(&cluster).await;
    chat.wait_for("Zone north").await;
    send(
        &cluster,
        1,
        "PUT",
        "/zones/south",
        Some(json!({"type": "Zone", "name": "south", "enabled": true})),
    )
    .await;
    chat.wait_for("Zone south").await;
    let times = chat.times();
    assert!((times[1] - times[0]).as_secs() >= 4, "{times:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_resolves_alerts_missing_from_the_backup_and_reuses_no_id() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    let (pager, address) = (FakeWebhook::start().await, format!("{}:9093", cluster.ip(1)));
    let Some(_alertmanager) = alertmanager(&cluster, &address, &pager) else {
        return;
    };
    configure(
        &cluster,
        &json!({"pager": {"type": "alertmanager", "url": format!("http://{address}")}}),
    );
    cluster.start_all().await;
    let [config, key, file, data] = ["node1.yaml", "key", "b.age", "data1"].map(|name| cluster.path(name));
    let done = |args: &[&str]| {
        let output = run(args);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let recipient = done(&["backup", "keys", "--out", &key]);
    done(&["backup", "--config", &config, "--out", &file, "--recipient", recipient.trim()]);
    add_zone(&cluster).await;
    let old = wait::until("Alertmanager pages", async || pager.documents().pop()).await["groupLabels"].take();
    cluster.stop(1).await;
    std::fs::remove_dir_all(&data).unwrap();
    done(&[
        "restore",
        "--from",
        &file,
        "--identity",
        &key,
        "--config",
        &config,
        "--data-dir",
        &data,
    ]);
    cluster.start_all().await;
    wait::until("the token is written", async || {
        crate::nodes::data(&cluster, 1, "admin-user-token").exists()
    })
    .await;
    add_zone(&cluster).await;
    let pages = async || {
        BTreeSet::from_iter(
            pager
                .documents()
                .iter()
                .map(|page| (page["groupLabels"] == old, page["status"] == "firing")),
        )
    };
    let wanted = BTreeSet::from([(true, true), (true, false), (false, true)]);
    wait::for_state("only the old alert ends", pages, |all| *all == wanted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_works_beside_unreadable_records_and_reports_them() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    cluster.start_all().await;
    cluster.stop(1).await;
    let names = [
        "ursa-alarms",
        "ursa-members",
        "ursa-token-user-999999999999-a",
        "ursa-zone-drain-north",
    ];
    let (tasks, dir) = (TaskGroup::new(), cluster.dir.path().join("data1"));
    let store = Store::open(StoreConfig::new(&dir, 1), Arc::new(RealDisk), &tasks).await.unwrap();
    let ops = names.map(|name| WriteOp::Put(records::put(WritingControlPlane::Global, name, "{").unwrap()));
    store
        .propose(Changeset::atomic(RequestId(1), Timestamp::now(), ops.into()))
        .await
        .unwrap();
    store.shutdown().await.unwrap();
    drop((store, tasks));

    let chat = FakeWebhook::start().await;
    configure(&cluster, &json!({"chat": {"type": "slack", "url": chat.url}}));
    cluster.start_all().await;
    add_zone(&cluster).await;
    chat.wait_for("cannot use its store").await;
    let health = send(&cluster, 1, "GET", "/_health", None).await.to_string();
    for message in names.map(|name| format!("The stored record {name} cannot be read")) {
        assert!(health.contains(&message), "{message}: {health}");
        wait::until(&message, async || cluster.log(1).contains(&message)).await;
    }
}
