//! The ports that permissions protect, and which of them a target selects in Kuma and in Ursa.
use std::collections::{BTreeMap, BTreeSet};

use ursa_model::kuma_tags::SERVICE;
use ursa_model::{Labels, labels};

use super::callers::{implied_tags, named_services};
use super::index::{Index, Set, set_of};
use super::permission::{ANY, Permission};
use crate::fields::pairs;
use crate::mesh::{KubernetesTag, KumaMeshInput, PolicyTarget};

/// The key under which indexes keep a port's section name. No label has such a key.
pub(super) const SECTION: &str = "#section";

/// A port of a proxy, or of a service that only permissions name.
pub(super) struct Port {
    /// The position of the proxy in the mesh.
    pub proxy: Option<usize>,
    pub number: u16,
    pub section: String,
    /// The tags of each inbound. Several Services may lead to one port of a Pod.
    pub inbounds: Vec<Labels>,
    /// The Dataplane's labels in Kuma.
    pub old_labels: Labels,
    /// The Dataplane's labels in Ursa.
    pub labels: Labels,
}

impl Port {
    pub fn service(&self) -> &str {
        self.inbounds.first().map_or("", |tags| value(tags, SERVICE))
    }
}

/// Returns the value of a label or tag. A missing one is empty.
pub(super) fn value<'a>(labels: &'a Labels, key: &str) -> &'a str {
    labels.get(key).map_or("", String::as_str)
}

/// Whether a target's tags select an inbound or an ExternalService.
pub(super) fn has_tags(tags: &Labels, wanted: &Labels) -> bool {
    wanted
        .iter()
        .all(|(key, wanted)| tags.get(key).is_some_and(|have| wanted == ANY || wanted == have))
}

/// Returns the targets for the ports of a Kubernetes Service, or `None` if the name is that of a service on machines.
pub(super) fn pod_targets(mesh: &KumaMeshInput, service: &str) -> Option<Vec<PolicyTarget>> {
    let namespace = KubernetesTag::parse(service)?.namespace;
    let tags = pairs(&[(SERVICE, service)]);
    let proxies = mesh.with_tags(&tags);
    // Without the Service, its selector is a guess, which later Pods may prove wrong. The service's own label is exact.
    let is_guessed = mesh
        .services
        .get(service)
        .is_some_and(|known| proxies.iter().any(|proxy| proxy.from == known.from));
    if is_guessed && proxies.iter().all(|proxy| value(&proxy.labels, SERVICE) == service) {
        return Some(vec![PolicyTarget {
            labels: pairs(&[(SERVICE, service), (labels::K8S_NAMESPACE, namespace)]),
            section: None,
        }]);
    }
    Some(mesh.targets(&tags).unwrap_or_default())
}

pub(super) struct Ports {
    pub all: Vec<Port>,
    /// Whether a proxy runs outside of Kubernetes.
    pub has_machines: bool,
    tags: Index,
    old_labels: Index,
    labels: Index,
}

impl Ports {
    pub fn new(mesh: &KumaMeshInput, permissions: &[Permission<'_>]) -> Self {
        let (mut all, mut running) = (Vec::new(), BTreeSet::new());
        for (place, proxy) in mesh.proxies.iter().enumerate() {
            running.extend(proxy.services());
            let mut old_labels = proxy.old_labels.clone();
            let computed = [
                (labels::DISPLAY_NAME, Some(&proxy.name)),
                (labels::ZONE, proxy.zone.as_ref()),
                (labels::K8S_NAMESPACE, proxy.namespace.as_ref()),
            ];
            old_labels.extend(
                computed
                    .into_iter()
                    .filter_map(|(key, value)| Some((key.to_owned(), value?.clone()))),
            );
            let mut ports = BTreeMap::new();
            for inbound in proxy.inbounds.iter().filter(|inbound| inbound.port != 0) {
                let port = ports.entry(&inbound.section).or_insert_with(|| Port {
                    proxy: Some(place),
                    number: inbound.port,
                    section: inbound.section.clone(),
                    inbounds: Vec::new(),
                    old_labels: old_labels.clone(),
                    labels: proxy.labels.clone(),
                });
                port.inbounds.push(inbound.tags.clone());
            }
            all.extend(ports.into_values());
        }
        let named = with_other_ports(mesh, &named_services(permissions) - &running);
        all.extend(named.difference(&running).map(|service| of_named_service(mesh, service)));
        let [mut tags, mut old_labels, mut labels] = [(); 3].map(|()| Index::new(all.len()));
        for (place, port) in all.iter().enumerate() {
            port.inbounds.iter().flatten().for_each(|(key, value)| tags.add(place, key, value));
            port.old_labels.iter().for_each(|(key, value)| old_labels.add(place, key, value));
            port.labels.iter().for_each(|(key, value)| labels.add(place, key, value));
            labels.add(place, SECTION, &port.section);
        }
        Self {
            all,
            has_machines: mesh.proxies.iter().any(|proxy| proxy.namespace.is_none()),
            tags,
            old_labels,
            labels,
        }
    }

    /// Returns the ports that a permission selects in Kuma.
    pub fn in_kuma(&self, permission: &Permission<'_>) -> Set {
        if permission.selects_no_port {
            return self.tags.none();
        }
        let mut found = self.in_section(self.old_labels.with_labels(&permission.labels), permission.section.as_deref());
        for (key, value) in permission.tags.iter().filter(|(_, value)| *value != ANY) {
            found &= self.tags.with(key, value);
        }
        let is_selected = |port: &usize| self.all[*port].inbounds.iter().any(|tags| has_tags(tags, &permission.tags));
        set_of(self.all.len(), found.ones().filter(is_selected))
    }

    /// Returns the ports that a target selects in Ursa.
    pub fn in_ursa(&self, target: &PolicyTarget) -> Set {
        self.in_section(self.labels.with_labels(&target.labels), target.section.as_deref())
    }

    fn in_section(&self, mut ports: Set, section: Option<&str>) -> Set {
        if let Some(section) = section {
            ports &= self.labels.with(SECTION, section);
        }
        ports
    }
}

/// Adds the Services that lead to other ports of the same Pods. A target with their common selector would open those ports too.
fn with_other_ports<'a>(mesh: &'a KumaMeshInput, mut services: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let mut targets = BTreeMap::<&Labels, BTreeSet<&String>>::new();
    for service in services.iter().filter_map(|tag| mesh.services.get(*tag)) {
        targets
            .entry(&service.selector)
            .or_default()
            .extend(service.ports.iter().map(|port| &port.target));
    }
    for (tag, service) in &mesh.services {
        if targets
            .get(&service.selector)
            .is_some_and(|known| service.ports.iter().any(|port| !known.contains(&port.target)))
        {
            services.insert(tag.as_str());
        }
    }
    services
}

fn of_named_service(mesh: &KumaMeshInput, service: &str) -> Port {
    let mut tags = implied_tags(service);
    let target = pod_targets(mesh, service).into_iter().flatten().next();
    let (mut old_labels, section) = target.map(|target| (target.labels, target.section)).unwrap_or_default();
    old_labels.remove(SERVICE);
    old_labels.extend(
        tags.get(labels::K8S_NAMESPACE)
            .map(|namespace| (labels::K8S_NAMESPACE.to_owned(), namespace.clone())),
    );
    tags.extend(old_labels.clone());
    let mut labels = old_labels.clone();
    labels.insert(SERVICE.to_owned(), service.to_owned());
    Port {
        proxy: None,
        number: 0,
        section: section.unwrap_or_default(),
        inbounds: vec![tags],
        old_labels,
        labels,
    }
}
