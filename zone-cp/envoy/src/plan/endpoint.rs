//! Endpoints: the hosts of an EDS cluster, by locality and priority.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Socket;

/// A load assignment; its name is its key in the plan, and the cluster's. Empty is a valid answer: no host.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Endpoints {
    /// Sorted by priority, then zone; each priority, zone and part of it once.
    pub groups: Vec<Group>,
    /// Envoy's overprovisioning factor, in percent. `None`: Envoy's default, 140.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overprovisioning: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Group {
    pub zone: String,
    /// Which of the zone's endpoints these are, if not all.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sub_zone: String,
    /// 0 is used first.
    pub priority: u32,
    /// Share of the requests, beside the other groups of this priority; where the cluster weighs them, all have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// Sorted by address and lane, each once.
    pub endpoints: Vec<Endpoint>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Endpoint {
    pub socket: Socket,
    /// The host's address in the other IP family, with the same port. Envoy uses the one that responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other: Option<std::net::IpAddr>,
    /// The SNI that leads to one instance behind the ingress at `socket`. Several endpoints then have the same socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lane: Option<String>,
    /// At least 1.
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
