//! The verdict that alarms, `check`, `why` and `--wait` share: good, bad or not known.
//!
//! Invariant: a good verdict carries its proof. The absence of bad news is [`Assessment::Unknown`].
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::counts::CallCounts;
use crate::reason::Reason;

/// How long an alarm stays open while no call shows whether it is over, in seconds.
pub const UNKNOWN_SECONDS: u64 = 24 * 3600;

/// Says whether something works.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(tag = "is", rename_all = "camelCase")]
pub enum Assessment {
    Good { proof: HealthEvidence },
    Bad { reason: String },
    Unknown { reason: String },
}

/// The evidence for a good [`Assessment`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Proof")]
pub enum HealthEvidence {
    /// This many calls have succeeded.
    Calls(u64),
    /// This many proxies have confirmed it.
    Proxies(usize),
    /// A user has accepted the present calls as usual.
    Accepted,
}

impl Assessment {
    /// Returns a good verdict, unless the proof has no call.
    pub fn of(proof: HealthEvidence) -> Self {
        match proof {
            HealthEvidence::Calls(0) => Self::unknown("no call shows whether it works"),
            proof => Self::Good { proof },
        }
    }

    pub fn bad(reason: impl Into<String>) -> Self {
        Self::Bad { reason: reason.into() }
    }

    pub fn unknown(reason: impl Into<String>) -> Self {
        Self::Unknown { reason: reason.into() }
    }

    /// Judges calls without a baseline. They are bad if more than one in twenty has failed or was denied.
    pub fn of_calls(counts: &CallCounts) -> Self {
        let (calls, bad) = (counts.calls(), counts.failed().saturating_add(counts.calls_with(Reason::is_denial)));
        match bad.saturating_mul(20) > calls {
            true => Self::bad(format!("{bad} of {calls} calls failed or were denied")),
            false => Self::of(HealthEvidence::Calls(calls.saturating_sub(bad))),
        }
    }

    /// Combines the verdicts about two parts. The whole is good only if both are.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (bad @ Self::Bad { .. }, _) | (_, bad @ Self::Bad { .. }) => bad,
            (unknown @ Self::Unknown { .. }, _) | (_, unknown @ Self::Unknown { .. }) => unknown,
            (Self::Good { proof: a }, Self::Good { proof: b }) => Self::of(match (a, b) {
                (HealthEvidence::Calls(a), HealthEvidence::Calls(b)) => HealthEvidence::Calls(a.saturating_add(b)),
                (HealthEvidence::Proxies(a), HealthEvidence::Proxies(b)) => HealthEvidence::Proxies(a.saturating_add(b)),
                (_, HealthEvidence::Accepted) => b,
                _ => a,
            }),
        }
    }

    pub fn is_good(&self) -> bool {
        matches!(self, Self::Good { .. })
    }

    pub fn is_bad(&self) -> bool {
        matches!(self, Self::Bad { .. })
    }
}

/// Formats the proof or the reason as a clause, such as `325 calls succeeded`.
impl fmt::Display for Assessment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bad { reason } | Self::Unknown { reason } => f.write_str(reason),
            Self::Good { proof } => match proof {
                HealthEvidence::Calls(1) => f.write_str("1 call succeeded"),
                HealthEvidence::Calls(calls) => write!(f, "{calls} calls succeeded"),
                HealthEvidence::Proxies(1) => f.write_str("1 proxy confirmed it"),
                HealthEvidence::Proxies(proxies) => write!(f, "{proxies} proxies confirmed it"),
                HealthEvidence::Accepted => f.write_str("a user has accepted these calls as usual"),
            },
        }
    }
}
