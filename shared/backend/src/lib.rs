//! The interface to a control plane's state ([`ApiBackend`]), the [`validation`] of writes, and the resources that a new control plane or mesh
//! starts with.
//!
//! The REST API, the rollout supervisor and the Kubernetes controllers all read and write through this interface, so they do not depend on
//! each other.

mod backend;
pub mod bootstrap;
pub mod defaults;
pub mod fleet;
pub mod keys;
pub mod proxy_key;
pub mod proxy_signing;
pub mod revocations;
mod site;
pub mod validation;

pub use backend::{ApiBackend, BoxFuture, EventLogReader, ProposeError, ProvisionalProposeError, ReadFreshness, StoreUnavailable};
pub use site::ControlPlaneMode;

/// The name of the first administrator, and of the group of administrators.
pub const ADMIN: &str = "mesh-system:admin";
/// The author of the changes that a control plane makes by itself.
pub const CONTROL_PLANE: &str = "mesh-system:control-plane";
