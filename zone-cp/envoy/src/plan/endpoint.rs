//! Endpoints: the hosts of an EDS cluster, by locality and priority.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Socket;

/// The tag of a host without a sidecar. A label cannot have a space, so no Dataplane can give itself this tag.
pub const PLAIN_TEXT: (&str, &str) = ("ursa.io/plain text", "true");

/// A load assignment. Its key in the plan is the name of its cluster. It may be empty, which means that there is no host.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Endpoints {
    /// The groups, sorted by priority and then by zone. Each combination of priority, zone and sub-zone occurs once.
    pub groups: Vec<Group>,
    /// Envoy's overprovisioning factor, in percent. If absent, Envoy uses 140.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overprovisioning: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Group {
    pub zone: String,
    /// Names the subset of the zone's endpoints in this group. It is empty if the group has all of them.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sub_zone: String,
    /// The group's priority. 0 is used first.
    pub priority: u32,
    /// The group's weight among the groups of this priority. If the cluster uses weights, every group has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The endpoints, without duplicates. They are sorted by address, and then by the SNI in their `lane` field.
    pub endpoints: Vec<Endpoint>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Endpoint {
    pub socket: Socket,
    /// The host's address in the other IP family, with the same port. Envoy uses the one that responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other: Option<std::net::IpAddr>,
    /// The SNI that selects one service instance behind the zone ingress at `socket`. Several endpoints may have the same socket if they
    /// differ in this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lane: Option<String>,
    /// The endpoint's weight. At least 1.
    pub weight: u32,
    /// Metadata for load balancing: the Dataplane's labels and the inbound's protocol.
    pub tags: BTreeMap<String, String>,
}

impl Endpoints {
    /// Number of hosts.
    pub fn len(&self) -> usize {
        self.groups.iter().map(|g| g.endpoints.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
