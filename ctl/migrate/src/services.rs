//! Turns service tags into references to services, and writes the services and `.mesh` names that these references need.
//!
//! A tag meant all zones at port 80. So it gets a MeshService with that port in each zone, and with several zones a MeshMultiZoneService.
//! A Kubernetes Service has its own MeshService, and gets those only if somebody may call its `.mesh` name.
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use ursa_model::{
    Kind, Kri, Labels,
    hash::is_hashed_from,
    labels::{self, DISPLAY_NAME, K8S_NAMESPACE, WORKLOAD, ZONE},
};

use crate::{
    fields::{Result, common, dns_label, has_all, pairs, text, with_hash},
    mesh::{KubernetesTag, KumaMeshInput, KumaService, KumaServicePort, NOT_LABELS, SERVICE},
    model::{ConversionOutput, ConversionStatus, ConvertedResource, DocumentId, GENERAL, KumaResource},
};

/// The port at which Kuma serves every `.mesh` name.
pub(crate) const MESH_PORT: u16 = 80;
/// The forms of host names. A service with the labels `kuma-2/FORM: NAME` and `kuma-2/has-FORM` gets the name, with this ending.
const HOST_FORMS: [(&str, &str); 3] = [("name", ".mesh"), ("dotted-name", ".mesh"), ("host", "")];

/// Returns the labels that give a service a host name of one of the [`HOST_FORMS`].
pub(crate) fn host_labels(form: &str, name: &str) -> Labels {
    pairs(&[
        (&format!("kuma-2/{form}"), &name.to_lowercase()),
        (&format!("kuma-2/has-{form}"), "true"),
    ])
}

/// Returns the labels that give a service the `.mesh` names of its tag. Kuma also answers the name with dots for underscores.
pub(crate) fn mesh_name_labels(tag: &str) -> Labels {
    let mut all = host_labels("name", tag);
    if tag.contains('_') {
        all.extend(host_labels("dotted-name", &tag.replace('_', ".")));
    }
    all
}

/// Adds the HostnameGenerators that the labels of the resources need.
pub(crate) fn add_generators(resources: &mut Vec<ConvertedResource>) {
    for (form, ending) in HOST_FORMS {
        let marker = format!("kuma-2/has-{form}");
        let Some(from) = resources.iter().find(|new| new.labels.contains_key(&marker)).map(|new| new.from) else {
            continue;
        };
        let selector = json!({"matchLabels": {marker: "true"}});
        let selector = json!({"meshService": selector, "meshMultiZoneService": selector, "meshExternalService": selector});
        let spec = json!({"selector": selector, "template": format!("{{{{ label \"kuma-2/{form}\" }}}}{ending}")});
        resources.push(ConvertedResource {
            from,
            kind: Kind::HostnameGenerator,
            mesh: String::new(),
            name: format!("kuma-2-{form}"),
            namespace: None,
            zone: None,
            labels: Labels::new(),
            spec,
        });
    }
}

fn named(kind: Kind, name: &str) -> Value {
    json!({"kind": kind.name(), "labels": {DISPLAY_NAME: name}})
}

/// Returns the name of one of the `ports` of a written service. `service` is the name of its tag.
fn port_name(own: &KumaServicePort, ports: &[KumaServicePort], service: &str) -> String {
    let is_alias = own.port == MESH_PORT && ports.iter().filter(|other| other.target == own.target).count() > 1;
    if is_alias || own.target == service {
        own.port.to_string()
    } else {
        own.target.clone()
    }
}

/// The services of one mesh, and the subsets that its routes have asked for.
pub(crate) struct Services<'a> {
    mesh: &'a KumaMeshInput,
    /// The names in the input that end with `.mesh`, without that ending.
    pub mesh_names: &'a BTreeSet<String>,
    /// The tags of the ExternalServices.
    external: BTreeSet<&'a str>,
    /// Whether a caller may lack the DNS name of a Kubernetes Service.
    has_remote_callers: bool,
    /// The names of each service's subsets, by their tags.
    subsets: BTreeMap<String, BTreeMap<Labels, String>>,
    /// The names that services have.
    names: BTreeSet<String>,
    generated: Vec<ConvertedResource>,
}

impl<'a> Services<'a> {
    pub(crate) fn new(mesh: &'a KumaMeshInput, mesh_names: &'a BTreeSet<String>) -> Self {
        Self {
            mesh,
            mesh_names,
            external: mesh
                .of_kind("ExternalService")
                .map(|old| text(&old.spec["tags"][SERVICE]))
                .collect(),
            has_remote_callers: mesh.is_multi_zone || mesh.proxies.iter().any(|proxy| proxy.namespace.is_none()),
            subsets: BTreeMap::new(),
            names: mesh.services.keys().map(|tag| mesh.name_of(tag)).collect(),
            generated: Vec::new(),
        }
    }

    pub(crate) fn is_external(&self, tag: &str) -> bool {
        self.external.contains(tag)
    }

    /// Fails if no service can have this name, so that a reference with it would find nothing.
    pub(crate) fn check_name(&self, name: &str) -> Result {
        if !name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c)) {
            return Err(format!(
                "`{name}` is not the name of a service: fill in variables, and write `kind: Mesh` for all services."
            ));
        }
        // A copy in Kubernetes has the namespace of the control plane after its hash.
        let stored = name.split('.').next().unwrap_or(name);
        let Some((plain, _)) = stored.rsplit_once('-').filter(|(plain, _)| is_hashed_from(stored, plain)) else {
            return Ok(());
        };
        let is_own = |old: &KumaResource| old.kind.ends_with("Service") && old.name == name;
        if self.mesh.services.contains_key(name) || self.is_external(name) || self.mesh.resources.iter().any(is_own) {
            return Ok(());
        }
        Err(format!(
            "{name} is the name of a synced copy, by which neither Kuma 2.14 nor Ursa finds a service: select by the labels `{DISPLAY_NAME}: {plain}` and `{ZONE}`."
        ))
    }

    /// Returns the service of a tag if it gets a MeshService of its own.
    fn published(&self, tag: &str) -> Option<&'a KumaService> {
        let service = self.mesh.services.get(tag).filter(|service| !service.ports.is_empty())?;
        let is_named = self.mesh_names.contains(tag) || self.mesh_names.contains(&tag.replace('_', "."));
        let is_called = !self.mesh.is_exclusive && (is_named || (self.has_remote_callers && !service.zones.is_empty()));
        (KubernetesTag::parse(tag).is_none() || is_called).then_some(service)
    }

    /// Returns the ports of the MeshService that a tag gets.
    fn published_ports(&self, tag: &str, service: &KumaService) -> Vec<KumaServicePort> {
        let mut ports = if KubernetesTag::parse(tag).is_some() {
            Vec::new()
        } else {
            service.ports.clone()
        };
        if !self.mesh.is_exclusive && ports.iter().all(|own| own.port != MESH_PORT) {
            ports.extend(service.ports.first().map(|first| KumaServicePort {
                port: MESH_PORT,
                ..first.clone()
            }));
        }
        ports
    }

    /// Returns the names of Envoy's clusters and outbounds for a tag. Returns `None` if its zones or ports are unknown, or if Kuma named
    /// nothing after it.
    pub(crate) fn envoy_names(&self, tag: &str) -> Option<BTreeSet<String>> {
        let mesh = self.mesh;
        let service = mesh.services.get(tag).filter(|_| !mesh.is_exclusive)?;
        let kri = |kind: Kind, zone: &str, namespace: &str, name: &str, section: String| {
            let [short, mesh, zone, namespace, name] = [kind.descriptor().short, &mesh.name, zone, namespace, name].map(str::to_owned);
            Kri {
                short,
                mesh,
                zone,
                namespace,
                name,
                section,
            }
            .to_string()
        };
        let ports = self.published(tag).map(|own| self.published_ports(tag, own)).unwrap_or_default();
        let (name, mut all) = (mesh.name_of(tag), BTreeSet::new());
        for zone in service
            .zones
            .iter()
            .map(Option::as_deref)
            .chain(service.zones.is_empty().then_some(None))
        {
            let zone = zone.or(mesh.default_zone.as_deref())?;
            if let Some(own) = KubernetesTag::parse(tag) {
                all.insert(kri(Kind::MeshService, zone, own.namespace, own.name, service.section.clone()?));
            }
            let zone = if self.kind() == Kind::MeshService { zone } else { "" };
            all.extend(
                ports
                    .iter()
                    .map(|own| kri(self.kind(), zone, "", &name, port_name(own, &ports, &name))),
            );
        }
        Some(all).filter(|all| !all.is_empty())
    }

    /// Returns the kind of the resource that stands for a tag.
    fn kind(&self) -> Kind {
        if self.mesh.is_multi_zone && !self.mesh.is_exclusive {
            Kind::MeshMultiZoneService
        } else {
            Kind::MeshService
        }
    }

    /// Returns a reference to the MeshService that a zone has for a tag.
    fn local(&self, tag: &str) -> Value {
        match KubernetesTag::parse(tag) {
            Some(tag) => json!({"kind": "MeshService", "labels": {DISPLAY_NAME: tag.name, K8S_NAMESPACE: tag.namespace}}),
            None => named(Kind::MeshService, &self.mesh.name_of(tag)),
        }
    }

    /// Returns the targets of the `to` items that cover all calls to a tag. A route does not apply to the subsets that it leads to.
    pub(crate) fn destinations(&self, tag: &str, is_route: bool, from: DocumentId, out: &mut ConversionOutput) -> Result<Vec<Value>> {
        self.check_name(tag)?;
        if self.is_external(tag) {
            return Ok(vec![named(Kind::MeshExternalService, &self.mesh.name_of(tag))]);
        }
        let (mut local, known) = (self.local(tag), self.mesh.services.get(tag));
        if self.mesh.has_other_ports(tag) {
            let section = known.and_then(|service| service.section.as_ref());
            local["sectionName"] =
                json!(section.ok_or_else(|| format!("The port of {tag} has an unknown name: add its Service to the input."))?);
        } else if known.is_none() && KubernetesTag::parse(tag).is_some() {
            out.note(
                from,
                ConversionStatus::Changed,
                format!("It applies to all ports of the Service of {tag}, because the input lacks that Service."),
            );
        }
        let mut all = vec![local];
        all.extend(self.published(tag).map(|_| named(self.kind(), &self.mesh.name_of(tag))));
        let subsets = self.subsets.get(tag).filter(|_| !is_route).into_iter().flatten();
        all.extend(subsets.map(|(_, name)| named(self.kind(), name)));
        all.dedup();
        Ok(all)
    }

    /// Returns the backend for the instances with these tags. `protocol` is used if the input lacks the service.
    pub(crate) fn backend(&mut self, tags: &Labels, protocol: &str, from: DocumentId, out: &mut ConversionOutput) -> Result<Value> {
        let tag = tags
            .get(SERVICE)
            .filter(|tag| *tag != "*")
            .ok_or_else(|| format!("A destination must name one service in `{SERVICE}`."))?;
        self.check_name(tag)?;
        let mut tags = tags.clone();
        tags.retain(|key, value| value != "*" && !(key == labels::MESH && *value == self.mesh.name));
        if tags.contains_key(labels::MESH) {
            return Err(
                "Ursa has no calls between meshes: expose the service through a gateway, and call it as a MeshExternalService.".into(),
            );
        }
        if self.is_external(tag) {
            return match tags.len() {
                1 => Ok(named(Kind::MeshExternalService, &self.mesh.name_of(tag))),
                _ => Err(format!(
                    "{tag} is an external service with subsets: write a MeshExternalService for each subset."
                )),
            };
        }
        let in_cluster = KubernetesTag::parse(tag).and_then(|tag| tag.port);
        let published = self.published(tag);
        let own_port = published
            .and_then(|service| service.ports.first())
            .map(|own| own.port)
            .filter(|_| in_cluster.is_none());
        let (mut backend, port) = if tags.keys().any(|key| key != SERVICE && key != ZONE) {
            (named(self.kind(), &self.subset(tag, &tags, protocol, from, out)?), MESH_PORT)
        } else if published.is_some() && self.kind() == Kind::MeshMultiZoneService && !tags.contains_key(ZONE) {
            (named(self.kind(), &self.mesh.name_of(tag)), own_port.unwrap_or(MESH_PORT))
        } else {
            if in_cluster.or(own_port).is_none() {
                out.note(from, ConversionStatus::Changed, format!("The input has no instance of {tag}, so its MeshService needs port {MESH_PORT}. Converting its Dataplanes adds that port."));
            }
            (self.local(tag), in_cluster.or(own_port).unwrap_or(MESH_PORT))
        };
        if let Some(zone) = tags.get(ZONE).filter(|_| backend["kind"] == "MeshService") {
            backend["labels"][ZONE] = json!(zone);
        }
        backend["port"] = json!(port);
        Ok(backend)
    }

    /// Writes the service for a subset, and returns its name.
    fn subset(&mut self, tag: &str, tags: &Labels, protocol: &str, from: DocumentId, out: &mut ConversionOutput) -> Result<String> {
        if let Some(name) = self.subsets.get(tag).and_then(|all| all.get(tags)) {
            return Ok(name.clone());
        }
        let selector = self.mesh.selector(tags);
        let members = self.mesh.with_tags(tags);
        let is_exact =
            members.iter().all(|proxy| has_all(&proxy.labels, &selector)) && self.mesh.with_labels(&selector).len() == members.len();
        if !is_exact || NOT_LABELS.iter().any(|key| tags.contains_key(*key)) {
            return Err(format!(
                "No labels select exactly the instances with the tags {}: label them, and write a MeshService.",
                json!(tags)
            ));
        }
        let mut service = KumaService {
            from,
            selector,
            ..self.mesh.services.get(tag).cloned().unwrap_or_default()
        };
        if service.ports.is_empty() {
            let target = KubernetesTag::parse(tag)
                .and_then(|tag| tag.port)
                .map_or_else(|| self.mesh.name_of(tag), |port| port.to_string());
            out.note(
                from,
                ConversionStatus::Changed,
                format!("The input lacks {tag}, so its subsets assume the target port `{target}` and the protocol {protocol}."),
            );
            service.ports.push(KumaServicePort {
                port: MESH_PORT,
                target,
                protocol: protocol.into(),
            });
        }
        if let Some(zone) = tags.get(ZONE) {
            service.zones = [Some(zone.clone())].into();
        }
        let values: Vec<&str> = tags
            .iter()
            .filter(|(key, _)| *key != SERVICE)
            .map(|(_, value)| value.as_str())
            .collect();
        let mut name = dns_label(&format!("{tag}-{}", values.join("-")));
        if !self.names.insert(name.clone()) {
            name = with_hash(&name, &json!(tags).to_string());
        }
        let ports: Vec<KumaServicePort> = service
            .ports
            .iter()
            .take(1)
            .map(|own| KumaServicePort {
                port: MESH_PORT,
                ..own.clone()
            })
            .collect();
        self.generate(tag, &name, &service, &ports, Labels::new());
        self.subsets.entry(tag.to_owned()).or_default().insert(tags.clone(), name.clone());
        Ok(name)
    }

    /// Writes a service in each of its zones. `names` are the labels for its host names.
    fn generate(&mut self, tag: &str, name: &str, service: &KumaService, ports: &[KumaServicePort], mut names: Labels) {
        let (mesh, is_joined) = (self.mesh, self.kind() == Kind::MeshMultiZoneService);
        let new = |kind, zone, labels, spec| ConvertedResource {
            from: service.from,
            kind,
            mesh: mesh.name.clone(),
            name: name.into(),
            namespace: None,
            zone,
            labels,
            spec,
        };
        let port = |own: &KumaServicePort| json!({"name": port_name(own, ports, &mesh.name_of(tag)), "port": own.port, "appProtocol": own.protocol});
        let member = pairs(&[("kuma-2/service", name)]);
        if is_joined {
            let spec = json!({"selector": {"meshService": {"matchLabels": member}}, "ports": Vec::from_iter(ports.iter().map(port))});
            self.generated
                .push(new(Kind::MeshMultiZoneService, None, std::mem::replace(&mut names, member), spec));
        }
        // A machine's token binds its workload, but not its other labels.
        let machines = mesh.with_tags(&pairs(&[(SERVICE, tag)]));
        let mut selector = service.selector.clone();
        if machines.iter().all(|proxy| proxy.namespace.is_none()) {
            selector.extend(common(machines.iter().map(|proxy| &proxy.labels)).remove_entry(WORKLOAD));
        }
        let with_target = |own: &KumaServicePort| {
            let mut port = port(own);
            port["targetPort"] = own.target.parse::<u16>().map_or_else(|_| json!(own.target), |number| json!(number));
            port
        };
        let spec =
            json!({"selector": {"dataplaneLabels": {"matchLabels": selector}}, "ports": Vec::from_iter(ports.iter().map(with_target))});
        for zone in service.zones.iter().cloned().chain(service.zones.is_empty().then_some(None)) {
            self.generated.push(new(Kind::MeshService, zone, names.clone(), spec.clone()));
        }
    }

    /// Writes the services of all tags and subsets.
    pub(crate) fn finish(mut self, out: &mut ConversionOutput) {
        let mesh = self.mesh;
        let written = mesh
            .of_kind("MeshService")
            .filter(|old| old.label(labels::MANAGED_BY).is_none() && old.namespace.is_none());
        let written: BTreeSet<&str> = written.map(|old| old.name.as_str()).collect();
        for (tag, service) in &mesh.services {
            let (name, in_cluster) = (mesh.name_of(tag), KubernetesTag::parse(tag));
            if let Some(own) = in_cluster.filter(|own| own.port.is_some() && service.zones.len() > 1 && !mesh.is_exclusive) {
                out.note(
                    GENERAL,
                    ConversionStatus::Changed,
                    format!(
                        "Calls to the Service {}/{} stay in their cluster, unless you label it `ursa.io/multi-zone=true`.",
                        own.namespace, own.name
                    ),
                );
            }
            if self.published(tag).is_none() || (mesh.is_exclusive && written.contains(name.as_str())) {
                continue;
            }
            let (ports, mut names) = (self.published_ports(tag, service), Labels::new());
            if !mesh.is_exclusive {
                if service.ports.len() > 1 {
                    out.note(
                        service.from,
                        ConversionStatus::ByHand,
                        format!(
                            "{tag} has inbounds with different ports and names, and callers reach only one of them: give them one name."
                        ),
                    );
                }
                match labels::is_label_value(tag) {
                    true => names = mesh_name_labels(tag),
                    false => out.note(
                        service.from,
                        ConversionStatus::ByHand,
                        format!("{tag}.mesh fits no label: write a HostnameGenerator for the service {name}."),
                    ),
                }
            }
            self.generate(tag, &name, service, &ports, names);
        }
        let unnamed = mesh
            .services
            .keys()
            .any(|tag| KubernetesTag::parse(tag).is_some() && self.published(tag).is_none());
        let unknown = self
            .mesh_names
            .iter()
            .any(|name| name.contains("svc") && self.published(&name.replace('.', "_")).is_none());
        if !mesh.is_exclusive && (unknown || (unnamed && mesh.is_complete)) {
            out.note(GENERAL, ConversionStatus::Changed, "A Kubernetes Service keeps its name `NAME_NAMESPACE_svc_PORT.mesh` only if the input has the Service or its Dataplanes, and mentions the name.");
        }
        out.resources.append(&mut self.generated);
    }
}
