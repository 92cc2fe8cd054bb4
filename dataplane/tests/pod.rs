//! Runs `dataplane` with a real Envoy as a Pod does: with a `preStop` hook, and with standard output as its log.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

#[path = "../../shared/proxy/src/testing/mod.rs"]
mod testing;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;
use testing::{BODY, CannedReply, FakeApp, FakeControlPlane, RunningProgram, TOKEN, get, static_bootstrap, with_ads};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use ursa_runtime::TaskGroup;
use ursa_test_kit::{network, wait};

const BINARY: &str = env!("CARGO_BIN_EXE_dataplane");
const CLOSE: &str = "connection: close";
/// The type of an HTTP/2 frame. Source: RFC 9113, 6.8.
const GOAWAY: u8 = 7;

/// The volume and the application of a Pod, and the ports of its sidecar.
struct Pod {
    dir: TempDir,
    _tasks: TaskGroup,
    app: FakeApp,
    cp: FakeControlPlane,
    arguments: Vec<String>,
    ready: SocketAddr,
    inbound: SocketAddr,
    inbound_tcp: SocketAddr,
    outbound: SocketAddr,
}

impl Pod {
    /// Returns `None` without an Envoy. `change` edits the bootstrap.
    async fn new(change: impl FnOnce(&mut Value)) -> Option<Self> {
        let envoy = ursa_test_kit::envoy::find()?;
        let (dir, tasks) = (tempfile::tempdir().unwrap(), TaskGroup::new());
        let app = FakeApp::start(&tasks).await;
        let [ready, inbound, inbound_tcp, outbound] = [(); 4].map(|()| network::next_address());
        let socket = dir.path().join("w/admin.sock");
        let at = |address| serde_json::from_str::<Value>(&static_bootstrap(&socket, address, app.address)).unwrap();
        let listener = |name: &str, address, direction: &str| {
            let mut listener = at(address)["static_resources"]["listeners"][0].take();
            (listener["name"], listener["traffic_direction"]) = (name.into(), direction.into());
            let filter = &mut listener["filter_chains"][0]["filters"][0]["typed_config"];
            filter["stat_prefix"] = name.into();
            filter["access_log"] = Value::from_iter(["/dev/stdout", "/dev/stderr"].map(|path| {
                json!({"name": "file", "typed_config": {
                    "@type": "type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog", "path": path,
                    "log_format": {"text_format_source": {"inline_string": format!("{path} %REQ(:PATH)%\n")}},
                }})
            }));
            listener
        };
        let mut tcp = listener("self_inbound_dp_tcp", inbound_tcp, "INBOUND");
        tcp["filter_chains"][0]["filters"][0] = json!({"name": "tcp", "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy", "stat_prefix": "tcp", "cluster": "app",
        }});
        let mut bootstrap = at(inbound);
        let (http, out) = (
            listener("self_inbound_dp_http", inbound, "INBOUND"),
            listener("out", outbound, "OUTBOUND"),
        );
        bootstrap["static_resources"]["listeners"] = json!([http, tcp, out]);
        change(&mut bootstrap);
        let cp = FakeControlPlane::start(&tasks, &dir.path().join("tls"), [CannedReply::bootstrap(&bootstrap.to_string())]).await;
        std::fs::write(dir.path().join("account"), "of the ServiceAccount").unwrap();
        let path = |flag: &str, path: &Path| format!("--{flag}={}", path.display());
        let fixed = ["run", "--name=web-1", "--mesh=default", "--concurrency=1", "--drain-time=1h"].map(String::from);
        let own = [
            format!("--cp-address={}", cp.url),
            format!("--readiness-port={}", ready.port()),
            path("ca-cert-file", &cp.ca_file),
            path("account-token-file", &dir.path().join("account")),
            path("envoy", &envoy),
            path("work-dir", &dir.path().join("w")),
        ];
        Some(Self {
            arguments: [&fixed[..], &own].concat(),
            dir,
            _tasks: tasks,
            app,
            cp,
            ready,
            inbound,
            inbound_tcp,
            outbound,
        })
    }

    async fn is_ready(&self) -> bool {
        get(self.ready, "/ready")
            .await
            .is_ok_and(|answer| answer.starts_with("HTTP/1.1 200"))
    }

    async fn start(&self) -> RunningProgram {
        let program = RunningProgram::start(BINARY, self.dir.path(), &self.arguments, &[]);
        wait::until("ready", async || self.is_ready().await).await;
        program
    }

    async fn run_hook(&self) {
        let mut hook = tokio::process::Command::new(BINARY);
        let ended = hook
            .args(["pre-stop", "--work-dir"])
            .arg(self.dir.path().join("w"))
            .output()
            .await
            .unwrap();
        assert!(ended.status.success(), "{ended:?}");
    }
}

fn terminate(pid: i32) {
    kill(Pid::from_raw(pid), Signal::SIGTERM).unwrap();
}

/// Makes a call on a kept HTTP/1.1 connection, and returns the response.
async fn call(stream: &mut TcpStream) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\nhost: test\r\n\r\n").await.unwrap();
    let mut response = String::new();
    while !response.ends_with(BODY) {
        response.push(stream.read_u8().await.unwrap().into());
    }
    response
}

/// Makes a call on a kept HTTP/2 connection, as the stream `id`. Returns the types of the frames up to the end of the response's body.
async fn call_http2(stream: &mut TcpStream, id: u32) -> Vec<u8> {
    let preface: &[u8] = if id == 1 {
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
    } else {
        b""
    };
    let request = [preface, b"\0\0\x06\x01\x05", &id.to_be_bytes(), b"\x82\x86\x84\x01\x01a"];
    stream.write_all(&request.concat()).await.unwrap();
    let (mut kinds, mut payload) = (Vec::new(), Vec::new());
    while payload != BODY.as_bytes() {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await.unwrap();
        payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
        stream.read_exact(&mut payload).await.unwrap();
        kinds.push(header[3]);
    }
    kinds
}

async fn connect(address: SocketAddr) -> TcpStream {
    TcpStream::connect(address).await.unwrap()
}

#[tokio::test]
async fn hook_drains_only_inbound_http_and_a_restart_forgets_it() {
    let Some(pod) = Pod::new(|_| {}).await else { return };
    pod.run_hook().await; // no sidecar runs yet
    let mut program = pod.start().await;
    let (mut http1, mut http2) = (connect(pod.inbound).await, connect(pod.inbound).await);
    let (mut tcp, mut outbound) = (connect(pod.inbound_tcp).await, connect(pod.outbound).await);
    for stream in [&mut http1, &mut tcp, &mut outbound] {
        assert!(!call(stream).await.contains(CLOSE));
    }
    assert!(!call_http2(&mut http2, 1).await.contains(&GOAWAY));

    pod.run_hook().await;
    pod.run_hook().await;
    wait::until("connection: close", async || call(&mut http1).await.contains(CLOSE)).await;
    assert!(call_http2(&mut http2, 3).await.contains(&GOAWAY));
    assert!(call(&mut connect(pod.inbound).await).await.contains(CLOSE));
    let (mut new_tcp, mut new_outbound) = (connect(pod.inbound_tcp).await, connect(pod.outbound).await);
    for stream in [&mut tcp, &mut outbound, &mut new_tcp, &mut new_outbound] {
        assert!(!call(stream).await.contains(CLOSE));
    }
    assert!(pod.is_ready().await);

    kill(Pid::from_raw(program.pid()), Signal::SIGKILL).unwrap();
    program.ended().await;
    wait::until("Envoy's end", async || TcpStream::connect(pod.inbound).await.is_err()).await;
    let _program = pod.start().await;
    assert!(!call(&mut connect(pod.inbound).await).await.contains(CLOSE));
    pod.run_hook().await;
    assert!(call(&mut connect(pod.inbound).await).await.contains(CLOSE));
}

#[tokio::test]
async fn sigterm_after_the_hook_waits_for_requests_and_tcp_sessions_but_not_for_idle_connections() {
    let check = async |request_ends_last: bool| {
        let Some(pod) = Pod::new(|_| {}).await else { return };
        let mut program = pod.start().await;
        let (mut idle, mut tcp) = (connect(pod.inbound).await, connect(pod.inbound_tcp).await);
        call(&mut idle).await;
        let slow = tokio::spawn(get(pod.inbound, "/slow"));
        pod.app.slow_request_arrived().await;
        pod.run_hook().await;
        terminate(program.pid());
        if request_ends_last {
            tcp.shutdown().await.unwrap();
        } else {
            pod.app.release();
        }
        wait::until("the drain goes on", async || program.output().contains("draining after")).await;
        if !request_ends_last {
            call(&mut tcp).await;
        }
        drop(tcp);
        pod.app.release();
        assert!(slow.await.unwrap().unwrap().ends_with(BODY));
        assert!(program.ended().await.success(), "{}", program.output());
        assert_eq!(idle.read(&mut [0]).await.unwrap(), 0);
    };
    tokio::join!(Box::pin(check(false)), Box::pin(check(true)));
}

#[tokio::test]
async fn logs_of_envoy_reach_standard_output_without_the_token() {
    let Some(pod) = Pod::new(|_| {}).await else { return };
    let mut program = pod.start().await;
    get(pod.inbound, &format!("/?{TOKEN}")).await.unwrap();
    terminate(program.pid());
    assert!(program.ended().await.success());
    let output = program.output();
    for line in [
        "starting main dispatch loop",
        "/dev/stdout /?***\n",
        "/dev/stderr /?***\n",
        "exiting\n",
    ] {
        assert!(output.contains(line), "{line:?} is missing in:\n{output}");
    }
    assert!(!output.contains(TOKEN) && !pod.dir.path().join("w/envoy.log").exists());
}

#[tokio::test]
async fn envoy_that_dies_is_quoted_without_the_token() {
    let Some(pod) = Pod::new(|bootstrap| bootstrap["no_such_field"] = TOKEN.into()).await else {
        return;
    };
    let mut program = RunningProgram::start(BINARY, pod.dir.path(), &pod.arguments, &[]);
    assert_eq!(program.ended().await.code(), Some(1));
    let output = program.output();
    let (_, quoted) = output.split_once("its last log lines").unwrap();
    assert!(quoted.contains("no_such_field") && !output.contains(TOKEN), "{output}");
}

#[tokio::test]
async fn blocked_standard_output_stalls_neither_calls_nor_the_exit() {
    let Some(pod) = Pod::new(|_| {}).await else { return };
    let diagnostics = network::next_address();
    let mut command = tokio::process::Command::new(BINARY);
    command.args(&pod.arguments).arg(format!("--diagnostics-address={diagnostics}"));
    command.arg("--envoy-log-level=debug").env_clear().kill_on_drop(true);
    // Nobody reads this pipe.
    let mut program = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let _unread = program.stdout.take();
    wait::until("ready", async || pod.is_ready().await).await;
    let path = format!("/?{}", "a".repeat(50_000));
    for _ in 0..100 {
        assert!(get(pod.inbound, &path).await.unwrap().ends_with(BODY));
    }
    wait::until("lines are dropped", async || {
        let metrics = get(diagnostics, "/metrics").await.unwrap();
        metrics
            .split("\nproxy_log_lines_dropped_total ")
            .nth(1)
            .is_some_and(|count| !count.starts_with('0'))
    })
    .await;
    assert!(pod.is_ready().await);
    terminate(program.id().unwrap().cast_signed());
    assert!(
        wait::ConditionWaiter::new("the program exits")
            .within(program.wait())
            .await
            .unwrap()
            .success()
    );
}

#[tokio::test]
async fn restarted_container_starts_without_its_zone_and_gets_its_token_later() {
    let add_ads = |bootstrap: &mut Value| *bootstrap = serde_json::from_str(&with_ads(&bootstrap.to_string())).unwrap();
    let Some(mut pod) = Pod::new(add_ads).await else { return };
    let dns = network::next_port();
    pod.arguments
        .extend(["--dns-enabled=true".to_owned(), format!("--dns-proxy-port={dns}")]);
    pod.cp.give_names("1", &[("backend.svc.mesh.local", "241.0.0.1")]);
    let mut program = pod.start().await;
    wait::until("Envoy is ready", async || program.output().contains("Envoy is ready")).await;
    terminate(program.pid());
    assert!(program.ended().await.success());
    let stored = std::fs::read(pod.dir.path().join("w/stored-config")).unwrap();
    assert!(!String::from_utf8_lossy(&stored).contains(TOKEN));

    // Nothing listens at the control plane's new address.
    let (away, real) = (network::next_address(), pod.cp.url.trim_start_matches("https://").to_owned());
    pod.arguments.retain(|argument| !argument.starts_with("--cp-address"));
    pod.arguments.push(format!("--cp-address=https://{away}"));
    let program = pod.start().await;
    assert!(program.output().contains("starting from the stored configuration"));
    assert!(get(pod.inbound, "/").await.unwrap().ends_with(BODY));
    let secret = || std::fs::read_to_string(pod.dir.path().join("w/token.json")).unwrap();
    assert!(!secret().contains(TOKEN));

    let (listener, asked) = (
        tokio::net::TcpListener::bind(away).await.unwrap(),
        pod.cp.requests_for_names().len(),
    );
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&real).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    wait::until("a request for names", async || pod.cp.requests_for_names().len() > asked).await;
    assert!(pod.cp.requests_for_names().iter().all(|request| request["dataplaneToken"] == TOKEN));
    assert!(secret().contains(TOKEN));
}
