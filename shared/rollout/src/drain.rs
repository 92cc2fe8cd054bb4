//! Drains a zone: calls to its services move to other zones in steps. Each step must pass the same health checks, called gates, as a
//! rollout. An undrain moves the calls back in the same way.
//!
//! ```text
//! request ── [`DrainPlan`], [`DrainRequest::drain`] ──> [`ZoneDrain`] in the store ──> zone sync ──> every zone shifts its callers' endpoints
//!                                                  ^        |
//!                                                  └── [`DrainSupervisor`] <── traffic before the drain, and in each step
//! ```
//! Invariants: All state is in the stored [`ZoneDrain`], so a new Raft leader can continue the drain. A step is stored only if the drain has
//! not changed since it was read. Without `force`, calls never move back to a zone that is offline.

mod plan;
mod record;
mod request;
mod services;
mod supervisor;
mod zones;

pub use plan::{DrainPlan, DrainTakeoverZone, ServiceKeptInDrain, ServiceShiftedByDrain};
pub use record::{DrainDirection, DrainPeriodStats, DrainPhase, DrainRecord, DrainStatus, ZoneDrain};
pub use request::{DrainRequest, DrainResult, DrainStartError};
pub use supervisor::DrainSupervisor;
