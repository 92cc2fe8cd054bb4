//! The labels in which a zone control plane records what is wrong with an instance on a machine. Endpoints and diagnoses read them.
//!
//! | label | value | source |
//! |---|---|---|
//! | `faults.ursa.io/proxy` | `disconnected` | the zone control plane |
//! | `faults.ursa.io/port-8080` | a [`InboundPortFault`] | the sidecar |
//! | `faults.ursa.io/refusing-8080` | `true`: the sidecar refuses the port's calls in a way that lets callers retry | the sidecar |
//! | `faults.ursa.io/handshakes-8080` | `failing` | the sidecar |
//! | `faults.ursa.io/address` | `lost` | the sidecar |
//! | `faults.ursa.io/collector` | `failing` | the sidecar |
//! | `faults.ursa.io/latency` | `unmeasured` | the sidecar |
//! | `faults.ursa.io/stored-config` | `stale` | the sidecar |
//! | `ursa.io/redirected` | `all`; this is no fault | the sidecar |
//!
//! They are labels and not fields of the spec, so the user's own readiness fields stay as written, and earlier versions accept them.

use serde::Deserialize;

use crate::Resource;

const PREFIX: &str = "faults.ursa.io/";
const PORT: &str = "faults.ursa.io/port-";
const REFUSING: &str = "faults.ursa.io/refusing-";
const HANDSHAKES: &str = "faults.ursa.io/handshakes-";
/// The label of a proxy that has lost its connection to the zone control plane, and its value.
pub const DISCONNECTED: (&str, &str) = ("faults.ursa.io/proxy", "disconnected");
/// The label of a proxy whose machine does not have the Dataplane's address, and its value.
pub const ADDRESS_LOST: (&str, &str) = ("faults.ursa.io/address", "lost");
/// The label of a proxy that keeps failing to send spans, access logs or metrics to a collector, and its value.
pub const COLLECTOR_FAILING: (&str, &str) = ("faults.ursa.io/collector", "failing");
/// The label of a sidecar whose Envoy measures no latency since a failed hot restart, and its value.
pub const LATENCY_UNMEASURED: (&str, &str) = ("faults.ursa.io/latency", "unmeasured");
/// The label of a proxy that can neither update nor remove its stored configuration, and its value.
pub const STORED_CONFIG_STALE: (&str, &str) = ("faults.ursa.io/stored-config", "stale");
/// The label of a sidecar that also gets its machine's connections to addresses outside of the mesh, and its value.
pub const CAPTURES_ALL: (&str, &str) = ("ursa.io/redirected", "all");

/// Why the application behind an inbound takes no connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InboundPortFault {
    NotListening,
    /// The application listens only on a loopback address, and its sidecar calls another address.
    LoopbackOnly,
    /// Connections wait in the application's accept queue.
    NotAccepting,
}

impl InboundPortFault {
    const ALL: [Self; 3] = [Self::NotListening, Self::LoopbackOnly, Self::NotAccepting];

    fn name(self) -> &'static str {
        match self {
            Self::NotListening => "not-listening",
            Self::LoopbackOnly => "loopback-only",
            Self::NotAccepting => "not-accepting",
        }
    }

    /// Returns the label that records this fault for the inbound at `port`.
    pub fn label(self, port: u32) -> (String, String) {
        (format!("{PORT}{port}"), self.name().to_owned())
    }

    /// Returns the fault that a Dataplane records for its inbound at `port`.
    pub fn of(dataplane: &Resource, port: u32) -> Option<Self> {
        let (_, value) = of_ports(dataplane, PORT).find(|(own, _)| *own == port)?;
        Self::ALL.into_iter().find(|fault| fault.name() == value)
    }
}

fn of_ports<'a>(dataplane: &'a Resource, prefix: &'a str) -> impl Iterator<Item = (u32, &'a str)> {
    let labels = dataplane.labels.iter();
    labels.filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?.parse().ok()?, value.as_str())))
}

/// Whether `key` is the key of a fault label, or of [`CAPTURES_ALL`].
pub fn is_label(key: &str) -> bool {
    key.starts_with(PREFIX) || key == CAPTURES_ALL.0
}

/// Whether a Dataplane has the label [`DISCONNECTED`].
pub fn is_disconnected(dataplane: &Resource) -> bool {
    dataplane.label(DISCONNECTED.0).is_some()
}

/// Returns the label which records that a sidecar refuses the calls to its inbound at `port` until the application is back.
pub fn refusing_label(port: u32) -> (String, String) {
    (format!("{REFUSING}{port}"), "true".to_owned())
}

/// Whether a Dataplane has the [`refusing_label`] for `port`. Callers may then try it without harm, and find out whether it has recovered.
pub fn is_refusing(dataplane: &Resource, port: u32) -> bool {
    of_ports(dataplane, REFUSING).any(|(own, _)| own == port)
}

/// Returns the label which records that callers keep failing the TLS handshake at the inbound at `port`.
pub fn handshakes_label(port: u32) -> (String, String) {
    (format!("{HANDSHAKES}{port}"), "failing".to_owned())
}

/// Returns the ports of a Dataplane at which callers keep failing the TLS handshake.
pub fn failing_handshakes(dataplane: &Resource) -> impl Iterator<Item = u32> {
    of_ports(dataplane, HANDSHAKES).map(|(port, _)| port)
}
