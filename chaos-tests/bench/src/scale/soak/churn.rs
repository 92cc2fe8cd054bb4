//! The changes of a soak: policies that are created, changed and deleted, and simulated Pods that come, report calls, and go.
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::builder::{TokenIssuer as _, merge};
use ursa_harness::client::TestHttpClient;
use ursa_harness::mesh::START_TIMEOUT;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::RateSchedule;

use crate::scale::calls::path::CallPath;
use crate::scale::process::{BenchControlPlane, MESH, put, put_timeout};
use crate::scale::sidecar::{SimulatedSidecar, SimulatedSidecarContext, TrafficReportControl};
use crate::scale::topology::{MAX_PROXIES, dataplane, service_name};

/// The zone of the Pods. It has the real ingress.
const ZONE: &str = "west";
/// Interval between two changes of policies. An hour then has 600 changes for each day of a month.
const CHANGES: Duration = Duration::from_millis(200);
/// Interval between two new Pods. An hour then has 600 Pods for each day of a month.
const NEW_PODS: Duration = Duration::from_millis(200);
/// Number of Pods that run at a time.
const PODS: usize = 60;
/// The services of the Pods. Services 0 and 1 are those of the real sidecars.
const SERVICES: [usize; 6] = [2, 3, 4, 5, 6, 7];
/// Number of short-lived policies that exist at a time.
const POLICIES: usize = 10;
/// One in this many changes is for all proxies, and one in this many Pods vanishes without being deleted.
const RARE: usize = 50;

/// Makes the changes of a soak.
pub(super) struct Churn<'a> {
    global: &'a TestHttpClient,
    zone_cp: &'a BenchControlPlane,
    shared: Arc<SimulatedSidecarContext>,
    reports: Arc<TrafficReportControl>,
}

impl<'a> Churn<'a> {
    /// Stores one lasting instance of each service, and starts a real sidecar that gets the endpoints of all Pods.
    pub(super) async fn start(path: &'a CallPath, bin: &Path, envoy: &Path) -> anyhow::Result<Self> {
        let zone_cp = &path.west;
        for service in SERVICES {
            let name = format!("still-{service}");
            let still = dataplane(ZONE, &name, MAX_PROXIES - service, service, Some(&[]));
            put(zone_cp.api(), &format!("/meshes/{MESH}/dataplanes/{name}"), &still).await?;
        }
        let mut own = dataplane(ZONE, "neighbour", 0, 1, Some(&SERVICES));
        merge(&mut own, json!({"networking": {"address": zone_cp.ip, "inbound": []}}));
        for outbound in own["networking"]["outbound"].as_array_mut().into_iter().flatten() {
            outbound["address"] = json!(zone_cp.ip);
        }
        zone_cp
            .fleet()
            .start(zone_cp.sidecar(&own, port::READINESS + 2, bin, envoy).await?)?;
        zone_cp.fleet().wait_ready("neighbour", START_TIMEOUT).await?;
        Ok(Self {
            global: path.federation.global.api(),
            zone_cp,
            shared: Arc::new(SimulatedSidecarContext::new(zone_cp)?),
            reports: Arc::default(),
        })
    }

    /// Changes policies at the global control plane until `end`. Returns the number of changes.
    pub(super) async fn policies(&self, end: Instant) -> anyhow::Result<usize> {
        let (mut pace, mut count, mut stored) = (RateSchedule::every(CHANGES), 0, VecDeque::new());
        while pace.slot().await < end {
            count += 1;
            if count % RARE == 0 {
                put_timeout(self.global, "all", None, 5 + count % 1000).await?;
            } else if stored.len() > POLICIES {
                let name: String = stored.pop_front().unwrap_or_default();
                self.global
                    .delete(&format!("/meshes/{MESH}/meshtimeouts/{name}"))
                    .await?
                    .success()?;
            } else {
                let name = format!("policy-{count:07}");
                put_timeout(self.global, &name, Some(&service_name(service_of(count / 2))), 5 + count % 1000).await?;
                stored.push_back(name);
            }
        }
        Ok(count)
    }

    /// Replaces the oldest Pod with one of a new name and address, again and again until `end`. Returns the number of Pods.
    pub(super) async fn pods(&self, end: Instant) -> anyhow::Result<usize> {
        let (mut pace, mut count, mut running) = (RateSchedule::every(NEW_PODS), 0, VecDeque::new());
        while pace.slot().await < end {
            count += 1;
            running.push_back(self.pod(count).await?);
            let Some((name, sidecar, mut tasks)) = (running.len() > PODS).then(|| running.pop_front()).flatten() else {
                continue;
            };
            let is_served = sidecar.complete_at().is_some();
            anyhow::ensure!(is_served, "{name} never had its configuration: {:?}", self.shared.take_problems());
            tasks.shutdown().await;
            if count % RARE != 0 {
                let answer = self.zone_cp.api().delete(&format!("/meshes/{MESH}/dataplanes/{name}")).await?;
                answer.success().with_context(|| format!("the deletion of {name}"))?;
            }
        }
        Ok(count)
    }

    /// Starts a simulated Pod. It runs until the returned tasks end.
    async fn pod(&self, number: usize) -> anyhow::Result<(String, Arc<SimulatedSidecar>, JoinSet<()>)> {
        let (service, called) = (service_of(number), [service_of(number + 1), service_of(number + 2)]);
        let name = format!("pod-{number:07}");
        // A day of the month lasts two minutes. The zone keeps a record of each token until it expires.
        let claims = json!({"mesh": MESH, "name": name, "workload": service_name(service), "validFor": "2m"});
        let token = self.zone_cp.api().issue("dataplane", &claims).await?;
        let own = dataplane(ZONE, &name, number % (MAX_PROXIES / 2), service, Some(&called));
        let sidecar = Arc::new(SimulatedSidecar::new(self.shared.clone(), name.clone(), token, own.to_string()));
        let counted = |service: usize| {
            let counts = json!({"requests": 1000, "status5xx": number % 3, "latency": [(91 + number % 50, 1000)]});
            json!({"name": format!("kri_msvc_{MESH}_{ZONE}__{}_http", service_name(service)), "open": 1, "counts": counts})
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(sidecar.clone().run());
        tasks.spawn(sidecar.clone().report(Value::from_iter(called.map(counted)), self.reports.clone()));
        Ok((name, sidecar, tasks))
    }
}

fn service_of(number: usize) -> usize {
    SERVICES[number % SERVICES.len()]
}
