//! Starts real Envoys in a [`RestartableZone`]: with Ursa's sidecar process, or as a stock kuma-dp runs them.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{sync::watch, task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;
use ursa_proxy::{
    EnvoyAdminClient, EnvoySupervisor, ProxyConfig, ProxySpec,
    admin::AdminAddress,
    control_plane::{BootstrapRequest, ControlPlaneClient, DnsTableWatcher, RetrySchedule},
    envoy::KillSwitch,
    mesh_metric,
    metrics::SupervisorMetrics,
    readiness::SupervisorPhase,
    supervisor,
};
use ursa_runtime::{Readiness, RedactedValue, TaskExitPolicy, TaskGroup, diagnostics};
use ursa_test_kit::{patience, wait};

use super::{APPLICATION, INBOUND, RestartableZone, application, ending::ZoneAtRestAssertions};
use crate::common::MESH;

impl RestartableZone {
    /// Starts an application at `host`, and a sidecar in front of it as [`Self::proxy`] does.
    pub async fn workload(&self, name: &str, workload: &str, host: u8, outbound: Option<(u16, &str)>) -> RunningSidecar {
        application(name, SocketAddr::new(self.ip(host).parse().unwrap(), APPLICATION)).await;
        self.proxy(name, workload, host, outbound).await
    }

    /// Starts an Envoy as a stock kuma-dp runs it. Only the Envoy talks to the control plane.
    pub async fn stock(&self, name: &str, workload: &str, host: u8) -> KumaProxy {
        application(name, SocketAddr::new(self.ip(host).parse().unwrap(), APPLICATION)).await;
        self.stock_of(name, workload, self.dataplane(name, workload, host, None)).await
    }

    /// Starts a stock proxy with this Dataplane, and without an application.
    pub async fn stock_of(&self, name: &str, workload: &str, dataplane: Value) -> KumaProxy {
        let dir = tempfile::Builder::new().prefix("ursa-dp-").tempdir().unwrap();
        let request = BootstrapRequest {
            mesh: MESH.into(),
            name: name.into(),
            dataplane_token: Some(self.token(name, workload)),
            dataplane_resource: Some(dataplane.to_string()),
            ca_cert: self.tls.ca_pem().to_owned(),
            workdir: dir.path().display().to_string(),
            ..BootstrapRequest::default()
        };
        let bootstrap = self.client().fetch(&request, &CancellationToken::new()).await;
        let config = dir.path().join("bootstrap.yaml");
        std::fs::write(&config, bootstrap.unwrap_or_else(|e| panic!("{e}")).yaml).unwrap();
        let log = std::fs::File::create(dir.path().join("envoy.log")).unwrap();
        let child = std::process::Command::new(&self.envoy)
            .args([
                "--disable-hot-restart",
                "--concurrency",
                "1",
                "--drain-strategy",
                "immediate",
                "--config-path",
            ])
            .arg(&config)
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        KumaProxy {
            child,
            admin: EnvoyAdminClient::new(AdminAddress::Unix(dir.path().join("kuma-envoy-admin.sock"))),
            dir,
            end: self.end.clone(),
        }
    }

    /// Whether a stock proxy's Envoy has reported over HDS that it is live. Envoy checks and reports once a second.
    pub async fn stock_is_live(&self, stock: &KumaProxy) -> bool {
        let stats = stock.admin.stats("system_envoy_admin.health_check.success").await.unwrap();
        let text = String::from_utf8_lossy(&stats).into_owned();
        let successes = text
            .lines()
            .filter_map(|l| l.rsplit_once(": "))
            .filter_map(|(_, n)| n.trim().parse::<u64>().ok());
        successes.sum::<u64>() >= 3
    }

    fn client(&self) -> ControlPlaneClient {
        let retry = RetrySchedule {
            backoff: Duration::from_millis(200),
            max_duration: patience::deadline(),
        };
        let url = format!("https://{}:{}", self.host, self.address.port());
        let ca = self.tls.ca_pem().as_bytes();
        ControlPlaneClient::new(
            vec![url.parse().unwrap()],
            ca,
            retry,
            SupervisorMetrics::default().bootstrap_retries,
        )
        .unwrap()
    }

    pub fn dataplane(&self, name: &str, workload: &str, host: u8, outbound: Option<(u16, &str)>) -> Value {
        let ip = self.ip(host);
        let mut networking = json!({"address": ip, "inbound": [
            {"port": INBOUND, "servicePort": APPLICATION, "serviceAddress": ip, "name": "http", "protocol": "http"}]});
        if let Some((port, to)) = outbound {
            networking["outbound"] = json!([{"address": ip, "port": port,
                "backendRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": to}, "port": INBOUND}}]);
        }
        json!({"type": "Dataplane", "mesh": MESH, "name": name, "labels": {"kuma.io/workload": workload}, "networking": networking})
    }

    /// Starts a sidecar with a real Envoy, and waits until it is ready. `outbound` is a local port
    /// and the workload that it leads to.
    pub async fn proxy(&self, name: &str, workload: &str, host: u8, outbound: Option<(u16, &str)>) -> RunningSidecar {
        let mut spec = ProxySpec::new(MESH, name);
        spec.dataplane = Some(self.dataplane(name, workload, host, outbound).to_string());
        self.sidecar(spec, self.token(name, workload)).await
    }

    /// Like [`Self::proxy`], with a certificate and key for the metrics listener.
    pub async fn proxy_with_certificate(&self, name: &str, host: u8, certificate: (PathBuf, PathBuf)) -> RunningSidecar {
        let mut spec = ProxySpec::new(MESH, name);
        spec.dataplane = Some(self.dataplane(name, name, host, None).to_string());
        spec.metrics_certificate = Some(certificate);
        self.sidecar(spec, self.token(name, name)).await
    }

    /// Starts a proxy with this `networking` section. `name` is both the proxy's name and its workload name. See [`Self::token_with`] for
    /// `enabled`.
    pub async fn run(&self, name: &str, networking: Value, enabled: &[&str]) -> RunningSidecar {
        let dataplane =
            json!({"type": "Dataplane", "mesh": MESH, "name": name, "labels": {"kuma.io/workload": name}, "networking": networking});
        let mut spec = ProxySpec::new(MESH, name);
        spec.dataplane = Some(dataplane.to_string());
        self.sidecar(spec, self.token_with(name, name, enabled)).await
    }

    async fn sidecar(&self, spec: ProxySpec, token: String) -> RunningSidecar {
        let tasks = TaskGroup::new();
        let work_dir = tempfile::Builder::new().prefix("ursa-dp-").tempdir().unwrap();
        let (phase, phases) = watch::channel(SupervisorPhase::Starting);
        let (readiness, switch, metrics) = (Readiness::new(), KillSwitch::default(), SupervisorMetrics::default());
        let mut config = ProxyConfig::default();
        config.drain.time = Duration::from_secs(20);
        config.drain.quiet = Duration::from_millis(300);
        config.envoy.concurrency = Some(1);
        let client = self.client();
        let cancel = CancellationToken::new();
        let name = spec.name.clone();
        let token = ursa_proxy::token::DataplaneToken::new(Some(RedactedValue::new(token)));
        mesh_metric::start(mesh_metric::MetricsContext {
            tasks: tasks.clone(),
            registry: diagnostics::new_registry(),
            feed: DnsTableWatcher::new(client.clone(), MESH, &name, token.clone()),
            phases: phases.clone(),
            folder: work_dir.path().to_owned(),
            sockets: Default::default(),
            redirected: false,
        });
        let questions = ursa_proxy::control_plane::AdminRelay::new(client.clone(), MESH, &name, token.clone(), &spec.instance);
        tasks.spawn("questions", TaskExitPolicy::Ignore, |cancel| questions.answer(phases, cancel));
        let supervisor = EnvoySupervisor {
            config,
            spec,
            client,
            envoy: self.envoy.clone(),
            work_dir: work_dir.path().to_owned(),
            given_ca: Some(self.tls.ca_pem().to_owned()),
            token,
            tasks: tasks.clone(),
            switch: switch.clone(),
            guarded: false,
            phase,
            readiness: readiness.clone(),
            metrics,
            hot_restart: None,
            logs_to_stdout: false,
            pre_stop: CancellationToken::new(),
        };
        let running = tokio::spawn(supervisor.run(cancel.clone()));
        let sidecar = RunningSidecar {
            name,
            admin: EnvoyAdminClient::new(AdminAddress::Unix(work_dir.path().join("kuma-envoy-admin.sock"))),
            cancel,
            running: Some(running),
            switch,
            tasks,
            dir: Some(work_dir),
            end: self.end.clone(),
        };
        // The readiness flag is also true before the proxy has started, so check that its Envoy is live too.
        wait::until(&format!("{} is ready", sidecar.name), async || {
            readiness.is_ready() && sidecar.admin.ready().await.is_ok_and(|state| state.live)
        })
        .await;
        sidecar
    }
}

/// A running sidecar; its Envoy is killed when this is dropped.
pub struct RunningSidecar {
    pub name: String,
    pub admin: EnvoyAdminClient,
    cancel: CancellationToken,
    running: Option<JoinHandle<Result<(), supervisor::Error>>>,
    switch: KillSwitch,
    tasks: TaskGroup,
    dir: Option<TempDir>,
    end: Arc<ZoneAtRestAssertions>,
}

impl RunningSidecar {
    /// Stops the sidecar gracefully, as SIGTERM does, and waits for its end.
    pub async fn stop(mut self) {
        self.cancel.cancel();
        let ended = timeout(patience::deadline(), self.running.take().unwrap()).await;
        ended.expect("it ends").expect("no panic").expect("an orderly end");
        self.tasks.shutdown(Duration::from_secs(5)).await;
    }

    /// Returns the sum of the statistics whose names match `filter`. The filter is an RE2
    /// expression of letters, digits, `.`, `_` and `*`.
    pub async fn stat(&self, filter: &str) -> u64 {
        let page = self.admin.stats(filter).await.unwrap();
        String::from_utf8_lossy(&page)
            .lines()
            .filter_map(|l| l.split_once(": "))
            .filter_map(|(_, v)| v.trim().parse::<u64>().ok())
            .sum()
    }
}

impl Drop for RunningSidecar {
    fn drop(&mut self) {
        // A sidecar that was stopped has no Envoy any more.
        let Some(dir) = self.dir.take().filter(|_| self.running.is_some() || std::thread::panicking()) else {
            return;
        };
        let work_dir = dir.path().to_owned();
        self.end.assert_before(Some(&work_dir), |has_failed| {
            self.switch.kill();
            if has_failed {
                eprintln!("{}: log and bootstrap are kept in {}", self.name, dir.keep().display());
            }
        });
    }
}

/// An Envoy that runs as under an unmodified kuma-dp, without Ursa's sidecar process. It is killed when dropped.
pub struct KumaProxy {
    child: std::process::Child,
    pub admin: EnvoyAdminClient,
    dir: TempDir,
    end: Arc<ZoneAtRestAssertions>,
}

impl Drop for KumaProxy {
    fn drop(&mut self) {
        let is_running = self.child.try_wait().is_ok_and(|exit| exit.is_none());
        self.end.assert_before(is_running.then(|| self.dir.path()), |_| {
            let _ = self.child.kill();
            let _ = self.child.wait();
        });
    }
}
