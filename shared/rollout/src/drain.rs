//! Drains a zone: calls to its services move to other zones in steps. Each step must pass the same health checks, called gates, as a
//! rollout. An undrain moves the calls back in the same way.
//!
//! ```text
//! request ── [`Plan`], [`Request::drain`] ──> [`Drain`] in the store ──> zone sync ──> every zone shifts its callers' endpoints
//!                                                  ^        |
//!                                                  └── [`Supervisor`] <── traffic before the drain, and in each step
//! ```
//! Invariants: All state is in the stored [`Drain`], so a new Raft leader can continue the drain. A step is stored only if the drain has
//! not changed since it was read. Without `force`, calls never move back to a zone that is offline.

mod plan;
mod record;
mod request;
mod services;
mod supervisor;
mod zones;

pub use plan::{Moving, Plan, Staying, Taker};
pub use record::{Drain, Goal, Period, Phase, Record, Status};
pub use request::{Answer, Refusal, Request};
pub use supervisor::Supervisor;
