//! Describes the processes of a real Kuma 2.14. Source: Kuma, `pkg/config/app/kuma-cp/kuma-cp.defaults.yaml`.
//!
//! Kuma's servers listen on every address, so each control plane needs a network namespace or ports of its own.
use std::net::Ipv4Addr;
use std::path::Path;

use crate::builder::port;
use crate::processes::ProcessSpec;

/// The port of Kuma's REST API without TLS. Kuma treats callers from 127.0.0.1 as administrators.
pub const API: u16 = 5681;

/// Describes the process `name` as a control plane for machines, with the memory store and no Mesh. It keeps its files below `folder`.
#[must_use]
pub fn control_plane(program: &Path, name: &str, folder: &Path) -> ProcessSpec {
    ProcessSpec::new(name, program)
        .arg("run")
        .env("KUMA_ENVIRONMENT", "universal")
        .env("KUMA_STORE_TYPE", "memory")
        .env("KUMA_GENERAL_WORK_DIR", folder.join(name).display().to_string())
        .env("KUMA_DEFAULTS_SKIP_MESH_CREATION", "true")
        .env("KUMA_REPORTS_ENABLED", "false")
        // Without this, Kuma looks for a non-loopback address, and exits if there is none.
        .env("KUMA_INTER_CP_CATALOG_INSTANCE_ADDRESS", Ipv4Addr::LOCALHOST.to_string())
        // Turn off the server for Prometheus, because Ursa has none.
        .env("KUMA_MONITORING_ASSIGNMENT_SERVER_ENABLED", "false")
        .ready_at((Ipv4Addr::LOCALHOST, port::DIAGNOSTICS).into(), "/ready")
}
