//! Derives this zone's MeshServices from its Dataplanes. Outside Kubernetes, each workload gets one MeshService. In Kubernetes,
//! MeshServices are generated from Services. To those, and to the MeshServices that users write, this module adds only the fields that depend
//! on their Dataplanes. This module does no I/O.
//! Source: Kuma, `pkg/core/resources/apis/meshservice/{generate/generator.go,status/updater.go}`.

use std::{collections::BTreeSet, sync::Arc};

use serde_json::Value;
use ursa_model::{
    Kind, Labels, ResourceKey, Timestamp, instances,
    kind::{
        dataplane::{Dataplane, DataplaneInbound},
        mesh_service::{
            IdentityType, LabelSelector, MeshService, MeshServicePort, MeshServiceStatus, ProxyCounts, ServiceIdentity, ServiceSelector,
            ServiceState, TargetPort, TlsReadiness,
        },
    },
    labels,
    name::is_dns1035_label,
    proxy_faults::{InboundPortFault, is_disconnected},
    service_labels,
};
use ursa_policy::ParsedResource;
use ursa_state::{PutOp, WriteOp, WritePrecondition};
use ursa_zone_world::{
    authority::CaState,
    identity,
    instances::takes_calls,
    services::is_local,
    world::{MeshSnapshot, ZoneSnapshot},
};

/// Value of the label `kuma.io/managed-by` on a derived MeshService.
pub const MANAGED_BY: &str = "meshservice-generator";

/// How long a service without proxies stays Unavailable before it is deleted. The delay keeps other
/// zones from dropping the service during a redeployment.
const GRACE_MS: u64 = 3_600_000;

/// Returns the ops that make a mesh's derived MeshServices match its Dataplanes. `routes_lanes`
/// says whether the ingresses can route to individual instances.
pub fn wanted(world: &ZoneSnapshot, mesh: &MeshSnapshot, routes_lanes: bool, now: Timestamp, problems: &mut Vec<String>) -> Vec<WriteOp> {
    let ops = names(mesh)
        .into_iter()
        .map(|name| wanted_of(world, mesh, &name, routes_lanes, now, problems));
    ops.flatten().collect()
}

/// Returns the names of a mesh's workloads and of its stored derived services.
pub fn names(mesh: &MeshSnapshot) -> BTreeSet<Arc<str>> {
    mesh.by_workload.keys().chain(mesh.services.keys()).cloned().collect()
}

/// Returns the op that makes one service match the Dataplanes of its workload, or `None` if it already does.
pub fn wanted_of(
    world: &ZoneSnapshot,
    mesh: &MeshSnapshot,
    name: &str,
    routes_lanes: bool,
    now: Timestamp,
    problems: &mut Vec<String>,
) -> Option<WriteOp> {
    let stored = mesh.services.get(name).filter(|service| is_local(&service.resource));
    // If the stored service already has labels that list its instances, keep updating them, even while a zone ingress reconnects.
    let is_listed = stored.is_some_and(|service| service.resource.labels.keys().any(|key| instances::is_label(key)));
    let instances = match routes_lanes || is_listed {
        true => ursa_zone_world::instances::labels(mesh, name),
        false => Labels::new(),
    };
    if let Some(stored) = stored.filter(|service| service.resource.label(labels::MANAGED_BY) != Some(MANAGED_BY)) {
        return completed(world, mesh, stored, instances);
    }
    let all = mesh.by_workload.get(name).into_iter().flat_map(|list| list.iter());
    let dataplanes: Vec<&Arc<ParsedResource<Dataplane>>> = all
        .filter(|d| !d.spec.is_zone_proxy() && d.spec.networking.gateway.is_none())
        .filter(|d| d.resource.label(labels::MANAGED_BY) != Some(labels::K8S_CONTROLLER))
        .collect();
    if !dataplanes.is_empty() && !is_dns1035_label(name) {
        problems.extend(dataplanes.iter().map(|dataplane| {
            let key = &dataplane.resource.key;
            format!("{key}: {}", bad_name(name))
        }));
        return None;
    }
    match stored {
        Some(stored) if dataplanes.is_empty() => without_proxies(stored, now),
        _ => service(world, mesh, name, &dataplanes, stored, instances, problems),
    }
}

/// Returns warnings for the operator if callers cannot reach a proxy through its workload's service. `service` is that service, if it exists.
pub fn not_called(dataplane: &Dataplane, workload: &str, service: Option<&MeshService>) -> Vec<String> {
    let inbounds = &dataplane.networking.inbound;
    if inbounds.is_empty() || dataplane.is_zone_proxy() || dataplane.networking.gateway.is_some() {
        return Vec::new();
    }
    if !workload.is_empty() && !is_dns1035_label(workload) {
        return vec![bad_name(workload)];
    }
    let Some(service) = service else { return Vec::new() };
    let is_called = |inbound: &DataplaneInbound| {
        service
            .ports
            .iter()
            .any(|port| inbound.port == port.port || has_name(inbound, port))
    };
    let lost = inbounds.iter().filter(|inbound| !is_called(inbound));
    lost.map(|inbound| other_port(inbound, workload, &service.ports)).collect()
}

fn bad_name(workload: &str) -> String {
    format!(
        "workload {workload:?} gets no MeshService, so nobody can call it by name: a workload's name has lower-case letters, digits and hyphens, \
         begins with a letter and ends with a letter or digit (RFC 1035), as in order-service"
    )
}

fn other_port(inbound: &DataplaneInbound, workload: &str, ports: &[MeshServicePort]) -> String {
    let there: Vec<String> = ports
        .iter()
        .map(|port| format!("{} at port {} ({})", port.name, port.port, port.app_protocol))
        .collect();
    format!(
        "inbound {} at port {} gets no calls: other proxies of workload {workload} have {}; \
         an inbound of the same name and protocol gets them at any port",
        inbound.section(),
        inbound.port,
        there.join(", ")
    )
}

/// Whether the inbound has the same name and protocol as this service port. The port numbers are not compared.
fn has_name(inbound: &DataplaneInbound, port: &MeshServicePort) -> bool {
    !inbound.name.is_empty() && inbound.name == port.name && inbound.protocol() == port.app_protocol
}

/// Chooses the `targetPort` of a service port. Returns the port's name if the proxies use different port numbers, as they must when they
/// share a machine. Otherwise returns the port number. The number is also used if an inbound has this number under another name, because
/// the name would not select that inbound.
fn target(port: &MeshServicePort, dataplanes: &[&Arc<ParsedResource<Dataplane>>]) -> TargetPort {
    let inbounds = || dataplanes.iter().flat_map(|d| &d.spec.networking.inbound);
    let is_elsewhere = inbounds().any(|i| i.port != port.port && has_name(i, port));
    let is_safe = inbounds().all(|i| has_name(i, port) || (i.port != port.port && i.name != port.name));
    if is_elsewhere && is_safe {
        TargetPort::Name(port.name.clone())
    } else {
        TargetPort::Number(port.port)
    }
}

fn is_behind(inbound: &DataplaneInbound, port: &MeshServicePort) -> bool {
    match port.target() {
        TargetPort::Number(number) => inbound.port == number,
        TargetPort::Name(_) => has_name(inbound, port),
    }
}

fn service(
    world: &ZoneSnapshot,
    mesh: &MeshSnapshot,
    workload: &str,
    dataplanes: &[&Arc<ParsedResource<Dataplane>>],
    stored: Option<&Arc<ParsedResource<MeshService>>>,
    instances: Labels,
    problems: &mut Vec<String>,
) -> Option<WriteOp> {
    // Keep the stored ports while any proxy still has them. Otherwise use the ports of the first proxy.
    let ports_of = |d: &ParsedResource<Dataplane>| -> Vec<MeshServicePort> { d.spec.networking.inbound.iter().map(port).collect() };
    let by_number = |port: &MeshServicePort| MeshServicePort {
        target_port: Some(TargetPort::Number(port.port)),
        ..port.clone()
    };
    let mut ports: Vec<MeshServicePort> = stored
        .map(|s| s.spec.ports.iter().map(by_number).collect())
        .filter(|have| dataplanes.iter().any(|d| ports_of(d) == *have))
        .or_else(|| dataplanes.first().map(|d| ports_of(d)))?;
    for port in &mut ports {
        port.target_port = Some(target(port, dataplanes));
    }
    for dataplane in dataplanes {
        let inbounds = dataplane.spec.networking.inbound.iter();
        let lost = inbounds.filter(|inbound| !ports.iter().any(|port| is_behind(inbound, port)));
        problems.extend(lost.map(|inbound| format!("{}: {}", dataplane.resource.key, other_port(inbound, workload, &ports))));
    }
    let has_all = |d: &ParsedResource<Dataplane>| {
        ports
            .iter()
            .all(|port| d.spec.networking.inbound.iter().any(|inbound| is_behind(inbound, port)))
    };
    let matched: Vec<&Arc<ParsedResource<Dataplane>>> = dataplanes.iter().copied().filter(|d| has_all(d)).collect();

    let (identities, all_have_identity) = identities(world, mesh, dataplanes);
    let spec = MeshService {
        state: state(mesh, stored.map(Arc::as_ref), matched.iter().copied()),
        selector: ServiceSelector {
            dataplane_ref: None,
            dataplane_labels: Some(LabelSelector {
                match_labels: Labels::from([(labels::WORKLOAD.into(), workload.into())]),
            }),
        },
        ports,
        identities,
    };
    let old: MeshServiceStatus = stored.and_then(|s| s.resource.status().ok()).unwrap_or_default();
    let status = status(mesh, &old, dataplanes, all_have_identity);

    let mut wanted_labels = Labels::from([
        (labels::DISPLAY_NAME.into(), workload.into()),
        (labels::MESH.into(), mesh.mesh.as_ref().into()),
        (labels::ORIGIN.into(), "zone".into()),
        (labels::ZONE.into(), world.zone.as_str().into()),
        (labels::ENV.into(), "universal".into()),
        (labels::MANAGED_BY.into(), MANAGED_BY.into()),
    ]);
    wanted_labels.extend(instances);
    wanted_labels.extend(copied_labels(dataplanes, problems));
    let spec: Value = serde_json::to_value(spec).ok()?;
    if let Some(s) = stored
        && s.resource.spec == spec
        && s.resource.labels == wanted_labels
        && old == status
    {
        return None;
    }
    let key = ResourceKey::new(Kind::MeshService, &mesh.mesh, workload).ok()?;
    let owner = ResourceKey::mesh_itself(&mesh.mesh).ok();
    Some(WriteOp::Put(PutOp {
        key,
        labels: wanted_labels,
        spec,
        status: serde_json::to_value(status).ok(),
        owner,
        expect: WritePrecondition::Any,
    }))
}

/// Returns the labels that a MeshService copies from its Dataplanes. If several Dataplanes have the same label, the value of the first one
/// is used.
fn copied_labels(dataplanes: &[&Arc<ParsedResource<Dataplane>>], problems: &mut Vec<String>) -> Labels {
    let mut copied = Labels::new();
    for resource in dataplanes.iter().map(|dataplane| &dataplane.resource) {
        for key in service_labels::OF_DATAPLANE {
            let Some(value) = resource.label(key) else { continue };
            let first = copied.entry(key.to_owned()).or_insert_with(|| value.to_owned());
            if first != value {
                problems.push(format!(
                    "{}: label {key}: {value:?} has no effect; another proxy of its workload has {first:?}",
                    resource.key
                ));
            }
        }
        let invalid = service_labels::problems(&resource.labels).into_iter();
        problems.extend(invalid.map(|problem| format!("{}: {problem}", resource.key)));
    }
    if copied.contains_key(service_labels::MULTI_ZONE) {
        copied
            .entry(service_labels::MULTI_ZONE_NAMESPACE.to_owned())
            .or_insert_with(|| "default".to_owned());
    }
    copied
}

/// Returns the SPIFFE IDs of proxies, and whether all of them have a certificate that others trust.
fn identities(world: &ZoneSnapshot, mesh: &MeshSnapshot, dataplanes: &[&Arc<ParsedResource<Dataplane>>]) -> (Vec<ServiceIdentity>, bool) {
    let mut ids = BTreeSet::new();
    let mut all_have_identity = true;
    let domains = mesh.trust_domains();
    for dataplane in dataplanes {
        let of_proxy = mesh.identities_of(dataplane);
        let mut trusted = false;
        for i in &of_proxy {
            if let Ok(id) = identity::spiffe_id(i, world.zone.as_str(), dataplane) {
                // A proxy gets a certificate only if its MeshIdentity can issue certificates and the proxy's token meets that identity's
                // requirements.
                let issued = mesh.authority(i).can_issue()
                    && world.is_bound(&i.spec, &dataplane.resource)
                    && world.lacking_tags(&i.spec, &dataplane.resource).is_empty();
                // A SPIRE identity always counts as trusted, because SPIRE verifies the workload itself and distributes its own trust
                // bundles.
                trusted |= matches!(mesh.authority(i), CaState::Spire) || (issued && domains.contains_key(id.trust_domain().as_str()));
                ids.insert(id.to_string());
            }
        }
        all_have_identity &= trusted;
    }
    let kind = IdentityType::SpiffeId;
    (
        ids.into_iter().map(|value| ServiceIdentity { kind, value }).collect(),
        all_have_identity,
    )
}

/// Returns whether a service has a ready instance. A disconnected one may be dead, so it does not count for a member of a multi-zone
/// service. Callers then prefer the other zones, and keep this one as their last choice.
fn state<'a>(
    mesh: &MeshSnapshot,
    stored: Option<&ParsedResource<MeshService>>,
    dataplanes: impl Iterator<Item = &'a Arc<ParsedResource<Dataplane>>>,
) -> ServiceState {
    let is_ready =
        |d: &Arc<ParsedResource<Dataplane>>| takes_calls(d) && d.spec.networking.inbound.iter().all(|i| i.is_ready() || i.is_ignored());
    let spans_zones = || stored.is_some_and(|stored| mesh.multi_zone_services_of(&stored.resource).next().is_some());
    match dataplanes
        .filter(|d| is_ready(d))
        .any(|d| !is_disconnected(&d.resource) || !spans_zones())
    {
        true => ServiceState::Available,
        false => ServiceState::Unavailable,
    }
}

fn status(
    mesh: &MeshSnapshot,
    old: &MeshServiceStatus,
    dataplanes: &[&Arc<ParsedResource<Dataplane>>],
    all_have_identity: bool,
) -> MeshServiceStatus {
    // Once a service's TLS status is Ready, it stays Ready while the mesh has a MeshIdentity. A new proxy without a certificate must not
    // turn off TLS for the service's other proxies.
    let latched = old.tls.status == Some(TlsReadiness::Ready) && !mesh.identities.is_empty();
    let mut status = old.clone();
    // Count Dataplanes, not connections. Connections change with every stream, and each change
    // would be a write to the store's log.
    let ready = dataplanes
        .iter()
        .filter(|d| {
            d.spec
                .networking
                .inbound
                .iter()
                .all(|i| i.is_ignored() || i.is_ready() && InboundPortFault::of(&d.resource, i.port).is_none())
        })
        .count();
    status.dataplane_proxies = ProxyCounts {
        connected: None,
        healthy: u32::try_from(ready).ok(),
        total: u32::try_from(dataplanes.len()).ok(),
    };
    status.tls.status = Some(if latched || all_have_identity {
        TlsReadiness::Ready
    } else {
        TlsReadiness::NotReady
    });
    status
}

/// Adds the fields that depend on the proxies to a MeshService that a user wrote, or that was generated from a Kubernetes Service.
fn completed(world: &ZoneSnapshot, mesh: &MeshSnapshot, stored: &ParsedResource<MeshService>, instances: Labels) -> Option<WriteOp> {
    let dataplanes: Vec<&Arc<ParsedResource<Dataplane>>> = mesh.selection.behind(stored.resource.name())?.iter().collect();
    let old: MeshServiceStatus = stored.resource.status().unwrap_or_default();
    let mut spec = stored.spec.clone();
    let mut next = old.clone();
    let is_called = |dataplane: &&Arc<ParsedResource<Dataplane>>| !service_labels::withholds(&stored.resource, &dataplane.resource);
    spec.state = state(mesh, Some(stored), dataplanes.iter().copied().filter(is_called));
    // If the service has no proxies, keep its identities and TLS status. Its next proxies will most likely have the same ones.
    if dataplanes.is_empty() {
        (next.dataplane_proxies.healthy, next.dataplane_proxies.total) = (Some(0), Some(0));
    } else {
        let (identities, all_have_identity) = identities(world, mesh, &dataplanes);
        // The zone derives only SPIFFE IDs, so identities of other types are the user's.
        let written = stored.spec.identities.iter().filter(|id| id.kind != IdentityType::SpiffeId);
        spec.identities = identities.into_iter().chain(written.cloned()).collect();
        next = status(mesh, &old, &dataplanes, all_have_identity);
    }
    let mut labels = stored.resource.labels.clone();
    labels.retain(|key, _| !instances::is_label(key));
    labels.extend(instances);
    if spec == stored.spec && next == old && labels == stored.resource.labels {
        return None;
    }
    let resource = &stored.resource;
    Some(WriteOp::Put(PutOp {
        key: resource.key.clone(),
        labels,
        spec: serde_json::to_value(spec).ok()?,
        status: serde_json::to_value(next).ok(),
        owner: resource.owner.clone(),
        expect: WritePrecondition::Version(resource.version),
    }))
}

fn port(inbound: &DataplaneInbound) -> MeshServicePort {
    MeshServicePort {
        name: inbound.section(),
        port: inbound.port,
        target_port: Some(TargetPort::Number(inbound.port)),
        app_protocol: inbound.protocol().to_owned(),
    }
}

/// Handles a service that lost its last proxy: it becomes Unavailable, and is removed after the grace period.
fn without_proxies(stored: &ParsedResource<MeshService>, now: Timestamp) -> Option<WriteOp> {
    let r = &stored.resource;
    match r.label(labels::DELETION_GRACE).and_then(|s| s.parse::<u64>().ok()) {
        Some(since) if now.0.saturating_sub(since) >= GRACE_MS => Some(WriteOp::delete(r.key.clone())),
        Some(_) => None,
        None => {
            let spec = MeshService {
                state: ServiceState::Unavailable,
                ..stored.spec.clone()
            };
            let mut labels = r.labels.clone();
            labels.retain(|key, _| !instances::is_label(key));
            labels.insert(labels::DELETION_GRACE.into(), now.0.to_string());
            let mut status: MeshServiceStatus = r.status().unwrap_or_default();
            (status.dataplane_proxies.healthy, status.dataplane_proxies.total) = (Some(0), Some(0));
            Some(WriteOp::Put(PutOp {
                key: r.key.clone(),
                labels,
                spec: serde_json::to_value(spec).ok()?,
                status: serde_json::to_value(status).ok(),
                owner: None,
                expect: WritePrecondition::Present,
            }))
        }
    }
}
