//! Says what works in a mesh, what does not, and why. The REST API, `ursactl` and the web pages all show this crate's verdicts and texts.
//! The crate is pure: callers pass the catalog, the zones' traffic and the time.
//!
//! ```text
//! catalog, traffic, events ── [`IncidentEvidence`] ──> [`incident`]s ──> [`health`] of zones and [`services`] ──> [`check`]
//!                                                     '──> [`why`] one call works or not
//! ```
//! [`hazards`] finds policies that do not protect what they select. [`inspect`] shows which policies apply to a proxy, and [`suggest`] proposes
//! policies. The types that the API returns can be deserialized.

pub mod call_results;
pub mod check;
mod codes;
pub mod connected;
mod evidence;
mod finding;
pub mod hazards;
pub mod health;
mod hidden_zones;
pub mod incident;
pub mod inspect;
pub mod misspelt;
mod objects;
pub mod proxy_faults;
pub mod recovery;
pub mod service_calls;
mod service_changes;
pub mod services;
pub mod suggest;
#[cfg(test)]
mod tests;
pub mod touching;
pub mod unreached;
pub mod why;

pub use codes::{AlarmTrigger, FindingCode};
pub use evidence::{IncidentEvidence, LostProxy, caller, with_accounts};
pub use finding::{APPLY_COMMAND, CheckFinding, CheckStatus, FindingSubject, listed, quoted};
pub use objects::OBJECT_EVENTS;
pub use ursa_rollout::refusals::DenialClassifier;
pub use ursa_traffic::verdict::{Assessment, HealthEvidence};
