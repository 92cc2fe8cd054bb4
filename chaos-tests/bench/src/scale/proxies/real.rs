//! A real ingress and two real sidecars in a zone of simulated ones. One sidecar calls the other all the time, while the zone changes.
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use ursa_harness::builder::merge;
use ursa_harness::client::{HttpTarget, TestHttpClient, TimedResponse};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::RateSchedule;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::ScenarioReport;

use super::JOIN;
use crate::scale::calls::path::ENVOYS;
use crate::scale::process::{BenchControlPlane, MESH, put};
use crate::scale::topology::{ZONE, ZoneSize, dataplane, service_name};
use crate::scale::traffic::caller::pids;
use crate::store::usage::own_memory;

/// Number of real proxies.
pub(super) const COUNT: usize = ENVOYS.len();
/// Interval between two calls.
const CALLS: Duration = Duration::from_millis(50);

/// The application behind the called sidecar, and its caller. The proxies stop with their control plane.
pub(super) struct Real {
    /// Each task ends only with an error.
    running: JoinSet<anyhow::Result<()>>,
}

impl Real {
    /// Starts the proxies, and returns once calls pass.
    pub(super) async fn start(zone_cp: &BenchControlPlane, size: ZoneSize, bin: &Path, envoy: &Path) -> anyhow::Result<Self> {
        let ([caller, ingress, callee], ip, called) = (ENVOYS, zone_cp.ip, size.services);
        let allow = json!([{"spiffeID": {"type": "Prefix", "value": format!("spiffe://{MESH}.{ZONE}.mesh.local/")}}]);
        let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": service_name(called)}});
        let spec = json!({"targetRef": target, "rules": [{"default": {"allow": allow}}]});
        let permission = json!({"type": "MeshTrafficPermission", "mesh": MESH, "name": callee, "spec": spec});
        put(
            zone_cp.api(),
            &format!("/meshes/{MESH}/meshtrafficpermissions/{callee}"),
            &permission,
        )
        .await?;

        let mut running = JoinSet::new();
        let listener = TcpListener::bind((ip, port::APPLICATION)).await.context("the application")?;
        running.spawn(async { Ok(axum::serve(listener, Router::new().fallback(async || "ok")).await?) });
        let mut server = dataplane(ZONE, callee, 0, called, Some(&[]));
        merge(&mut server, json!({"networking": {"address": ip}}));
        merge(&mut server["networking"]["inbound"][0], json!({"serviceAddress": ip}));
        // The caller also lists service 0, so that it gets every change of endpoints that the benchmark makes.
        let mut client = dataplane(ZONE, caller, 0, called + 1, Some(&[called, 0]));
        merge(&mut client, json!({"networking": {"address": ip, "inbound": []}}));
        for outbound in client["networking"]["outbound"].as_array_mut().into_iter().flatten() {
            outbound["address"] = json!(ip);
        }
        let fleet = zone_cp.fleet();
        fleet.start(zone_cp.sidecar(&server, port::READINESS, bin, envoy).await?)?;
        fleet.start(zone_cp.sidecar(&client, port::READINESS + 1, bin, envoy).await?)?;
        fleet.start(zone_cp.ingress(ingress, port::READINESS + 2, bin, envoy).await?)?;
        for name in ENVOYS {
            fleet.wait_ready(name, JOIN).await?;
        }
        let outbound = TestHttpClient::new(HttpTarget::Tcp(SocketAddr::from((ip, port::OUTBOUND))));
        let look = async || Ok(PollOutcome::Ready(outbound.get("/").await.and_then(TimedResponse::success)?));
        wait_through("a call between the real sidecars is answered", JOIN, POLL, look).await?;
        running.spawn(async move {
            let mut pace = RateSchedule::every(CALLS);
            loop {
                pace.slot().await;
                outbound.get("/").await.and_then(TimedResponse::success)?;
            }
        });
        Ok(Self { running })
    }

    /// Checks that no call has failed, and reports the memory of each proxy. Returns that memory in MiB.
    pub(super) fn finish(mut self, zone_cp: &BenchControlPlane, report: &mut ScenarioReport) -> anyhow::Result<Value> {
        let failure = self.running.try_join_next().transpose()?.and_then(Result::err);
        let detail = failure.as_ref().map_or_else(String::new, |error| format!("{error:#}"));
        report.check("no call between the real sidecars failed", failure.is_none(), detail);
        let mut memory = json!({});
        for name in ENVOYS {
            let (program, envoy) = pids(zone_cp, name)?;
            let mib = (own_memory(program)? + own_memory(envoy)?) >> 20;
            report.fact(&format!("own memory of the real {name}"), format!("{mib} MiB"));
            memory[name] = mib.into();
        }
        Ok(memory)
    }
}
