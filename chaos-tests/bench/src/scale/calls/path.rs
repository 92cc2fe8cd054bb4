//! Sets up two zones, with the three real Envoys that a cross-zone call passes through. The application is a server in this process.
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Context as _;
use axum::Router;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use ursa_harness::client::{HttpTarget, TestHttpClient, TimedResponse};
use ursa_harness::mesh::START_TIMEOUT;
use ursa_harness::mesh::programs::path_of;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};

use crate::scale::federation::MultiZoneDeployment;
use crate::scale::process::{BenchControlPlane, MESH, put};
use crate::scale::topology::dataplane;
use crate::scale::traffic::caller::pids;
use crate::store::usage::ProcessUsage;

/// The proxies that a call passes, in that order.
pub(crate) const ENVOYS: [&str; 3] = ["caller", "ingress", "callee"];

/// The running programs of the call path. Dropping it stops them.
#[derive(Debug)]
pub(crate) struct CallPath {
    /// A client that calls the application directly, without proxies.
    pub(super) direct: TestHttpClient,
    pub(crate) through_proxies: TestHttpClient,
    /// The zone of the caller, which is an instance of service 1.
    pub(crate) east: BenchControlPlane,
    /// The zone of the ingress and of the callee, which is an instance of service 0.
    pub(crate) west: BenchControlPlane,
    envoys: [i32; 3],
    pub(crate) federation: MultiZoneDeployment,
    _application: JoinSet<std::io::Result<()>>,
}

impl CallPath {
    /// Starts the control planes and the proxies, and returns once a test call through the proxies succeeds. The global control plane gets
    /// `ip`, and the zones get the next two addresses.
    pub(crate) async fn start(bin: &Path, data: &Path, envoy: &Path, ip: Ipv4Addr, policy: Option<&Value>) -> anyhow::Result<Self> {
        let federation = MultiZoneDeployment::start(bin, data, ip).await?;
        Box::pin(Self::join(federation, &json!({}), bin, envoy, policy)).await
    }

    /// Like [`CallPath::start`], for a global control plane that already runs. The zones get `settings`.
    pub(crate) async fn join(
        mut federation: MultiZoneDeployment,
        settings: &Value,
        bin: &Path,
        envoy: &Path,
        policy: Option<&Value>,
    ) -> anyhow::Result<Self> {
        federation.global.make_mesh().await?;
        let allow = json!([{"spiffeID": {"type": "Prefix", "value": format!("spiffe://{MESH}.east.mesh.local/")}}]);
        let permission =
            json!({"type": "MeshTrafficPermission", "mesh": MESH, "name": "east", "spec": {"rules": [{"default": {"allow": allow}}]}});
        for policy in [&permission].into_iter().chain(policy) {
            put(federation.global.api(), &path_of(policy)?, policy).await?;
        }
        let east = federation.zone("east", settings.clone()).await?;
        let west = federation.zone("west", settings.clone()).await?;
        east.wait_for_mesh().await?;
        west.wait_for_mesh().await?;

        let listener = TcpListener::bind((west.ip, port::APPLICATION)).await.context("the application")?;
        let mut application = JoinSet::new();
        application.spawn(async { axum::serve(listener, Router::new().fallback(async || "ok")).await });
        let [caller, ingress, callee] = ENVOYS;
        for (zone_cp, name, service, calls) in [(&east, caller, 1, &[0][..]), (&west, callee, 0, &[])] {
            let mut own = dataplane("west", name, 0, service, Some(calls));
            let networking = &mut own["networking"];
            networking["address"] = json!(zone_cp.ip);
            networking["inbound"][0]["serviceAddress"] = json!(zone_cp.ip);
            for outbound in networking["outbound"].as_array_mut().into_iter().flatten() {
                outbound["address"] = json!(zone_cp.ip);
            }
            zone_cp.fleet().start(zone_cp.sidecar(&own, port::READINESS, bin, envoy).await?)?;
        }
        west.fleet().start(west.ingress(ingress, port::READINESS + 1, bin, envoy).await?)?;

        let through_proxies = TestHttpClient::new(HttpTarget::Tcp((east.ip, port::OUTBOUND).into()));
        let look = async || Ok(PollOutcome::Ready(through_proxies.get("/").await.and_then(TimedResponse::success)?));
        wait_through("a call to the other zone is answered", START_TIMEOUT, POLL, look).await?;
        Ok(Self {
            direct: TestHttpClient::new(HttpTarget::Tcp((west.ip, port::APPLICATION).into())),
            through_proxies,
            envoys: [pids(&east, caller)?.1, pids(&west, ingress)?.1, pids(&west, callee)?.1],
            east,
            west,
            federation,
            _application: application,
        })
    }

    /// Seconds of processor time that each of the [`ENVOYS`] has used.
    pub(super) fn cpu_s(&self) -> anyhow::Result<[f64; 3]> {
        let [caller, ingress, callee] = self.envoys.map(ProcessUsage::of);
        Ok([caller?.cpu_s, ingress?.cpu_s, callee?.cpu_s])
    }
}
