//! Traffic statistics from proxies: who calls whom, how often, with what result and latency. Also detects calls that got worse, and the change that
//! caused it. The crate is pure: it uses no clock and does no I/O.
//!
//! ```text
//! Envoy's counters -> [`outcome`] -> [`TrafficReport`] of one proxy -> [`TrafficCounters`] of a zone -> [`TrafficWindow`] -> [`TrafficSummary`] that users see
//!                                                              |-> [`history`] of minutes and hours -> [`TrafficWindow`] -> [`TrafficSummary`], [`timeline`]
//!                                                              |-> [`callers`] that outlive the node's disk -> [`TrafficWindow`]
//!                          [`detector`], [`outage`] per edge <-+-> [`DegradationReport`] -> [`alarms`] that users see, with their [`cause`]
//! ```
//! Calls are counted at the caller: only the caller sees failed connections, and its proxy's token proves its identity.
//! The called sidecar counts only for callers without a sidecar.

pub mod alarms;
pub mod call_log;
pub mod callers;
pub mod cause;
pub mod counts;
pub mod coverage;
pub mod deploys;
pub mod detector;
pub mod diverted;
pub mod edge;
pub mod findings;
pub mod handshakes;
pub mod history;
pub mod intercepted;
pub mod latency;
pub mod ledger;
pub mod monitor;
pub mod outage;
pub mod outcome;
pub mod outside;
pub mod picture;
pub mod pool;
pub mod reason;
pub mod report;
pub mod tap;
pub mod timeline;
pub mod verdict;

pub use counts::CallCounts;
pub use edge::{CalledServicePort, CallingWorkload, TrafficEdge};
pub use findings::DegradationReport;
pub use latency::LatencyHistogram;
pub use ledger::{TrafficCounters, TrafficWindow};
pub use picture::{TrafficQuery, TrafficSummary};
pub use reason::Reason;
pub use report::TrafficReport;
