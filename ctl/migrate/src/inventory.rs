//! Builds a [`KumaMeshInput`] from its resources: finds its proxies and services, and chooses their labels and names for Ursa.
use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{
    Labels,
    labels::{self, DISPLAY_NAME, K8S_NAMESPACE, K8S_SERVICE_ACCOUNT, WORKLOAD, ZONE},
};

use crate::{
    cluster::{self, Cluster, NO_SERVICE_PORT},
    fields::{common, dns_label, labels_of, list, pairs, port, scalar, take_list, take_text, text, with_hash},
    mesh::{
        GATEWAY_NAME, KubernetesTag, KumaDataplane, KumaInbound, KumaMeshInput, KumaMtlsMode, KumaService, KumaServicePort, NOT_LABELS,
        PROTOCOL, SERVICE,
    },
    model::KumaResource,
};

/// Builds the mesh. `zones` has all zones that the input names.
pub(crate) fn mesh(name: &str, resources: Vec<KumaResource>, cluster: &Cluster, zones: &BTreeSet<String>) -> KumaMeshInput {
    let mut mesh = KumaMeshInput {
        name: name.into(),
        resources,
        is_multi_zone: zones.len() > 1,
        ..KumaMeshInput::default()
    };
    let own = mesh.of_kind("Mesh").next().cloned();
    if let Some(mut own) = own {
        let enabled = take_text(&mut own.spec, "mtls.enabledBackend");
        let backend = take_list(&mut own.spec, "mtls.backends")
            .into_iter()
            .find(|backend| scalar(&backend["name"]) == enabled);
        let has_identity = mesh.of_kind("MeshIdentity").next().is_some();
        mesh.mtls = match (enabled, backend) {
            (None, _) if has_identity => KumaMtlsMode::Identity,
            (None, _) => KumaMtlsMode::Off,
            (_, Some(backend)) if backend["mode"] == "PERMISSIVE" || backend["mode"] == 1 => KumaMtlsMode::Permissive,
            _ => KumaMtlsMode::Strict,
        };
        mesh.is_exclusive = take_text(&mut own.spec, "meshServices.mode").as_deref() == Some("Exclusive");
        // A zone without a global control plane is the whole mesh.
        if own.created.is_some() && own.label(labels::ORIGIN) != Some("global") && !mesh.is_multi_zone {
            for old in mesh
                .resources
                .iter_mut()
                .filter(|old| !["Dataplane", "MeshService"].contains(&old.kind.as_str()))
            {
                old.zone = None;
            }
        }
    }
    let is_export = mesh.of_kind("Dataplane").any(|old| old.created.is_some());
    mesh.is_complete = is_export;
    mesh.proxies = proxies(&mesh, cluster);
    name_services(&mut mesh);
    name_inbounds(&mut mesh);
    label_proxies(&mut mesh);
    mesh.services = services(&mesh, cluster);
    mesh
}

fn proxies(mesh: &KumaMeshInput, cluster: &Cluster) -> Vec<KumaDataplane> {
    let mut all: Vec<KumaDataplane> = mesh.of_kind("Dataplane").filter(|old| !old.is_template).map(of_dataplane).collect();
    let exported: BTreeSet<String> = all.iter().flat_map(KumaDataplane::services).map(str::to_owned).collect();
    let mut derived = cluster.proxies.get(&mesh.name).cloned().unwrap_or_default();
    for old in mesh.of_kind("MeshGatewayInstance") {
        derived.push(cluster::gateway(
            old.id,
            &old.name,
            old.namespace.as_deref().unwrap_or("default"),
            labels_of(&old.spec["tags"]),
        ));
    }
    all.extend(
        derived
            .into_iter()
            .filter(|proxy| proxy.is_builtin_gateway || !proxy.services().iter().any(|tag| exported.contains(*tag))),
    );
    for old in mesh.of_kind("MeshGateway") {
        for tags in list(&old.spec["selectors"]).iter().map(|selector| labels_of(&selector["match"])) {
            let Some(tag) = tags.get(SERVICE) else { continue };
            let is_known = all
                .iter()
                .any(|proxy| proxy.is_builtin_gateway && proxy.services().contains(tag.as_str()));
            if let Some(parts) = KubernetesTag::parse(tag).filter(|_| !is_known) {
                all.push(cluster::gateway(old.id, parts.name, parts.namespace, tags.clone()));
            }
        }
    }
    all
}

/// Returns the proxy of a Dataplane. It has no labels for Ursa yet.
pub(crate) fn of_dataplane(old: &KumaResource) -> KumaDataplane {
    let network = &old.spec["networking"];
    let mut proxy = KumaDataplane {
        from: old.id,
        name: old.name.clone(),
        namespace: old.namespace.clone(),
        old_labels: old.labels.clone(),
        ..KumaDataplane::default()
    };
    for inbound in list(&network["inbound"]) {
        let (number, mut tags) = (port(&inbound["port"]).unwrap_or_default(), labels_of(&inbound["tags"]));
        if let Some(protocol) =
            scalar(&inbound["protocol"]).filter(|protocol| !protocol.is_empty() && protocol != "tcp" && !tags.is_empty())
        {
            tags.insert(PROTOCOL.into(), protocol);
        }
        let section = scalar(&inbound["name"])
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| number.to_string());
        proxy.inbounds.push(KumaInbound {
            port: if number == NO_SERVICE_PORT { 0 } else { number },
            section,
            tags,
        });
    }
    proxy.gateway = network.get("gateway").map(|gateway| labels_of(&gateway["tags"]));
    proxy.is_builtin_gateway = network["gateway"]["type"] == "BUILTIN";
    let tagged = common(proxy.tags());
    proxy.zone = tagged.get(ZONE).or(old.zone.as_ref()).cloned();
    let zone = proxy.zone.clone().map(|zone| (ZONE.to_owned(), zone));
    for tags in proxy
        .inbounds
        .iter_mut()
        .map(|inbound| &mut inbound.tags)
        .chain(&mut proxy.gateway)
        .filter(|tags| !tags.is_empty())
    {
        tags.extend(zone.clone());
    }
    proxy.old_labels.extend(zone);
    proxy
        .old_labels
        .extend(old.namespace.clone().map(|namespace| (K8S_NAMESPACE.to_owned(), namespace)));
    proxy.old_labels.insert(DISPLAY_NAME.into(), old.name.clone());
    if proxy.is_builtin_gateway && proxy.namespace.is_some() {
        let tag = tagged.get(SERVICE).unwrap_or(&old.name);
        proxy.name = KubernetesTag::parse(tag).map_or_else(|| dns_label(old.label("app").unwrap_or(tag)), |tag| tag.name.to_owned());
    }
    proxy
}

/// Gives distinct names to tags such as `a_b` and `a-b`.
fn name_services(mesh: &mut KumaMeshInput) {
    let external = mesh.of_kind("ExternalService").map(|old| text(&old.spec["tags"][SERVICE]));
    let mut by_name: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for tag in mesh.proxies.iter().flat_map(KumaDataplane::services).chain(external) {
        by_name.entry(dns_label(tag)).or_default().insert(tag.to_owned());
    }
    for (name, tags) in by_name.into_iter().filter(|(_, tags)| tags.len() > 1) {
        mesh.names.extend(
            tags.into_iter()
                .filter(|tag| *tag != name)
                .map(|tag| (tag.clone(), with_hash(&name, &tag))),
        );
    }
}

/// Names the inbounds of machines after their services, so that a MeshService finds them at any port. An inbound keeps its own name,
/// and a number by which a policy selects it.
fn name_inbounds(mesh: &mut KumaMeshInput) {
    let selected: BTreeSet<String> = mesh
        .resources
        .iter()
        .filter_map(|old| scalar(&old.spec["targetRef"]["sectionName"]))
        .collect();
    let mut proxies = std::mem::take(&mut mesh.proxies);
    for proxy in proxies.iter_mut().filter(|proxy| proxy.namespace.is_none()) {
        name_inbounds_of(proxy, mesh, &selected);
    }
    mesh.proxies = proxies;
}

pub(crate) fn name_inbounds_of(proxy: &mut KumaDataplane, mesh: &KumaMeshInput, selected: &BTreeSet<String>) {
    if mesh.is_exclusive || proxy.services().len() != proxy.inbounds.len() {
        return;
    }
    for inbound in proxy
        .inbounds
        .iter_mut()
        .filter(|inbound| inbound.section == inbound.port.to_string() && !selected.contains(&inbound.section))
    {
        if let Some(tag) = inbound.tags.get(SERVICE) {
            inbound.section = mesh.name_of(tag);
        }
    }
}

/// Returns the key of the label that marks the machines of a service, if some of them have further services.
fn marker(mesh: &KumaMeshInput, tag: &str) -> String {
    format!("service.kuma-2/{}", mesh.name_of(tag))
}

fn label_proxies(mesh: &mut KumaMeshInput) {
    let mut proxies = std::mem::take(&mut mesh.proxies);
    let shared: BTreeSet<String> = proxies
        .iter()
        .map(KumaDataplane::services)
        .filter(|all| all.len() > 1)
        .flatten()
        .map(str::to_owned)
        .collect();
    for (at, proxy) in proxies.iter_mut().enumerate() {
        let mut labels = labels_in_ursa(proxy, mesh);
        let marked = proxy
            .services()
            .into_iter()
            .filter(|tag| proxy.namespace.is_none() && shared.contains(*tag));
        labels.extend(marked.map(|tag| (marker(mesh, tag), "true".to_owned())));
        proxy.labels = labels;
        for (key, value) in proxy.tags().chain([&proxy.labels, &proxy.old_labels]).flatten() {
            mesh.index
                .entry(key.clone())
                .or_default()
                .entry(value.clone())
                .or_default()
                .insert(at);
        }
    }
    mesh.proxies = proxies;
}

pub(crate) fn labels_in_ursa(proxy: &KumaDataplane, mesh: &KumaMeshInput) -> Labels {
    let mut all = common(proxy.tags());
    let service = all.remove_entry(SERVICE);
    all.retain(|key, _| !NOT_LABELS.contains(&key.as_str()));
    if proxy.is_builtin_gateway
        && let Some(namespace) = &proxy.namespace
    {
        all.retain(|key, _| key == ZONE);
        all.extend(pairs(&[(GATEWAY_NAME, &proxy.name), (K8S_NAMESPACE, namespace)]));
        return all;
    }
    all.extend(proxy.old_labels.clone());
    all.retain(|key, _| ![SERVICE, labels::PROXY_TYPE, labels::STAND_IN, "kuma.io/sidecar-injection"].contains(&key.as_str()));
    all.extend(service);
    all.retain(|key, value| key == DISPLAY_NAME || (labels::is_qualified_name(key) && labels::is_label_value(value)));
    let workload = match &proxy.namespace {
        Some(_) => all.get(K8S_SERVICE_ACCOUNT).cloned(),
        None => all
            .get(WORKLOAD)
            .map(|own| dns_label(own))
            .or_else(|| proxy.services().first().map(|tag| mesh.name_of(tag))),
    };
    all.extend(workload.map(|workload| (WORKLOAD.to_owned(), workload)));
    all
}

fn services(mesh: &KumaMeshInput, cluster: &Cluster) -> BTreeMap<String, KumaService> {
    let mut all = cluster.services.clone();
    // In an export, Kuma's own MeshServices have the selectors and the port names of the Services.
    for old in mesh.of_kind("MeshService").filter(|old| old.label(labels::MANAGED_BY).is_some()) {
        let selector = labels_of(&old.spec["selector"]["dataplaneTags"]);
        let Some(namespace) = old.namespace.as_ref().filter(|_| selector.len() > 1) else {
            continue;
        };
        for one in list(&old.spec["ports"]) {
            let service = KumaService {
                from: old.id,
                selector: selector.clone(),
                section: scalar(&one["name"]),
                ..KumaService::default()
            };
            all.entry(format!("{}_{namespace}_svc_{}", old.name, one["port"]))
                .or_insert(service);
        }
    }
    let tags: BTreeSet<&str> = mesh.proxies.iter().flat_map(KumaDataplane::services).collect();
    for tag in tags {
        let proxies = mesh.with_tags(&pairs(&[(SERVICE, tag)]));
        let Some(first) = proxies.first() else { continue };
        let service = all.entry(tag.to_owned()).or_insert_with(|| KumaService {
            from: first.from,
            selector: selector(mesh, tag, &proxies),
            ..KumaService::default()
        });
        service.zones = proxies.iter().map(|proxy| proxy.zone.clone()).collect();
        if !service.ports.is_empty() {
            continue;
        }
        let inbounds = proxies.iter().flat_map(|proxy| &proxy.inbounds);
        let inbounds: Vec<&KumaInbound> = inbounds
            .filter(|inbound| inbound.port != 0 && inbound.tags.get(SERVICE).is_some_and(|own| own == tag))
            .collect();
        for inbound in inbounds {
            let protocol = inbound
                .tags
                .get(PROTOCOL)
                .map_or_else(|| "tcp".to_owned(), |protocol| protocol.to_lowercase());
            match service
                .ports
                .iter_mut()
                .find(|known| known.target == inbound.section || known.port == inbound.port)
            {
                None => service.ports.push(KumaServicePort {
                    port: inbound.port,
                    target: inbound.section.clone(),
                    protocol,
                }),
                Some(known) => {
                    if known.target != inbound.section {
                        known.target = inbound.port.to_string();
                    }
                    if known.protocol != protocol {
                        known.protocol = "tcp".into();
                    }
                }
            }
        }
    }
    all
}

/// Returns labels that exactly the proxies of a service have. Without such labels, it returns the service's own label.
fn selector(mesh: &KumaMeshInput, tag: &str, proxies: &[&KumaDataplane]) -> Labels {
    let shared = |of: fn(&KumaDataplane) -> Labels| common(Vec::from_iter(proxies.iter().map(|proxy| of(proxy))).iter());
    let by_tag = mesh.selector(&pairs(&[(SERVICE, tag)]));
    let ways = match proxies.iter().all(|proxy| proxy.namespace.is_some()) {
        true => vec![
            shared(KumaDataplane::workload_labels),
            by_tag.clone(),
            shared(KumaDataplane::lasting_labels),
        ],
        false => vec![
            pairs(&[(SERVICE, tag)]),
            pairs(&[(&marker(mesh, tag), "true")]),
            shared(KumaDataplane::workload_labels),
        ],
    };
    let is_exact = |labels: &Labels| labels.keys().any(|key| key != K8S_NAMESPACE) && mesh.with_labels(labels).len() == proxies.len();
    ways.into_iter().find(is_exact).unwrap_or(by_tag)
}
