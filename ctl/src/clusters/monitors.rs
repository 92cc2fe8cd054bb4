//! Turns the PodMonitors and ServiceMonitors of the Prometheus Operator into MeshTLS policies that pass their scrapes, and nothing else.
//! Source: <https://prometheus-operator.dev/docs/api-reference/api/>.
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::{Value, json};
use ursa_ctl_client::error::Result;
use ursa_diagnosis::suggest::MONITOR;
use ursa_model::Labels;
use ursa_model::hash::hashed;
use ursa_model::kind::mesh_tls::check_plain_text_path;
use ursa_model::labels::{K8S_NAMESPACE, ZONE};
use ursa_model::service_labels::{behind, port_section};

use super::kubectl::{Cluster, Object};
use super::pods;
use super::unlocked::Scope;
use super::workload::{KINDS, Workload};

const MONITORS: [&str; 2] = ["podmonitors.monitoring.coreos.com", "servicemonitors.monitoring.coreos.com"];

#[derive(Deserialize)]
struct Monitor {
    kind: String,
    metadata: ObjectMeta,
    spec: MonitorSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MonitorSpec {
    selector: LabelSelector,
    namespace_selector: NamespaceSelector,
    #[serde(alias = "podMetricsEndpoints")]
    endpoints: Vec<Endpoint>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NamespaceSelector {
    any: bool,
    match_names: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Endpoint {
    /// The name of a Service's port, or in a PodMonitor of a container's.
    port: String,
    port_number: Option<i32>,
    target_port: Option<IntOrString>,
    path: String,
    scheme: String,
}

/// The scrapes that the monitors of a cluster ask of one namespace.
#[derive(Debug, Default)]
pub(crate) struct MonitoredScrapes {
    /// The MeshTLS that pass them, each by a sentence about it.
    pub policies: BTreeMap<String, Value>,
    /// The monitors whose scrapes no policy can pass, each with the reason.
    pub refused: BTreeSet<String>,
}

/// The labels of some Pods, and the `sectionName` of one of their ports.
type Target = (Labels, String);

/// Whether a label selector selects an object with these labels.
fn selects(selector: &LabelSelector, labels: &Labels) -> bool {
    let mut pairs = selector.match_labels.iter().flatten();
    pairs.all(|(key, value)| labels.get(key) == Some(value))
        && selector.match_expressions.iter().flatten().all(|wanted| {
            let own = labels.get(&wanted.key);
            let is_listed = own.is_some_and(|own| wanted.values.iter().flatten().any(|value| value == own));
            match wanted.operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => own.is_some(),
                _ => own.is_none(),
            }
        })
}

fn labels_of(object: &impl Object) -> Labels {
    object.meta().labels.clone().unwrap_or_default()
}

fn has_labels(pod: &Pod, labels: &Labels) -> bool {
    labels.iter().all(|(key, value)| pod.label(key) == value)
}

/// Returns the name of the inbound at a port that a Pod declares.
fn section(pod: &Pod, wanted: &IntOrString) -> Option<String> {
    let containers = pod
        .spec
        .iter()
        .flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let port = containers.flat_map(|one| one.ports.iter().flatten()).find(|port| match wanted {
        IntOrString::Int(number) => port.container_port == *number,
        IntOrString::String(name) => port.name.as_ref() == Some(name),
    })?;
    Some(port.name.clone().unwrap_or_else(|| port.container_port.to_string()))
}

impl Object for Monitor {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Monitor {
    fn watches(&self, namespace: &str) -> bool {
        match &self.spec.namespace_selector {
            NamespaceSelector { any: true, .. } => true,
            NamespaceSelector { match_names, .. } if match_names.is_empty() => self.namespace() == namespace,
            NamespaceSelector { match_names, .. } => match_names.iter().any(|name| name == namespace),
        }
    }

    /// Returns the ports that an endpoint of a PodMonitor scrapes.
    fn pod_targets(&self, endpoint: &Endpoint, pods: &[Pod]) -> std::result::Result<BTreeSet<Target>, &'static str> {
        let selector = &self.spec.selector;
        let (selected, others): (Vec<&Pod>, Vec<&Pod>) = pods.iter().partition(|pod| selects(selector, &labels_of(*pod)));
        let port = match endpoint {
            _ if selected.is_empty() => return Ok(BTreeSet::new()),
            Endpoint { port, .. } if !port.is_empty() => IntOrString::String(port.clone()),
            Endpoint {
                port_number: Some(number), ..
            } => IntOrString::Int(*number),
            Endpoint { target_port, .. } => target_port.clone().ok_or("it names no port")?,
        };
        let mut found = BTreeSet::new();
        for (pod, section) in selected.into_iter().filter_map(|pod| Some((pod, section(pod, &port)?))) {
            let required = selector
                .match_expressions
                .iter()
                .flatten()
                .filter(|one| matches!(&*one.operator, "In" | "Exists"));
            let mut labels = selector.match_labels.clone().unwrap_or_default();
            labels.extend(required.clone().map(|one| (one.key.clone(), pod.label(&one.key).to_owned())));
            // The next release may have another of the listed values.
            for (key, value) in required.flat_map(|one| one.values.iter().flatten().map(|value| (one.key.clone(), value.clone()))) {
                found.insert((labels.clone().into_iter().chain([(key, value)]).collect(), section.clone()));
            }
            found.insert((labels, section));
        }
        let is_opened = |pod: &&Pod| section(pod, &port).is_some() && found.iter().any(|(labels, _)| has_labels(pod, labels));
        match others.iter().any(is_opened) {
            true => Err("its selector excludes Pods, which a policy cannot"),
            false => Ok(found),
        }
    }

    /// Returns the ports that an endpoint of a ServiceMonitor scrapes.
    fn service_targets(
        &self,
        endpoint: &Endpoint,
        services: &[Service],
        pods: &[Pod],
    ) -> std::result::Result<BTreeSet<Target>, &'static str> {
        let mut found = BTreeSet::new();
        for service in services.iter().filter(|service| selects(&self.spec.selector, &labels_of(*service))) {
            let Some(spec) = &service.spec else { continue };
            let ports = spec.ports.as_deref().unwrap_or_default();
            let of_service = |port: i32| port_section(service.name(), port.unsigned_abs());
            let sections = match (&endpoint.target_port, ports) {
                _ if !endpoint.port.is_empty() => {
                    let named = ports.iter().filter(|port| port.name.as_ref() == Some(&endpoint.port));
                    Vec::from_iter(named.map(|port| of_service(port.port)))
                }
                (Some(port), _) => {
                    let own = pods
                        .iter()
                        .filter(|pod| spec.selector.as_ref().is_some_and(|labels| has_labels(pod, labels)));
                    own.filter_map(|pod| section(pod, port)).collect()
                }
                (None, [only]) => vec![of_service(only.port)],
                (None, _) => return Err("it names no port"),
            };
            let labels = Labels::from([(behind(service.name()), "true".to_owned())]);
            found.extend(sections.into_iter().map(|section| (labels.clone(), section)));
        }
        Ok(found)
    }
}

impl MonitoredScrapes {
    /// Reads the monitors of all namespaces that watch that of `scope`. `installed` is [`Cluster::extensions`].
    pub(crate) fn read(cluster: &Cluster, installed: &BTreeSet<String>, scope: Scope<'_>, mesh: &str) -> Result<Self> {
        let mut monitors: Vec<Monitor> = cluster.all_installed(installed, "", &MONITORS)?;
        monitors.retain(|monitor| monitor.watches(scope.namespace));
        if monitors.is_empty() {
            return Ok(Self::default());
        }
        let workloads: Vec<Workload> = cluster.all_of(scope.namespace, &format!("{KINDS},cronjobs.batch"), "")?;
        let mut pods = pods::live(cluster, scope.namespace)?;
        pods.extend(workloads.iter().map(|workload| workload.sample_pod(None)));
        Ok(Self::of(&monitors, &cluster.all(scope.namespace, "")?, &pods, scope, mesh))
    }

    fn of(monitors: &[Monitor], services: &[Service], pods: &[Pod], Scope { zone, namespace }: Scope<'_>, mesh: &str) -> Self {
        let mut found = Self::default();
        for (monitor, endpoint) in monitors
            .iter()
            .flat_map(|monitor| monitor.spec.endpoints.iter().map(move |one| (monitor, one)))
        {
            let title = format!("the {} {}/{}", monitor.kind, monitor.namespace(), monitor.name());
            let path = if endpoint.path.is_empty() {
                "metrics"
            } else {
                endpoint.path.trim_start_matches('/')
            };
            let path = format!("/{path}");
            let targets = match monitor.kind.as_str() {
                "PodMonitor" => monitor.pod_targets(endpoint, pods),
                _ => monitor.service_targets(endpoint, services, pods),
            };
            let targets = targets
                .map_err(str::to_owned)
                .and_then(|targets| match check_plain_text_path(&path) {
                    _ if targets.is_empty() => Ok(targets),
                    _ if endpoint.scheme.eq_ignore_ascii_case("https") => Err("the sidecar cannot see a path inside HTTPS".to_owned()),
                    checked => checked.map(|()| targets).map_err(|why| format!("its path {why}")),
                });
            found.refused.extend(
                targets
                    .as_ref()
                    .err()
                    .map(|why| format!("the scrapes of {title}, unless their port stays open: {why}")),
            );
            for (mut labels, section) in targets.unwrap_or_default() {
                let selector = Vec::from_iter(labels.iter().map(|(key, value)| format!(" {key}={value}"))).concat();
                let place = if section.contains(':') {
                    section.replace(':', &format!(".{namespace}:"))
                } else {
                    format!("port {section} of the Pods{selector}")
                };
                labels.extend([(ZONE, zone), (K8S_NAMESPACE, namespace)].map(|(key, value)| (key.to_owned(), value.to_owned())));
                let target = json!({"kind": "Dataplane", "labels": labels, "sectionName": section});
                let spec = json!({"targetRef": target, "rules": [{"default": {"plainTextPaths": [path]}}]});
                // The name becomes a label value, which has at most 63 characters.
                let readable = format!("scrape-{}", monitor.name().replace('.', "-"));
                let name = hashed(
                    mesh,
                    format!("{readable:.46}").trim_end_matches('-'),
                    &[monitor.namespace(), &spec.to_string()],
                );
                let policy = json!({"type": "MeshTLS", "mesh": mesh, "name": name, "labels": {MONITOR: "true"}, "spec": spec});
                found.policies.insert(format!("{place} in {zone}: GET {path}, for {title}"), policy);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what one monitor of the namespace `shop` opens, and why it opens nothing.
    fn scrapes(kind: &str, selector: &Value, endpoint: &Value) -> Vec<String> {
        let pod = |labels: Value| {
            let ports = json!([{"containerPort": 8080, "name": "http"}, {"containerPort": 9102}]);
            serde_json::from_value(json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "ports": ports}]}}))
                .unwrap()
        };
        let pods = [pod(json!({"app": "web", "color": "blue"})), pod(json!({"app": "cart"}))];
        let ports = json!([{"name": "web", "port": 80}, {"name": "admin", "port": 81}]);
        let service = json!({"metadata": {"name": "web", "labels": {"team": "a"}}, "spec": {"selector": {"app": "web"}, "ports": ports}});
        let list = if kind == "PodMonitor" { "podMetricsEndpoints" } else { "endpoints" };
        let monitor =
            json!({"kind": kind, "metadata": {"name": "m", "namespace": "shop"}, "spec": {"selector": selector, list: [endpoint]}});
        let (monitors, services) = (
            [serde_json::from_value(monitor).unwrap()],
            [serde_json::from_value(service).unwrap()],
        );
        let found = MonitoredScrapes::of(
            &monitors,
            &services,
            &pods,
            Scope {
                zone: "east",
                namespace: "shop",
            },
            "default",
        );
        let opened = found
            .policies
            .keys()
            .map(|text| text.split(", for").next().unwrap().replace(" in east", ""));
        opened
            .chain(found.refused.iter().map(|text| text.split_once(": ").unwrap().1.to_owned()))
            .collect()
    }

    #[test]
    fn service_monitor_opens_one_path_of_one_port() {
        let team = json!({"matchLabels": {"team": "a"}});
        for (endpoint, expected) in [
            (json!({"port": "web"}), &["web.shop:80: GET /metrics"][..]),
            (
                json!({"targetPort": 9102, "path": "stats"}),
                &["port 9102 of the Pods service.ursa.io/web=true: GET /stats"],
            ),
            (json!({"port": "other"}), &[]),
            (json!({}), &["it names no port"]),
            (
                json!({"port": "web", "scheme": "HTTPS"}),
                &["the sidecar cannot see a path inside HTTPS"],
            ),
        ] {
            assert_eq!(scrapes("ServiceMonitor", &team, &endpoint), expected, "{endpoint}");
        }
        assert_eq!(
            scrapes("ServiceMonitor", &json!({"matchLabels": {"team": "b"}}), &json!({})),
            [""; 0]
        );
    }

    #[test]
    fn pod_monitor_opens_only_the_pods_that_it_selects() {
        let expression =
            |operator: &str, values: Value| json!({"matchExpressions": [{"key": "color", "operator": operator, "values": values}]});
        let opened = |labels: &str| format!("port http of the Pods {labels}: GET /metrics");
        for (selector, expected) in [
            (json!({"matchLabels": {"app": "cart"}}), vec![opened("app=cart")]),
            (
                expression("In", json!(["blue", "green"])),
                vec![opened("color=blue"), opened("color=green")],
            ),
            (expression("Exists", json!([])), vec![opened("color=blue")]),
            (
                expression("NotIn", json!(["blue"])),
                vec!["its selector excludes Pods, which a policy cannot".to_owned()],
            ),
            (json!({"matchLabels": {"app": "gone"}}), vec![]),
        ] {
            assert_eq!(
                scrapes("PodMonitor", &selector, &json!({"portNumber": 8080})),
                expected,
                "{selector}"
            );
        }
        assert!(scrapes("PodMonitor", &json!({}), &json!({"port": "http", "path": "/a/../b"}))[0].starts_with("its path"));
    }
}
