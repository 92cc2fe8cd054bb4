//! The ports of the programs. Where Kuma has an equivalent port, the number is the same.

/// The zone control plane's port for bootstrap and xDS.
pub const DP_SERVER: u16 = 5678;
/// The diagnostics port of every program, with `/ready`, `/healthy`, `/metrics` and `/stages`.
pub const DIAGNOSTICS: u16 = 5680;
/// The HTTPS port of the REST API.
pub const API: u16 = 5682;
/// The port on which the nodes of a control plane talk to each other.
pub const CLUSTER: u16 = 5683;
/// The global control plane's port for zone sync.
pub const KDS: u16 = 5685;
/// The port of a zone ingress.
pub const INGRESS: u16 = 10001;
/// The port of a zone egress. If the demo has an egress, it runs in the process of the zone ingress.
pub const EGRESS: u16 = 10002;
/// A sidecar's readiness port.
pub const READINESS: u16 = 9902;
/// A sidecar's inbound port.
pub const INBOUND: u16 = 8080;
/// The port of the application behind a sidecar.
pub const APPLICATION: u16 = 18080;
/// The port of the frontend's outbound listener for the backend.
pub const OUTBOUND: u16 = 20001;
