//! Reads what a cluster says about the callers of a namespace. The statistics miss a quiet webhook, and a job that runs at night.
use std::collections::BTreeSet;

use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration, WebhookClientConfig};
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::suggest::NamespaceSurveyPort;

use super::routes;
use crate::clusters::kubectl::{Cluster, Object};
use crate::clusters::monitors::MonitoredScrapes;
use crate::clusters::unlocked::Scope;
use crate::clusters::workload::{KINDS, Workload};
use crate::clusters::zone::Zone;
use crate::clusters::{helm, login, pods};

/// The port at which the API server calls a Service by default.
const HTTPS: i32 = 443;
/// Prints the conversion webhook of each CRD. Whole CRDs have megabytes of schemas.
const CONVERSIONS: &str = "--output=jsonpath={range .items[*]}{.metadata.name} {.spec.conversion.webhook.clientConfig.service.namespace} \
    {.spec.conversion.webhook.clientConfig.service.name} {.spec.conversion.webhook.clientConfig.service.port}{\"\\n\"}{end}";

/// A port of a Service to which an object of the cluster leads callers.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub service: String,
    /// The port's name or number.
    pub port: String,
    /// The object, such as `Ingress web`.
    pub source: String,
    /// Whether the caller is the API server, which can never have a sidecar.
    pub is_of_api_server: bool,
}

impl Entry {
    /// Builds an entry for callers other than the API server.
    pub(super) fn of_outside(service: &str, port: String, source: String) -> Self {
        Self {
            service: service.to_owned(),
            port,
            source,
            is_of_api_server: false,
        }
    }

    pub(super) fn leads_to(&self, port: &NamespaceSurveyPort) -> bool {
        self.service == port.port.name && (self.port == port.port.port || self.port == port.number.to_string())
    }
}

/// The workloads of one namespace, and the objects that lead outside callers to it.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    pub entries: BTreeSet<Entry>,
    /// The workloads, each with its title for kubectl.
    pub workloads: BTreeSet<(String, String)>,
    /// The ServiceAccounts that a CronJob shares with another workload. The mesh cannot know that while no Job runs.
    pub shared_accounts: BTreeSet<String>,
    pub scrapes: MonitoredScrapes,
    /// Whether the zone is older than 0.8, so that it can neither pass scrapes nor count them at a port without a Service.
    pub is_older: bool,
    /// The Pods that run without a sidecar.
    pub unprotected: Vec<String>,
    /// Whether the namespace asks for sidecars. `None` if that is not known.
    pub is_labelled: Option<bool>,
    /// The kinds of objects that could not be read, each with the reason.
    pub unknown: Vec<String>,
}

/// Returns a zone with its cluster. `given` has the words `ZONE=CONTEXT` of the command line.
fn cluster_of(zone: &str, given: &[String], context: &SavedContext) -> Result<(Zone, Cluster)> {
    let cluster = match given.iter().find_map(|word| word.strip_prefix(zone)?.strip_prefix('=')) {
        Some(name) => Cluster::named(name)?,
        None => context
            .clusters
            .get(zone)
            .map_or_else(|| login::cluster(zone, context), |saved| Cluster::named(saved))?,
    };
    match Zone::find(&cluster)? {
        Some(found) if found.name == zone => Ok((found, cluster)),
        _ => Err(Error::failed(format!("{} has no zone {zone}", cluster.context))),
    }
}

impl Inventory {
    pub(super) fn read(scope: Scope<'_>, given: &[String], context: &SavedContext, mesh: &str) -> Self {
        let (Scope { zone, namespace }, mut found) = (scope, Self::default());
        let (own, cluster) = match cluster_of(zone, given, context) {
            Ok(both) => both,
            Err(error) => {
                let what = format!("webhooks, load balancers, Ingresses, routes, monitors and CronJobs in {zone}");
                found
                    .unknown
                    .push(format!("{what}: {error}. Name the cluster with --cluster {zone}=CONTEXT"));
                return found;
            }
        };
        found.is_older = helm::major_minor(&own.version) < (0, 8);
        let results = [
            ("webhooks", found.read_webhooks(&cluster, namespace)),
            ("conversion webhooks and API services", found.read_extensions(&cluster, namespace)),
            ("load balancers and Ingresses", found.read_exposures(&cluster, namespace)),
            ("routes and monitors", found.read_custom_resources(&cluster, scope, mesh)),
            ("workloads", found.read_workloads(&cluster, namespace)),
        ];
        for (what, result) in results {
            found.unknown.extend(result.err().map(|error| format!("{what} in {zone}: {error}")));
        }
        found
    }

    fn add_of_api_server(&mut self, source: String, service: &str, port: Option<i32>) {
        self.entries.insert(Entry {
            service: service.to_owned(),
            port: port.unwrap_or(HTTPS).to_string(),
            source,
            is_of_api_server: true,
        });
    }

    fn read_webhooks(&mut self, cluster: &Cluster, namespace: &str) -> Result<()> {
        let mut add = |kind: &str, name: &str, client: &WebhookClientConfig| {
            if let Some(service) = client.service.as_ref().filter(|service| service.namespace == namespace) {
                self.add_of_api_server(format!("{kind}WebhookConfiguration {name}"), &service.name, service.port);
            }
        };
        for one in cluster.all::<ValidatingWebhookConfiguration>("", "")? {
            let hooks = one.webhooks.iter().flatten();
            hooks.for_each(|hook| add("Validating", one.name(), &hook.client_config));
        }
        for one in cluster.all::<MutatingWebhookConfiguration>("", "")? {
            let hooks = one.webhooks.iter().flatten();
            hooks.for_each(|hook| add("Mutating", one.name(), &hook.client_config));
        }
        Ok(())
    }

    fn read_extensions(&mut self, cluster: &Cluster, namespace: &str) -> Result<()> {
        for line in cluster.kubectl("", &["get", "customresourcedefinitions", CONVERSIONS], "")?.lines() {
            if let [crd, own, service, port] = Vec::from_iter(line.split(' '))[..]
                && own == namespace
            {
                self.add_of_api_server(format!("CustomResourceDefinition {crd}"), service, port.parse().ok());
            }
        }
        for api in cluster.all::<APIService>("", "")? {
            let service = api.spec.as_ref().and_then(|spec| spec.service.as_ref());
            if let Some(service) = service.filter(|service| service.namespace.as_deref() == Some(namespace)) {
                let name = service.name.as_deref().unwrap_or_default();
                self.add_of_api_server(format!("APIService {}", api.name()), name, service.port);
            }
        }
        Ok(())
    }

    fn read_exposures(&mut self, cluster: &Cluster, namespace: &str) -> Result<()> {
        self.entries.extend(cluster.all(namespace, "")?.iter().flat_map(of_service));
        self.entries.extend(cluster.all(namespace, "")?.iter().flat_map(of_ingress));
        Ok(())
    }

    fn read_custom_resources(&mut self, cluster: &Cluster, scope: Scope<'_>, mesh: &str) -> Result<()> {
        let installed = cluster.extensions()?;
        self.entries.extend(routes::read(cluster, &installed, scope.namespace)?);
        if !self.is_older {
            self.scrapes = MonitoredScrapes::read(cluster, &installed, scope, mesh)?;
        }
        Ok(())
    }

    fn read_workloads(&mut self, cluster: &Cluster, namespace: &str) -> Result<()> {
        let itself = cluster.find::<Namespace>("", namespace)?;
        self.is_labelled = itself.map(|itself| pods::asks_for_sidecar(&itself) == Some(true));
        let all = cluster.all_of::<Workload>(namespace, &format!("{KINDS},cronjobs.batch"), "")?;
        self.workloads.extend(all.iter().map(|one| (one.name().to_owned(), one.title())));
        let is_shared = |job: &&Workload| all.iter().filter(|one| one.service_account() == job.service_account()).count() > 1;
        let jobs = all.iter().filter(|one| matches!(one, Workload::CronJob(_)) && !self.is_older);
        self.shared_accounts
            .extend(jobs.filter(is_shared).map(|job| job.service_account().to_owned()));
        let live = pods::live(cluster, namespace)?;
        let bare = live.iter().filter(|pod| !pods::has_sidecar(pod) && !pod.is_stopping());
        self.unprotected.extend(bare.map(|pod| pod.name().to_owned()));
        Ok(())
    }
}

/// Returns the ports of a Service that has an address outside of the cluster.
fn of_service(service: &Service) -> Vec<Entry> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let kind = match spec.type_.as_deref() {
        Some(kind @ ("LoadBalancer" | "NodePort")) => kind,
        _ if spec.external_ips.as_ref().is_some_and(|ips| !ips.is_empty()) => "external IP of",
        _ => return Vec::new(),
    };
    let is_tcp = |protocol: Option<&str>| protocol.is_none_or(|protocol| protocol == "TCP");
    let ports = spec.ports.iter().flatten().filter(|port| is_tcp(port.protocol.as_deref()));
    Vec::from_iter(ports.map(|port| Entry::of_outside(service.name(), port.port.to_string(), format!("{kind} Service {}", service.name()))))
}

fn of_ingress(ingress: &Ingress) -> Vec<Entry> {
    let Some(spec) = &ingress.spec else { return Vec::new() };
    let paths = spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    let backends = paths.map(|path| &path.backend).chain(&spec.default_backend);
    Vec::from_iter(backends.filter_map(|backend| {
        let service = backend.service.as_ref()?;
        let port = service.port.as_ref()?;
        let port = port.number.map(|number| number.to_string()).or_else(|| port.name.clone())?;
        Some(Entry::of_outside(&service.name, port, format!("Ingress {}", ingress.name())))
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn ports(entries: Vec<Entry>) -> Vec<String> {
        entries.iter().map(|entry| format!("{}:{}", entry.service, entry.port)).collect()
    }

    fn object<K: serde::de::DeserializeOwned>(spec: Value) -> K {
        serde_json::from_value(json!({"metadata": {"name": "web"}, "spec": spec})).unwrap()
    }

    #[test]
    fn service_is_an_entry_point_only_with_an_external_address() {
        for (key, value, expected) in [
            ("type", json!("LoadBalancer"), &["web:80"][..]),
            ("type", json!("NodePort"), &["web:80"]),
            ("externalIPs", json!(["192.0.2.1"]), &["web:80"]),
            ("externalIPs", json!([]), &[]),
            ("type", json!("ClusterIP"), &[]),
        ] {
            let service = object(json!({key: value, "ports": [{"port": 80}, {"port": 53, "protocol": "UDP"}]}));
            assert_eq!(ports(of_service(&service)), expected, "{key}");
        }
    }

    #[test]
    fn ingress_entry_points_include_paths_and_default_backend() {
        let path = |backend: Value| json!({"pathType": "Prefix", "backend": backend});
        let paths = [
            path(json!({"service": {"name": "cart", "port": {"name": "http"}}})),
            path(json!({"resource": {"kind": "Bucket", "name": "files"}})),
        ];
        let default = json!({"service": {"name": "web", "port": {"number": 80}}});
        let ingress = object(json!({"defaultBackend": default, "rules": [{"host": "a"}, {"http": {"paths": paths}}]}));
        assert_eq!(ports(of_ingress(&ingress)), ["cart:http", "web:80"]);
    }
}
