//! A tap shows the single calls to one service while they happen.
//!
//! ```text
//! client ◀─ [`TapUpdate`] ── control plane ── [`TapRequest`] ──▶ each zone ── [`TapRequest`] ──▶ callers' sidecars ◀── [`crate::call_log`] ── Envoy
//! ```
//! The control plane asks once a second, and each sidecar returns the calls since the last request. Only the client's node and the sidecars
//! keep state. A sidecar forgets a tap after [`LEASE_SECONDS`] without a request, so a tap ends however its client goes.
use std::collections::BTreeMap;

use rand::RngExt;
use serde::{Deserialize, Serialize};

use crate::edge::CallingWorkload;
pub use crate::edge::names;
use crate::outcome::PASSTHROUGH;

pub mod top;

/// The route of the admin query with which a zone asks a sidecar. The query string is a percent-encoded [`TapRequest`] in JSON.
pub const ROUTE: &str = "/ursa/tap";
/// The start of [`TappedCall::instance`] if only the zone of the instance is known.
/// This prefix is part of the protocol: zones send it, and a global control plane reads it.
pub const INGRESS_OF: &str = "the ingress of ";
/// Seconds without a request after which a sidecar ends a tap.
pub const LEASE_SECONDS: u64 = 6;
/// Maximum number of calls of each result in one answer.
pub const MAX_CALLS: usize = 100;

/// A request for the calls of one tap since its last request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TapRequest {
    pub id: u64,
    pub mesh: String,
    /// The called service: `NAME` in all namespaces, or `NAME.NAMESPACE`.
    pub service: String,
    /// The calling workload or proxy. Empty for all.
    pub from: String,
    /// The start of the path. Empty for all calls.
    pub path: String,
    /// Whether only failed and refused calls are wanted.
    pub failed: bool,
    /// Maximum number of calls of each result in the answer.
    pub limit: usize,
    /// If set, a sidecar shows the calls that callers without a sidecar make at these inbounds, and none of its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub inbounds: Vec<String>,
}

impl TapRequest {
    /// Whether an Envoy cluster or listener of this name belongs to the tapped service.
    pub fn wants_destination(&self, destination: &str) -> bool {
        if !self.inbounds.is_empty() {
            return self.inbounds.iter().any(|inbound| inbound == destination);
        }
        let mut parts = destination.split('_');
        match (parts.next(), parts.nth(3), parts.next()) {
            (Some("kri"), Some(namespace), Some(name)) => names(&self.service, name, namespace),
            _ => destination == PASSTHROUGH && self.service == PASSTHROUGH,
        }
    }

    /// Whether a call to the tapped service passes the filters for path and result.
    pub fn wants(&self, call: &TappedCall) -> bool {
        call.path.starts_with(&self.path) && (!self.failed || call.result != CallResult::Ok)
    }
}

/// How a call ended for its caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CallResult {
    #[default]
    Ok,
    Refused,
    Failed,
}

/// One request, or one TCP connection, that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct TappedCall {
    /// The start by the caller's clock, in milliseconds since 1970.
    pub start_ms: u64,
    pub duration_ms: u64,
    pub from: CallingWorkload,
    /// The name of the calling proxy, or the address of a caller without one.
    pub proxy: String,
    /// The KRI of the port that the caller's routes chose.
    pub service: String,
    /// The instance that got the last attempt. Empty if the call reached none.
    pub instance: String,
    /// The HTTP method. Empty for a TCP connection.
    pub method: String,
    /// The path, without its query.
    pub path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc_status: Option<u64>,
    pub result: CallResult,
    /// Why the call went wrong, in plain words.
    pub reason: String,
    /// Envoy's response flags, such as `UF,URX`.
    pub flags: String,
    pub retries: u32,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// The number of calls that this one stands for in a sample.
    pub weight: u64,
}

/// A zone's answer to a [`TapRequest`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ZoneTappedCalls {
    pub zone: String,
    pub calls: Vec<TappedCall>,
    /// The number of proxies that have answered.
    pub proxies: usize,
    /// The names of the service's instances in this zone, by the ids under which other zones call them.
    pub instances: BTreeMap<String, String>,
    pub notes: Vec<String>,
}

/// One message of a tap's stream.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct TapUpdate {
    /// The calls that have ended since the last message, oldest first. Empty if the tap sums them up.
    pub calls: Vec<TappedCall>,
    /// The sums, if the tap has the parameter `by`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub top: Option<top::TapSummary>,
    /// The number of proxies that are tapped.
    pub proxies: usize,
    /// Sentences about the calls that the tap does not show.
    pub notes: Vec<String>,
}

/// Returns the number of calls that these calls stand for.
pub fn total(calls: &[TappedCall]) -> u64 {
    calls.iter().fold(0, |sum, call| sum.saturating_add(call.weight))
}

/// Reduces `calls` to a random sample of at most `limit` calls of each result, so that a rare failure stays among many good calls. The
/// weights of each result keep their sum.
pub fn sample(calls: &mut Vec<TappedCall>, limit: usize, random: &mut impl RngExt) {
    let mut all = std::mem::take(calls);
    for result in [CallResult::Ok, CallResult::Refused, CallResult::Failed] {
        let alike: Vec<TappedCall> = all.extract_if(.., |call| call.result == result && call.weight > 0).collect();
        let share = if alike.len() <= limit {
            0
        } else {
            total(&alike).div_ceil(limit.max(1) as u64)
        };
        // Each run of calls whose weights reach `share` leaves one of them, chosen in proportion to its weight.
        let mut chosen: Option<TappedCall> = None;
        for call in alike {
            let weight = call.weight.saturating_add(chosen.as_ref().map_or(0, |chosen| chosen.weight));
            let kept = chosen.filter(|_| random.random_range(0..weight) >= call.weight).unwrap_or(call);
            chosen = Some(TappedCall { weight, ..kept });
            calls.extend(chosen.take_if(|_| weight >= share));
        }
        calls.extend(chosen);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn sampling_preserves_totals_and_rare_failures_without_aliasing() {
        let call = |n: u64| TappedCall {
            result: if n == 777 { CallResult::Failed } else { CallResult::Ok },
            retries: u32::from(n.is_multiple_of(4)),
            weight: 1,
            ..TappedCall::default()
        };
        let (mut calls, mut random) = (Vec::new(), rand::rngs::StdRng::seed_from_u64(1));
        for n in 0..100 {
            calls.extend((n * 400..(n + 1) * 400).map(call));
            sample(&mut calls, 100, &mut random);
        }
        assert!(calls.len() <= 101 && calls.contains(&call(777)));
        assert_eq!(total(&calls), 40_000);
        calls.retain(|call| call.retries == 1);
        assert!((5_000..15_000).contains(&total(&calls)), "{}", total(&calls));
    }

    #[test]
    fn name_with_a_namespace_leaves_out_other_namespaces() {
        let wanted = |service: &str| {
            let request = TapRequest {
                service: service.to_owned(),
                ..TapRequest::default()
            };
            [
                "kri_msvc_m_z_shop_web_80",
                "kri_mzsvc_m__bank_web_80",
                "kri_msvc_m_z__web2_80",
                "passthrough",
            ]
            .map(|name| request.wants_destination(name))
        };
        assert_eq!(wanted("web"), [true, true, false, false]);
        assert_eq!(wanted("web.shop"), [true, false, false, false]);
        assert_eq!(wanted("passthrough"), [false, false, false, true]);
    }
}
