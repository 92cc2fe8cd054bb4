//! Who may: authentication, roles and the audit log.
pub(crate) mod audit;
pub(crate) mod auth;
pub mod oidc;
mod roles;

pub(crate) use auth::{ApiCaller, ApiUser, Authenticator, bearer};
pub(crate) use roles::Roles;
