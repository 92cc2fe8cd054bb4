//! Tests that take minutes, or need a special cluster. `make nightly` runs them.
mod reports;
mod two_nodes;
mod upgrades;
mod webhooks;
mod production;
mod values;
