//! Three zones with real sidecars and mutual TLS. In each zone one caller calls all services, each of which has a sidecar of its own.
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Map, Value, json};
use ursa_harness::client::{Api, Mode, Target};
use ursa_harness::echo::{Config, Workload};
use ursa_harness::mesh::topology::port;
use ursa_harness::mesh::{START, describe, echo_reply};
use ursa_harness::processes::{Poll, Spec, wait_through};
use ursa_harness::traffic::RequestTemplate;
use ursa_harness::traffic::load::{Load, Plan};

use crate::scale::federation::Federation;
use crate::scale::process::{ControlPlane, put};
use crate::scale::topology::{dataplane, service_name};
use crate::scale::traffic::caller::sidecar;

/// The zones.
pub const ZONES: [&str; 3] = ["east", "west", "north"];
/// Calls a second, to each service in each zone.
const RATE: u32 = 20;
/// Each call takes 100 ms, so that two run at a time.
const PATH: &str = "/?takes=100";
/// A call that takes longer than this counts as slow.
pub const SLOW: Duration = Duration::from_millis(350);
/// A service counts as healthy after this many seconds of good calls.
const WELL: u32 = 6;
const LOOK: Duration = Duration::from_millis(250);

/// The programs. They end when this is dropped.
#[derive(Debug)]
pub struct Mesh {
    federation: Federation,
    zones: Vec<(ControlPlane, Workload)>,
    services: usize,
}

/// Settings beyond the defaults.
#[derive(Debug, Default)]
pub struct Extras {
    /// For the control planes, in the order of [`ZONES`].
    pub zones: [Map<String, Value>; 3],
    /// Flags of every sidecar.
    pub sidecars: Vec<String>,
}

fn offset(port: u16, by: usize) -> u16 {
    port.saturating_add(u16::try_from(by).unwrap_or(u16::MAX))
}

/// Returns the Dataplane of a service, or of the caller if `service == services`. All Dataplanes of a zone share its address and use different ports.
fn resource(zone: &str, ip: Ipv4Addr, service: usize, services: usize) -> Value {
    let calls: Vec<usize> = (0..services).filter(|_| service == services).collect();
    let mut resource = dataplane(zone, &format!("{}-0", service_name(service)), 0, service, Some(&calls));
    let networking = &mut resource["networking"];
    networking["address"] = json!(ip);
    networking["inbound"][0]["serviceAddress"] = json!(ip);
    networking["inbound"][0]["port"] = json!(offset(port::INBOUND, service));
    for (called, outbound) in networking["outbound"].as_array_mut().into_iter().flatten().enumerate() {
        outbound["address"] = json!(ip);
        outbound["backendRef"]["port"] = json!(offset(port::INBOUND, called));
    }
    resource
}

impl Mesh {
    /// Returns once every service answers in every zone. The zones get the addresses after `ip`.
    ///
    /// # Errors
    /// If a program does not start.
    pub async fn start(bin: &Path, data: &Path, envoy: &Path, ip: Ipv4Addr, services: usize) -> anyhow::Result<Self> {
        Box::pin(Self::start_with(bin, data, envoy, ip, services, Extras::default())).await
    }

    /// [`Self::start`] with more settings.
    ///
    /// # Errors
    /// If a program does not start.
    pub async fn start_with(bin: &Path, data: &Path, envoy: &Path, ip: Ipv4Addr, services: usize, extras: Extras) -> anyhow::Result<Self> {
        let mut federation = Federation::start(bin, data, ip).await?;
        federation.global.make_mesh().await?;
        let allow = ZONES.map(|zone| json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://default.{zone}.mesh.local/")}}));
        let permission =
            json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "all", "spec": {"rules": [{"default": {"allow": allow}}]}});
        put(federation.global.api(), "/meshes/default/meshtrafficpermissions/all", &permission).await?;
        let mut zones = Vec::new();
        for (zone, settings) in ZONES.into_iter().zip(extras.zones) {
            let zone_cp = federation.zone(zone, settings.into()).await?;
            zone_cp.wait_for_mesh().await?;
            for service in 0..=services {
                let own = resource(zone, zone_cp.ip, service, services);
                let spec = sidecar(&zone_cp, &own, offset(port::READINESS, service), bin, envoy).await?;
                zone_cp.fleet().start(extras.sidecars.iter().fold(spec, Spec::arg))?;
            }
            let listen = (zone_cp.ip, port::APPLICATION).into();
            let application = Workload::start(Config {
                listen,
                ..Config::local("all", zone)
            })
            .await
            .context("the application")?;
            zones.push((zone_cp, application));
        }
        let mesh = Self {
            federation,
            zones,
            services,
        };
        for call in mesh.calls() {
            let api = Api::new(call.target);
            let look = async || Ok(echo_reply(&api.get("/").await?).map_or_else(Poll::NotYet, Poll::Ready));
            wait_through("a service answers", START, LOOK, look).await?;
        }
        Ok(mesh)
    }

    /// The REST API of the global control plane.
    #[must_use]
    pub fn global(&self) -> &Api {
        self.federation.global.api()
    }

    /// The zones' control planes, in the order of [`ZONES`].
    pub fn zones(&self) -> impl Iterator<Item = &ControlPlane> {
        self.zones.iter().map(|(zone, _)| zone)
    }

    /// A call to each service in each zone, in the order of [`ZONES`].
    pub fn calls(&self) -> impl Iterator<Item = RequestTemplate> {
        let addresses = self
            .zones
            .iter()
            .flat_map(|(zone, _)| (0..self.services).map(|service| (zone.ip, offset(port::OUTBOUND, service))));
        addresses.map(|address| RequestTemplate {
            path: PATH.into(),
            ..RequestTemplate::get(Target::Tcp(address.into()))
        })
    }

    /// Starts the traffic. A call that takes longer than `slow` counts as failed.
    #[must_use]
    pub fn load(&self, slow: Duration) -> Vec<Load> {
        let start = |template| {
            Load::start(Plan {
                name: "calls".into(),
                template,
                rate: RATE,
                mode: Mode::KeptAlive,
                judge: Arc::new(move |answer| {
                    echo_reply(answer).and_then(|said| (answer.took() < slow).then_some(said.zone).ok_or_else(|| describe(answer)))
                }),
            })
        };
        self.calls().map(start).collect()
    }

    /// Waits until the global control plane has only good calls to a service in the last seconds, and some calls before these. A rollout compares with
    /// calls that were reported seconds before its wave, and the first report of a sidecar may bring many calls at once.
    ///
    /// # Errors
    /// If the wait times out.
    pub async fn is_well(&self, service: usize) -> anyhow::Result<()> {
        let path = |window: u32| format!("/traffic?to={}&window={window}s", service_name(service));
        let look = async || {
            let minute = self.global().get_json(&path(60)).await?;
            let picture = self.global().get_json(&path(WELL)).await?;
            let has_earlier = |edge: &&Value| {
                let mut all = minute["edges"].as_array().into_iter().flatten();
                let same = all.find(|other| other["from"] == edge["from"] && other["to"] == edge["to"]);
                same.and_then(|same| same["calls"].as_u64()?.checked_sub(edge["calls"].as_u64()?)) >= Some(RATE.into())
            };
            let is_well = |edge: &&Value| {
                let is_quick = edge["latency"]["p50"].as_f64().is_some_and(|p50| p50 < 200.0);
                edge["calls"].as_u64() >= Some(u64::from(RATE * (WELL - 2))) && edge["failed"] == 0 && edge["refused"] == 0 && is_quick
            };
            let well = picture["edges"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(is_well)
                .filter(has_earlier)
                .count();
            Ok(Poll::when(well == ZONES.len(), (), || picture["edges"].to_string()))
        };
        wait_through("the calls of a service are well", START, LOOK, look).await.map(drop)
    }
}
