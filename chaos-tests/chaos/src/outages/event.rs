//! The rows of the matrix: what happens to applications and proxies during an outage.
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use futures::future::{join_all, try_join_all};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::Instant;
use ursa_harness::clouds::until;
use ursa_harness::faults;
use ursa_harness::processes::procfs;
use ursa_harness::processes::wait::pause_until;
use ursa_test_kit::patience;
use ursa_test_kit::workloads::WorkloadServer;

use super::cell::{OutageMatrixCell, all_calls, is_denied};
use super::outage::{ControlPlaneOutage, drop_packets, pass_packets, wait_until_in_effect};
use crate::together::calls::{self, LongLivedConnection};
use crate::together::mesh::ThreeZoneMesh;
use crate::together::topology::{self, EAST, FRONT, INGRESSES, ModelCall, ModelCallOutcome, ModelProxy, ROAM, SERVERS};

/// The two instances of `web` in east. Two callers are in their zone, and two reach them through the ingress.
const FIRST: ModelProxy = SERVERS[0];
const SECOND: ModelProxy = SERVERS[1];
/// How long the calls go on after the grace period.
const OBSERVATION: Duration = Duration::from_secs(4);
/// The grace period after an application stops or starts. Its sidecar checks the sockets once a second.
const APPLICATION_GRACE: Duration = Duration::from_secs(2);
/// The grace period after a machine vanishes, as the manual promises it.
const MACHINE_GRACE: Duration = Duration::from_secs(10);
/// How long the calls go on while a machine is gone. That outlasts a first ejection, and the zone's pings.
const MACHINE_ABSENCE: Duration = Duration::from_secs(40);

/// One row of the matrix. The events happen in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ProxyEvent {
    /// A workload that has never made a call calls each service by name.
    FirstCall,
    SteadyCalls,
    /// The second instance starts, and the application of the first one stops. If its zone is down, the second instance has had a sidecar
    /// and a stopped application since before the outage. Otherwise it is new.
    Takeover,
    ApplicationStops,
    /// The machine of an instance stops, and its packets are dropped.
    MachineVanishes,
    /// All sidecars and the gateway are killed and started again.
    SidecarsRestart,
    IngressesRestart,
    AllProxiesRestart,
    /// The outage ends. Connections that are open then must stay open.
    ControlPlanesReturn,
}

impl ProxyEvent {
    /// Does the part of the event that comes before the outage.
    pub async fn prepare(self, mesh: &mut ThreeZoneMesh, outage: ControlPlaneOutage) -> anyhow::Result<()> {
        match self {
            Self::FirstCall => {
                mesh.stop(ROAM.name).await?;
                let workload = format!("{}-{}", ROAM.workload, outage.to_string().replace(' ', "-"));
                mesh.start_proxy_as(ROAM, &workload).await?;
            }
            Self::Takeover if outage.control_planes().contains(&EAST) => {
                join_all(applications(mesh, SECOND).map(WorkloadServer::stop)).await;
                let (east, path) = (mesh.api(EAST)?, format!("/meshes/default/dataplanes/{}", SECOND.name));
                until("the zone has labelled each stopped port", async || {
                    join_all(all_calls().filter(|call| call.caller == FRONT).map(calls::make)).await;
                    let labels = east.get_json(&path).await?["labels"].to_string();
                    ensure!(labels.matches("not-listening").count() == 3, "{labels}");
                    Ok(())
                })
                .await?;
            }
            Self::Takeover => mesh.stop(SECOND.name).await?,
            _ => return Ok(()),
        }
        wait_until_in_effect(mesh).await
    }

    /// Causes the event, judges the calls, and then restores all instances.
    pub async fn judge(self, mesh: &mut ThreeZoneMesh, outage: ControlPlaneOutage) -> anyhow::Result<OutageMatrixCell> {
        match self {
            Self::FirstCall => Ok(observe(all_calls().filter(|call| call.caller == ROAM), Duration::ZERO).await),
            Self::SteadyCalls => Ok(observe(all_calls(), Duration::ZERO).await),
            Self::Takeover => {
                if outage.control_planes().contains(&EAST) {
                    join_all(applications(mesh, SECOND).map(WorkloadServer::start_again)).await;
                } else {
                    mesh.start_again(SECOND.name).await?;
                }
                stop_application(mesh).await
            }
            Self::ApplicationStops => stop_application(mesh).await,
            Self::MachineVanishes => remove_machine(mesh).await,
            Self::SidecarsRestart => restart(mesh, |proxy| !INGRESSES.contains(proxy)).await,
            Self::IngressesRestart => restart(mesh, |proxy| INGRESSES.contains(proxy)).await,
            Self::AllProxiesRestart => restart(mesh, |_| true).await,
            Self::ControlPlanesReturn => Box::pin(end_outage(mesh, outage)).await,
        }
    }
}

async fn observe(calls: impl Iterator<Item = ModelCall>, grace: Duration) -> OutageMatrixCell {
    let grace = patience::scaled(grace);
    OutageMatrixCell::measure(calls, grace, pause_until(Instant::now() + grace + OBSERVATION)).await
}

/// Returns the calls that the instances in east may get.
fn calls_to_east() -> impl Iterator<Item = ModelCall> {
    all_calls().filter(|call| call.service.name == FIRST.workload && call.service.zone.is_none_or(|zone| zone == EAST))
}

fn applications(mesh: &mut ThreeZoneMesh, instance: ModelProxy) -> impl Iterator<Item = &mut WorkloadServer> {
    mesh.applications.iter_mut().filter(move |server| server.name() == instance.name)
}

async fn stop_application(mesh: &mut ThreeZoneMesh) -> anyhow::Result<OutageMatrixCell> {
    join_all(applications(mesh, FIRST).map(WorkloadServer::stop)).await;
    let cell = observe(calls_to_east(), APPLICATION_GRACE).await;
    join_all(applications(mesh, FIRST).map(WorkloadServer::start_again)).await;
    wait_for_first_instance().await?;
    Ok(cell)
}

async fn remove_machine(mesh: &ThreeZoneMesh) -> anyhow::Result<OutageMatrixCell> {
    // On loopback, the sidecar's own connections do not come from its address. So its processes are paused too.
    let launcher = mesh.fleet.pids().into_iter().find(|(name, _)| name == FIRST.name);
    let launcher = launcher.context("the sidecar does not run")?.1;
    let envoys = procfs::descendants(launcher).into_iter().map(|(process, _)| process.pid);
    let processes: Vec<Pid> = envoys.chain([launcher]).map(Pid::from_raw).collect();
    let signal = |signal| processes.iter().try_for_each(|process| kill(*process, signal));
    drop_packets(
        "machine",
        &["daddr", "saddr"].map(|field| format!("ip {field} {}", FIRST.address())),
    )?;
    signal(Signal::SIGSTOP)?;
    let end = pause_until(Instant::now() + MACHINE_ABSENCE);
    let cell = OutageMatrixCell::measure(calls_to_east(), patience::scaled(MACHINE_GRACE), end).await;
    pass_packets("machine")?;
    signal(Signal::SIGCONT)?;
    wait_for_first_instance().await?;
    Ok(cell)
}

/// Waits until the first instance answers a caller in its zone again, at each port.
async fn wait_for_first_instance() -> anyhow::Result<()> {
    for call in calls_to_east().filter(|call| call.caller == FRONT) {
        until(&format!("{} answers {call} again", FIRST.name), async || {
            let observation = calls::make(call).await;
            let is_back = matches!(&observation.outcome, ModelCallOutcome::Answer(instance, _) if instance == FIRST.name);
            ensure!(is_back, "{}", observation.description);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Kills the chosen proxies, and starts them again. The calls begin when all of them report that they are ready.
async fn restart(mesh: &ThreeZoneMesh, is_chosen: impl Fn(&ModelProxy) -> bool) -> anyhow::Result<OutageMatrixCell> {
    let names: Vec<&str> = topology::proxies().filter(is_chosen).map(|proxy| proxy.name).collect();
    try_join_all(
        names
            .iter()
            .map(|name| faults::kill::begin(&mesh.fleet, name, patience::deadline())),
    )
    .await?;
    try_join_all(names.iter().map(|name| mesh.start_again(name))).await?;
    Ok(observe(all_calls(), Duration::ZERO).await)
}

async fn end_outage(mesh: &ThreeZoneMesh, outage: ControlPlaneOutage) -> anyhow::Result<OutageMatrixCell> {
    let open = join_all(all_calls().filter(|call| !is_denied(*call)).map(LongLivedConnection::to)).await;
    join_all(open.iter().map(LongLivedConnection::call)).await;
    let mut ended = Ok(());
    let mut cell = OutageMatrixCell::measure(all_calls(), Duration::ZERO, async {
        ended = outage.end(mesh).await;
        pause_until(Instant::now() + OBSERVATION).await;
    })
    .await;
    ended?;
    for connection in open {
        let observation = connection.call().await;
        if !observation.outcome.is_answer() || !connection.is_first() {
            let (call, description) = (connection.call, observation.description);
            cell.faults.push(format!("the open connection {call} was closed: {description}"));
        }
    }
    Ok(cell)
}
