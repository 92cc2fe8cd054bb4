//! Measures the real proxies at the edge of a zone among few and many services that nobody calls: their start, their memory, and the cost of
//! one new instance.
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::clouds::proxies::resource;
use ursa_harness::mesh::START_TIMEOUT;
use ursa_harness::mesh::programs::path_of;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::{MeasurementBound, ScenarioReport};

use crate::scale::federation::MultiZoneDeployment;
use crate::scale::large::{LIMIT, admin, is_at_rest, store_pods};
use crate::scale::process::{BenchControlPlane, MESH, builder_in, put};
use crate::scale::sidecars::counter;
use crate::scale::topology::service_name;
use crate::scale::traffic::caller::pids;
use crate::store::usage::{exact_cpu_s, own_memory};

/// Number of services in the small zone.
const FEW: usize = 20;
/// Number of new instances in each zone. The report has the median of their costs.
const ROUNDS: usize = 7;
/// The time from one new instance to the next. Its CPU time includes that of the idle programs.
const PERIOD: Duration = Duration::from_secs(2);

/// The figures of one size, by name, each with the ratio that it may have to the small zone's.
type Figures = BTreeMap<String, (f64, f64)>;

/// The results of both sizes.
pub(super) struct Measured {
    services: usize,
    figures: [Figures; 2],
}

/// Measures both sizes. A quick run has only an ingress that is also the egress, fewer services, and no times.
pub(super) async fn measure(bin: &Path, envoy: &Path, data: &Path, is_quick: bool) -> anyhow::Result<Measured> {
    let services = if is_quick { 200 } else { 2000 };
    let size = async |services: usize, last: u8| {
        let federation = MultiZoneDeployment::start(bin, &data.join(format!("edge-{services}")), Ipv4Addr::new(127, 0, 226, last)).await?;
        Box::pin(measure_size(federation, services, (bin, envoy), is_quick)).await
    };
    let figures = [size(FEW, 41).await?, size(services, 51).await?];
    Ok(Measured { services, figures })
}

impl Measured {
    pub(super) fn check(&self, report: &mut ScenarioReport) {
        report.step(&format!("Real proxies among {FEW} and {} services", self.services));
        let [small, large] = &self.figures;
        for ((name, (small, limit)), (large, _)) in small.iter().zip(large.values()) {
            report.about(name, json!([small, large]));
            report.judge(
                &format!("{name}, ratio"),
                large / small,
                MeasurementBound::strict(*limit),
                &format!("{small:.1} and {large:.1}"),
            );
        }
    }
}

fn cpu_ms(processes: &[i32]) -> anyhow::Result<f64> {
    processes.iter().map(|pid| Ok(exact_cpu_s(*pid)? * 1e3)).sum()
}

async fn measure_size(
    mut federation: MultiZoneDeployment,
    services: usize,
    (bin, envoy): (&Path, &Path),
    is_quick: bool,
) -> anyhow::Result<Figures> {
    federation.global.make_mesh().await?;
    let spec = json!({"match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"}, "endpoints": [{"address": federation.global.ip, "port": 80}]});
    let external = resource("MeshExternalService", "outside", spec);
    put(federation.global.api(), &path_of(&external)?, &external).await?;
    let west = federation.zone("west", json!({})).await?;
    let hub = if is_quick {
        None
    } else {
        Some(federation.zone("hub", json!({})).await?)
    };
    for zone_cp in hub.iter().chain([&west]) {
        zone_cp.wait_for_mesh().await?;
        store_pods(zone_cp, 0..services, |pod| pod).await?;
        is_at_rest(zone_cp).await?;
    }
    let builder = builder_in(west.fleet().dir(), bin, envoy)?;
    let (mut ingress, mut proxies) = (builder.ingress("west", "ingress", west.ip, "ingress").with_egress(), Vec::new());
    if let Some(hub) = &hub {
        ingress = ingress.flags(&["--relay", "hub"]);
        proxies.push((hub, hub.ingress("relay", port::READINESS, bin, envoy).await?));
        let gateway = put_gateway(&federation.global, west.ip).await?;
        proxies.push((&west, west.sidecar(&gateway, port::READINESS + 1, bin, envoy).await?));
    }
    proxies.push((&west, ingress.spec(west.api(), &[west.ip], &west.ca_file()).await?));

    let (mut figures, mut processes) = (Figures::new(), Vec::new());
    for (zone_cp, spec) in proxies {
        let name = spec.name.clone();
        zone_cp.fleet().start(spec)?;
        zone_cp.fleet().wait_ready(&name, LIMIT).await?;
        let (program, envoy) = pids(zone_cp, &name)?;
        if !is_quick {
            figures.insert(format!("{name}, CPU ms until it is ready"), (cpu_ms(&[program, envoy])?, 15.0));
        }
        processes.push((name, vec![program, envoy]));
    }
    for zone_cp in hub.iter().chain([&west]) {
        is_at_rest(zone_cp).await?;
    }
    let is_egress = async || {
        let hosts = admin(&west, "ingress")
            .stats()
            .await?
            .sum(|name| name.starts_with("cluster.kri_extsvc_") && name.ends_with(".membership_total"));
        Ok(PollOutcome::when(hosts > 0, (), String::new))
    };
    wait_through("the egress has the external service", START_TIMEOUT, POLL, is_egress).await?;
    for (name, own) in &processes {
        let bytes = own.iter().map(|pid| own_memory(*pid)).sum::<anyhow::Result<u64>>()?;
        // With a cluster for each of 200 services, the ratio would be above 2.
        figures.insert(
            format!("{name}, MiB"),
            (bytes as f64 / 1024.0 / 1024.0, if is_quick { 1.6 } else { 4.0 }),
        );
    }
    needs_no_whole_build(&west, services).await?;
    if let Some(hub) = &hub {
        for (name, plane) in [("zone", &west), ("other zone", hub), ("global", &federation.global)] {
            let own = plane.fleet().pids().into_iter().find(|(program, _)| program.ends_with("-cp"));
            processes.push((name.to_owned(), vec![own.context("a control plane has ended")?.1]));
        }
        figures.extend(cost_of_instance(&west, services + ROUNDS, &processes).await?);
    }
    Ok(figures)
}

/// Stores a MeshGateway with a route to service 0, and returns the Dataplane of its proxy.
async fn put_gateway(global: &BenchControlPlane, ip: Ipv4Addr) -> anyhow::Result<serde_json::Value> {
    let labels = json!({"kuma.io/workload": "gateway"});
    let gateway =
        json!({"targetRef": {"kind": "Dataplane", "labels": labels}, "listeners": [{"name": "http", "port": 8000, "protocol": "HTTP"}]});
    let backend =
        json!({"kind": "MeshService", "labels": {"kuma.io/display-name": service_name(0), "kuma.io/zone": "west"}, "port": port::INBOUND});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"backendRefs": [backend]}});
    let route = json!({"to": [{"targetRef": {"kind": "MeshGateway", "labels": {"kuma.io/display-name": "edge"}}, "rules": [rule]}]});
    for policy in [resource("MeshGateway", "edge", gateway), resource("MeshHTTPRoute", "edge", route)] {
        put(global.api(), &path_of(&policy)?, &policy).await?;
    }
    Ok(
        json!({"type": "Dataplane", "mesh": MESH, "name": "gateway", "labels": labels, "networking": {"address": ip, "gateway": {"type": "DELEGATED"}}}),
    )
}

/// Fails unless a new instance rebuilds only endpoints. It tries several, because other changes may still cause a whole build.
async fn needs_no_whole_build(zone_cp: &BenchControlPlane, first: usize) -> anyhow::Result<()> {
    let count = async || {
        let all = counter(zone_cp, "xds_configurations_built_total").await?;
        anyhow::Ok((all, counter(zone_cp, "xds_endpoint_only_builds_total").await?))
    };
    for pod in first..first + ROUNDS {
        let before = count().await?;
        store_pods(zone_cp, pod..pod + 1, |_| 0).await?;
        let is_built = async || Ok(PollOutcome::when(count().await?.0 > before.0, (), String::new));
        wait_through("a new instance causes a build", LIMIT, Duration::from_millis(50), is_built).await?;
        is_at_rest(zone_cp).await?;
        let after = count().await?;
        if after.0 - before.0 == after.1 - before.1 {
            return Ok(());
        }
    }
    anyhow::bail!("each new instance builds the whole configuration of a proxy")
}

/// Returns the CPU time that each group of `processes` needs for a new instance. `first` is the number of the next Pod.
async fn cost_of_instance(zone_cp: &BenchControlPlane, first: usize, processes: &[(String, Vec<i32>)]) -> anyhow::Result<Figures> {
    let mut costs = vec![Vec::new(); processes.len()];
    for pod in first..first + ROUNDS {
        let before = processes.iter().map(|(_, own)| cpu_ms(own)).collect::<anyhow::Result<Vec<_>>>()?;
        let body = crate::scale::large::pod(pod, 0);
        put(zone_cp.api(), &path_of(&body)?, &body).await?;
        pause_until(Instant::now() + PERIOD).await;
        for (((_, own), before), costs) in processes.iter().zip(before).zip(&mut costs) {
            costs.push(cpu_ms(own)? - before);
        }
    }
    let medians = processes.iter().zip(costs).map(|((name, _), mut costs)| {
        costs.sort_by(f64::total_cmp);
        (format!("{name}, CPU ms for a new instance"), (costs[ROUNDS / 2], 2.0))
    });
    Ok(medians.collect())
}
