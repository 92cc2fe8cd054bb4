//! The network links of a scenario: between all nodes of the global control plane, and from each zone to each node. Their
//! connections all pass through [`FaultProxy`] proxies in this process.
//!
//! Two nodes A and B have two links: one for the connections that A opens, and one for those that B opens. Traffic from A to B consists of
//! requests on the first link and responses on the second, so cutting that direction affects both links.
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ursa_harness::faults::{FaultProxy, LinkFaults, NetworkPartition, OneWayNetworkFault};
use ursa_harness::mesh::topology::{DemoTopology, port};

/// The links of a run.
#[derive(Debug)]
pub struct ScenarioNetworkLinks {
    /// The links between nodes, by sending and receiving node.
    nodes: BTreeMap<(u64, u64), FaultProxy>,
    /// The links from zones to nodes, by zone and node.
    zones: BTreeMap<(String, u64), FaultProxy>,
}

impl ScenarioNetworkLinks {
    /// Creates a link for every connection from node to node and from zone to node, and configures the topology to use the links.
    ///
    /// # Errors
    /// If an address is taken.
    pub async fn between(topology: &mut DemoTopology) -> anyhow::Result<Self> {
        let mut links = Self {
            nodes: BTreeMap::new(),
            zones: BTreeMap::new(),
        };
        // Make the link listen on the target node's IP address, with another port, because the node's certificate is valid for that
        // address.
        let any_port = |ip: Ipv4Addr| (ip, 0).into();
        for to in &topology.globals {
            for from in topology.globals.iter().filter(|from| from.id != to.id) {
                let link = FaultProxy::new(any_port(to.ip), (to.ip, port::CLUSTER).into()).await?;
                topology.links.nodes.insert((from.id, to.id), link.address());
                links.nodes.insert((from.id, to.id), link);
            }
            for zone in &topology.zones {
                let link = FaultProxy::new(any_port(to.ip), (to.ip, port::KDS).into()).await?;
                topology.links.zones.insert((zone.name.clone(), to.id), link.address());
                links.zones.insert((zone.name.clone(), to.id), link);
            }
        }
        Ok(links)
    }

    /// Cuts the directions between nodes that `partition` lists, and heals all other directions.
    pub fn cut(&self, partition: &NetworkPartition) {
        self.cut_and_delay(partition, OneWayNetworkFault::Open);
    }

    /// Cuts the directions between nodes that `partition` lists, and applies the fault `others` to all other directions.
    pub fn cut_and_delay(&self, partition: &NetworkPartition, others: OneWayNetworkFault) {
        let way = |from, to| {
            if partition.cuts(from, to) {
                OneWayNetworkFault::Silent
            } else {
                others
            }
        };
        for ((from, to), link) in &self.nodes {
            link.set(LinkFaults {
                there: way(*from, *to),
                back: way(*to, *from),
                cut: false,
            });
        }
    }

    /// Sets the same network conditions on every link between nodes.
    pub fn between_nodes(&self, weather: LinkFaults) {
        self.nodes.values().for_each(|link| link.set(weather));
    }

    /// The link of a zone to a node.
    #[must_use]
    pub fn zone_to(&self, zone: &str, node: u64) -> Option<&FaultProxy> {
        self.zones.get(&(zone.to_owned(), node))
    }

    /// Sets the same network conditions on every link of a zone.
    pub fn of_zone(&self, zone: &str, weather: LinkFaults) {
        let of_it = self.zones.iter().filter(|((z, _), _)| z == zone);
        of_it.for_each(|(_, link)| link.set(weather));
    }

    /// Removes all faults from the links.
    pub fn heal(&self) {
        self.between_nodes(LinkFaults::HEALTHY);
        self.zones.values().for_each(|link| link.set(LinkFaults::HEALTHY));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_way_cut_holds_requests_and_responses_until_healed() {
        let mut topology = DemoTopology::with_globals(3);
        let links = ScenarioNetworkLinks::between(&mut topology).await.unwrap();
        assert_eq!((topology.links.nodes.len(), topology.links.zones.len()), (6, 6));
        links.cut(&NetworkPartition::of_one(1, &[1, 2, 3], true, false));
        let weather = |from, to| links.nodes[&(from, to)].weather();
        assert_eq!(
            (weather(1, 2), weather(2, 1)),
            (LinkFaults::HOLD_REQUESTS, LinkFaults::HOLD_RESPONSES)
        );
        assert_eq!(weather(2, 3), LinkFaults::HEALTHY);
        links.heal();
        assert_eq!(weather(1, 2), LinkFaults::HEALTHY);
    }
}
