//! Tests that take minutes, or need a special cluster. `make nightly` runs them.
mod argo_cd;
mod ecosystem;
mod first_hour;
mod first_hour_application;
mod migration;
pub mod neighbours;
mod production;
mod refusals;
mod reports;
mod services;
mod two_nodes;
mod upgrade_command;
mod upgrades;
mod values;
mod webhooks;
