//! Finds the ports of a namespace's Services that stay TCP, and those that do not speak the protocol that their names give.
//!
//! A sidecar counts bytes that are not HTTP as a protocol error. The caller's sidecar counts those of a caller, and the called sidecar those
//! of a caller without one, and of the application. Source:
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/http/http_conn_man/stats>.
use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::Value;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::{listed, why::counters::EnvoyCounters};
use ursa_model::kind::dataplane::Dataplane;
use ursa_model::kind::mesh_service::{MeshService, TargetPort};
use ursa_model::labels::{K8S_NAMESPACE, WORKLOAD_NAME, ZONE};
use ursa_model::port_protocol::{self, ANNOTATION, PortProtocolDeclaration, PortProtocolFields, TCP, declare_command};
use ursa_model::{Kri, Labels};
use ursa_runtime::lease::Deadline;
use ursa_traffic::{Reason, outcome::INBOUND, picture::TrafficSummary};

use super::kubectl::Cluster;
use crate::kinds::part;
use crate::resource::reported_workload;

/// Maximum time to wait for the first call to each port.
const FIRST_CALLS: Duration = Duration::from_secs(6);
/// The pause between two readings of the statistics.
const PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of proxies of one workload whose statistics are read.
const PROXIES_PER_WORKLOAD: usize = 3;
/// Maximum number of calling workloads in other namespaces whose statistics are read.
const MAX_CALLERS: usize = 20;
/// A port speaks another protocol if it has a protocol error for this many successful requests, or fewer. Any HTTP server gets a few.
const SUCCESSES_PER_ERROR: u64 = 10;

/// A port of a Service whose protocol comes only from its name.
#[derive(Clone, Debug)]
struct NamedPort {
    /// The declaration that makes the port TCP.
    correction: PortProtocolDeclaration,
    name: String,
    target: TargetPort,
    selector: Labels,
    has_tcp_number: bool,
}

/// The ports of one namespace's Services that declare no protocol.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ports {
    /// The start of a command of kubectl for the cluster.
    kubectl: String,
    namespace: String,
    named: Vec<NamedPort>,
    /// The ports that stay TCP, although no name or number says that they are.
    undeclared: Vec<PortProtocolDeclaration>,
}

fn fields<'a>(service: &Service, port: &'a ServicePort) -> PortProtocolFields<'a> {
    let annotations = service.metadata.annotations.as_ref();
    let annotation = annotations.and_then(|all| all.get(&format!("{}{ANNOTATION}", port.port)));
    PortProtocolFields {
        number: port.port.unsigned_abs(),
        name: port.name.as_deref().unwrap_or_default(),
        target: match &port.target_port {
            Some(IntOrString::String(name)) => TargetPort::Name(name.clone()),
            Some(IntOrString::Int(number)) => TargetPort::Number(number.unsigned_abs()),
            None => TargetPort::Number(port.port.unsigned_abs()),
        },
        declared: port_protocol::declared(port.app_protocol.as_deref(), annotation.map(String::as_str)),
    }
}

/// A Dataplane as the REST API lists it.
#[derive(Deserialize)]
struct ListedProxy {
    name: String,
    labels: Labels,
    #[serde(flatten)]
    spec: Dataplane,
}

/// A MeshService as the REST API lists it.
#[derive(Deserialize)]
struct ListedService {
    kri: String,
    labels: Labels,
    spec: MeshService,
}

/// The protocol errors and successful requests that the sidecars have counted at one port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PortCounts {
    errors: u64,
    successes: u64,
}

impl PortCounts {
    /// Adds the counters of a listener. Only an inbound has the application behind it, and counts each request once.
    fn add(&mut self, reading: &EnvoyCounters, listener: &str, is_inbound: bool) {
        let http = |counter: &str| reading.get(&format!("http.{listener}.downstream_{counter}"));
        self.errors += http("cx_protocol_error");
        if is_inbound {
            self.errors += reading.get(&format!("cluster.{listener}.upstream_cx_protocol_error"));
            self.successes += http("rq_2xx") + http("rq_3xx");
        }
    }

    fn speaks_other_protocol(self) -> bool {
        self.errors > 0 && self.errors.saturating_mul(SUCCESSES_PER_ERROR) >= self.successes
    }
}

/// Returns the number of connections at an HTTP inbound on which a caller without a sidecar began TLS. No filter chain matches them.
fn refused_tls(reading: &EnvoyCounters, address: &str, port: u32) -> u64 {
    let host = if address.contains(':') {
        format!("[{}]", address.replace(':', "_"))
    } else {
        address.to_owned()
    };
    reading.get(&format!("listener.{host}_{port}.no_filter_chain_match"))
}

impl NamedPort {
    /// Adds up what the `proxies` have counted for this port, as its callers and as its servers.
    fn counts(&self, services: &[ListedService], proxies: &[(ListedProxy, EnvoyCounters)]) -> PortCounts {
        let (mut counts, mut sections) = (PortCounts::default(), BTreeSet::from([self.name.clone()]));
        if let TargetPort::Number(number) = &self.target {
            sections.insert(number.to_string());
        }
        let is_behind = |proxy: &ListedProxy| self.selector.iter().all(|(key, value)| proxy.labels.get(key) == Some(value));
        for (proxy, reading) in proxies.iter().filter(|(proxy, _)| is_behind(proxy)) {
            for inbound in proxy.spec.networking.inbound.iter().filter(|inbound| inbound.serves(&self.target)) {
                counts.add(reading, &format!("{INBOUND}{}", inbound.section()), true);
                counts.errors += refused_tls(reading, &proxy.spec.networking.address, inbound.port);
                // Callers reach a Pod of a headless Service at the number of its own port.
                sections.insert(inbound.port.to_string());
            }
        }
        let is_own = |service: &&ListedService| service.labels.get("k8s.kuma.io/service-name") == Some(&self.correction.service);
        for service in services.iter().filter(is_own) {
            let Ok(kri) = service.kri.parse::<Kri>() else { continue };
            for port in service.spec.ports.iter().filter(|port| sections.contains(&port.name)) {
                let listener = kri.clone().with_section(&port.name).to_string();
                proxies.iter().for_each(|(_, reading)| counts.add(reading, &listener, false));
            }
        }
        counts
    }
}

impl Ports {
    /// Reads the Services of a namespace. `reads_names` says whether a port's name gives its protocol in the mesh.
    pub(crate) fn read(cluster: &Cluster, namespace: &str, reads_names: bool) -> Result<Self> {
        let services = cluster.all::<Service>(namespace, "")?;
        Ok(Self::of(&services, &cluster.context, namespace, reads_names))
    }

    fn of(services: &[Service], context: &str, namespace: &str, reads_names: bool) -> Self {
        let mut found = Self {
            kubectl: format!("kubectl --context {context}"),
            namespace: namespace.to_owned(),
            ..Self::default()
        };
        for service in services {
            let ignore = service.metadata.annotations.as_ref().and_then(|all| all.get("kuma.io/ignore"));
            let spec = service
                .spec
                .as_ref()
                .filter(|_| ignore.is_none_or(|value| value != "true" && value != "enabled"));
            let Some((spec, selector)) = spec.and_then(|spec| Some((spec, spec.selector.as_ref()?))) else {
                continue;
            };
            let ports = spec
                .ports
                .iter()
                .flatten()
                .filter(|port| port.protocol.as_deref().is_none_or(|one| one == "TCP"));
            let all = Vec::from_iter(ports.map(|port| fields(service, port)));
            for port in all.iter().filter(|port| port.declared.is_none()) {
                let declaration = |protocol| PortProtocolDeclaration {
                    service: service.metadata.name.clone().unwrap_or_default(),
                    port: port.number,
                    protocol,
                };
                match port.by_name(&all) {
                    Some(TCP) => {}
                    Some(_) if reads_names => found.named.push(NamedPort {
                        correction: declaration(TCP),
                        name: port.name.to_owned(),
                        target: port.target.clone(),
                        selector: selector
                            .clone()
                            .into_iter()
                            .chain([(K8S_NAMESPACE.to_owned(), namespace.to_owned())])
                            .collect(),
                        has_tcp_number: port.has_tcp_number(),
                    }),
                    _ => found.undeclared.push(declaration(port.proposal())),
                }
            }
        }
        found
    }

    /// Returns the titles of some ports, and the command that declares them.
    fn describe(&self, ports: &[PortProtocolDeclaration]) -> (String, String) {
        let titles = listed(ports.iter().map(PortProtocolDeclaration::title));
        (titles, declare_command(&self.kubectl, &self.namespace, ports))
    }

    /// Returns the note about the ports that stay TCP, if there are any.
    pub(crate) fn staying_tcp(&self) -> Option<String> {
        let (titles, command) = self.describe(&self.undeclared);
        (!self.undeclared.is_empty()).then(|| {
            format!(
                "These ports stay TCP, so the mesh counts no failed requests there: {titles}. Declare each as http, http2, grpc or tcp. \
                 Check the proposed values, and run:\n  {command}"
            )
        })
    }

    /// Returns the risk of ports whose names give HTTP, although their numbers belong to other protocols. A sidecar counts no error if the
    /// server speaks first, as MySQL does: the connection hangs.
    pub(crate) fn risk(&self) -> Option<String> {
        let doubtful = self.named.iter().filter(|port| port.has_tcp_number);
        let doubtful = Vec::from_iter(doubtful.map(|port| port.correction.clone()));
        let (titles, command) = self.describe(&doubtful);
        (!doubtful.is_empty()).then(|| {
            format!(
                "the names of these ports give HTTP, but their numbers suggest TLS or a database: {titles}. Unless they speak plain \
                 HTTP, first run:\n  {command}"
            )
        })
    }

    /// Returns the message about the ports that do not speak the protocol of their names. Call it when the Pods have sidecars. It waits a few seconds for ports
    /// that have had no calls.
    pub(crate) fn verify(&self, client: &mut BlockingClient, mesh: &str, zone: &str) -> Result<Option<String>> {
        let deadline = Deadline::after(FIRST_CALLS);
        while !self.named.is_empty() {
            let services = client.list(&list_path(mesh, "meshservices", zone, &self.namespace), usize::MAX)?;
            let services = services.iter().map(typed).collect::<Result<Vec<ListedService>>>()?;
            let proxies = self.read_proxies(client, mesh, zone)?;
            let counts = Vec::from_iter(self.named.iter().map(|port| port.counts(&services, &proxies)));
            if counts.iter().all(|one| *one != PortCounts::default()) || deadline.has_passed() {
                return Ok(self.mismatch(&counts));
            }
            std::thread::sleep(PAUSE);
        }
        Ok(None)
    }

    /// Returns the message about the named ports that speak another protocol. `counts` has an entry for each named port.
    fn mismatch(&self, counts: &[PortCounts]) -> Option<String> {
        let wrong = self.named.iter().zip(counts).filter(|(_, counts)| counts.speaks_other_protocol());
        let wrong = Vec::from_iter(wrong.map(|(port, _)| port.correction.clone()));
        let (titles, command) = self.describe(&wrong);
        (!wrong.is_empty()).then(|| {
            format!(
                "calls fail with protocol errors, because these ports do not speak the protocol that their names give: {titles}. To \
                 correct that at once, run:\n  {command}"
            )
        })
    }

    /// Reads the statistics of the namespace's sidecars, and of other callers whose sidecars have answered calls to it with 400.
    fn read_proxies(&self, client: &mut BlockingClient, mesh: &str, zone: &str) -> Result<Vec<(ListedProxy, EnvoyCounters)>> {
        let mut all = client.list(&list_path(mesh, "dataplanes", zone, &self.namespace), usize::MAX)?;
        let traffic: TrafficSummary = client.read_as(&format!("/traffic?mesh={}&size=1000", part(mesh)))?;
        let refused = traffic.edges.iter().filter(|one| {
            let is_here = one.edge.to.zone == zone && one.edge.to.namespace == self.namespace;
            is_here && one.figures.reasons.iter().any(|count| count.reason == Reason::Status(400))
        });
        let callers = refused.map(|one| &one.edge.from);
        let callers = BTreeSet::from_iter(
            callers.filter(|from| !from.namespace.is_empty() && (from.zone != zone || from.namespace != self.namespace)),
        );
        for caller in callers.into_iter().take(MAX_CALLERS) {
            let path = list_path(mesh, "dataplanes", &caller.zone, &caller.namespace);
            all.extend(client.list(
                &format!("{path}&filter[labels.{WORKLOAD_NAME}]={}", part(&caller.workload)),
                PROXIES_PER_WORKLOAD,
            )?);
        }
        let (mut read, mut failure) = (Vec::<(&Value, _)>::new(), None);
        for listed in &all {
            if read
                .iter()
                .filter(|(other, _)| reported_workload(other) == reported_workload(listed))
                .count()
                >= PROXIES_PER_WORKLOAD
            {
                continue;
            }
            let proxy: ListedProxy = typed(listed)?;
            let path = format!("/meshes/{}/dataplanes/{}/stats?format=json", part(mesh), part(&proxy.name));
            let reading = client
                .get(&path)
                .and_then(|stats| EnvoyCounters::parse(stats.to_string().as_bytes()).map_err(Error::failed));
            match reading {
                Ok(reading) => read.push((listed, (proxy, reading))),
                // A Pod may be starting or ending.
                Err(error) => failure = Some(error),
            }
        }
        match failure.filter(|_| read.is_empty()) {
            Some(error) => Err(error),
            None => Ok(read.into_iter().map(|(_, proxy)| proxy).collect()),
        }
    }
}

/// Returns the path that lists the resources of one kind in one namespace of a zone.
fn list_path(mesh: &str, kind: &str, zone: &str, namespace: &str) -> String {
    let filters = format!(
        "filter[labels.{ZONE}]={}&filter[labels.{K8S_NAMESPACE}]={}",
        part(zone),
        part(namespace)
    );
    format!("/meshes/{}/{kind}?{filters}", part(mesh))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ports(ports: &Value, reads_names: bool) -> Ports {
        let service = json!({"metadata": {"name": "db"}, "spec": {"selector": {"app": "db"}, "ports": ports}});
        Ports::of(&[typed(&service).unwrap()], "east", "shop", reads_names)
    }

    #[test]
    fn plan_names_ports_that_stay_tcp_and_names_that_contradict_their_numbers() {
        let all = json!([
            {"name": "http", "port": 3306}, {"name": "web", "port": 81}, {"name": "redis", "port": 82},
            {"name": "own", "port": 83, "appProtocol": "tcp"}, {"name": "peers", "port": 84, "protocol": "UDP"},
        ]);
        let command = "kubectl --context east -n shop annotate --field-manager=ursactl service db";
        let (new, old) = (ports(&all, true), ports(&all, false));
        assert!(
            new.staying_tcp()
                .unwrap()
                .ends_with(&format!("{command} 81.service.kuma.io/protocol=http"))
        );
        assert!(
            new.risk()
                .unwrap()
                .ends_with(&format!("{command} 3306.service.kuma.io/protocol=tcp"))
        );
        assert!(old.staying_tcp().unwrap().contains("db:3306, db:81.") && old.risk().is_none());
        let usual = ports(&json!([{"name": "http", "port": 80}]), true);
        assert_eq!((usual.staying_tcp(), usual.risk()), (None, None));
    }

    #[test]
    fn protocol_errors_count_at_the_caller_and_at_the_called_sidecar() {
        let ports = ports(&json!([{"name": "http", "port": 80, "targetPort": 8080}]), true);
        let service = |name: &str, port: &str| {
            let labels = json!({"k8s.kuma.io/service-name": "db"});
            let spec = json!({"ports": [{"name": port, "port": 80}]});
            typed(&json!({"kri": format!("kri_msvc_default_east_shop_{name}_"), "labels": labels, "spec": spec})).unwrap()
        };
        let services = [service("db", "http"), service("db-0", "8080")];
        let (inbound, errors) = ("http.self_inbound_dp_8080.downstream_cx_protocol_error", 3);
        for (app, counter, successes, is_wrong) in [
            (
                "web",
                "http.kri_msvc_default_east_shop_db_http.downstream_cx_protocol_error",
                0,
                true,
            ),
            (
                "web",
                "http.kri_msvc_default_east_shop_db-0_8080.downstream_cx_protocol_error",
                0,
                true,
            ),
            (
                "web",
                "http.kri_msvc_default_east_shop_other_http.downstream_cx_protocol_error",
                0,
                false,
            ),
            ("db", "cluster.self_inbound_dp_8080.upstream_cx_protocol_error", 0, true),
            ("db", "listener.10.0.0.7_8080.no_filter_chain_match", 0, true),
            ("db", inbound, 30, true),
            ("db", inbound, 31, false),
            ("web", inbound, 0, false),
        ] {
            let networking = json!({"address": "10.0.0.7", "inbound": [{"port": 8080}]});
            let proxy = json!({"name": "a", "labels": {"app": app, K8S_NAMESPACE: "shop"}, "networking": networking});
            let good = json!({"name": "http.self_inbound_dp_8080.downstream_rq_2xx", "value": successes});
            let reading = EnvoyCounters::parse(json!({"stats": [{"name": counter, "value": errors}, good]}).to_string().as_bytes());
            let counts = ports.named[0].counts(&services, &[(typed(&proxy).unwrap(), reading.unwrap())]);
            let message = ports.mismatch(&[counts]).unwrap_or_default();
            assert_eq!(
                message.ends_with("service db 80.service.kuma.io/protocol=tcp"),
                is_wrong,
                "{counter}"
            );
        }
    }
}
