//! The supervisor with a real Envoy.
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::testing::{CannedReply, FakeApp, FakeControlPlane, TOKEN, get, static_bootstrap};
use prometheus_client::metrics::counter::Counter;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use ursa_proxy::control_plane::{ControlPlaneClient, RetrySchedule};
use ursa_proxy::envoy::KillSwitch;
use ursa_proxy::metrics::SupervisorMetrics;
use ursa_proxy::readiness::{self, SupervisorPhase};
use ursa_proxy::supervisor::Error;
use ursa_proxy::token::DataplaneToken;
use ursa_proxy::{EnvoyAdminClient, EnvoySupervisor, ProxyConfig, ProxySpec};
use ursa_runtime::config::RedactedValue;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::{CancellationToken, Readiness, TaskExitPolicy, TaskGroup, serve};
use ursa_test_kit::{network, patience, wait};

struct Proxy {
    tasks: TaskGroup,
    cp: FakeControlPlane,
    dir: TempDir,
    phases: watch::Receiver<SupervisorPhase>,
    readiness: Readiness,
    metrics: SupervisorMetrics,
    switch: KillSwitch,
    ready: SocketAddr,
}

impl Proxy {
    /// Creates a supervisor without starting it. Its readiness endpoint is already served.
    async fn new(envoy: PathBuf, bootstrap: impl FnOnce(&std::path::Path) -> String, drain: Duration) -> (Self, EnvoySupervisor) {
        let (tasks, dir) = (TaskGroup::new(), tempfile::tempdir().unwrap());
        let work_dir = dir.path().join("w");
        ursa_runtime::fs::create_dir(&work_dir, 0o700).unwrap();
        let yaml = bootstrap(&work_dir);
        let cp = FakeControlPlane::start(&tasks, &dir.path().join("tls"), [CannedReply::bootstrap(&yaml)]).await;
        let (phase, phases) = watch::channel(SupervisorPhase::Starting);
        let (readiness, metrics, switch) = (Readiness::new(), SupervisorMetrics::default(), KillSwitch::default());

        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let ready = listener.local_addr().unwrap();
        let (router, owner) = (readiness::router(phases.clone(), Readiness::new()), tasks.clone());
        tasks.spawn("readiness", TaskExitPolicy::Ignore, |cancel| {
            serve::http(listener, router, serve::ListenerLimits::default(), owner, cancel)
        });

        let mut config = ProxyConfig::default();
        config.drain.time = drain;
        config.drain.quiet = Duration::from_millis(300);
        config.envoy.concurrency = Some(1);
        let retry = RetrySchedule {
            backoff: Duration::from_millis(50),
            max_duration: Duration::from_secs(10),
        };
        let client = ControlPlaneClient::new(vec![cp.url.parse().unwrap()], cp.ca_pem.as_bytes(), retry, Counter::default()).unwrap();
        let supervisor = EnvoySupervisor {
            config,
            spec: ProxySpec::new("default", "test"),
            client,
            envoy,
            work_dir,
            given_ca: None,
            token: DataplaneToken::new(Some(RedactedValue::new(TOKEN.to_owned()))),
            tasks: tasks.clone(),
            switch: switch.clone(),
            guarded: false,
            phase,
            readiness: readiness.clone(),
            metrics: metrics.clone(),
            hot_restart: None,
            logs_to_stdout: false,
            pre_stop: ursa_runtime::CancellationToken::new(),
        };
        (
            Self {
                tasks,
                cp,
                dir,
                phases,
                readiness,
                metrics,
                switch,
                ready,
            },
            supervisor,
        )
    }

    async fn readiness(&self) -> String {
        get(self.ready, "/ready").await.unwrap()
    }

    async fn wait_ready(&self) {
        wait::until("readiness 200", async || self.readiness().await.starts_with("HTTP/1.1 200")).await;
    }

    fn admin(&self) -> EnvoyAdminClient {
        match &*self.phases.borrow() {
            SupervisorPhase::Running(admin) => admin.clone(),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn running_request_is_not_cut_by_the_drain() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let workload = TaskGroup::new();
    let (app, listen) = (FakeApp::start(&workload).await, network::next_address());
    let upstream = app.address;
    // The drain limit is far longer than the test's own timeout. So the drain can only end because the last connection closes.
    let limit = patience::deadline() * 10;
    let (proxy, supervisor) = Proxy::new(
        envoy,
        |dir| static_bootstrap(&dir.join("kuma-envoy-admin.sock"), listen, upstream),
        limit,
    )
    .await;
    assert!(proxy.readiness().await.contains("503") && proxy.readiness().await.ends_with("NOT_READY: starting"));

    let cancel = CancellationToken::new();
    let running = tokio::spawn(supervisor.run(cancel.clone()));
    proxy.wait_ready().await;
    wait::until("the readiness guard", async || proxy.readiness.is_ready()).await;
    assert_eq!(proxy.metrics.envoy_live.get(), 1);
    let admin = proxy.admin();
    let bootstrap = proxy.dir.path().join("w/bootstrap.yaml");
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(bootstrap).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    assert!(get(listen, "/").await.unwrap().ends_with("whole"));
    let before = admin.connections().await.unwrap();
    assert!(before.total >= 1, "{before:?}");
    assert!(admin.config_dump().await.unwrap().starts_with(b"{"));
    let stats = admin.stats("server.live").await.unwrap();
    assert_eq!(String::from_utf8_lossy(&stats).trim(), "server.live: 1");

    // Ask the proxy to stop while a request is in flight.
    let slow = tokio::spawn(get(listen, "/slow"));
    app.slow_request_arrived().await;
    cancel.cancel();
    wait::until("TERMINATING", async || proxy.readiness().await.ends_with("TERMINATING")).await;
    wait::until("Envoy drains", async || {
        admin.ready().await.is_ok_and(|state| state.text == "DRAINING")
    })
    .await;
    assert_eq!(admin.connections().await.unwrap().active, 1);
    // A client that does not know of the drain yet is still served, and is told to close its connection.
    let late = get(listen, "/").await.unwrap();
    assert!(late.contains("connection: close") && late.ends_with("whole"), "{late}");
    assert!(!running.is_finished(), "a request is on its way");
    app.release();
    let answer = slow.await.unwrap().unwrap();
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("whole"), "{answer}");
    wait::within("the drain ends", running).await.unwrap().unwrap();
    assert!(admin.ready().await.is_err(), "Envoy is gone");
    assert_eq!((proxy.metrics.envoy_live.get(), proxy.metrics.drain_connections_cut.get()), (0, 0));
    proxy.tasks.shutdown(Duration::from_secs(5)).await;
    assert_eq!(proxy.tasks.running(), Vec::<String>::new());
}

#[tokio::test]
async fn drain_cuts_open_connections_at_the_time_limit() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let workload = TaskGroup::new();
    let (app, listen) = (FakeApp::start(&workload).await, network::next_address());
    let upstream = app.address;
    let limit = Duration::from_millis(700);
    let (proxy, supervisor) = Proxy::new(envoy, |dir| static_bootstrap(&dir.join("a.sock"), listen, upstream), limit).await;
    let cancel = CancellationToken::new();
    let running = tokio::spawn(supervisor.run(cancel.clone()));
    proxy.wait_ready().await;
    let endless = tokio::spawn(get(listen, "/slow"));
    app.slow_request_arrived().await;
    let asked = Instant::now();
    cancel.cancel();
    wait::within("the supervisor ends", running).await.unwrap().unwrap();
    assert!(asked.elapsed() >= limit);
    assert_eq!(proxy.metrics.drain_connections_cut.get(), 1);
    let cut = endless.await.unwrap();
    assert!(!cut.as_ref().is_ok_and(|answer| answer.contains("200")), "{cut:?}");
}

/// Open connections get half of the drain time, even if the control plane never responds.
#[tokio::test]
async fn unresponsive_control_plane_leaves_drain_time_for_open_connections() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let workload = TaskGroup::new();
    let (app, listen) = (FakeApp::start(&workload).await, network::next_address());
    let upstream = app.address;
    let limit = Duration::from_secs(16);
    let (proxy, mut supervisor) = Proxy::new(envoy, |dir| static_bootstrap(&dir.join("a.sock"), listen, upstream), limit).await;
    supervisor.config.drain.withdraw = limit * 2;
    proxy.cp.leave_drains_unanswered();
    let cancel = CancellationToken::new();
    let running = tokio::spawn(supervisor.run(cancel.clone()));
    proxy.wait_ready().await;
    let admin = proxy.admin();
    let slow = tokio::spawn(get(listen, "/slow"));
    app.slow_request_arrived().await;
    cancel.cancel();
    wait::until("Envoy drains", async || {
        admin.ready().await.is_ok_and(|state| state.text == "DRAINING")
    })
    .await;
    app.release();
    let answer = slow.await.unwrap().unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    wait::within("the supervisor ends", running).await.unwrap().unwrap();
    assert_eq!(proxy.metrics.drain_connections_cut.get(), 0);
    proxy.tasks.shutdown(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn bootstrap_rejection_error_quotes_envoys_log() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let bootstrap = |dir: &std::path::Path| {
        let socket = dir.join("a.sock");
        format!(
            "admin: {{address: {{pipe: {{path: {}}}}}}}\nno_such_field: {TOKEN}\n",
            socket.display()
        )
    };
    let (proxy, supervisor) = Proxy::new(envoy, bootstrap, Duration::from_secs(1)).await;
    let result = wait::within("the supervisor ends", supervisor.run(CancellationToken::new())).await;
    let error = result.unwrap_err();
    let text = ErrorChain(&error).to_string();
    assert!(matches!(error, Error::Died { was_live: false, .. }), "{text}");
    assert!(text.contains("exit code 1") && text.contains("no_such_field"), "{text}");
    assert!(!text.contains(TOKEN), "{text}");
    assert!(proxy.readiness().await.contains("503"));
}

#[tokio::test]
async fn envoy_that_is_killed_ends_the_proxy() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let workload = TaskGroup::new();
    let (app, listen) = (FakeApp::start(&workload).await, network::next_address());
    let upstream = app.address;
    let (proxy, supervisor) = Proxy::new(
        envoy,
        |dir| static_bootstrap(&dir.join("a.sock"), listen, upstream),
        Duration::from_secs(1),
    )
    .await;
    let running = tokio::spawn(supervisor.run(CancellationToken::new()));
    proxy.wait_ready().await;
    wait::until("live", async || proxy.metrics.envoy_live.get() == 1).await;
    proxy.switch.kill();
    let error = wait::within("the supervisor ends", running).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Died { was_live: true, .. }), "{error}");
    assert!(error.to_string().contains("signal SIGKILL"), "{error}");
}
