//! Turns the cluster's Pods and Services into mesh resources. A Pod with a sidecar becomes a Dataplane ([`dataplane`]), and a Service in front of
//! such Pods becomes a MeshService ([`super::services`]). The address of the ingresses' Service is published to other zones.
//! [`Cluster::changes`] is pure. The [`task`] around it reconciles the [`scope`] of each change.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::{
        dataplane::Dataplane,
        mesh_zone_address::{DERIVED_LABELS, MeshZoneAddress},
    },
    labels,
    relay::INGRESS_IDS,
};
use ursa_state::{PutOp, StoreView, WriteOp, events::EventReason};

use self::{
    objects::{Cluster, of_namespace},
    scope::Scope,
    stored::Stored,
};
use super::{
    export::{self, Export},
    generated::{self, Invalid, Translation, labels_of, labels_of_pod},
    inject::{self, MESH, mesh_of},
    objects::Installation,
    pod_state::{address, has_sidecar, is_in_mesh, is_ready},
    protocols::{self, UndeclaredPort, reads_names},
    reachable,
    services::{
        self, Namespace, differences::Difference, is_of_mesh, listed::Listed, ports, selects, switch::standby_protocols,
        terminating::calls_terminating,
    },
};

mod dataplane;
mod ingresses;
mod kuma;
mod objects;
mod scope;
mod scrapes;
mod stored;
mod task;

pub(super) use task::start;

/// Label of the Service in front of the zone's ingresses. Its value is one of [`INGRESS`].
const ZONE_PROXY: &str = "k8s.kuma.io/zone-proxy-type";
/// The values of [`ZONE_PROXY`]. Beside Kuma the chart sets the second, because Kuma would publish the address as its own ingress's.
const INGRESS: [&str; 2] = ["ingress", "ursa-ingress"];
/// Annotation of the ingresses' Service: the `host:port` that other zones call. The default is its load balancer's address.
const ADDRESS: &str = "ursa.io/advertised-address";

/// The result of reconciling one namespace.
#[derive(Debug, Default)]
struct NamespaceChanges {
    ops: Vec<WriteOp>,
    /// The Pods and Services that could not be added to the mesh or are misconfigured, each with the reason.
    wrong: BTreeMap<ResourceKey, (EventReason, String)>,
    /// How calls to each Service differ from calls without the mesh.
    differences: BTreeMap<ResourceKey, String>,
    /// The ports of each MeshService that stay TCP without being declared.
    undeclared: BTreeMap<ResourceKey, Vec<UndeclaredPort>>,
    /// Whether the namespace has generated resources, or should have some. Objects outside of the scope may have some.
    has_resources: bool,
}

impl NamespaceChanges {
    fn note_differences(&mut self, service: &Service, mesh: Option<&str>, found: &[Difference]) {
        let name = format!("{}.{}", service.name_any(), service.namespace().unwrap_or_default());
        if let (Ok(key), false) = (
            ResourceKey::new(Kind::MeshService, mesh.unwrap_or("default"), &name),
            found.is_empty(),
        ) {
            self.differences
                .insert(key, Vec::from_iter(found.iter().map(Difference::to_string)).join("; "));
        }
    }
}

impl Cluster {
    /// Returns the store operations that bring the generated resources in line with the Pods and Services in a complete scope. There are no
    /// operations if nothing differs.
    fn changes(&self, namespace: &str, scope: &Scope, stored: &Stored, view: &StoreView, place: &Installation) -> NamespaceChanges {
        let mut changes = NamespaceChanges::default();
        let stored = stored.in_scope(namespace, scope, view);
        let of_services = stored.iter().filter(|resource| resource.kind() == Kind::MeshService);
        let meshes: BTreeMap<&str, &str> = of_services.filter_map(|r| Some((r.name().rsplit_once('.')?.0, r.mesh()))).collect();

        let all_pods = || of_namespace(&self.pods, namespace).filter(|pod| scope.has_pod(pod));
        let mut pods = Vec::from_iter(all_pods().filter(|pod| is_in_mesh(pod)).map(Cow::Borrowed));
        let (mut services, mut outside) = (Vec::new(), Vec::new());
        for original in of_namespace(&self.services, namespace).filter(|service| scope.has_service(service)) {
            let service = self.with_export(original);
            let mesh = meshes.get(original.name_any().as_str()).copied();
            let mut listed = Listed::of(original, of_namespace(&self.slices, namespace), self.pods.values());
            if is_of_mesh(original) {
                services.push((service, mesh, listed));
            } else if let Some(adopted) = listed.adopt(&service, &mut pods, mesh.is_some()) {
                services.push((Cow::Owned(adopted), mesh, listed));
            } else {
                outside.push((original, listed.differences));
            }
        }

        let plain = Vec::from_iter(services.iter().map(|(service, ..)| service.as_ref()));
        let decided = Vec::from_iter(
            pods.iter()
                .map(|pod| (pod.as_ref(), protocols::of_pod(pod, &plain, reads_names(view, pod)))),
        );
        let others = Vec::from_iter(all_pods().filter(|pod| !has_sidecar(pod)));
        let endpoints = Vec::from_iter(pods.iter().map(AsRef::as_ref).chain(others.iter().copied()));
        let ending = services
            .iter()
            .filter(|(service, mesh, _)| mesh.is_some_and(|mesh| calls_terminating(service, &endpoints, mesh, view)));
        let ending = Vec::from_iter(ending.map(|(service, ..)| service.as_ref()));
        let inbounds = decided
            .iter()
            .map(|(pod, protocols)| (*pod, dataplane::inbounds(pod, &plain, &ending, protocols)));
        let context = Namespace {
            members: inbounds.collect(),
            others,
            headless: plain.iter().copied().filter(|service| services::is_headless(service)).collect(),
            nodes: &self.nodes,
            view,
            place,
            strictness: Default::default(),
        };
        for (service, mut differences) in outside {
            differences.extend(Difference::outside_of_mesh(service).or_else(|| context.ignored(service)));
            changes.note_differences(service, None, &differences);
        }
        let (mut wanted, mut invalid, mut needs_tags) = (Vec::new(), Vec::new(), BTreeMap::new());
        let membership = services::membership::Membership::new(&plain, context.members.iter().map(|(pod, _)| *pod));
        for (pod, inbounds) in &context.members {
            let mut labels = labels_of_pod(pod, mesh_of(pod), &self.nodes, place);
            labels.extend(membership.labels(pod));
            labels.extend(inject::is_of_kuma(pod).then(|| (labels::STAND_IN.to_owned(), "true".to_owned())));
            if *needs_tags
                .entry(mesh_of(pod))
                .or_insert_with(|| kuma::needs_tags(view, mesh_of(pod)))
            {
                kuma::add_tags(&mut labels, pod, &plain, &self.nodes, &place.zone);
            }
            let standby = standby_protocols(pod, of_namespace(&self.services, namespace), reads_names(view, pod));
            let (scrapes, invalid_scrape) = scrapes::of_pod(pod, &plain, inbounds);
            match dataplane::of_pod(pod, inbounds, &standby, &scrapes, labels, view) {
                Some(Ok(put)) => {
                    let problem = self.problem(pod).or(invalid_scrape.map(|why| (EventReason::ConfigIncomplete, why)));
                    changes.wrong.extend(problem.map(|problem| (put.key.clone(), problem)));
                    wanted.push(put);
                }
                Some(Err((key, why))) => {
                    // A Dataplane with another address belongs to an earlier Pod of this name.
                    let before = view.get(&key).and_then(|stored| stored.spec::<Dataplane>().ok());
                    invalid.push((
                        key,
                        why,
                        before.is_some_and(|before| Some(before.networking.address.as_str()) == address(pod)),
                    ));
                }
                None => {}
            }
        }
        let mut translations = Vec::new();
        for (original, known, listed) in &services {
            let mut service = Cow::Borrowed(original.as_ref());
            let problems = [protocols::settle(&mut service, &decided), services::problems(&service)].concat();
            let mesh = context.mesh(original, *known);
            let undeclared = mesh.map(|mesh| protocols::apply_names(&mut service, &decided, view, mesh));
            let (made, differences) = context.translate(&service, *known, listed);
            // The MeshService of the whole Service is the last one.
            let whole = made.iter().flatten().last().map(|put| put.key.clone());
            changes.undeclared.extend(whole.zip(undeclared.filter(|ports| !ports.is_empty())));
            let first = made.iter().flatten().next();
            if let Some(put) = first.filter(|_| !problems.is_empty()) {
                changes
                    .wrong
                    .insert(put.key.clone(), (EventReason::ResourceRefused, problems.join("; ")));
            }
            let outside = first.is_none().then(|| Difference::outside_of_mesh(&service)).flatten();
            let differences = Vec::from_iter(differences.into_iter().chain(outside));
            changes.note_differences(&service, first.map(|put| put.key.mesh()), &differences);
            translations.extend(made);
        }
        if namespace == place.namespace {
            let ingresses = of_namespace(&self.services, namespace).filter(|service| is_ingress(service));
            translations.extend(ingresses.filter_map(|service| self.zone_address(service, place)));
        }
        for translation in translations {
            match translation {
                Ok(put) => wanted.push(put),
                Err((key, why)) => invalid.push((key.clone(), why, view.get(&key).is_some())),
            }
        }

        wanted.iter_mut().for_each(|put| keep_derived_labels(put, view));
        let mut is_wanted: BTreeSet<&ResourceKey> = wanted.iter().map(|put| &put.key).collect();
        for (key, why, stays) in &invalid {
            let effect = if *stays {
                "its last valid version stays"
            } else {
                "it is not in the mesh"
            };
            changes
                .wrong
                .insert(key.clone(), (EventReason::ResourceNotStored, format!("{effect}: {why}")));
            is_wanted.extend(stays.then_some(key));
        }
        let has_objects =
            || of_namespace(&self.pods, namespace).next().is_some() || of_namespace(&self.services, namespace).next().is_some();
        changes.has_resources = !is_wanted.is_empty() || (!scope.is_whole && has_objects());
        let gone = stored.iter().filter(|resource| !is_wanted.contains(&resource.key));
        changes.ops = gone.map(|resource| WriteOp::delete(resource.key.clone())).collect();
        let differs = |put: &PutOp| {
            let stored = view.get(&put.key);
            stored.is_none_or(|r| r.labels != put.labels || r.spec != put.spec || (put.status.is_some() && r.status_value() != put.status))
        };
        changes.ops.extend(wanted.into_iter().filter(differs).map(WriteOp::Put));
        if namespace == place.namespace {
            let proxies = view.list(Kind::Dataplane);
            changes
                .ops
                .extend(proxies.filter_map(|proxy| ingresses::mark_replaced(self, namespace, proxy)));
        }
        changes
    }

    /// Returns the worst problem of a Pod that has a Dataplane.
    fn problem(&self, pod: &Pod) -> Option<(EventReason, String)> {
        if inject::is_of_kuma(pod) {
            return None;
        }
        if let Some(other) = inject::control_plane(pod).filter(|asked| self.addresses.iter().all(|own| own != asked)) {
            let why = format!("its sidecar asks {other}, which is not the control plane of this zone: restart the Pod");
            return Some((EventReason::ProxyRefused, why));
        }
        // The admission webhook validated this annotation when the Pod was created. Check it again, because a user can change it later.
        if let Some(Err(why)) = pod.annotations().get(reachable::ANNOTATION).map(|text| reachable::parse(text)) {
            let why = format!("its list of services is ignored, and its last valid list stays: {why}");
            return Some((EventReason::ConfigIncomplete, why));
        }
        // Repeat the admission warnings as an event. If a Deployment created the Pod, the warnings went to its controller and the user
        // never saw them.
        let ignored = inject::ignored(pod.annotations().iter().map(|(key, value)| (key.as_str(), value.as_str())));
        (!ignored.is_empty()).then(|| (EventReason::ConfigIncomplete, ignored.join("; ")))
    }

    /// Gives a Service the labels of its ServiceExport, if it has one.
    fn with_export<'a>(&self, service: &'a Service) -> Cow<'a, Service> {
        let mut service = Cow::Borrowed(service);
        if service.labels().keys().any(|key| export::is_label(key)) {
            service.to_mut().labels_mut().retain(|key, _| !export::is_label(key));
        }
        let exported = self.exports.get(&(service.namespace().unwrap_or_default(), service.name_any()));
        let exported = exported.filter(|_| is_of_mesh(&service));
        if let Some(labels) = exported.and_then(|exported| Export::of(&service, exported).to_labels()) {
            service.to_mut().labels_mut().extend(labels);
        }
        service
    }

    /// Builds the MeshZoneAddress that tells other zones the address of this zone's ingresses. Returns `None` unless an ingress is ready.
    fn zone_address(&self, service: &Service, place: &Installation) -> Option<Translation> {
        let (namespace, name) = (service.namespace()?, service.name_any());
        let mut pods = of_namespace(&self.pods, &namespace).filter(|pod| selects(service, pod));
        if !pods.any(is_ready) {
            return None;
        }
        let mesh = service.labels().get(MESH).map_or("default", String::as_str);
        let key = ResourceKey::new(Kind::MeshZoneAddress, mesh, &format!("{name}.{namespace}")).ok()?;
        let given = service.annotations().get(ADDRESS).and_then(|given| given.rsplit_once(':'));
        let (address, port) = match given {
            Some((host, port)) => match port.parse() {
                Ok(port) => (host.trim_matches(['[', ']']).to_owned(), port),
                Err(_) => {
                    return Some(Err((
                        key,
                        Invalid::Address {
                            annotation: ADDRESS,
                            service: name,
                        },
                    )));
                }
            },
            None => {
                let balancer = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?;
                (
                    balancer.hostname.clone().or(balancer.ip.clone())?,
                    ports(service).next()?.port.unsigned_abs(),
                )
            }
        };
        let labels = labels_of(Kind::MeshZoneAddress, mesh, &name, &namespace, &Labels::new(), &[], place);
        Some(generated::put(key, labels, &MeshZoneAddress { address, port }))
    }
}

/// Keeps the labels that the zone derives from Dataplanes: copies them from the stored resource into `put`. A Service cannot set these
/// labels.
fn keep_derived_labels(put: &mut PutOp, view: &StoreView) {
    let is_derived = |key: &str| ursa_model::instances::is_label(key) || DERIVED_LABELS.contains(&key) || key.starts_with(INGRESS_IDS);
    put.labels.retain(|key, _| !is_derived(key));
    let stored = view.get(&put.key).into_iter().flat_map(|stored| &stored.labels);
    put.labels.extend(
        stored
            .filter(|(key, _)| is_derived(key))
            .map(|(key, value)| (key.clone(), value.clone())),
    );
}

fn is_ingress(service: &Service) -> bool {
    service
        .labels()
        .get(ZONE_PROXY)
        .is_some_and(|value| INGRESS.contains(&value.as_str()))
}

#[cfg(test)]
impl Cluster {
    fn wanted(&self, namespace: &str, view: &StoreView, place: &Installation) -> NamespaceChanges {
        self.changes(namespace, &Scope::whole(), &Stored::of(view, place), view, place)
    }
}

#[cfg(test)]
mod protocol_tests;
#[cfg(test)]
mod shapes;
#[cfg(test)]
mod tests;
