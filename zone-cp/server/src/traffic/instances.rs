//! Reads from the zone's Dataplanes which service an inbound belongs to, and which instances have joined or left.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{
    Kind, Kri, Resource,
    kind::dataplane::{Dataplane, NO_SERVICE_PORT},
    service_labels::is_pod,
};
use ursa_policy::ParsedResource;
use ursa_state::StoreView;
use ursa_traffic::{CallingWorkload, TrafficEdge, TrafficReport, deploys::WorkloadDeploy, handshakes, report::ClusterTraffic};
use ursa_zone_world::world::{MeshSnapshot, ZoneSnapshot};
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
pub(crate) fn served_ports(mesh: &MeshSnapshot, proxy: &ParsedResource<Dataplane>) -> Vec<(String, Kri)> {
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
    for service in &services {
        for port in &service.spec.ports {
            let inbounds = proxy
                .spec
                .networking
                .inbound
                .iter()
                .filter(|inbound| inbound.serves(&port.target()));
            served.extend(inbounds.map(|inbound| (names::inbound(&inbound.section()), service.kri().with_section(port.section()))));
        }
    }
    // A port without a Service has the name of the Pod's service, or else that of its workload.
    let whole = services.iter().find(|service| service.spec.selector.dataplane_ref.is_none());
    let owner = whole.map_or_else(
        || Kri {
            short: Kind::MeshService.descriptor().short.into(),
            name: proxy.resource.reported_workload().to_owned(),
            ..proxy.kri()
        },
        |service| service.kri(),
    );
    for inbound in proxy
        .spec
        .networking
        .inbound
        .iter()
        .filter(|inbound| inbound.is_ignored() && is_pod(&proxy.resource))
    {
        served.push((names::inbound(&inbound.section()), owner.clone().with_section(inbound.section())));
    }
    served
}

/// Returns the failed TLS handshakes of a report, each with the service's port at which they failed.
pub(super) fn failed_handshakes(world: &ZoneSnapshot, report: &TrafficReport) -> Vec<(TrafficEdge, u64)> {
    let of_listener = |cluster: &ClusterTraffic| {
        let port: u32 = cluster.name.strip_prefix(handshakes::PREFIX)?.parse().ok()?;
        let mesh = world.mesh(&report.mesh)?;
        let proxy = mesh.dataplanes.get(report.name.as_str())?;
        let inbound = proxy.spec.networking.inbound.iter().find(|inbound| inbound.port == port)?;
        let name = names::inbound(&inbound.section());
        let (_, served) = served_ports(mesh, proxy).into_iter().find(|(inbound, _)| *inbound == name)?;
        let edge = TrafficEdge {
            mesh: report.mesh.clone(),
            from: CallingWorkload::outside(world.zone.as_str()),
            to: super::service(&served.to_string(), &report.mesh)?,
        };
        Some((edge, cluster.counts.tls_failures))
    };
    report.clusters.iter().filter_map(of_listener).collect()
}

fn version(proxy: &Resource) -> &str {
    VERSION_LABELS.iter().find_map(|label| proxy.label(label)).unwrap_or_default()
}

/// Returns the names of the Dataplanes that may differ between two versions of a mesh. `view` is at least as new as both.
fn changed_names<'a>(view: &'a StoreView, before: &ZoneSnapshot, [old, new]: [&'a MeshSnapshot; 2]) -> BTreeSet<&'a str> {
    match view.changes_since(before.zone_revision) {
        Ok(revisions) if view.history_id() == before.history => {
            let keys = revisions.flat_map(|revision| &revision.changes).map(|change| &change.key);
            keys.filter(|key| key.kind() == Kind::Dataplane && key.mesh() == &*new.mesh)
                .map(|key| key.name())
                .collect()
        }
        _ => old.dataplanes.keys().chain(new.dataplanes.keys()).map(|name| &**name).collect(),
    }
}

/// Returns the instances of services among `names` that `mesh` has and `other` lacks.
fn only_in<'a>(names: &BTreeSet<&str>, mesh: &'a MeshSnapshot, other: &MeshSnapshot) -> Vec<&'a Resource> {
    let serving = names
        .iter()
        .filter_map(|name| mesh.dataplanes.get(*name))
        .filter(|proxy| proxy.spec.networking.inbound.iter().any(|inbound| inbound.port != NO_SERVICE_PORT));
    let is_missing = |own: &&Resource| {
        let same = other.dataplanes.get(own.name()).map(|same| &*same.resource);
        same.is_none_or(|same| !std::ptr::eq(same, *own) && (same.created, version(same)) != (own.created, version(own)))
    };
    serving.map(|proxy| &*proxy.resource).filter(is_missing).collect()
}

/// Returns one step of a deploy for each instance that has left or joined between two worlds. `view` is at least as new as both.
pub(super) fn steps(
    before: &ZoneSnapshot,
    after: &ZoneSnapshot,
    view: &StoreView,
    now: u64,
    workload: impl Fn(&Resource) -> CallingWorkload,
) -> Vec<WorkloadDeploy> {
    let step = |proxy: &Resource| WorkloadDeploy {
        mesh: proxy.mesh().to_owned(),
        workload: workload(proxy),
        at: now,
        until: now,
        ..WorkloadDeploy::default()
    };
    let mut steps = Vec::new();
    for new in after.meshes.values() {
        let Some(old) = before.mesh(&new.mesh) else { continue };
        let names = changed_names(view, before, [old, new]);
        for proxy in only_in(&names, old, new) {
            steps.push(WorkloadDeploy {
                ended: vec![proxy.display_name().to_owned()],
                ..step(proxy)
            });
        }
        // All Pods with the ServiceAccount `default` have one workload label, so each label's proxies are read only once.
        let (mut labels, mut versions) = (BTreeSet::new(), BTreeMap::<_, BTreeSet<&str>>::new());
        for proxy in only_in(&names, new, old) {
            let label = proxy.workload();
            let unread = old.by_workload.get(label).filter(|_| labels.insert(label));
            for other in unread.into_iter().flat_map(|others| others.iter()) {
                versions
                    .entry((label, workload(&other.resource)))
                    .or_default()
                    .insert(version(&other.resource));
            }
            let earlier = versions.get(&(label, workload(proxy)));
            steps.push(WorkloadDeploy {
                started: vec![proxy.display_name().to_owned()],
                version: version(proxy).to_owned(),
                is_new_version: earlier.is_some_and(|all| !all.contains(version(proxy))),
                ..step(proxy)
            });
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{ResourceKey, labels};
    use ursa_state::{PutOp, StoreState, WriteOp, WritePrecondition};

    use super::*;

    #[test]
    fn only_changed_proxies_are_compared() {
        let put = |key, version: &str, spec| {
            let labels = [(labels::WORKLOAD.into(), "web".into()), ("version".into(), version.into())].into();
            WriteOp::Put(PutOp {
                key,
                labels,
                spec,
                status: None,
                owner: None,
                expect: WritePrecondition::Any,
            })
        };
        let key = |number: u32| ResourceKey::new(Kind::Dataplane, "default", &format!("web-{number}")).unwrap();
        let proxy = |number, version| {
            put(
                key(number),
                version,
                json!({"networking": {"address": "10.0.0.1", "inbound": [{"port": 80}]}}),
            )
        };
        let next = |world: &ZoneSnapshot, view: &StoreView| world.next(view, Default::default(), Default::default(), &mut Vec::new());
        let mesh = put(ResourceKey::mesh_itself("default").unwrap(), "1", json!({}));
        let ops = [mesh].into_iter().chain((0..50).map(|number| proxy(number, "1")));
        let view = StoreState::default().view().preview(ops.collect()).unwrap().0;
        let before = next(&ZoneSnapshot::empty("east".parse().unwrap()), &view);
        let view = view
            .preview(vec![WriteOp::delete(key(0)), proxy(50, "1"), proxy(51, "2")])
            .unwrap()
            .0;
        let after = next(&before, &view);

        assert_eq!(
            changed_names(&view, &before, [&before.meshes["default"], &after.meshes["default"]]).len(),
            3
        );
        let found = steps(&before, &after, &view, 0, |_| CallingWorkload::default());
        let shown = found
            .iter()
            .map(|step| format!("-{} +{} {}", step.ended.concat(), step.started.concat(), step.is_new_version));
        assert_eq!(Vec::from_iter(shown), ["-web-0 + false", "- +web-50 false", "- +web-51 true"]);
    }
}
