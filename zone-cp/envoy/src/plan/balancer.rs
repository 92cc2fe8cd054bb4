//! Load balancing: how a cluster chooses a host, and which parts of a request it hashes.

use std::time::Duration;

use serde::Serialize;

/// The response header in which [`BalancerPlan::Adaptive`] passes a host's weight to Envoy. Routes to such a cluster must remove it.
pub const LOAD_REPORT_HEADER: &str = "endpoint-load-metrics";

/// How a cluster chooses one of its hosts. `None` in a field leaves Envoy's default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum BalancerPlan {
    RoundRobin,
    /// Round robin that sends fewer requests to a host that is slower than its peers, or fails more often.
    Adaptive,
    LeastRequest {
        /// Number of random hosts that Envoy compares to find the one with the fewest active requests. At least 2.
        choices: Option<u32>,
        /// Envoy's `active_request_bias`, in millionths.
        bias: Option<i64>,
    },
    RingHash {
        is_murmur: bool,
        /// Minimum ring size. It must not exceed `largest`.
        smallest: Option<u32>,
        largest: Option<u32>,
    },
    Random,
    Maglev {
        /// Size of the lookup table. It must be a prime.
        table: Option<u32>,
    },
}

impl BalancerPlan {
    /// Whether a hash of the request chooses the host.
    pub fn hashes(&self) -> bool {
        matches!(self, Self::RingHash { .. } | Self::Maglev { .. })
    }
}

/// A part of a request that is hashed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HashPolicyPlan {
    pub of: HashSource,
    /// If this policy yields a hash, the following ones are skipped.
    pub terminal: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum HashSource {
    Header(String),
    Cookie {
        name: String,
        /// Lifetime of the cookie that Envoy sets for callers without one. If absent, Envoy sets no cookie.
        ttl: Option<Duration>,
        path: String,
    },
    SourceIp,
    QueryParameter(String),
    /// The filter state object with this key.
    FilterState(String),
}
