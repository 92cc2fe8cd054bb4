//! The processes of the demo and their addresses: a global control plane of one or three nodes, zones east and west, three workloads and
//! two zone ingresses. There are also spare proxies, which a scenario may start later.
//!
//! Every process has its own loopback address, so that all of them can use Kuma's ports as if they ran on separate machines.
//! Addresses in 127.x.y.z need no setup on Linux. [`super::programs`] defines how the processes are started.
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

pub use crate::MESH;
pub use crate::builder::port;

/// The workload name of zone ingresses.
const INGRESS: &str = "zone-ingress";

/// One node of the global control plane.
#[derive(Clone, Debug)]
pub struct DemoGlobalNode {
    /// Raft node id.
    pub id: u64,
    /// The node's IP address.
    pub ip: Ipv4Addr,
}

impl DemoGlobalNode {
    /// Name of the process and of its folder.
    #[must_use]
    pub fn name(&self) -> String {
        format!("global-{}", self.id)
    }
}

/// A proxy: a sidecar beside a workload, or a zone ingress.
#[derive(Clone, Debug)]
pub struct DemoProxy {
    /// Name of the process and of its folder, unique in the demo, e.g. `frontend-east`.
    pub name: String,
    /// The proxy's zone.
    pub zone: String,
    /// Name of the proxy's Dataplane, unique within mesh and zone.
    pub dataplane: String,
    /// The proxy's workload, which is its label `kuma.io/workload` and the last part of its SPIFFE ID.
    pub workload: String,
    /// The proxy's IP address.
    pub ip: Ipv4Addr,
}

impl DemoProxy {
    /// Describes the proxy of a workload. Its process is named `WORKLOAD-ZONE`.
    #[must_use]
    pub fn new(zone: &str, workload: &str, dataplane: &str, ip: [u8; 4]) -> Self {
        Self {
            name: format!("{workload}-{zone}"),
            zone: zone.into(),
            dataplane: dataplane.into(),
            workload: workload.into(),
            ip: ip.into(),
        }
    }

    /// Renames the proxy as the second instance of its workload in its zone.
    fn second(mut self) -> Self {
        self.name += "-2";
        self
    }

    /// Whether this proxy is a zone ingress.
    #[must_use]
    pub fn is_ingress(&self) -> bool {
        self.workload == INGRESS
    }

    /// Name of the application's process.
    #[must_use]
    pub fn application(&self) -> String {
        format!("{}-app", self.name)
    }

    /// The ID that identifies the proxy in xDS and in the latency measurements of `/stages`. Its format is `MESH.DATAPLANE`.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{MESH}.{}", self.dataplane)
    }

    /// The identity that the demo's MeshIdentity gives this proxy.
    #[must_use]
    pub fn spiffe_id(&self) -> String {
        format!("spiffe://{MESH}.{}.mesh.local/workload/{}", self.zone, self.workload)
    }

    /// The proxy's work folder, which contains Envoy's admin socket.
    #[must_use]
    pub fn work_dir(&self, data: &Path) -> PathBuf {
        data.join(&self.name)
    }

    /// The proxy's IP address combined with `port`.
    #[must_use]
    pub fn at(&self, port: u16) -> SocketAddr {
        (self.ip, port).into()
    }
}

/// A zone.
#[derive(Clone, Debug)]
pub struct DemoZone {
    /// The zone's name.
    pub name: String,
    /// Address of the zone's control plane.
    pub ip: Ipv4Addr,
    /// Addresses of the other nodes of the zone's control plane. Only some scenarios have them.
    pub further_nodes: Vec<Ipv4Addr>,
    /// The zone's first ingress.
    pub ingress: DemoProxy,
    /// Additional zone ingresses that a scenario has started after the first ingress.
    pub further_ingresses: Vec<DemoProxy>,
    /// The sidecars of the zone's workloads.
    pub sidecars: Vec<DemoProxy>,
    /// Proxies that are not running yet, and that a scenario may start: a second ingress, and second instances of the workloads.
    pub spares: Vec<DemoProxy>,
}

impl DemoZone {
    /// Name of the process and folder of the zone's control plane.
    #[must_use]
    pub fn control_plane(&self) -> String {
        format!("zone-{}", self.name)
    }

    /// Name of a node's process and folder. Every zone has node 1, which uses the name of the zone's control plane.
    #[must_use]
    pub fn node(&self, id: u64) -> String {
        match id {
            1 => self.control_plane(),
            id => format!("{}-{id}", self.control_plane()),
        }
    }

    /// The id and address of each node of the zone's control plane.
    pub fn nodes(&self) -> impl Iterator<Item = (u64, Ipv4Addr)> {
        (1..).zip(std::iter::once(self.ip).chain(self.further_nodes.iter().copied()))
    }

    /// All zone ingresses.
    pub fn ingresses(&self) -> impl Iterator<Item = &DemoProxy> {
        std::iter::once(&self.ingress).chain(&self.further_ingresses)
    }

    /// All proxies of the zone, except those in `spares`, which have not been started.
    pub fn proxies(&self) -> impl Iterator<Item = &DemoProxy> {
        self.sidecars.iter().chain(self.ingresses())
    }
}

/// All processes of the demo mesh, with their addresses.
#[derive(Clone, Debug)]
pub struct DemoTopology {
    /// Global control plane nodes.
    pub globals: Vec<DemoGlobalNode>,
    /// The zones. The frontend workload runs in the first zone.
    pub zones: Vec<DemoZone>,
    /// Addresses of fault proxies that stand between programs.
    pub links: FaultProxyAddresses,
}

/// Addresses of the fault proxies through which programs connect to each other. Programs without an entry connect directly.
#[derive(Clone, Debug, Default)]
pub struct FaultProxyAddresses {
    /// The address of the fault proxy between two nodes of the global control plane. The key is the ID of the sending node and the ID of
    /// the receiving node.
    pub nodes: BTreeMap<(u64, u64), SocketAddr>,
    /// The address of the fault proxy between a zone and a node of the global control plane. The key is the zone's name and the node's ID.
    pub zones: BTreeMap<(String, u64), SocketAddr>,
}

impl Default for DemoTopology {
    fn default() -> Self {
        Self::with_globals(1)
    }
}

impl DemoTopology {
    /// The topology with this number of global nodes.
    #[must_use]
    pub fn with_globals(nodes: u8) -> Self {
        let zone = |name: &str, net: u8, sidecars: Vec<DemoProxy>, second: DemoProxy| DemoZone {
            name: name.into(),
            ip: [127, 0, net, 1].into(),
            further_nodes: Vec::new(),
            ingress: DemoProxy::new(name, INGRESS, INGRESS, [127, 0, net, 2]),
            further_ingresses: Vec::new(),
            sidecars,
            spares: vec![
                DemoProxy::new(name, INGRESS, "zone-ingress-2", [127, 0, net, 3]).second(),
                second.second(),
            ],
        };
        let east = vec![
            DemoProxy::new("east", "frontend", "frontend-1", [127, 0, 1, 10]),
            DemoProxy::new("east", "backend", "backend-1", [127, 0, 1, 20]),
        ];
        let west = vec![DemoProxy::new("west", "backend", "backend-1", [127, 0, 2, 10])];
        Self {
            globals: (1..=nodes)
                .map(|n| DemoGlobalNode {
                    id: u64::from(n),
                    ip: [127, 0, 100, n].into(),
                })
                .collect(),
            links: FaultProxyAddresses::default(),
            zones: vec![
                zone("east", 1, east, DemoProxy::new("east", "backend", "backend-2", [127, 0, 1, 21])),
                zone("west", 2, west, DemoProxy::new("west", "backend", "backend-2", [127, 0, 2, 11])),
            ],
        }
    }

    /// Whether the global control plane has several nodes, which elect a leader.
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        self.globals.len() > 1
    }

    /// Moves the proxy `name` from its zone's `spares` (proxies not started yet) to the zone's running proxies, and returns it.
    ///
    /// # Panics
    /// If there is no spare with this name. Names come only from this crate.
    pub fn join(&mut self, name: &str) -> DemoProxy {
        for zone in &mut self.zones {
            if let Some(at) = zone.spares.iter().position(|p| p.name == name) {
                let proxy = zone.spares.remove(at);
                let among = if proxy.is_ingress() {
                    &mut zone.further_ingresses
                } else {
                    &mut zone.sidecars
                };
                among.push(proxy.clone());
                return proxy;
            }
        }
        panic!("the topology has no spare {name}")
    }

    /// The zone with this name.
    ///
    /// # Panics
    /// If there is no such zone. Names come only from this crate.
    #[must_use]
    pub fn zone(&self, name: &str) -> &DemoZone {
        self.zones
            .iter()
            .find(|z| z.name == name)
            .unwrap_or_else(|| panic!("the topology has no zone {name}"))
    }

    /// The proxy with this name.
    ///
    /// # Panics
    /// If there is no such proxy. Names come only from this crate.
    #[must_use]
    pub fn proxy(&self, name: &str) -> &DemoProxy {
        self.zones
            .iter()
            .flat_map(DemoZone::proxies)
            .find(|p| p.name == name)
            .unwrap_or_else(|| panic!("the topology has no proxy {name}"))
    }

    /// All sidecars.
    pub fn sidecars(&self) -> impl Iterator<Item = &DemoProxy> {
        self.zones.iter().flat_map(|z| &z.sidecars)
    }

    /// All proxies.
    pub fn proxies(&self) -> impl Iterator<Item = &DemoProxy> {
        self.zones.iter().flat_map(DemoZone::proxies)
    }

    /// Every address on which a process listens, with the name of the process.
    #[must_use]
    pub fn addresses(&self) -> Vec<(SocketAddr, String)> {
        let mut all = Vec::new();
        let mut add = |ip: Ipv4Addr, name: &str, ports: &[u16]| all.extend(ports.iter().map(|p| ((ip, *p).into(), name.to_owned())));
        for global in &self.globals {
            add(global.ip, &global.name(), &[port::API, port::KDS, port::DIAGNOSTICS]);
            if self.is_cluster() {
                add(global.ip, &global.name(), &[port::CLUSTER]);
            }
        }
        for zone in &self.zones {
            for (id, ip) in zone.nodes() {
                add(ip, &zone.node(id), &[port::DP_SERVER, port::API, port::DIAGNOSTICS]);
                if !zone.further_nodes.is_empty() {
                    add(ip, &zone.node(id), &[port::CLUSTER]);
                }
            }
            for proxy in zone.proxies().chain(&zone.spares) {
                add(proxy.ip, &proxy.name, &[port::READINESS, port::DIAGNOSTICS]);
                if proxy.is_ingress() {
                    add(proxy.ip, &proxy.name, &[port::INGRESS]);
                    continue;
                }
                add(proxy.ip, &proxy.name, &[port::INBOUND]);
                add(proxy.ip, &proxy.application(), &[port::APPLICATION]);
                if proxy.workload == "frontend" {
                    add(proxy.ip, &proxy.name, &[port::OUTBOUND]);
                }
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn spare_proxy_can_be_added_to_its_zone() {
        let mut topology = DemoTopology::with_globals(3);
        let addresses: BTreeSet<_> = topology.addresses().into_iter().collect();
        for spare in ["backend-west-2", "zone-ingress-west-2", "backend-east-2", "zone-ingress-east-2"] {
            assert_eq!(topology.join(spare).name, spare);
            assert_eq!(topology.proxy(spare).name, spare);
        }
        assert_eq!(topology.zone("west").ingresses().count(), 2);
        assert_eq!(topology.proxies().count(), 9);
        assert!(topology.zones.iter().all(|z| z.spares.is_empty()));
        assert_eq!(topology.addresses().into_iter().collect::<BTreeSet<_>>(), addresses);
    }

    #[test]
    fn addresses_and_proxy_names_are_unique() {
        let topology = DemoTopology::with_globals(3);
        let addresses = topology.addresses();
        assert_eq!(addresses.iter().map(|(a, _)| a).collect::<BTreeSet<_>>().len(), addresses.len());
        let names: Vec<&str> = topology.proxies().map(|p| p.name.as_str()).collect();
        assert_eq!(
            names,
            [
                "frontend-east",
                "backend-east",
                "zone-ingress-east",
                "backend-west",
                "zone-ingress-west"
            ]
        );
        assert_eq!(
            topology.proxy("frontend-east").spiffe_id(),
            "spiffe://default.east.mesh.local/workload/frontend"
        );
    }
}
