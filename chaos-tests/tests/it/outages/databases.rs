//! Outages of a real PostgreSQL behind pools of connections, and a service that becomes forty times slower.
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{self, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use ursa_test_kit::wait::{self, ConditionWaiter};
use ursa_test_kit::workloads::{CallSpec, ServerFault, WorkloadClient, WorkloadProtocol};

use super::mesh::{OutageMesh, service_ref};
use super::verdicts::{alarms, items, until_right};

const DATABASE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 15432);
const CALLER: Ipv4Addr = Ipv4Addr::new(127, 0, 9, 100);
/// A query that waits while another session holds the lock.
const LOCKED: &str = "select pg_advisory_xact_lock_shared(1)";
/// The time between two queries of a pool.
const PERIOD: Duration = Duration::from_millis(500);

/// Returns the query of the connection with this number, or `None` if it is idle.
type Query = fn(u32) -> Option<&'static str>;

/// Each service, with its pool's size, the caller's timeout in seconds, and the query of each connection during the outage.
const ROWS: [(&str, u32, u64, Query); 6] = [
    ("hung", 4, 3, |_| Some(LOCKED)),
    ("hung-without-timeout", 30, 900, |_| Some(LOCKED)),
    ("hung-at-once", 3, 900, |_| Some(LOCKED)),
    ("slow", 4, 900, |_| Some("select pg_sleep(2)")),
    ("idle", 4, 3, |_| None),
    ("long-query", 4, 900, |connection| (connection == 0).then_some(LOCKED)),
];

/// A client session. Source: PostgreSQL, "Frontend/Backend Protocol".
#[derive(Debug)]
struct Session(TcpStream);

impl Session {
    async fn open(address: SocketAddr) -> io::Result<Self> {
        let mut session = Self(TcpStream::connect(address).await?);
        session.exchange(b"", "\0\x03\0\0user\0postgres\0").await.map(|()| session)
    }

    /// Sends a message, and reads until the server is ready for the next one.
    async fn exchange(&mut self, kind: &[u8], text: &str) -> io::Result<()> {
        let length = u32::try_from(text.len() + 5).unwrap().to_be_bytes();
        self.0.write_all(&[kind, &length, text.as_bytes(), b"\0"].concat()).await?;
        loop {
            let (kind, mut body) = (self.0.read_u8().await?, vec![0; self.0.read_u32().await? as usize - 4]);
            self.0.read_exact(&mut body).await?;
            match kind {
                b'Z' => return Ok(()),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body))),
                _ => {}
            }
        }
    }
}

/// Runs one connection of a pool. It is replaced after a timeout or an error. `answers` counts the queries that succeed.
async fn keep_connection(address: SocketAddr, row: usize, place: u32, is_outage: watch::Receiver<bool>, answers: Arc<AtomicUsize>) {
    let (_, size, timeout, during) = ROWS[row];
    let mut session = Session::open(address).await.ok();
    let mut turns = tokio::time::interval_at(tokio::time::Instant::now() + PERIOD * place, PERIOD * size);
    turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        turns.tick().await;
        let Some(query) = (if *is_outage.borrow() { during(place) } else { Some("select 1") }) else {
            continue;
        };
        let asked = async {
            let mut open = match session.take() {
                Some(open) => open,
                None => Session::open(address).await?,
            };
            open.exchange(b"Q", query).await.map(|()| open)
        };
        session = tokio::time::timeout(Duration::from_secs(timeout), asked)
            .await
            .ok()
            .and_then(Result::ok);
        answers.fetch_add(session.is_some().into(), Relaxed);
    }
}

async fn start_postgres(mesh: &OutageMesh) -> Option<Child> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let Some(bin): Option<PathBuf> = versions
        .map(|version| version.path().join("bin"))
        .find(|bin| bin.join("initdb").exists())
    else {
        ursa_test_kit::skip("it needs PostgreSQL: apt-get install postgresql");
        return None;
    };
    let script = format!(
        "$0/initdb --no-sync -U postgres -A trust --locale C pg && \
         exec $0/postgres -D pg -h {} -p {} -k '' -c max_connections=300 -c dynamic_shared_memory_type=mmap",
        DATABASE.ip(),
        DATABASE.port()
    );
    // PostgreSQL refuses to run as root. Its processes and its shared memory end with these namespaces.
    let mut command = Command::new("unshare");
    command
        .args([
            "--map-user=65534",
            "--map-group=65534",
            "--ipc",
            "--pid",
            "--kill-child",
            "sh",
            "-c",
            &script,
        ])
        .arg(bin);
    command
        .current_dir(&mesh.clouds.paths.data)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    Some(mesh.clouds.west.start(command).await.unwrap())
}

/// Starts a service for each of the [`ROWS`], the HTTP service `api`, and their caller `shop`. Its outbounds have the ports from 20000 on.
async fn start_services(mesh: &mut OutageMesh) {
    for (host, (service, ..)) in (1..).zip(ROWS) {
        let inbound = json!([{"port": 80, "serviceAddress": DATABASE.ip(), "servicePort": DATABASE.port(), "protocol": "tcp"}]);
        let started = mesh.clouds.start_sidecar(
            "west",
            (service, service),
            Ipv4Addr::new(127, 0, 9, host),
            json!({"inbound": inbound}),
        );
        started.await.unwrap();
    }
    mesh.add_instance_in("east", "api", None).await;
    let services = Vec::from_iter(ROWS.map(|(service, ..)| service).into_iter().chain(["api"]));
    mesh.wait_for_services(&services).await;
    let outbound = (20_000..).zip(services).map(|(port, service)| {
        let mut backend = service_ref(service);
        backend["port"] = json!(80);
        json!({"address": CALLER, "port": port, "backendRef": backend})
    });
    let networking = json!({"outbound": Vec::from_iter(outbound)});
    mesh.clouds
        .start_sidecar("east", ("shop-1", "shop"), CALLER, networking)
        .await
        .unwrap();
}

#[tokio::test]
async fn hung_database_and_a_fortyfold_latency_raise_alarms_and_a_quiet_pool_raises_none() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    let Some(_postgres) = start_postgres(&mesh).await else { return };
    start_services(&mut mesh).await;
    let (east, west) = (mesh.clouds.east.clone(), mesh.clouds.west.clone());
    let mut lock = wait::for_state("PostgreSQL is up", async || west.run(Session::open(DATABASE)).await, Result::is_ok)
        .await
        .unwrap();
    mesh.fail("api", 1, |_| ServerFault::Delay(Duration::from_millis(25)));
    let http = east
        .run(WorkloadClient::start(WorkloadProtocol::Http1, (CALLER, 20_006).into()))
        .await;
    let _calls = [(); 3].map(|()| http.call_steadily(CallSpec::default(), PERIOD));
    let (is_outage, answers) = (watch::Sender::new(false), ROWS.map(|_| Arc::new(AtomicUsize::new(0))));
    for (port, (row, (_, size, ..))) in (20_000..).zip(ROWS.into_iter().enumerate()) {
        let address = SocketAddr::from((CALLER, port));
        wait::until("a session opens", async || east.run(Session::open(address)).await.is_ok()).await;
        for place in 0..size {
            let connection = keep_connection(address, row, place, is_outage.subscribe(), answers[row].clone());
            east.run(async { drop(tokio::spawn(connection)) }).await;
        }
    }
    let in_use = ConditionWaiter::new("each pool has had answers for 20 s").deadline(Duration::from_secs(60));
    in_use.until(async || answers.iter().all(|count| count.load(Relaxed) >= 40)).await;
    // On a busy machine, a sidecar reports less often, and so recognises a pool later.
    let mut totals = std::collections::BTreeSet::new();
    until_right("the sidecar has sent five more reports", async || {
        let traffic = mesh.global().get("/traffic?to=idle&window=1h").await.unwrap();
        totals.insert(traffic["total"]["receivedBytes"].as_u64());
        Vec::from_iter((totals.len() <= 5).then(|| format!("{totals:?}")))
    })
    .await;

    lock.exchange(b"Q", "select pg_advisory_lock(1)").await.unwrap();
    is_outage.send_replace(true);
    mesh.fail("api", 1, |_| ServerFault::Delay(Duration::from_secs(1)));
    let expected = [
        ("hung", "gave up"),
        ("hung-without-timeout", "got nothing back"),
        ("hung-at-once", "got nothing back"),
        ("api", "is slow"),
    ];
    until_right("each outage has its alarm", async || {
        let alarms = alarms(&mesh).await;
        let is_raised = |(service, words): &(&str, &str)| {
            alarms
                .iter()
                .any(|one| one["service"]["name"] == *service && one["reason"].to_string().contains(words))
        };
        Vec::from_iter(
            expected
                .iter()
                .filter(|row| !is_raised(row))
                .map(|row| format!("{row:?} is not in {alarms:?}")),
        )
    })
    .await;
    for (service, should_work, words) in [
        ("hung", false, "gave up"),
        ("hung-without-timeout", false, "nothing back"),
        ("hung-at-once", false, "nothing back"),
        ("slow", true, "cannot see inside"),
    ] {
        let (works, why) = mesh.clouds.ursactl(&["why", "shop", service]).await.unwrap();
        assert!(works == should_work && why.contains(words), "{why}");
    }
    let (_, traffic) = mesh.clouds.ursactl(&["traffic"]).await.unwrap();
    assert!(traffic.contains("* connect time"), "{traffic}");

    drop(lock);
    until_right("answers on the old connections show the recovery", async || {
        let is_acute = |alarm: &&Value| alarm["what"] == "failed" && alarm["recovering"].is_null();
        Vec::from_iter(alarms(&mesh).await.iter().filter(is_acute).map(Value::to_string))
    })
    .await;
    let events = mesh.global().get("/events?reason=CallsFail").await.unwrap();
    let events = Vec::from_iter(items(&events, "items").iter().map(|event| event["message"].to_string()));
    assert!(
        events.len() == 3 && events.iter().all(|message| message.contains("hung")),
        "{events:?}"
    );
}
