//! MeshZoneAddress: where the ingress of a zone is reached from other zones.

use serde::{Deserialize, Serialize};

use super::{ResourceSpec, common::validate_port};
use crate::{name::is_address, validate::FieldViolations};

/// Label that lists the workloads of the zone's egresses, separated by dots. Other zones use this list to identify the egresses.
pub const EGRESS_WORKLOADS: &str = "ursa.io/egress-workloads";
/// Label with the namespace of the zone's egresses, if they are Pods.
pub const EGRESS_NAMESPACE: &str = "ursa.io/egress-namespace";
/// Label with the ServiceAccount of the zone's egresses, if they are Pods.
pub const EGRESS_SERVICE_ACCOUNT: &str = "ursa.io/egress-service-account";
/// Label that is set on a MeshZoneAddress while one of the ingresses behind that address is draining. It makes the proxies in other zones
/// open new connections to the address.
pub const DRAINING: &str = "ursa.io/ingress-draining";
/// The labels that the zone control plane derives from its proxies and keeps up to date.
pub const DERIVED_LABELS: [&str; 4] = [EGRESS_WORKLOADS, EGRESS_NAMESPACE, EGRESS_SERVICE_ACCOUNT, DRAINING];

/// The address at which other zones reach the ingress of a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshZoneAddress {
    /// The ingress' IP address or DNS name. A wildcard address is not allowed.
    pub address: String,
    /// The port that other zones connect to.
    pub port: u32,
}

impl ResourceSpec for MeshZoneAddress {
    fn validate(&self, out: &mut FieldViolations) {
        if !is_address(&self.address) {
            out.add("address", "must be a valid IP address or domain name and must not be 0.0.0.0 or ::");
        }
        validate_port("port", self.port, out);
    }
}
