//! Mesh: a set of services that trust each other. Its only field lists the default policies to skip ("*" = all). Ursa's additional settings are labels,
//! because Kuma drops unknown fields but keeps labels.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{ResourceSpec, common::validate_len};
use crate::{
    labels::{K8S_NAMESPACE, K8S_SERVICE_ACCOUNT, Labels, WORKLOAD_NAME},
    validate::FieldViolations,
};

/// The Mesh label that holds the [`OfflineZonesMode`] setting.
pub const OFFLINE_ZONES: &str = "ursa.io/offline-zones";
/// The Mesh label that holds the [`DestinationsMode`] setting.
pub const DESTINATIONS: &str = "ursa.io/destinations";
/// Label of a Mesh: `open`, the default, or `closed`. See [`is_closed`].
pub const OUTBOUND: &str = "ursa.io/outbound";
/// Label of a Mesh, always `closed`. Only a zone of 0.7 reads it: see [`has_open_guards_in_0_7`].
pub const GUARDS: &str = "ursa.io/guards";
/// Label of a Mesh, always `strict`. Only a zone of 0.7 reads it. Without it, that zone lets a proxy choose the labels of its SPIFFE ID.
pub const TOKEN_BINDING: &str = "ursa.io/token-binding";
/// Label of a Mesh: `declared`, the default, or `services`. See [`serves_declared_ports`].
pub const POD_PORTS: &str = "ursa.io/pod-ports";
/// Label of a Mesh: `by-name`, which a new Mesh gets, or `declared`. See [`reads_port_names`].
pub const PORT_PROTOCOLS: &str = "ursa.io/port-protocols";
/// The value of [`PORT_PROTOCOLS`] with which a port's name gives its protocol.
pub const BY_NAME: &str = "by-name";
/// Label of a Mesh: `ursa`, which a new Mesh gets, or `kuma`. See [`traces_as_kuma`].
pub const TRACE_CONVENTION: &str = "ursa.io/trace-convention";
/// Label of a Mesh: `adaptive`, which a new Mesh gets, or `round-robin`. See [`balances_adaptively`].
pub const LOAD_BALANCER: &str = "ursa.io/load-balancer";
/// The value of [`LOAD_BALANCER`] for adaptive round robin.
pub const ADAPTIVE: &str = "adaptive";
/// The labels that a new Mesh gets if it is written without them, with their values.
pub const INITIAL_LABELS: [(&str, &str); 6] = [
    (DESTINATIONS, DestinationsMode::ON_DEMAND),
    (GUARDS, "closed"),
    (LOAD_BALANCER, ADAPTIVE),
    (PORT_PROTOCOLS, BY_NAME),
    (TOKEN_BINDING, "strict"),
    (TRACE_CONVENTION, "ursa"),
];

/// Adds the [`INITIAL_LABELS`] to a new Mesh that is written without them.
pub fn complete_labels(labels: &mut Labels) {
    for (key, initial) in INITIAL_LABELS {
        labels.entry(key.to_owned()).or_insert_with(|| initial.to_owned());
    }
}

/// Whether a zone of 0.7 lets connections pass unchecked at a port that is not HTTP, although a policy asks the port to check requests.
/// A later zone refuses them, whatever the labels of the Mesh are.
pub fn has_open_guards_in_0_7(labels: &Labels) -> bool {
    labels.get(GUARDS).is_none_or(|value| value == "open")
}

/// Whether a Pod's sidecar takes mutual TLS at the declared ports that no Service leads to. An unknown value of the label [`POD_PORTS`]
/// counts as `services`.
pub fn serves_declared_ports(labels: &Labels) -> bool {
    labels.get(POD_PORTS).is_none_or(|value| value == "declared")
}

/// Whether the name of a Kubernetes Service's port gives its protocol, if the Service declares none. In a Mesh without the label
/// [`PORT_PROTOCOLS`], it does not.
pub fn reads_port_names(labels: &Labels) -> bool {
    labels.get(PORT_PROTOCOLS).is_some_and(|value| value == BY_NAME)
}

/// Whether a Pod's spans are named after its ServiceAccount, and Zipkin's tracer ignores the header `traceparent`. That holds for a Mesh
/// without the label [`TRACE_CONVENTION`].
pub fn traces_as_kuma(labels: &Labels) -> bool {
    labels.get(TRACE_CONVENTION).is_none_or(|value| value != "ursa")
}

/// Whether HTTP and gRPC calls use adaptive round robin where no policy chooses a balancer. In a Mesh without the label [`LOAD_BALANCER`],
/// they do not.
pub fn balances_adaptively(labels: &Labels) -> bool {
    labels.get(LOAD_BALANCER).is_some_and(|value| value == ADAPTIVE)
}

/// Returns `WORKLOAD.NAMESPACE` from the labels of a Pod's Dataplane, which is its name in traces unless [`traces_as_kuma`] holds.
pub fn traced_name_of_pod(proxy: &Labels) -> Option<String> {
    let workload = proxy.get(WORKLOAD_NAME).filter(|_| proxy.contains_key(K8S_SERVICE_ACCOUNT))?;
    Some(format!("{workload}.{}", proxy.get(K8S_NAMESPACE)?))
}

/// Whether a Mesh is closed, which is the default of Kuma 3.0. In a closed mesh, a sidecar can call only the services that its Dataplane lists, and needs a
/// MeshPassthrough to call anything outside the mesh. An unknown label value counts as `closed`.
pub fn is_closed(labels: &Labels) -> bool {
    labels.get(OUTBOUND).is_some_and(|value| value != "open")
}

/// A set of services that trust each other. Policies and proxies belong to one mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mesh {
    /// The kinds of initial policies that a new mesh does not get, such as `MeshRetry`. `*` skips all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip_creating_initial_policies: Vec<String>,
}

impl ResourceSpec for Mesh {
    fn validate(&self, out: &mut FieldViolations) {
        validate_len("skipCreatingInitialPolicies", &self.skip_creating_initial_policies, 64, out);
    }
}

/// How proxies treat the services of an offline zone. A zone is offline when none of its ingresses responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OfflineZonesMode {
    /// Keep calling the offline zone's services.
    Keep,
    /// Call the offline zone's services only if no other endpoint is available.
    #[default]
    Deprioritize,
    /// Never call the offline zone's services, even if no other endpoint is available.
    Withdraw,
}

/// The label [`OFFLINE_ZONES`] has an unknown value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be keep, deprioritize or withdraw")]
pub struct UnknownOfflineZonesMode;

impl FromStr for OfflineZonesMode {
    type Err = UnknownOfflineZonesMode;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "keep" => Ok(Self::Keep),
            "deprioritize" => Ok(Self::Deprioritize),
            "withdraw" => Ok(Self::Withdraw),
            _ => Err(UnknownOfflineZonesMode),
        }
    }
}

impl OfflineZonesMode {
    /// Reads the setting from a Mesh's labels. Returns the default if the label is absent.
    ///
    /// # Errors
    /// The label has an unknown value.
    pub fn of(labels: &Labels) -> Result<Self, UnknownOfflineZonesMode> {
        labels.get(OFFLINE_ZONES).map_or(Ok(Self::default()), |text| text.parse())
    }
}

/// Which services a sidecar with transparent proxying gets in its configuration, if its Dataplane has no list of reachable services.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DestinationsMode {
    /// The sidecar gets every service of the mesh. A Mesh without the label [`DESTINATIONS`] has this setting.
    #[default]
    All,
    /// The sidecar gets a service when it first calls that service. A new Mesh gets this setting.
    OnDemand,
}

/// The label [`DESTINATIONS`] has an unknown value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be on-demand or all")]
pub struct UnknownDestinationsMode;

impl DestinationsMode {
    /// The value of the label [`DESTINATIONS`] for [`Self::OnDemand`].
    pub const ON_DEMAND: &str = "on-demand";

    /// Reads the setting from a Mesh's labels.
    ///
    /// # Errors
    /// The label has an unknown value.
    pub fn of(labels: &Labels) -> Result<Self, UnknownDestinationsMode> {
        match labels.get(DESTINATIONS).map(String::as_str) {
            None | Some("all") => Ok(Self::All),
            Some(Self::ON_DEMAND) => Ok(Self::OnDemand),
            Some(_) => Err(UnknownDestinationsMode),
        }
    }
}
