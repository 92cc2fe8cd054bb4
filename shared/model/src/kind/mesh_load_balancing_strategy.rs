//! MeshLoadBalancingStrategy: how a proxy chooses the endpoint for a request. It can use locality, a load balancing algorithm, and a hash of the request.
//! Source: Kuma, `pkg/plugins/policies/meshloadbalancingstrategy`; limits: Envoy, `config/cluster/v3/cluster.proto`.

use serde::{Deserialize, Serialize};

use super::{
    common::{TargetItem, TargetRef},
    mesh_http_route::IntOrString,
};
use crate::duration::GoDuration;

mod validate;

/// Chooses the endpoint that gets a request: by zone, by an algorithm, or by a hash of the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshLoadBalancingStrategy {
    /// The proxies whose outbound traffic the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The settings for outbound traffic, by destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TargetItem<LoadBalancingConf>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoadBalancingConf {
    /// How callers prefer endpoints that are near them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locality_awareness: Option<LocalityAwareness>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_balancer: Option<LoadBalancer>,
    /// The parts of a request to hash, for RingHash and Maglev.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_policies: Option<Vec<HashPolicy>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalityAwareness {
    /// Treat all zones equally. `localZone` and `crossZone` override this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// Which endpoints are preferred within the caller's zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_zone: Option<LocalZoneAffinity>,
    /// Which other zones get the requests when the caller's zone cannot serve them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cross_zone: Option<CrossZoneFailover>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalZoneAffinity {
    /// Tags that define the preferred endpoints. Each tag defines a group: the endpoints that have the same value for that tag as the
    /// caller. An endpoint that matches several tags belongs to the first tag's group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity_tags: Option<Vec<AffinityTag>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffinityTag {
    /// The key of a Dataplane label. Endpoints are preferred if this label has the same value for them as for the caller.
    pub key: String,
    /// Relative share of the requests; the endpoints that match no tag have weight 1. Set it on all tags or on none. By default, each tag has ten
    /// times the weight of the next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CrossZoneFailover {
    /// Failover rules in order of priority. If the caller's own zone cannot serve a request, the zones of the first rule are tried next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Vec<ZoneFailover>>,
    /// When other zones take over. Default: when fewer than 50 % of the endpoints are healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_threshold: Option<FailoverThreshold>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneFailover {
    /// The rule applies to callers in these zones. If absent, it applies to all callers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<FailoverFrom>,
    /// The zones that take over. Zones that no rule names are never called.
    pub to: FailoverTo,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverFrom {
    /// The names of the callers' zones.
    pub zones: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverTo {
    /// Which zones take over: none, only those in `zones`, all, or all except those in `zones`.
    #[serde(rename = "type")]
    pub kind: FailoverToType,
    /// The names of the zones, for `Only` and `AnyExcept`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Vec<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverToType {
    None,
    Only,
    Any,
    AnyExcept,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverThreshold {
    /// Requests fail over to the next zones when fewer than this percentage of endpoints is healthy. The value must be above 0 and at most
    /// 100.
    pub percentage: IntOrString,
}

/// The load balancing algorithm. `type` selects the algorithm, and the settings of other algorithms are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoadBalancer {
    /// The algorithm.
    #[serde(rename = "type")]
    pub kind: LoadBalancerType,
    /// Calls the endpoints in turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_robin: Option<RoundRobinConf>,
    /// Prefers the endpoints with the fewest active requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub least_request: Option<LeastRequest>,
    /// Sends requests with the same hash to the same endpoint, by a hash ring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring_hash: Option<RingHash>,
    /// Calls a random endpoint. It has no settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub random: Option<EmptyBalancerConf>,
    /// Sends requests with the same hash to the same endpoint, by a lookup table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maglev: Option<MaglevConf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadBalancerType {
    RoundRobin,
    LeastRequest,
    RingHash,
    Random,
    Maglev,
}

/// The empty settings of a load balancing algorithm that has no options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyBalancerConf {}

/// The settings of the round robin balancer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundRobinConf {
    /// Sends fewer HTTP and gRPC calls to an instance that is slower than the others, or fails more often. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adaptive: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeastRequest {
    /// Number of random endpoints to compare; the one with the fewest requests wins. Default and minimum: 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub choice_count: Option<u32>,
    /// How strongly active requests count when endpoints have different weights. At least 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub active_request_bias: Option<IntOrString>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RingHash {
    /// The function that places endpoints on the ring. Default: `XXHash`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_function: Option<HashFunction>,
    /// Minimum number of entries in the hash ring. Default 1024.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_ring_size: Option<u32>,
    /// Maximum number of entries in the hash ring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ring_size: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HashFunction {
    XXHash,
    MurmurHash2,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MaglevConf {
    /// The size of the lookup table. It must be a prime number. Default 65537.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_size: Option<u32>,
}

/// One input of the request hash. Only the field that corresponds to `type` is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HashPolicy {
    /// The part of the request to hash.
    #[serde(rename = "type")]
    pub kind: HashPolicyType,
    /// If this hash policy or an earlier one has produced a hash, skip the remaining policies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<bool>,
    /// Hashes the value of a header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<HashByName>,
    /// Hashes the value of a cookie.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cookie: Option<HashByCookie>,
    /// Hashes a property of the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<HashByConnection>,
    /// Hashes the value of a query parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub query_parameter: Option<HashByName>,
    /// Hashes an object in Envoy's filter state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter_state: Option<HashByFilterState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HashPolicyType {
    Header,
    Cookie,
    Connection,
    QueryParameter,
    FilterState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashByName {
    /// The name of the header or query parameter.
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashByCookie {
    /// The name of the cookie.
    pub name: String,
    /// If set, a caller without the cookie gets one with this lifetime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<GoDuration>,
    /// The path of a cookie that the proxy creates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashByConnection {
    /// Hashes the source IP address.
    #[serde(rename = "sourceIP", default, skip_serializing_if = "Option::is_none")]
    pub source_ip: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashByFilterState {
    /// The key of a hashable object in Envoy's filter state.
    pub key: String,
}

#[cfg(test)]
mod tests;
