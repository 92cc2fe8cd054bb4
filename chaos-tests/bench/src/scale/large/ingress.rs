//! Measures a real zone ingress: how it spreads calls over a service of 1,000 instances, and its memory with 10,000 Pods.
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::client::{TestHttpClient, TimedResponse};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::report::{MeasurementBound, ScenarioReport};

use super::{KIB, LIMIT, Mesh, STEP, address, admin, has_hosts, is_at_rest, store_pods};
use crate::scale::calls::path::ENVOYS;
use crate::scale::traffic::caller::pids;
use crate::store::usage::{ProcessUsage, own_memory};

/// Number of Pods in the large service, beside its real instance.
const INSTANCES: usize = 1000;
/// Number of Pods that the large service has at first.
const FEW: usize = 50;
/// Number of sidecars that call the large service. Together they have fewer connections than it has instances.
const CALLERS: u16 = 4;
/// Time limit for every instance to get a call.
const SPREAD: Duration = Duration::from_secs(180);
/// Number of Pods in the zone, with those of the large service.
const PODS: usize = 10_000;
const SERVICES: usize = 5000;
/// An ingress' own memory in MiB: half of `ingress.resources.limits.memory` in the zone's chart.
pub(super) const MEMORY: MeasurementBound = MeasurementBound::strict(256.0);

/// Stands in for a Pod: notes that it was called, and passes each connection on to the real instance.
pub(super) async fn pass_on(listener: TcpListener, to: SocketAddr, was_called: Arc<AtomicBool>) -> std::io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (mut caller, _) = listener.accept().await?;
        was_called.store(true, Ordering::Relaxed);
        while connections.try_join_next().is_some() {}
        connections.spawn(async move { tokio::io::copy_bidirectional(&mut caller, &mut TcpStream::connect(to).await?).await });
    }
}

async fn call(api: &TestHttpClient, times: usize) -> anyhow::Result<()> {
    for _ in 0..times {
        api.get("/")
            .await
            .and_then(TimedResponse::success)
            .context("a call to the other zone")?;
    }
    Ok(())
}

pub(super) async fn measure_spread(mesh: &Mesh<'_>, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step(&format!(
        "{CALLERS} sidecars call a service of {INSTANCES} instances in another zone"
    ));
    let (west, mut pods, mut called) = (&mesh.path.west, JoinSet::new(), Vec::new());
    for pod in 0..INSTANCES {
        let was_called = Arc::new(AtomicBool::new(false));
        let listener = TcpListener::bind(address(pod)).await?;
        pods.spawn(pass_on(listener, (west.ip, port::INBOUND).into(), was_called.clone()));
        called.push(was_called);
    }
    store_pods(west, 0..FEW, |_| 0).await?;
    let callers = try_join_all((1..=CALLERS).map(|number| mesh.caller(number, "west", 0))).await?;
    try_join_all(callers.iter().map(|caller| has_hosts(&caller.admin, FEW))).await?;
    let (first, others) = callers.split_first().context("no caller")?;
    // The service passes 100 instances under calls. That replaces the cluster of each caller.
    let growing = async {
        store_pods(west, FEW..INSTANCES, |_| 0).await?;
        try_join_all(callers.iter().map(|caller| has_hosts(&caller.admin, 100))).await
    };
    tokio::select! {
        grown = growing => drop(grown?),
        failed = try_join_all(others.iter().map(|caller| call(&caller.outbound, usize::MAX))) => drop(failed?),
    }
    let (began, mut most, unused) = (Instant::now(), 0, first.admin.heap().await?);
    let reached = || called.iter().filter(|was_called| was_called.load(Ordering::Relaxed)).count();
    while reached() < INSTANCES && began.elapsed() < SPREAD {
        try_join_all(callers.iter().map(|caller| call(&caller.outbound, 200))).await?;
        for caller in &callers {
            let is_open = |name: &str| name.starts_with("cluster.kri_") && name.ends_with(".upstream_cx_active");
            most = most.max(caller.admin.stats().await?.sum(is_open));
        }
    }
    let each = first.admin.heap().await?.saturating_sub(unused) as f64 / KIB / most.max(1) as f64;
    report.fact("a caller's heap for each connection", format!("{each:.0} KiB"));
    let detail = format!("{} after {} s", reached(), began.elapsed().as_secs());
    report.check("every instance gets calls, and none fails", reached() == INSTANCES, detail);
    anyhow::ensure!(most > 0, "the callers have counted no connection");
    report.judge("connections of a caller", most as f64, MeasurementBound::strict(200.0), "");

    // The Pods stay stored, so their listeners must outlive the calls of `measure_memory`.
    pods.detach_all();
    Ok(())
}

pub(super) async fn measure_memory(mesh: &Mesh<'_>, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step(&format!("An ingress with {PODS} Pods of {SERVICES} services"));
    let ([_, ingress, _], west) = (ENVOYS, &mesh.path.west);
    store_pods(west, INSTANCES..PODS, |pod| 1 + pod % (SERVICES - 1)).await?;
    let admin = admin(west, ingress);
    is_at_rest(west).await?;
    let last = mesh.caller(CALLERS + 1, "west", SERVICES - 1).await?;
    let listener = TcpListener::bind(address(SERVICES - 2)).await?;
    // Nothing answers the call. It only shows that the ingress has the Pods of a service that nobody has called.
    let calls = async || {
        last.outbound
            .get("/")
            .await
            .and_then(TimedResponse::success)
            .map(PollOutcome::Ready)
            .map_err(Into::into)
    };
    tokio::select! {
        accepted = listener.accept() => drop(accepted?),
        failed = wait_through("a call reaches the last service", LIMIT, STEP, calls) => drop(failed?),
    }
    call(&mesh.path.through_proxies, 1000).await?;
    let (program, envoy) = pids(west, ingress)?;
    let resident = ProcessUsage::of(program)?.resident + ProcessUsage::of(envoy)?.resident;
    let bytes = [admin.heap().await?, own_memory(program)? + own_memory(envoy)?, resident];
    let [heap, own, resident] = bytes.map(|bytes| bytes as f64 / KIB / KIB);
    report.fact("Envoy's heap", format!("{heap:.0} MiB"));
    report.fact("with the programs' files, which the kernel can drop", format!("{resident:.0} MiB"));
    report.about("ingress, MiB", serde_json::json!({"heap": heap, "own": own, "resident": resident}));
    report.judge("own memory of the ingress in MiB", own, MEMORY, "");
    Ok(())
}
