//! The services and sidecars of the simulated zone, and which services each sidecar calls.
//!
//! Every sidecar belongs to one service. It calls either five services as listed outbounds, or ten services by DNS name. The benchmarks
//! change the endpoints of service 0. The instances of service 0 never connect to the control plane, and it has a fixed number of callers
//! in a zone of any size. The other services and the calls are spread evenly over the sidecars.
use std::net::Ipv4Addr;

use serde_json::{Value, json};
use ursa_harness::mesh::topology::port;

use super::process::MESH;

/// Name of the simulated zone.
pub const ZONE: &str = "scale";
/// Number of outbounds that a sidecar lists.
const OUTBOUNDS: usize = 5;
/// Number of services that a sidecar calls by name.
pub const CALLED_BY_NAME: usize = 10;
/// Number of permanent instances of service 0.
pub const INSTANCES: usize = 10;
/// The address of the first Dataplane. Nothing listens there.
const FIRST: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);
/// The port to which the transparent proxy redirects outgoing traffic, for applications that call services by DNS name.
pub const REDIRECTED: u16 = 15001;
/// Maximum number of Dataplanes. Each needs its own address in 127.1.0.0/16.
pub const MAX_PROXIES: usize = 65_000;

/// How large the zone is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZoneSize {
    /// Number of sidecars.
    pub proxies: usize,
    /// Number of services, including service 0. At least 2.
    pub services: usize,
    /// Number of sidecars that call service 0, whose endpoints the benchmarks change. The callers are the sidecars with the lowest numbers.
    pub callers: usize,
    /// If set, every sidecar calls services by DNS name, and loads their configuration on demand.
    pub by_name: bool,
}

impl ZoneSize {
    /// Validates the size.
    ///
    /// # Errors
    /// If the size is too small or too large to be simulated.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.services >= 2,
            "at least 2 services are needed: one changes, the others are the sidecars'"
        );
        let all = self.proxies + self.without_proxies() + INSTANCES;
        anyhow::ensure!(
            all < MAX_PROXIES,
            "{all} proxies and services are too many: {MAX_PROXIES} have an address of their own"
        );
        Ok(())
    }

    /// The service that a sidecar belongs to.
    #[must_use]
    pub fn service_of(&self, proxy: usize) -> usize {
        1 + proxy % (self.services - 1)
    }

    /// Returns the services that a sidecar lists as outbounds, or `None` if it calls all services by name.
    #[must_use]
    pub fn named_by(&self, proxy: usize) -> Option<[usize; OUTBOUNDS]> {
        (!self.by_name).then(|| self.called_by(proxy))
    }

    /// Returns the services that a sidecar calls by name. All instances of a service call the same services, except that only the
    /// first `callers` sidecars call service 0.
    #[must_use]
    pub fn called_by_name(&self, proxy: usize) -> Vec<usize> {
        let called = |n: usize| match n {
            0 if proxy < self.callers => 0,
            n => 1 + (self.service_of(proxy) * CALLED_BY_NAME + n) % (self.services - 1),
        };
        (0..CALLED_BY_NAME).filter(|_| self.by_name).map(called).collect()
    }

    fn called_by(&self, proxy: usize) -> [usize; OUTBOUNDS] {
        let mut called = std::array::from_fn(|n| 1 + (proxy * OUTBOUNDS + n) % (self.services - 1));
        if proxy < self.callers {
            called[0] = 0;
        }
        called
    }

    /// Returns the number of services that have no simulated sidecar, not counting service 0. Each of them has one stored Dataplane that
    /// never connects.
    #[must_use]
    pub fn without_proxies(&self) -> usize {
        (self.services - 1).saturating_sub(self.proxies)
    }
}

/// Returns the name of a service, which is also the name of its workload.
#[must_use]
pub fn service_name(service: usize) -> String {
    format!("svc-{service}")
}

/// Returns the name by which applications call a service of their zone.
#[must_use]
pub fn hostname(service: usize) -> String {
    format!("{}.svc.mesh.local", service_name(service))
}

/// Builds the Dataplane of one instance of a service. `calls` are its outbounds; with `None` it calls all services by name.
/// `number` determines its address.
#[must_use]
pub fn dataplane(zone: &str, name: &str, number: usize, service: usize, calls: Option<&[usize]>) -> Value {
    let address = Ipv4Addr::from(u32::from(FIRST).saturating_add(u32::try_from(number).unwrap_or_default()));
    let outbound = |(n, service): (u16, &usize)| {
        json!({"address": "127.0.0.1", "port": port::OUTBOUND + n, "backendRef": {
            "kind": "MeshService", "port": port::INBOUND,
            "labels": {"kuma.io/display-name": service_name(*service), "kuma.io/zone": zone},
        }})
    };
    let mut dataplane = json!({
        "type": "Dataplane", "mesh": MESH, "name": name, "labels": {"kuma.io/workload": service_name(service)},
        "networking": {
            "address": address,
            "inbound": [{"port": port::INBOUND, "servicePort": port::APPLICATION, "serviceAddress": address, "name": "http", "protocol": "http"}],
        },
    });
    let (field, value) = match calls {
        Some(calls) => ("outbound", json!((0..).zip(calls).map(outbound).collect::<Vec<_>>())),
        None => (
            "transparentProxying",
            json!({"redirectPortOutbound": REDIRECTED, "ipFamilyMode": "IPv4"}),
        ),
    };
    dataplane["networking"][field] = value;
    dataplane
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn first_service_has_equally_many_callers_at_every_size() {
        for (proxies, services) in [(40, 41), (400, 401), (50, 2), (1000, 100)] {
            let size = ZoneSize {
                proxies,
                services,
                callers: 10,
                by_name: false,
            };
            let callers = (0..proxies).filter(|proxy| size.called_by(*proxy).contains(&0)).count();
            assert_eq!(callers, 10, "{size:?}");
            size.check().unwrap();
            let mut there: BTreeSet<usize> = (0..proxies).map(|proxy| size.service_of(proxy)).collect();
            there.extend((0..size.without_proxies()).map(|n| 1 + proxies + n));
            assert_eq!(there, (1..services).collect(), "{size:?}");
        }
    }

    #[test]
    fn impossible_topology_size_is_rejected() {
        for (proxies, services) in [(10, 1), (MAX_PROXIES, 100), (10, MAX_PROXIES)] {
            let size = ZoneSize {
                proxies,
                services,
                callers: 10,
                by_name: false,
            };
            assert!(size.check().is_err(), "{size:?}");
        }
    }

    #[test]
    fn proxy_addresses_stay_in_their_loopback_range() {
        let address = |number| {
            dataplane(ZONE, "a", number, 1, None)["networking"]["address"]
                .as_str()
                .unwrap()
                .to_owned()
        };
        assert_eq!((address(0).as_str(), address(MAX_PROXIES).as_str()), ("127.1.0.1", "127.1.253.233"));
    }
}
