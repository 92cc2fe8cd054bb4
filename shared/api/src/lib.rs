//! The response types of the REST routes. Control planes write these types and `ursactl` reads them, so the compiler finds a field
//! that is renamed on only one side.
//!
//! A missing field reads as its default, because an earlier release may lack it. The responses about health are in `ursa-diagnosis`, those
//! about calls in `ursa-traffic`, and the progress of a rollout is in `ursa-rollout`.

pub mod alarms;
pub mod applied;
pub mod authorities;
pub mod cluster;
pub mod deletions;
pub mod events;
pub mod history;
pub mod in_effect;
pub mod index;
pub mod inspect;
pub mod kuma_2;
pub mod lists;
pub mod owned;
pub mod tokens;
pub mod writes;
