//! Runs and supervises one Envoy: what the programs `dataplane` and `zone-ingress` have in common.
//!
//! Each program runs exactly one Envoy. If Envoy ends unexpectedly, the program ends too, with the reason; restarting is up to systemd or Kubernetes.
//! Flags, `POST /bootstrap`, the readiness port and draining work as in kuma-dp. Envoy's configuration comes from the zone control plane.
//!
//! ```text
//! program::run ── tasks ──> Supervisor ── control_plane::Client ──> POST https://<cp>/bootstrap
//!      │                        │─────── envoy::Process  (a thread of its own forks, waits, reaps)
//!      │                        │─────── envoy::module   (the dynamic module that Envoy loads)
//!      │                        │─────── ads_relay       (stores what Envoy accepts, and replays it without a control plane)
//!      │                        │─────── Admin           (unix socket: ready, healthcheck/fail, stats)
//!      │                        │─────── hot_restart     (a new process takes over, with a new Envoy)
//!      │                        └─────── readiness       (GET /ready for probes)
//!      ├──> pre_stop        (a Pod's hook, which drains the inbound connections before SIGTERM)
//!      ├──> call_log        (single calls for taps, and hosts outside of the mesh)
//!      ├──> mesh_metric     (metrics of Envoy and of the applications)
//!      └──> Companion: what a program runs beside its Envoy, such as a resolver
//! ```
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

mod acceptance;
pub mod admin;
mod ads_relay;
mod app_probes;
pub mod args;
pub mod call_log;
pub mod config;
pub mod control_plane;
pub mod counters;
mod default_folder;
pub mod drain;
pub mod envoy;
pub mod host;
pub mod hot_restart;
mod http1;
pub mod mesh_metric;
pub mod metrics;
mod pipe;
pub mod pre_stop;
pub mod program;
pub mod readiness;
pub mod stored;
pub mod supervisor;
#[cfg(test)]
mod testing;
pub mod token;

pub use admin::EnvoyAdminClient;
pub use args::ProxyArgs;
pub use config::ProxyConfig;
pub use supervisor::{EnvoySupervisor, ProxySpec};

/// Version of our programs, as told to the control plane and printed by `version`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The Envoy release that our configuration targets. Another major or minor version causes a warning. Update it together with `deploy/envoy/install.sh`.
pub const ENVOY_LINE: &str = "1.40";
