//! Endpoints: the hosts of an EDS cluster, by locality and priority.

use std::collections::BTreeMap;

use serde::Serialize;

use super::IpAndPort;

/// The tag of a host without a sidecar. A label cannot have a space, so no Dataplane can give itself this tag.
pub const PLAIN_TEXT: (&str, &str) = ("ursa.io/plain text", "true");
/// The tag that names a host's locality, within which adaptive round robin compares hosts. No label can have this name.
pub const PEER_GROUP: &str = "ursa.io/peer group";
/// The tag that gives a host's position on a hash ring.
pub const HASH_KEY: &str = "hash_key";

/// A load assignment. Its key in the plan is the name of its cluster. It may be empty, which means that there is no host.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LoadAssignmentPlan {
    /// The groups, sorted by priority and then by zone. Each combination of priority, zone and sub-zone occurs once.
    pub groups: Vec<LocalityGroup>,
    /// Envoy's overprovisioning factor, in percent. If absent, Envoy uses 140.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overprovisioning: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LocalityGroup {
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
    pub endpoints: Vec<EndpointPlan>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct EndpointPlan {
    pub socket: IpAndPort,
    /// The host's address in the other IP family, with the same port. Envoy uses the one that responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other: Option<std::net::IpAddr>,
    /// The SNI that selects one service instance behind the zone ingress at `socket`. Several endpoints may have the same socket if they
    /// differ in this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lane: Option<String>,
    /// Tells apart the endpoints with the same socket and lane. Each has its own connections, for which the ingress chooses an instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<usize>,
    /// Whether the cluster's health check leaves this host out. It then counts as healthy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_health_check: bool,
    /// The endpoint's weight. At least 1.
    pub weight: u32,
    /// Metadata for load balancing: the Dataplane's labels and the inbound's protocol.
    pub tags: BTreeMap<String, String>,
}

impl EndpointPlan {
    /// Returns a host with the weight 1 that is called directly.
    pub fn at(socket: IpAndPort, tags: BTreeMap<String, String>) -> Self {
        Self {
            socket,
            other: None,
            lane: None,
            copy: None,
            skips_health_check: false,
            weight: 1,
            tags,
        }
    }

    /// Returns the text that tells this endpoint from the others with its socket. It is `None` if the endpoint has no lane.
    pub fn lane_id(&self) -> Option<String> {
        let lane = self.lane.as_ref()?;
        Some(self.copy.map_or_else(|| lane.clone(), |copy| format!("{lane} {copy}")))
    }
}

impl LoadAssignmentPlan {
    /// Returns a copy whose hosts have only the tags that Envoy needs without a policy that reads labels.
    pub fn without_labels(&self) -> Self {
        let host = |host: &EndpointPlan| {
            let needed = [HASH_KEY, PEER_GROUP, PLAIN_TEXT.0]
                .into_iter()
                .filter_map(|key| host.tags.get_key_value(key));
            EndpointPlan {
                socket: host.socket.clone(),
                lane: host.lane.clone(),
                tags: needed.map(|(key, value)| (key.clone(), value.clone())).collect(),
                ..*host
            }
        };
        let group = |group: &LocalityGroup| LocalityGroup {
            zone: group.zone.clone(),
            sub_zone: group.sub_zone.clone(),
            endpoints: group.endpoints.iter().map(host).collect(),
            ..*group
        };
        Self {
            groups: self.groups.iter().map(group).collect(),
            ..*self
        }
    }

    /// Number of hosts.
    pub fn len(&self) -> usize {
        self.groups.iter().map(|g| g.endpoints.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
