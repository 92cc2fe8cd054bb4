//! Staged rollouts: a change goes to some zones first, their traffic is monitored, and then the change continues or is rolled back. The
//! crate has no clock and no I/O. Callers pass in the time, and a `DiagnosticQueryHandler` that fetches traffic statistics from the zones.
//!
//! ```text
//! request ── [`start`] ──> Rollout in the store ──> zone sync sends its changes to the zones of the waves that have begun
//!                               ^        |
//!                        [`RolloutStep`]        v
//!                     [`RolloutSupervisor`] <── [`gates`] <── traffic before and since the wave began, of the edges in its [`RolloutScope`]
//! ```
//! All state is in the stored Rollout, so any node can show the [`RolloutProgress`], and a new leader can continue.
//!
//! CA rotations also proceed in steps, which wait for the zones' reports instead of calls: [`ca`]. The drain of a zone uses the same gates:
//! [`drain`]. A rollout can also give proxies a new version: [`upgrade`].

mod blind_spots;
pub mod ca;
pub mod drain;
mod effect;
pub mod gates;
mod progress;
mod proxies;
pub mod refusals;
pub mod relays;
mod sample;
mod scope;
pub mod splits;
pub mod start;
mod steps;
mod supervisor;
pub mod upgrade;
mod watch;
pub mod waves;

pub use progress::{RolloutCallStats, RolloutProgress};
pub use sample::{TrafficSample, WaveBaseline};
pub use scope::{RolloutScope, service_name};
pub use steps::{ActiveRollout, RolloutStep};
pub use supervisor::RolloutSupervisor;

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn float(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests;
