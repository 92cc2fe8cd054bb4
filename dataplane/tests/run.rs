//! Runs `dataplane` as a process against a control plane over real TLS. The last tests use a real Envoy.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

#[path = "../../shared/proxy/src/testing/mod.rs"]
mod testing;

use std::net::SocketAddr;
use std::path::Path;

use axum::Router;
use axum::routing::post;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;
use testing::{CannedReply, FakeApp, FakeControlPlane, RunningProgram, TOKEN, get, static_bootstrap, with_ads};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use ursa_proxy::admin::{AdminAddress, EnvoyAdminClient};
use ursa_runtime::hot_restart::{self, HotRestartOutcome};
use ursa_runtime::{TaskExitPolicy, TaskGroup, serve};
use ursa_test_kit::{network, wait};

const BINARY: &str = env!("CARGO_BIN_EXE_dataplane");
/// The feature flag that tells a control plane to read the redirection settings from the request.
const TRANSPARENT_PROXY: &str = "feature-transparent-proxy-in-dataplane-metadata";
const DATAPLANE: &str = "{type: Dataplane, mesh: default, name: {{ name }}, networking: {address: 127.0.0.1}}";

/// A temporary folder with everything that one proxy needs.
struct Site {
    dir: TempDir,
    tasks: TaskGroup,
    ready: SocketAddr,
}

impl Site {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("token"), format!("{TOKEN}\n")).unwrap();
        Self {
            dir,
            tasks: TaskGroup::new(),
            ready: network::next_address(),
        }
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_string_lossy().into_owned()
    }

    fn socket(&self) -> std::path::PathBuf {
        self.dir.path().join("w/kuma-envoy-admin.sock")
    }

    async fn control_plane(&self, reply: CannedReply) -> FakeControlPlane {
        FakeControlPlane::start(&self.tasks, &self.dir.path().join("tls"), [reply]).await
    }

    /// Starts the program with the flags of a typical kuma-dp unit file, and some environment variables.
    fn run(&self, cp: &FakeControlPlane, envoy: &Path) -> RunningProgram {
        self.run_with(cp, envoy, &[])
    }

    fn run_with(&self, cp: &FakeControlPlane, envoy: &Path, more: &[String]) -> RunningProgram {
        let ca = cp.ca_file.to_string_lossy();
        let arguments = [
            "run".to_owned(),
            format!("--ca-cert-file={ca}"),
            format!("--dataplane-token-file={}", self.path("token")),
            format!("--dataplane={DATAPLANE}"),
            "--dataplane-var=name=web-1".to_owned(),
            format!("--work-dir={}", self.path("w")),
            format!("--readiness-port={}", self.ready.port()),
            "--drain-quiet=200ms".to_owned(),
            "--concurrency=1".to_owned(),
        ];
        let environment = [
            ("KUMA_CONTROL_PLANE_URL", cp.url.as_str()),
            ("KUMA_DATAPLANE_DRAIN_TIME", "15s"),
            ("KUMA_NO_SUCH_THING", "1"),
            ("ENVOY_BIN", envoy.to_str().unwrap()),
            ("HOST_IP", "10.0.0.7"),
        ];
        RunningProgram::start(BINARY, self.dir.path(), &[&arguments[..], more].concat(), &environment)
    }

    /// Writes a script that stands in for Envoy and only prints a version line. Returns the script's path.
    fn fake_envoy(&self) -> std::path::PathBuf {
        let version = "echo 'envoy  version: abc/1.40.0/Clean/RELEASE/BoringSSL'";
        testing::script(self.dir.path(), "fake-envoy", version)
    }

    /// Starts a sidecar that takes hot restarts and stores no configuration.
    async fn run_restartable(&self, envoy: &Path, more: &[String]) -> (FakeControlPlane, RunningProgram) {
        let listen = network::next_address();
        let mut reply = CannedReply::bootstrap(&static_bootstrap(&self.socket(), listen, listen));
        reply.body = reply.body.replacen('{', r#"{"knowsHotRestarts": true, "#, 1);
        let cp = self.control_plane(reply).await;
        let flags = ["--hot-restart=1h", "--store-config=false"].map(str::to_owned);
        let program = self.run_with(&cp, envoy, &[&flags, more].concat());
        (cp, program)
    }

    async fn hot_restart(&self) -> Successor {
        let folder = self.dir.path().join("w");
        wait::until("hot restarts are offered", async || hot_restart::is_offered(&folder)).await;
        match tokio::task::spawn_blocking(move || hot_restart::request(&folder)).await.unwrap() {
            HotRestartOutcome::Done(pid) => Successor(Pid::from_raw(pid.cast_signed())),
            outcome => panic!("{outcome:?}"),
        }
    }

    async fn is_ready(&self) -> bool {
        get(self.ready, "/ready")
            .await
            .is_ok_and(|answer| answer.starts_with("HTTP/1.1 200"))
    }
}

/// The process that has taken over in a hot restart. Dropping it ends the process.
struct Successor(Pid);

impl Drop for Successor {
    fn drop(&mut self) {
        let _gone = kill(self.0, Signal::SIGTERM);
    }
}

fn signal(program: &RunningProgram, signal: Signal) {
    kill(Pid::from_raw(program.pid()), signal).unwrap();
}

#[tokio::test]
async fn invalid_command_line_exits_with_an_explanation() {
    let dir = tempfile::tempdir().unwrap();
    let mut program = RunningProgram::start(BINARY, dir.path(), &["run".into()], &[]);
    assert_eq!(program.ended().await.code(), Some(1));
    assert!(
        program.output().starts_with("error: invalid configuration: who is this proxy?"),
        "{}",
        program.output()
    );
    let mut version = RunningProgram::start(BINARY, dir.path(), &["version".into()], &[]);
    assert!(version.ended().await.success());
    let is_ours = version.output().starts_with(&format!("dataplane {} (", ursa_proxy::VERSION));
    assert!(is_ours, "{}", version.output());
}

#[tokio::test]
async fn bootstrap_rejection_exits_with_the_control_planes_message() {
    let site = Site::new().await;
    let cp = site
        .control_plane(CannedReply::new(422, "mesh: mesh \"default\" does not exist"))
        .await;
    let mut program = site.run(&cp, &site.fake_envoy());
    assert_eq!(program.ended().await.code(), Some(1));
    let output = program.output();
    assert!(
        output.contains("mesh \\\"default\\\" does not exist") || output.contains("mesh \"default\" does not exist"),
        "{output}"
    );
    assert!(output.contains("KUMA_NO_SUCH_THING"), "{output}");
    assert!(!output.contains(TOKEN), "the token is nowhere in: {output}");

    let (headers, body) = cp.requests().remove(0);
    assert_eq!(headers["content-type"], "application/json");
    assert_eq!(body["dataplaneToken"], TOKEN);
    assert_eq!((&body["mesh"], &body["name"]), (&"default".into(), &"web-1".into()));
    assert_eq!(body["workdir"], site.path("w"));
    assert_eq!(body["caCert"], cp.ca_pem);
    assert_eq!(body["version"]["envoy"]["build"], "abc/1.40.0/Clean/RELEASE/BoringSSL");
    assert_eq!(body["version"]["envoy"]["kumaDpCompatible"], true);
    assert_eq!(body["readinessPort"], site.ready.port());
    assert_eq!(body["dynamicMetadata"]["HOST_IP"], "10.0.0.7");
    assert!(body["dataplaneResource"].as_str().unwrap().contains("\"web-1\""));
    assert!(body.get("dnsPort").is_none() && body.get("dataplaneConfig").is_none());
    assert!(!body["features"].as_array().unwrap().contains(&TRANSPARENT_PROXY.into()));
}

#[tokio::test]
async fn bootstrap_request_describes_the_traffic_redirection() {
    let site = Site::new().await;
    let cp = site.control_plane(CannedReply::new(422, "no")).await;
    let dns = network::next_port();
    let more = [
        "--transparent-proxy-config={ipFamilyMode: ipv4, redirect: {inbound: {port: 16006}}}".to_owned(),
        format!("--dns-proxy-port={dns}"),
    ];
    let mut program = site.run_with(&cp, &site.fake_envoy(), &more);
    assert_eq!(program.ended().await.code(), Some(1), "{}", program.output());
    let (_, body) = cp.requests().remove(0);
    assert_eq!(body["dnsPort"], dns);
    let redirect = json!({
        "inbound": {"enabled": true, "port": 16006}, "outbound": {"enabled": true, "port": 15001},
        "dns": {"enabled": true, "port": dns}, "vnet": {},
    });
    assert_eq!(body["dataplaneConfig"], json!({"ipFamilyMode": "ipv4", "redirect": redirect}));
    assert!(body["features"].as_array().unwrap().contains(&TRANSPARENT_PROXY.into()));
}

/// Queries the IPv4 address of a name. Returns the last four bytes of the response, which are the address if the name has one.
async fn resolve(port: u16, name: &str) -> Option<[u8; 4]> {
    let client = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.connect(("127.0.0.1", port)).await.unwrap();
    let mut query = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00".to_vec();
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.as_bytes());
    }
    query.extend(b"\x00\x00\x01\x00\x01");
    client.send(&query).await.ok()?;
    let mut answer = [0; 512];
    let length = client.recv(&mut answer).await.ok()?;
    let has_answer = answer[6..8] == [0, 1];
    has_answer.then(|| answer[length - 4..length].try_into().unwrap())
}

#[tokio::test]
async fn names_of_the_mesh_are_resolved_and_kept_for_the_next_start() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let (app, listen, dns) = (FakeApp::start(&site.tasks).await, network::next_address(), network::next_port());
    let cp = site
        .control_plane(CannedReply::bootstrap(&with_ads(&static_bootstrap(
            &site.socket(),
            listen,
            app.address,
        ))))
        .await;
    let more = ["--transparent-proxy".to_owned(), format!("--dns-proxy-port={dns}")];
    let mut program = site.run_with(&cp, &envoy, &more);
    wait::until("Envoy serves", async || get(listen, "/").await.is_ok()).await;
    let ready = get(site.ready, "/ready").await.unwrap();
    assert!(ready.ends_with("NOT_READY: waiting for the names of the mesh"), "{ready}");
    let backend = "backend.svc.mesh.local";
    assert_eq!(resolve(dns, backend).await, None);
    cp.give_names("1", &[(backend, "241.0.0.1")]);
    wait::until("ready", async || site.is_ready().await).await;
    assert_eq!(resolve(dns, backend).await, Some([241, 0, 0, 1]));
    cp.give_names("2", &[(backend, "241.0.0.2")]);
    wait::until("the change", async || resolve(dns, backend).await == Some([241, 0, 0, 2])).await;
    signal(&program, Signal::SIGTERM);
    assert_eq!(program.ended().await.code(), Some(0), "{}", program.output());
    assert_eq!(resolve(dns, backend).await, None, "it has ended");

    // The control plane is unreachable.
    let mut nobody = cp;
    nobody.url = format!("https://{}", network::next_address());
    let _program = site.run_with(&nobody, &envoy, &more);
    wait::until("the names of the last run", async || {
        resolve(dns, backend).await == Some([241, 0, 0, 2])
    })
    .await;
}

#[tokio::test]
async fn hot_restart_keeps_names_and_readiness_while_the_zone_sends_no_table() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let (site, dns, backend) = (Site::new().await, network::next_port(), "backend.svc.mesh.local");
    let more = ["--transparent-proxy".to_owned(), format!("--dns-proxy-port={dns}")];
    let (cp, mut first) = site.run_restartable(&envoy, &more).await;
    cp.give_names("1", &[(backend, "241.0.0.1")]);
    wait::until("ready", async || site.is_ready().await).await;
    cp.answer_names_with(CannedReply::new(503, "busy"));

    let _second = site.hot_restart().await;
    assert!(first.ended().await.success());
    assert_eq!(resolve(dns, backend).await, Some([241, 0, 0, 1]));
    assert!(site.is_ready().await);
    assert!(!Path::new(&site.path("w/names.json")).exists());
    cp.give_names("2", &[(backend, "241.0.0.2")]);
    wait::until("the change", async || resolve(dns, backend).await == Some([241, 0, 0, 2])).await;
}

#[tokio::test]
async fn scrape_after_a_hot_restart_waits_for_the_settings() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let (cp, _first) = site.run_restartable(&envoy, &[]).await;
    let settings = json!({"version": "1", "observability": {"metrics": {"extraLabels": {"team": "shop"}}}});
    cp.answer_metric_settings_with(CannedReply::new(200, settings.to_string()));
    let scrape = async || {
        let mut socket = tokio::net::UnixStream::connect(site.path("w/kuma-mh-web-1-default.sock")).await?;
        socket.write_all(b"GET /meshmetric HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await.map(|_| response)
    };
    let has_label = |response: &String| response.contains(r#"team="shop""#);
    wait::until("the settings", async || {
        site.is_ready().await && scrape().await.is_ok_and(|text| has_label(&text))
    })
    .await;

    cp.answer_metric_settings_with(CannedReply::new(503, "busy"));
    let _second = site.hot_restart().await;
    cp.answer_metric_settings_with(CannedReply::new(200, settings.to_string()));
    let response = scrape().await.unwrap();
    assert!(has_label(&response), "{response}");
}

#[tokio::test]
async fn malformed_token_exits_before_any_request() {
    let site = Site::new().await;
    let cp = site.control_plane(CannedReply::new(500, "")).await;
    let (half, rest) = TOKEN.split_at(30);
    for (text, reason) in [
        (half.to_owned(), "is incomplete"),
        (rest.to_owned(), "it is not a token"),
        (format!("{TOKEN}\n{TOKEN}\n"), "more than one token"),
        (format!("token={TOKEN}\n"), "in front of the token"),
        (String::new(), "there is nothing in it"),
    ] {
        std::fs::write(site.path("token"), &text).unwrap();
        let mut program = site.run(&cp, &site.fake_envoy());
        assert_eq!(program.ended().await.code(), Some(1));
        let output = program.output();
        let error = output.lines().find(|line| line.starts_with("error: ")).unwrap_or_default();
        assert!(error.contains(&site.path("token")) && error.contains(reason), "{text:?}: {output}");
    }
    assert!(cp.requests().is_empty());
}

#[tokio::test]
async fn comments_and_quotes_are_stripped_from_the_token() {
    let site = Site::new().await;
    let cp = site.control_plane(CannedReply::new(422, "no")).await;
    let (half, rest) = TOKEN.split_at(30);
    std::fs::write(site.path("token"), format!("# of web-1\n'{half}\n{rest}'\n")).unwrap();
    let mut program = site.run(&cp, &site.fake_envoy());
    assert_eq!(program.ended().await.code(), Some(1));
    let (_, body) = cp.requests().remove(0);
    assert_eq!(body["dataplaneToken"], TOKEN);
    assert!(body.get("dataplaneTokenPath").is_none(), "Envoy would send the comment too");
}

/// The control plane rejects the xDS stream of a running Envoy, for example because the token was revoked. Only Envoy receives the reason,
/// but `dataplane` must still report that reason.
#[tokio::test]
async fn xds_rejection_reason_is_logged_by_dataplane() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    // Respond as tonic does: only a gRPC status, with a percent-encoded text.
    let refused = [
        ("content-type", "application/grpc"),
        ("grpc-status", "16"),
        ("grpc-message", "token%20abc%20is%20revoked"),
    ];
    let stream = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
    let (app, owner) = (
        Router::new().route(stream, post(move || async move { refused })),
        site.tasks.clone(),
    );
    site.tasks.spawn("refusing", TaskExitPolicy::Ignore, |cancel| {
        serve::http(listener, app, serve::ListenerLimits::default(), owner, cancel)
    });

    let listen = network::next_address();
    let mut bootstrap: Value = serde_json::from_str(&static_bootstrap(&site.socket(), listen, listen)).unwrap();
    let options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
    let endpoint = json!({"address": {"socket_address": {"address": address.ip(), "port_value": address.port()}}});
    bootstrap["static_resources"]["clusters"].as_array_mut().unwrap().push(json!({
        "name": "system_ads", "type": "STATIC", "connect_timeout": "1s",
        "typed_extension_protocol_options": {options: {
            "@type": format!("type.googleapis.com/{options}"), "explicit_http_config": {"http2_protocol_options": {}}}},
        "load_assignment": {"cluster_name": "system_ads", "endpoints": [{"lb_endpoints": [{"endpoint": endpoint}]}]},
    }));
    bootstrap["dynamic_resources"] = json!({
        "cds_config": {"ads": {}, "resource_api_version": "V3", "initial_fetch_timeout": "0s"},
        "ads_config": {"api_type": "DELTA_GRPC", "transport_api_version": "V3",
            "grpc_services": [{"envoy_grpc": {"cluster_name": "system_ads"}}]},
    });
    let cp = site.control_plane(CannedReply::bootstrap(&bootstrap.to_string())).await;
    let program = site.run(&cp, &envoy);
    wait::until("the reason", async || {
        let output = program.output();
        output.contains("the control plane refuses this proxy") && output.contains("token abc is revoked")
    })
    .await;
}

#[tokio::test]
async fn sigterm_drains_and_ends_with_zero() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let (app, listen) = (FakeApp::start(&site.tasks).await, network::next_address());
    let cp = site
        .control_plane(CannedReply::bootstrap(&static_bootstrap(&site.socket(), listen, app.address)))
        .await;
    let mut program = site.run(&cp, &envoy);
    wait::until("ready", async || site.is_ready().await).await;
    wait::until("the program knows", async || program.output().contains("Envoy is ready")).await;
    let slow = tokio::spawn(get(listen, "/slow"));
    app.slow_request_arrived().await;
    signal(&program, Signal::SIGTERM);
    wait::until("TERMINATING", async || {
        get(site.ready, "/ready").await.is_ok_and(|answer| answer.ends_with("TERMINATING"))
    })
    .await;
    // SIGUSR1 reopens the logs, and does not cut the drain short.
    signal(&program, Signal::SIGUSR1);
    wait::until("the logs are reopened", async || {
        program.output().contains("Envoy reopens its log files")
    })
    .await;
    app.release();
    assert!(slow.await.unwrap().unwrap().ends_with("whole"));
    assert_eq!(program.ended().await.code(), Some(0), "{}", program.output());
    let output = program.output();
    for step in [
        "received the bootstrap",
        "Envoy started",
        "Envoy is ready",
        "draining",
        "drained: nobody is connected",
        "Envoy stopped",
    ] {
        assert!(output.contains(step), "{step:?} is missing in:\n{output}");
    }
    assert!(!output.contains(" ERROR "), "{output}");
}

#[tokio::test]
async fn second_signal_ends_everything_at_once() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let (app, listen) = (FakeApp::start(&site.tasks).await, network::next_address());
    let cp = site
        .control_plane(CannedReply::bootstrap(&static_bootstrap(&site.socket(), listen, app.address)))
        .await;
    let mut program = site.run(&cp, &envoy);
    wait::until("ready", async || site.is_ready().await).await;
    let _slow = tokio::spawn(get(listen, "/slow"));
    app.slow_request_arrived().await;
    signal(&program, Signal::SIGINT);
    wait::until("TERMINATING", async || {
        get(site.ready, "/ready").await.is_ok_and(|answer| answer.ends_with("TERMINATING"))
    })
    .await;
    signal(&program, Signal::SIGINT);
    assert_eq!(program.ended().await.code(), Some(2), "{}", program.output());
    assert!(get(listen, "/").await.is_err(), "Envoy is gone too");
}

#[tokio::test]
async fn envoy_does_not_outlive_a_killed_program() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let listen = network::next_address();
    let cp = site
        .control_plane(CannedReply::bootstrap(&static_bootstrap(&site.socket(), listen, listen)))
        .await;
    let mut program = site.run(&cp, &envoy);
    wait::until("ready", async || site.is_ready().await).await;
    let admin = EnvoyAdminClient::new(AdminAddress::Unix(site.socket()));
    assert!(admin.ready().await.unwrap().live);
    signal(&program, Signal::SIGKILL);
    assert!(!program.ended().await.success());
    wait::until("Envoy's end", async || admin.ready().await.is_err()).await;
    assert!(get(listen, "/").await.is_err());
}

/// If Envoy has file capabilities, the kernel does not kill it when `dataplane` exits. To simulate this, the test starts an Envoy without
/// `dataplane`.
#[tokio::test]
async fn leftover_envoy_is_terminated_by_the_next_start() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let (app, listen) = (FakeApp::start(&site.tasks).await, network::next_address());
    let bootstrap = static_bootstrap(&site.socket(), listen, app.address);
    std::fs::create_dir(site.path("w")).unwrap();
    let path = site.path("w/bootstrap.yaml");
    std::fs::write(&path, &bootstrap).unwrap();
    let mut left = std::process::Command::new(&envoy)
        .args(["--config-path", &path, "--disable-hot-restart", "--concurrency", "1"])
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    wait::until("the one before serves", async || get(listen, "/").await.is_ok()).await;

    let cp = site.control_plane(CannedReply::bootstrap(&bootstrap)).await;
    let program = site.run(&cp, &envoy);
    wait::until("ready", async || site.is_ready().await).await;
    assert!(left.try_wait().unwrap().is_some(), "it runs on");
    assert!(get(listen, "/").await.unwrap().ends_with("whole"));
    assert!(program.output().contains("a leftover Envoy of this proxy"), "{}", program.output());
}

#[tokio::test]
async fn bootstrap_that_envoy_refuses_ends_the_program_with_its_reason() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let yaml = format!(
        "admin: {{address: {{pipe: {{path: {}}}}}}}\nno_such_field: 1\n",
        site.socket().display()
    );
    let cp = site.control_plane(CannedReply::bootstrap(&yaml)).await;
    let mut program = site.run(&cp, &envoy);
    assert_eq!(program.ended().await.code(), Some(1));
    let output = program.output();
    assert!(
        output.contains("Envoy ended by itself (exit code 1)") && output.contains("no_such_field"),
        "{output}"
    );
}

#[tokio::test]
async fn two_programs_do_not_share_a_folder() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let site = Site::new().await;
    let listen = network::next_address();
    let cp = site
        .control_plane(CannedReply::bootstrap(&static_bootstrap(&site.socket(), listen, listen)))
        .await;
    let first = site.run(&cp, &envoy);
    wait::until("ready", async || site.is_ready().await).await;
    let second_dir = tempfile::tempdir().unwrap();
    let arguments = [
        "run".into(),
        "--name=a".into(),
        "--mesh=default".into(),
        format!("--work-dir={}", site.path("w")),
        format!("--cp-address={}", cp.url),
        format!("--ca-cert-file={}", cp.ca_file.display()),
    ];
    let mut second = RunningProgram::start(BINARY, second_dir.path(), &arguments, &[]);
    assert_eq!(second.ended().await.code(), Some(1));
    assert!(
        second.output().contains(&format!("is in use by process {}", first.pid())),
        "{}",
        second.output()
    );
    assert!(site.is_ready().await);
}
