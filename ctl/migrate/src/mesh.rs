//! One mesh of Kuma 2 with its proxies and services, and the translation of tags into the targets of Ursa's policies.
//!
//! Invariant: a tag is a label of a proxy only if all inbounds of the proxy have it. So a label never selects more ports than its tag did.
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
pub use ursa_model::kuma_tags::SERVICE;
use ursa_model::{
    Labels,
    labels::{DISPLAY_NAME, K8S_NAMESPACE, WORKLOAD, ZONE},
};

use crate::{
    fields::{dns_label, has_all, pairs},
    model::{DocumentId, KumaResource},
};

pub(crate) const PROTOCOL: &str = "kuma.io/protocol";
pub(crate) const SERVICE_NAME: &str = "k8s.kuma.io/service-name";
pub(crate) const SERVICE_PORT: &str = "k8s.kuma.io/service-port";
/// The tags that describe one inbound or one instance, and never become labels.
pub(crate) const NOT_LABELS: [&str; 4] = [PROTOCOL, SERVICE_NAME, SERVICE_PORT, "kuma.io/instance"];
/// The label of a Gateway's Pods.
pub(crate) const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";

/// Whether the proxies of a mesh use mutual TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KumaMtlsMode {
    /// The input lacks the Mesh.
    #[default]
    Unknown,
    Off,
    Permissive,
    Strict,
    /// The Mesh has no `mtls`, but the mesh has a MeshIdentity.
    Identity,
}

#[derive(Clone, Debug, Default)]
pub struct KumaInbound {
    /// The port, or 0 for a Pod without a Service.
    pub port: u16,
    /// The `sectionName` that selects the inbound.
    pub section: String,
    pub tags: Labels,
}

/// A Dataplane, or all Pods of a workload.
#[derive(Clone, Debug, Default)]
pub struct KumaDataplane {
    pub from: DocumentId,
    pub name: String,
    pub namespace: Option<String>,
    pub zone: Option<String>,
    /// The labels of the Dataplane in Kuma.
    pub old_labels: Labels,
    /// The labels of the Dataplane in Ursa, with the computed ones.
    pub labels: Labels,
    pub inbounds: Vec<KumaInbound>,
    /// The tags of a gateway.
    pub gateway: Option<Labels>,
    pub is_builtin_gateway: bool,
}

impl KumaDataplane {
    /// Returns the tags of each inbound, or those of the gateway.
    pub fn tags(&self) -> impl Iterator<Item = &Labels> {
        self.inbounds.iter().map(|inbound| &inbound.tags).chain(&self.gateway)
    }

    pub fn services(&self) -> BTreeSet<&str> {
        self.tags().filter_map(|tags| tags.get(SERVICE)).map(String::as_str).collect()
    }

    /// Returns the labels that name the proxy's workload, and that its next instance has too.
    pub(crate) fn workload_labels(&self) -> Labels {
        let of_pod = [
            "app",
            "app.kubernetes.io/name",
            "app.kubernetes.io/instance",
            "app.kubernetes.io/component",
            "k8s-app",
            "name",
            "run",
            GATEWAY_NAME,
            K8S_NAMESPACE,
        ];
        let mut labels = self.labels.clone();
        labels.retain(|key, _| {
            if self.namespace.is_some() {
                of_pod.contains(&key.as_str())
            } else {
                key == WORKLOAD
            }
        });
        labels
    }

    /// Returns the labels that tell the proxy from most others, and that survive its restart.
    pub(crate) fn lasting_labels(&self) -> Labels {
        let changes = |key: &str| {
            [DISPLAY_NAME, WORKLOAD, ZONE].contains(&key)
                || ["hash", "hostname", "topology", "uid", "generation", "pod-", "job-name"]
                    .iter()
                    .any(|word| key.contains(word))
        };
        let mut labels = self.labels.clone();
        labels.retain(|key, _| {
            if self.namespace.is_some() {
                !changes(key)
            } else {
                key == DISPLAY_NAME || key == ZONE
            }
        });
        labels
    }
}

/// The proxies, and perhaps the one inbound, that a policy of Ursa selects.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyTarget {
    pub labels: Labels,
    pub section: Option<String>,
}

impl PolicyTarget {
    pub fn to_ref(&self) -> Value {
        let mut target = json!({"kind": "Dataplane"});
        if !self.labels.is_empty() {
            target["labels"] = json!(self.labels);
        }
        if let Some(section) = &self.section {
            target["sectionName"] = json!(section);
        }
        target
    }
}

/// The instances behind one value of the service tag.
#[derive(Clone, Debug, Default)]
pub struct KumaService {
    pub from: DocumentId,
    /// The labels of the service's proxies in Ursa.
    pub selector: Labels,
    /// The ports of a MeshService for it.
    pub ports: Vec<KumaServicePort>,
    pub zones: BTreeSet<Option<String>>,
    /// The name of the port in its Kubernetes Service, if the input says it.
    pub section: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct KumaServicePort {
    pub port: u16,
    /// The name or the number of the inbounds.
    pub target: String,
    pub protocol: String,
}

/// The parts of a service tag in Kubernetes: `NAME_NAMESPACE_svc_PORT`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KubernetesTag<'a> {
    pub name: &'a str,
    pub namespace: &'a str,
    pub port: Option<u16>,
}

impl<'a> KubernetesTag<'a> {
    pub(crate) fn parse(tag: &'a str) -> Option<Self> {
        match tag.split('_').collect::<Vec<_>>()[..] {
            [name, namespace, "svc"] => Some(Self {
                name,
                namespace,
                port: None,
            }),
            [name, namespace, "svc", port] => Some(Self {
                name,
                namespace,
                port: Some(port.parse().ok()?),
            }),
            _ => None,
        }
    }
}

/// The positions of the proxies that have each tag or label, by key and value.
pub type ProxyTagIndex = BTreeMap<String, BTreeMap<String, BTreeSet<usize>>>;

#[derive(Clone, Debug, Default)]
pub struct KumaMeshInput {
    pub name: String,
    /// All resources of Kuma in the mesh, and the Mesh itself.
    pub resources: Vec<KumaResource>,
    pub mtls: KumaMtlsMode,
    pub proxies: Vec<KumaDataplane>,
    /// Whether the input is an export, so that there are no other proxies.
    pub is_complete: bool,
    /// Whether callers use only MeshServices, and no service tags.
    pub is_exclusive: bool,
    pub is_multi_zone: bool,
    /// The zone of the services that name none, if the user has named it.
    pub default_zone: Option<String>,
    /// The services by their tags.
    pub services: BTreeMap<String, KumaService>,
    /// The names of the services whose tags would give the same DNS label as another tag.
    pub names: BTreeMap<String, String>,
    pub index: ProxyTagIndex,
}

impl KumaMeshInput {
    pub fn of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a KumaResource> {
        self.resources.iter().filter(move |old| old.kind == kind)
    }

    /// Returns the SPIFFE ID of a service.
    pub fn id(&self, service: &str) -> String {
        format!("spiffe://{}/{service}", self.name)
    }

    /// Returns the name of the resource that stands for a service tag.
    pub fn name_of(&self, service: &str) -> String {
        self.names.get(service).cloned().unwrap_or_else(|| dns_label(service))
    }

    /// Returns the name of the MeshExternalService for the tag of an ExternalService.
    pub fn external_name(&self, service: &str) -> String {
        self.name_of(service)
    }

    /// Returns the proxies that may have all these tags or labels.
    pub(crate) fn candidates(&self, wanted: &Labels) -> Vec<&KumaDataplane> {
        let lists = wanted
            .iter()
            .map(|(key, value)| self.index.get(key).and_then(|values| values.get(value)));
        match lists.min_by_key(|list| list.map(BTreeSet::len)) {
            Some(list) => list.into_iter().flatten().filter_map(|at| self.proxies.get(*at)).collect(),
            None => self.proxies.iter().collect(),
        }
    }

    pub(crate) fn with_tags(&self, tags: &Labels) -> Vec<&KumaDataplane> {
        let mut found = self.candidates(tags);
        found.retain(|proxy| proxy.tags().any(|own| has_all(own, tags)));
        found
    }

    pub(crate) fn with_labels(&self, labels: &Labels) -> Vec<&KumaDataplane> {
        let mut found = self.candidates(labels);
        found.retain(|proxy| has_all(&proxy.labels, labels));
        found
    }

    /// Whether the tag names a Kubernetes Service that is known to have other ports.
    pub(crate) fn has_other_ports(&self, tag: &str) -> bool {
        let Some(own) = KubernetesTag::parse(tag) else { return false };
        let prefix = format!("{}_{}_svc_", own.name, own.namespace);
        let mut all = self
            .services
            .range(prefix.clone()..)
            .take_while(|(other, _)| other.starts_with(&prefix));
        all.any(|(other, _)| other != tag)
    }

    /// Returns the labels of the proxies that have these tags, without regard to their ports.
    pub(crate) fn selector(&self, tags: &Labels) -> Labels {
        let mut labels = tags.clone();
        if let Some(tag) = tags.get(SERVICE) {
            let known = self.services.get(tag).map(|service| &service.selector);
            let agrees = |selector: &&Labels| selector.iter().all(|(key, value)| tags.get(key).is_none_or(|own| own == value));
            if let Some(selector) = known.filter(agrees) {
                labels.remove(SERVICE);
                labels.extend(selector.clone());
            } else if let Some(tag) = KubernetesTag::parse(tag) {
                labels.entry(K8S_NAMESPACE.into()).or_insert_with(|| tag.namespace.into());
            }
        }
        labels
    }

    /// Returns the targets that select exactly the inbounds and gateways with these tags.
    ///
    /// # Errors
    /// No labels tell these inbounds from the others. The error is a sentence for the report.
    pub fn targets(&self, tags: &Labels) -> Result<Vec<PolicyTarget>, String> {
        if tags.is_empty() {
            return Ok(vec![PolicyTarget::default()]);
        }
        let (plain, matched) = (self.selector(tags), self.with_tags(tags));
        if matched.is_empty() {
            return self.targets_of_unknown(tags, plain);
        }
        let ways: [fn(&KumaDataplane) -> Labels; 3] = [|_| Labels::new(), KumaDataplane::workload_labels, KumaDataplane::lasting_labels];
        let found = ways.into_iter().find_map(|more| {
            let mut selectors = BTreeSet::new();
            for proxy in &matched {
                let mut labels = plain.clone();
                if !has_all(&proxy.labels, &plain) {
                    labels.retain(|key, value| proxy.labels.get(key) == Some(&*value));
                    labels.extend(proxy.workload_labels());
                }
                labels.extend(more(proxy));
                // A namespace alone would also select the workloads that come later.
                if labels != plain && labels.keys().all(|key| key == K8S_NAMESPACE) {
                    return None;
                }
                selectors.insert(labels);
            }
            selectors
                .into_iter()
                .map(|labels| self.exactly(labels, tags))
                .collect::<Option<Vec<_>>>()
        });
        found.map(|all| all.concat()).ok_or_else(|| {
            format!(
                "No labels select exactly the proxies with the tags {}: give them a label of their own, and select by it.",
                json!(tags)
            )
        })
    }

    /// Narrows a target that opens the service in `tags`, so that it selects no port that its proxies get a service for later.
    ///
    /// Without a known port, the result selects by the label [`SERVICE`], which only a proxy with one service has.
    pub(crate) fn only_service(&self, tags: &Labels, mut target: PolicyTarget) -> Vec<PolicyTarget> {
        let is_wide = target.section.is_none() && !target.labels.contains_key(SERVICE);
        let Some(service) = tags.get(SERVICE).filter(|_| is_wide) else {
            return vec![target];
        };
        let inbounds = self.with_labels(&target.labels).into_iter().flat_map(|proxy| &proxy.inbounds);
        let own = inbounds.filter(|inbound| inbound.port != 0 && inbound.tags.get(SERVICE) == Some(service));
        let sections = BTreeSet::from_iter(own.map(|inbound| inbound.section.clone()));
        if sections.is_empty() {
            target.labels.insert(SERVICE.to_owned(), service.clone());
            return vec![target];
        }
        Vec::from_iter(sections.into_iter().map(|section| PolicyTarget {
            labels: target.labels.clone(),
            section: Some(section),
        }))
    }

    fn targets_of_unknown(&self, tags: &Labels, labels: Labels) -> Result<Vec<PolicyTarget>, String> {
        if let (Some(name), Some(namespace), Some(port), None) = (
            tags.get(SERVICE_NAME),
            tags.get(K8S_NAMESPACE),
            tags.get(SERVICE_PORT),
            tags.get(SERVICE),
        ) {
            let mut tags = tags.clone();
            tags.retain(|key, _| key != SERVICE_NAME && key != SERVICE_PORT);
            tags.extend(pairs(&[(SERVICE, &format!("{name}_{namespace}_svc_{port}"))]));
            return self.targets(&tags);
        }
        let of_port = NOT_LABELS.into_iter().find(|key| tags.contains_key(*key));
        if !self.with_labels(&labels).is_empty() || (self.is_complete && of_port.is_some()) {
            return Ok(Vec::new());
        }
        if let Some(key) = of_port {
            return Err(format!(
                "The tag `{key}` is no label in Ursa: add the Dataplanes, or the Services and Deployments, to the input."
            ));
        }
        let service = tags
            .get(SERVICE)
            .filter(|tag| self.has_other_ports(tag))
            .and_then(|tag| self.services.get(tag));
        let section = service.and_then(|service| service.ports.first()).map(|port| port.target.clone());
        Ok(vec![PolicyTarget { labels, section }])
    }

    /// Returns the targets with these labels, unless they would select an inbound that lacks the tags.
    fn exactly(&self, labels: Labels, tags: &Labels) -> Option<Vec<PolicyTarget>> {
        let (mut wanted, mut unwanted) = (BTreeSet::new(), BTreeSet::new());
        let proxies = self.with_labels(&labels);
        for proxy in &proxies {
            if !proxy.tags().any(|own| has_all(own, tags)) {
                return None;
            }
            // Several Services may lead to one port, which then has the tags of each.
            let own: BTreeSet<&String> = proxy
                .inbounds
                .iter()
                .filter(|inbound| has_all(&inbound.tags, tags))
                .map(|inbound| &inbound.section)
                .collect();
            unwanted.extend(
                proxy
                    .inbounds
                    .iter()
                    .map(|inbound| &inbound.section)
                    .filter(|section| !own.contains(section)),
            );
            wanted.extend(own);
        }
        if unwanted.is_empty() {
            return Some(vec![PolicyTarget { labels, section: None }]);
        }
        let target = |section: &&String| PolicyTarget {
            labels: labels.clone(),
            section: Some((*section).clone()),
        };
        // A section cannot select the listeners of a gateway.
        (wanted.is_disjoint(&unwanted) && proxies.iter().all(|proxy| !proxy.is_builtin_gateway))
            .then(|| wanted.iter().map(target).collect())
    }
}
