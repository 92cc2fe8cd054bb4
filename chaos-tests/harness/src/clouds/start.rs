//! Starts the mesh of a [`MeshBuilder`] on simulated hosts.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ursa_test_kit::at_rest::TeardownAssertions;
use ursa_test_kit::links::VirtualNetwork;

use super::proxies::identity;
use super::{TestMesh, ZONES};
use crate::builder::{MeshBuilder, port};

/// The seed that decides which packets a link loses.
const SEED: u64 = 1;
/// The time after which the NAT of a hidden zone forgets an idle connection.
const NAT_IDLE_TIMEOUT: Duration = Duration::from_secs(350);

impl MeshBuilder {
    /// Starts the global control plane, with the Mesh and a MeshIdentity. Then starts the control planes of `east` and `west`, and that
    /// of `hub` if it is hidden or a relay. The test adds policies and proxies. Do not call it on the main thread.
    ///
    /// # Errors
    /// If a control plane does not start.
    pub async fn start(self) -> anyhow::Result<TestMesh> {
        let relays = self.options.relays.clone();
        let named = relays.keys().chain(relays.values()).map(String::as_str);
        let mut clouds = self.hosts();
        clouds.start_global(port::KDS).await?;
        clouds.node(1)?.put(identity()).await?;
        for zone in BTreeSet::from_iter(named.chain(["east", "west"])) {
            clouds.start_zone(zone, port::KDS, &[]).await?;
        }
        Ok(clouds)
    }

    /// Creates only the hosts and their links, for a test that starts each control plane itself. Do not call it on the main thread.
    ///
    /// # Panics
    /// If a hidden zone or its relay is not `east`, `west` or `hub`.
    #[must_use]
    pub fn hosts(self) -> TestMesh {
        let mut network = VirtualNetwork::new(SEED);
        let clouds = TestMesh {
            programs: BTreeMap::new(),
            nodes: (0..self.options.nodes).map(|_| network.add_host()).collect(),
            east: network.add_host(),
            west: network.add_host(),
            hub: network.add_host(),
            network,
            paths: self.paths,
            options: self.options,
            ending: TeardownAssertions::default(),
            proxy_environment: Vec::new(),
            sidecar_labels: Vec::new(),
            sidecar_flags: Vec::new(),
        };
        let zones = ZONES.map(|zone| clouds.host(zone));
        for (index, zone) in zones.iter().enumerate() {
            for other in zones[..index].iter().copied().chain(&clouds.nodes) {
                clouds.network.set_link(zone, other, clouds.options.distance);
            }
        }
        for (zone, relay) in &clouds.options.relays {
            let have_hosts = [zone, relay].iter().all(|name| ZONES.contains(&name.as_str()));
            assert!(have_hosts, "{zone} and {relay} must be among {ZONES:?}");
            clouds.network.add_nat(&[clouds.host(zone)], NAT_IDLE_TIMEOUT);
        }
        clouds
    }
}
