//! Reads from the zone's Dataplanes which service an inbound belongs to, and which instances have joined or left.

use ursa_diagnosis::inspect::serves_port;
use ursa_model::{
    Kri, Resource,
    kind::dataplane::{Dataplane, NO_SERVICE_PORT},
};
use ursa_policy::Parsed;
use ursa_traffic::{Caller, deploys::Deploy};
use ursa_zone_world::world::{MeshWorld, World};
use ursa_zone_xds::names;

/// The labels that name the version of an instance, the best first.
const VERSION_LABELS: [&str; 4] = [
    "app.kubernetes.io/version",
    "version",
    "pod-template-hash",
    "controller-revision-hash",
];

/// Returns each inbound of a proxy with each port of a service that it serves. A caller without a sidecar does not say which service it
/// means, so the likeliest comes first: the one with the workload's name, then the one with the most instances.
pub(crate) fn served_ports(mesh: &MeshWorld, proxy: &Parsed<Dataplane>) -> Vec<(String, Kri)> {
    let mut services = Vec::from_iter(mesh.selection.services_of(proxy).filter_map(|name| mesh.services.get(name)));
    services.sort_by_cached_key(|service| {
        let (name, shown) = (service.resource.name(), service.resource.display_name());
        let instances = mesh.selection.behind(name).map_or(0, |proxies| proxies.iter().count());
        (
            shown != proxy.resource.reported_workload(),
            std::cmp::Reverse(instances),
            name.len(),
            name.to_owned(),
        )
    });
    let mut served = Vec::new();
    for service in services {
        for port in &service.spec.ports {
            let inbounds = proxy
                .spec
                .networking
                .inbound
                .iter()
                .filter(|inbound| serves_port(inbound, &port.target()));
            served.extend(inbounds.map(|inbound| (names::inbound(&inbound.section()), service.kri().with_section(port.section()))));
        }
    }
    served
}

fn version(proxy: &Resource) -> &str {
    VERSION_LABELS.iter().find_map(|label| proxy.label(label)).unwrap_or_default()
}

/// Returns the instances of services that `mesh` has and `other` lacks.
fn only_in<'a>(mesh: &'a MeshWorld, other: &MeshWorld) -> Vec<&'a Resource> {
    let serving = mesh
        .dataplanes
        .values()
        .filter(|proxy| proxy.spec.networking.inbound.iter().any(|inbound| inbound.port != NO_SERVICE_PORT));
    let is_missing = |own: &&Resource| {
        let same = other.dataplanes.get(own.name()).map(|same| &*same.resource);
        same.is_none_or(|same| !std::ptr::eq(same, *own) && (same.created, version(same)) != (own.created, version(own)))
    };
    serving.map(|proxy| &*proxy.resource).filter(is_missing).collect()
}

/// Returns one step of a deploy for each instance that has left or joined between two worlds.
pub(super) fn steps(before: &World, after: &World, now: u64, workload: impl Fn(&Resource) -> Caller) -> Vec<Deploy> {
    let step = |proxy: &Resource| Deploy {
        mesh: proxy.mesh().to_owned(),
        workload: workload(proxy),
        at: now,
        until: now,
        ..Deploy::default()
    };
    let mut steps = Vec::new();
    for new in after.meshes.values() {
        let Some(old) = before.mesh(&new.mesh) else { continue };
        for proxy in only_in(old, new) {
            steps.push(Deploy {
                ended: vec![proxy.display_name().to_owned()],
                ..step(proxy)
            });
        }
        for proxy in only_in(new, old) {
            let others = old.by_workload.get(proxy.workload()).into_iter().flat_map(|others| others.iter());
            let own = workload(proxy);
            let mut others = others.filter(|other| workload(&other.resource) == own).peekable();
            steps.push(Deploy {
                started: vec![proxy.display_name().to_owned()],
                version: version(proxy).to_owned(),
                is_new_version: others.peek().is_some() && others.all(|other| version(&other.resource) != version(proxy)),
                ..step(proxy)
            });
        }
    }
    steps
}
