//! Labels that configure how a service is called. They are set on a Kubernetes Service or on a VM's Dataplane, and copied to the MeshService.

use std::{net::IpAddr, time::Duration};

use serde::Deserialize;

pub use crate::labels::{MULTI_ZONE_GENERATOR, MULTI_ZONE_NAMESPACE, MULTI_ZONE_SERVICE};
use crate::{Labels, Resource, Timestamp, duration::GoDuration, hash::hashed, labels, labels::packed::PackedLabels};

/// The label that makes a service multi-zone, if it is `true`. Calls then fail over to the services with the same name and namespace in other zones.
pub const MULTI_ZONE: &str = "ursa.io/multi-zone";
/// The label with the slow start duration, such as `30s`. During this time, a new instance's share of the calls grows to its full share.
pub const SLOW_START: &str = "ursa.io/slow-start";
/// The label that holds the `trafficDistribution` field of a Kubernetes Service.
pub const TRAFFIC_DISTRIBUTION: &str = "ursa.io/traffic-distribution";
/// The label of a MeshService whose Kubernetes Service has `sessionAffinity: ClientIP`.
pub const SESSION_AFFINITY: &str = "ursa.io/session-affinity";
/// The label of a MeshService whose Kubernetes Service has `publishNotReadyAddresses`.
pub const CALLS_NOT_READY: &str = "ursa.io/calls-not-ready";
/// The label of a Dataplane whose Pod is not ready, but has a ready inbound for a service with the label [`CALLS_NOT_READY`].
pub const NOT_READY: &str = "ursa.io/not-ready";
/// The label of a Dataplane whose Pod is not ready for an ordinary reason. Its value is [`STARTING`] or [`TERMINATING`].
pub const POD_PHASE: &str = "ursa.io/pod-phase";
/// The [`POD_PHASE`] of a Pod that the zone has never seen ready.
pub const STARTING: &str = "starting";
/// The [`POD_PHASE`] of a Pod that is being deleted.
pub const TERMINATING: &str = "terminating";
/// The prefix of the labels by which the MeshService of a Kubernetes Service without a selector selects its Dataplanes.
pub const ENDPOINT_OF: &str = "ursa.io/endpoint-of";
/// The prefix of the labels that [`behind`] returns.
const BEHIND: &str = "service.ursa.io/";
/// The prefix of the labels that [`port_behind`] returns.
const PORT_BEHIND: &str = "service-port.ursa.io/";
/// The prefix of the labels that hold the annotated scrapes of a Pod.
pub(crate) const SCRAPE_PART: &str = "scrape.ursa.io/part-";
/// The label of a Dataplane with its Pod's address in the second IP family. [`address_value`] gives its value.
pub const SECOND_ADDRESS: &str = "ursa.io/second-address";
/// The prefix of the labels that name the inbounds whose connections bypass a Pod's sidecar. The port follows it.
pub const EXCLUDED_PORT: &str = "ursa.io/excluded-port-";
/// The labels that a MeshService takes from a machine's Dataplane.
pub const OF_DATAPLANE: [&str; 3] = [MULTI_ZONE, MULTI_ZONE_NAMESPACE, SLOW_START];
/// The topology labels of a Kubernetes node, from the narrowest (host) to the widest (availability zone).
pub const TOPOLOGY: [&str; 2] = ["kubernetes.io/hostname", "topology.kubernetes.io/zone"];
/// The labels that hold a ServiceExport (`zone-cp/kubernetes/src/export.rs`): 4,500 bytes of JSON, or about 80 ports.
pub const EXPORT: PackedLabels = PackedLabels {
    prefix: "export.ursa.io/part-",
    max_parts: 100,
};

const LONGEST_SLOW_START: Duration = Duration::from_secs(3600);
/// The number of characters of a DNS label that remain for the name when a hash suffix is added.
const BEFORE_HASH: usize = 46;

/// Identifies a multi-zone service by name and namespace. The MeshServices with this name and namespace, in all zones, form one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MultiZoneServiceKey<'a> {
    pub name: &'a str,
    pub namespace: &'a str,
}

impl<'a> MultiZoneServiceKey<'a> {
    /// Returns the multi-zone group that a MeshService belongs to, if any. A Kubernetes service can belong only to a group in its own
    /// namespace.
    pub fn of_service(service: &'a Resource) -> Option<Self> {
        let namespace = service.label(MULTI_ZONE_NAMESPACE)?;
        let is_own = service.label(labels::K8S_NAMESPACE).is_none_or(|own| own == namespace);
        let name = service.display_name();
        (service.label(MULTI_ZONE) == Some("true") && is_own).then_some(Self { name, namespace })
    }

    /// Returns the group for which a MeshMultiZoneService was generated, or `None` if a user wrote it.
    pub fn of_generated(resource: &'a Resource) -> Option<Self> {
        resource.label(labels::MANAGED_BY).filter(|by| *by == MULTI_ZONE_GENERATOR)?;
        Some(Self {
            name: resource.label(MULTI_ZONE_SERVICE)?,
            namespace: resource.label(MULTI_ZONE_NAMESPACE)?,
        })
    }

    /// Returns the name of the group's MeshMultiZoneService. It is a DNS label, because it becomes a part of an SNI.
    pub fn resource_name(self) -> String {
        let readable = format!("{}-{}", self.name, self.namespace);
        let readable: String = readable.chars().take(BEFORE_HASH).collect();
        hashed("", readable.trim_end_matches('-'), &[self.name, "/", self.namespace])
    }

    /// Returns the labels that all services of the group have.
    pub fn selector(self) -> Labels {
        let pairs = [
            (labels::DISPLAY_NAME, self.name),
            (MULTI_ZONE, "true"),
            (MULTI_ZONE_NAMESPACE, self.namespace),
        ];
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    }
}

/// Returns the sort key that decides conflicts within a [`MultiZoneServiceKey`]: the first service wins. An exported service is as old as its
/// ServiceExport, so zones and the global control plane agree on the order of exports. Source: KEP-1645, "Conflict Resolution".
pub fn conflict_order(service: &Resource) -> (Timestamp, Option<&str>) {
    #[derive(Deserialize)]
    struct Export {
        created: String,
    }
    let exported = EXPORT.decode::<Export>(&service.labels);
    let exported = exported.and_then(|export| Timestamp::parse_rfc3339(&export.created));
    (exported.unwrap_or(service.created), service.zone())
}

/// Whether a Dataplane's label says which Kubernetes Services call it, or why none does. Only the zone sets such labels.
pub fn is_of_endpoint(key: &str) -> bool {
    [NOT_READY, POD_PHASE, SECOND_ADDRESS].contains(&key)
        || [ENDPOINT_OF, EXCLUDED_PORT, BEHIND, PORT_BEHIND, SCRAPE_PART]
            .iter()
            .any(|prefix| key.starts_with(prefix))
}

/// Returns the label of the Dataplanes behind a Kubernetes Service. Its MeshServices have it too, as a sign that the zone sets it.
pub fn behind(service: &str) -> String {
    format!("{BEHIND}{service}")
}

/// Returns the label of a Dataplane whose value is the Pod's port behind a port of a Kubernetes Service.
pub fn port_behind(service: &str, port: u32) -> String {
    match format!("{port}-{service}") {
        name if name.len() <= 63 => format!("{PORT_BEHIND}{name}"),
        name => format!("{PORT_BEHIND}{}", hashed("", &format!("{name:.BEFORE_HASH$}"), &[&name])),
    }
}

/// Returns the `sectionName` by which a policy selects whichever inbound is behind a port of a Kubernetes Service, such as `cart:80`.
pub fn port_section(service: &str, port: u32) -> String {
    format!("{service}:{port}")
}

/// Returns the port of a Pod that a [`port_section`] stands for. Returns `None` for another section, and if the Service does not lead there.
pub fn port_of_section(dataplane: &Resource, section: &str) -> Option<u32> {
    let (service, port) = section.split_once(':')?;
    dataplane.label(&port_behind(service, port.parse().ok()?))?.parse().ok()
}

/// Writes an address as the value of a label, which cannot have colons.
pub fn address_value(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => address.segments().map(|segment| format!("{segment:x}")).join("-"),
    }
}

/// Whether a zone has generated the Dataplane from a Pod.
pub fn is_pod(dataplane: &Resource) -> bool {
    dataplane.label(labels::MANAGED_BY) == Some(labels::K8S_CONTROLLER)
}

/// Returns a Pod's address in its second IP family.
pub fn second_address(dataplane: &Resource) -> Option<IpAddr> {
    dataplane
        .label(SECOND_ADDRESS)
        .filter(|_| is_pod(dataplane))?
        .replace('-', ":")
        .parse()
        .ok()
}

/// Whether connections to a port of a Pod bypass its sidecar.
pub fn excludes_port(dataplane: &Resource, port: u32) -> bool {
    dataplane.label(&format!("{EXCLUDED_PORT}{port}")).is_some()
}

/// Whether a service sends no calls to a proxy, because the proxy's inbounds are ready only for another service.
pub fn withholds(service: &Resource, dataplane: &Resource) -> bool {
    dataplane.label(NOT_READY).is_some() && service.label(CALLS_NOT_READY).is_none()
}

/// Returns the time of a service's slow start, or `None` if it has none.
pub fn slow_start(labels: &Labels) -> Option<Duration> {
    let GoDuration(time) = labels.get(SLOW_START)?.parse().ok()?;
    (!time.is_zero() && time <= LONGEST_SLOW_START).then_some(time)
}

/// Returns the [`TOPOLOGY`] labels by which a caller prefers nearby instances, the most preferred first. An instance is preferred if it has
/// the same label value as the caller. Source: <https://kubernetes.io/docs/reference/networking/virtual-ips/#traffic-distribution>.
pub fn preferred_topology(labels: &Labels) -> &'static [&'static str] {
    match labels.get(TRAFFIC_DISTRIBUTION).map(String::as_str) {
        Some("PreferSameNode") => &TOPOLOGY,
        Some("PreferSameZone" | "PreferClose") => &TOPOLOGY[1..],
        _ => &[],
    }
}

/// Checks the service labels that this module defines. Returns a message for each label that is ignored because its value is invalid.
pub fn problems(labels: &Labels) -> Vec<String> {
    let problem = |(key, value): (&String, &String)| {
        let wanted = match key.as_str() {
            MULTI_ZONE if !matches!(value.as_str(), "true" | "false") => "true or false",
            MULTI_ZONE_NAMESPACE if !crate::name::is_dns1123_label(value) => "the name of a namespace",
            SLOW_START if slow_start(labels).is_none() => "a duration such as 30s, at most 1h",
            TRAFFIC_DISTRIBUTION if preferred_topology(labels).is_empty() => "PreferSameZone, PreferSameNode or PreferClose",
            _ => return None,
        };
        Some(format!("label {key}: {value:?} has no effect; it must be {wanted}"))
    };
    labels.iter().filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::is_dns1035_label;

    #[test]
    fn multi_zone_service_names_are_distinct_dns_labels() {
        let long = "a".repeat(45);
        let groups = [("a-b", "c"), ("a", "b-c"), (&long, "one"), (&long, "two")];
        let names = groups.map(|(name, namespace)| MultiZoneServiceKey { name, namespace }.resource_name());
        assert!(names.iter().all(|name| is_dns1035_label(name)), "{names:?}");
        assert_eq!(std::collections::BTreeSet::from(names).len(), 4);
    }

    #[test]
    fn invalid_value_is_reported() {
        let of = |key: &str, value: &str| problems(&[(key.to_owned(), value.to_owned())].into()).len();
        for (key, good, bad) in [
            (MULTI_ZONE, "true", "yes"),
            (MULTI_ZONE_NAMESPACE, "shop", "Shop"),
            (SLOW_START, "1m30s", "30"),
            (SLOW_START, "1h", "2h"),
            (TRAFFIC_DISTRIBUTION, "PreferClose", "Near"),
        ] {
            assert_eq!((of(key, good), of(key, bad)), (0, 1), "{key}");
        }
    }
}
