//! The table of Services: each shape of Service is called from a Pod with a sidecar and from one without.
//!
//! The shapes follow the fields of `ServiceSpec` in Kubernetes' API reference. Each has three sets of backends: with sidecars, without, and
//! mixed. The Pod without a sidecar proves that the expected answers are those of Kubernetes. The Pod with a sidecar must get the same
//! answers, or the Service must have an event that says what differs. `docs/reference/kubernetes-services.md` has this table for users.
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_test_kit::cluster::{CommandFailure, KubeTestCluster, TestNamespace, condition, wait, wait_for_list};

use crate::leaving::set_tls_mode;
use crate::shop::{address, secure_mesh, socket};

/// Where a client sends its calls.
#[derive(Clone, Copy, PartialEq)]
enum To {
    /// The Service's name, at this port.
    Name(u16),
    /// The address of each endpoint, at this port.
    Pods(u16),
    /// The last address of each endpoint, at this port. In a cluster with two IP families, it is of the second one.
    LastOfPods(u16),
    NodePort,
    /// The first of the Service's cluster IPs, at port 80. Its name may give BusyBox the other one, and BusyBox tries only one address.
    FirstIp,
    /// The last of the Service's cluster IPs, at port 80. In a cluster with two IP families, it is of the second one.
    LastIp,
}

struct Shape {
    name: &'static str,
    /// The fields of the spec. `$SET` is the name of the backends' set. Unless the fields name a selector, it selects that set.
    spec: &'static str,
    to: To,
    /// The backends' port that answers.
    answers: u16,
    /// The words of the Service's event, if strict mutual TLS refuses these calls.
    refused: Option<&'static str>,
}

const fn shape(name: &'static str, spec: &'static str, to: To, answers: u16) -> Shape {
    Shape {
        name,
        spec,
        to,
        answers,
        refused: None,
    }
}

const fn refused(words: &'static str, shape: Shape) -> Shape {
    Shape {
        refused: Some(words),
        ..shape
    }
}

const TWO_PORTS: &str = "ports: [{ name: a, port: 80, targetPort: http, appProtocol: http }, { name: b, port: 81, targetPort: 9090 }]";
const SHAPES: [Shape; 23] = [
    shape(
        "pod-address",
        "ports: [{ port: 80, targetPort: 5050, appProtocol: http }]",
        To::LastOfPods(5050),
        5050,
    ),
    shape("two-ports", TWO_PORTS, To::Name(80), 8080),
    shape("second-port", TWO_PORTS, To::Name(81), 9090),
    shape("same-number", "ports: [{ port: 9090 }]", To::Name(9090), 9090),
    shape("no-protocol", "ports: [{ port: 80, targetPort: 8080 }]", To::Name(80), 8080),
    shape("other-name", "ports: [{ port: 80, targetPort: metrics }]", To::Name(80), 8080),
    shape(
        "udp",
        "ports: [{ name: u, port: 80, targetPort: 9090, protocol: UDP }, { name: t, port: 80, targetPort: 9090 }]",
        To::Name(80),
        9090,
    ),
    shape(
        "headless",
        "clusterIP: None, ports: [{ port: 80, targetPort: http, appProtocol: http }]",
        To::Pods(8080),
        8080,
    ),
    shape("headless-too", "clusterIP: None, ports: [{ port: 9090 }]", To::Pods(9090), 9090),
    refused("lists no ports", shape("headless-bare", "clusterIP: None", To::Pods(7070), 7070)),
    shape(
        "not-ready",
        "publishNotReadyAddresses: true, ports: [{ port: 80, targetPort: 8080 }]",
        To::Name(80),
        8080,
    ),
    shape(
        "not-ready-headless",
        "clusterIP: None, publishNotReadyAddresses: true, ports: [{ port: 6060 }]",
        To::Pods(6060),
        6060,
    ),
    shape("listed", "selector: null, ports: [{ name: a, port: 80 }]", To::Name(80), 9090),
    shape(
        "affinity-http",
        "sessionAffinity: ClientIP, ports: [{ port: 80, targetPort: 8080, appProtocol: http }]",
        To::Name(80),
        8080,
    ),
    shape(
        "affinity-tcp",
        "sessionAffinity: ClientIP, ports: [{ port: 80, targetPort: 9090 }]",
        To::Name(80),
        9090,
    ),
    shape(
        "node-local",
        "internalTrafficPolicy: Local, ports: [{ port: 80, targetPort: 9090 }]",
        To::Name(80),
        9090,
    ),
    shape(
        "near",
        "trafficDistribution: PreferClose, ports: [{ port: 80, targetPort: 9090 }]",
        To::Name(80),
        9090,
    ),
    shape(
        "dual",
        "ipFamilyPolicy: PreferDualStack, ports: [{ port: 80, targetPort: 9090 }]",
        To::FirstIp,
        9090,
    ),
    shape(
        "dual-last",
        "ipFamilyPolicy: PreferDualStack, ports: [{ port: 80, targetPort: 9090 }]",
        To::LastIp,
        9090,
    ),
    shape(
        "alias",
        "selector: null, type: ExternalName, externalName: two-ports-$SET.$NAMESPACE.svc.cluster.local",
        To::Name(80),
        8080,
    ),
    shape(
        "node-port-name",
        "type: NodePort, ports: [{ port: 80, targetPort: 9090 }]",
        To::Name(80),
        9090,
    ),
    refused(
        "node ports",
        shape(
            "node-port",
            "type: NodePort, ports: [{ port: 80, targetPort: 9090 }]",
            To::NodePort,
            9090,
        ),
    ),
    // No cloud creates a load balancer of this class.
    refused(
        "load balancer",
        shape(
            "balancer",
            "type: LoadBalancer, loadBalancerClass: ursa.io/none, externalTrafficPolicy: Local, ports: [{ port: 80, targetPort: 9090 }]",
            To::NodePort,
            9090,
        ),
    ),
];

/// The sets of backends, each with the prefixes of its Pods' names. `in` has a sidecar, and `out` has none.
const SETS: [(&str, &[&str]); 3] = [("inside", &["in"]), ("outside", &["out"]), ("mixed", &["in", "out"])];
/// The answer to a call that has failed.
const FAILED: &str = "failed";

/// A Pod that answers its name and the called port. Its containers give port 8080 two names. All Pods share one node.
const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: $NAME, labels: { table: pod, $LABELS } }
spec:
  terminationGracePeriodSeconds: 1
  affinity: { podAffinity: { requiredDuringSchedulingIgnoredDuringExecution: [{ labelSelector: { matchLabels: { table: pod } }, topologyKey: kubernetes.io/hostname }] } }
  readinessGates: [$GATES]
  containers:
    - name: app
      image: $SHELL_IMAGE
      command: [sh, -c, "for p in 5050 6060 7070 8080 9090; do busybox mkdir /tmp/$p; echo $NAME:$p >/tmp/$p/index.html; busybox httpd -p $p -h /tmp/$p; done; trap exit TERM; sleep 86400 & wait"]
      ports: [{ name: http, containerPort: 8080 }]
    - name: exporter
      image: $SHELL_IMAGE
      command: [sh, -c, "trap exit TERM; sleep 86400 & wait"]
      ports: [{ name: metrics, containerPort: 8080 }]
---"#;

/// Starts the backends and the clients. A backend whose name ends with `-unready` has a readiness gate that never opens.
async fn start_pods(shop: &TestNamespace<'_>) -> Vec<Pod> {
    let (inside, outside) = ("inside: x, mixed: x", "outside: x, mixed: x, kuma.io/sidecar-injection: disabled");
    let pods = [
        ("in", inside),
        ("in-unready", inside),
        ("out", outside),
        ("out-unready", outside),
        ("client", "app: client"),
        ("plain", "kuma.io/sidecar-injection: disabled"),
    ];
    let manifest = |(name, labels): (&str, &str)| {
        let gates = if name.ends_with("-unready") {
            "{ conditionType: ursa.io/never }"
        } else {
            ""
        };
        POD.replace("$NAME:", &format!("{name}:"))
            .replace("$NAME,", &format!("{name},"))
            .replace("$LABELS", labels)
            .replace("$GATES", gates)
    };
    shop.apply(&pods.map(manifest).concat()).run().await;
    let all_run = |all: &[Pod]| all.len() == pods.len() && all.iter().all(|pod| condition(pod, "ContainersReady") == Some(true));
    wait_for_list(&shop.api(), "table=pod", "all Pods run", all_run).await
}

/// One shape with one set of backends.
struct Cell<'a> {
    shape: &'a Shape,
    /// The name of the Service.
    name: String,
    /// The Pods that Kubernetes sends the calls to.
    endpoints: Vec<&'a Pod>,
    addresses: Vec<String>,
}

impl Cell<'_> {
    fn manifest(&self, set: &str) -> String {
        let Self { shape, name, .. } = self;
        let selector = if shape.spec.contains("selector") {
            String::new()
        } else {
            format!("selector: {{ {set}: x }}, ")
        };
        let spec = shape.spec.replace("$SET", set);
        let mut manifest = format!("apiVersion: v1\nkind: Service\nmetadata: {{ name: {name} }}\nspec: {{ {selector}{spec} }}\n---\n");
        if shape.name == "listed" {
            let endpoints = Vec::from_iter(self.endpoints.iter().map(|pod| format!("{{ addresses: ['{}'] }}", address(pod)))).join(", ");
            let family = if address(self.endpoints[0]).contains(':') { "IPv6" } else { "IPv4" };
            manifest += &format!(
                "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
                 metadata: {{ name: {name}, labels: {{ kubernetes.io/service-name: {name} }} }}\n\
                 addressType: {family}\nports: [{{ name: a, port: 9090 }}]\nendpoints: [{endpoints}]\n---\n"
            );
        }
        manifest
    }

    fn find_addresses(&mut self, service: &Service) {
        let spec = service.spec.as_ref().unwrap();
        self.addresses = match self.shape.to {
            To::Name(port) => vec![format!("{}:{port}", self.name)],
            To::Pods(port) => self.endpoints.iter().map(|pod| socket(address(pod), port)).collect(),
            To::LastOfPods(port) => {
                let all = self
                    .endpoints
                    .iter()
                    .map(|pod| pod.status.as_ref().unwrap().pod_ips.as_ref().unwrap());
                all.map(|ips| socket(&ips.last().unwrap().ip, port)).collect()
            }
            To::NodePort => {
                let node = self.endpoints[0].status.as_ref().unwrap().host_ip.as_ref().unwrap();
                vec![socket(node, spec.ports.as_ref().unwrap()[0].node_port.unwrap().try_into().unwrap())]
            }
            To::FirstIp => vec![socket(spec.cluster_ip.as_ref().unwrap(), 80)],
            To::LastIp => vec![socket(spec.cluster_ips.as_ref().unwrap().last().unwrap(), 80)],
        };
    }

    /// Returns the answers that the endpoints give, of those that `include` accepts by their names.
    fn answers(&self, include: impl Fn(&str) -> bool) -> Answers {
        let names = self.endpoints.iter().map(|pod| pod.name_any()).filter(|name| include(name));
        names.map(|name| format!("{name}:{}", self.shape.answers)).collect()
    }

    fn as_in_kubernetes(&self) -> Expected {
        (self.answers(|_| true), None)
    }

    /// Returns what a client with a sidecar gets.
    fn in_mesh(&self, is_strict: bool) -> Expected {
        let (inside, outside) = (
            self.answers(|name| name.starts_with("in")),
            self.answers(|name| name.starts_with("out")),
        );
        let is_mixed = !inside.is_empty() && !outside.is_empty();
        let failed = |others: Answers| others.into_iter().chain([FAILED.to_owned()]).collect();
        match (self.shape.refused, self.shape.to) {
            (_, To::LastOfPods(_)) => self.as_in_kubernetes(),
            (Some(words), _) if is_strict && !inside.is_empty() => (failed(outside), Some(words)),
            (_, To::Pods(_)) if is_mixed => (self.answers(|_| true), Some("at their addresses in plain text")),
            // The event is on the Service that the alias names.
            _ if is_mixed && is_strict => (inside, (self.shape.name != "alias").then_some("get no calls")),
            _ if is_mixed => (self.answers(|_| true), (self.shape.name != "alias").then_some("in plain text")),
            _ if self.shape.name == "node-local" && !inside.is_empty() => (inside, Some("only a preference")),
            _ => self.as_in_kubernetes(),
        }
    }
}

type Answers = BTreeSet<String>;
/// The answers that a client gets, and the words of the Service's event.
type Expected = (Answers, Option<&'static str>);

/// Calls each cell from `client` until its answers are the expected ones. An answer of an unexpected endpoint makes a round fail.
async fn compare(shop: &TestNamespace<'_>, client: &str, cells: &[Cell<'_>], expected: impl Fn(&Cell<'_>) -> Expected) {
    let mut open: BTreeMap<&str, (&Cell<'_>, Answers)> = cells.iter().map(|cell| (cell.name.as_str(), (cell, Answers::new()))).collect();
    let check = async || {
        let calls = open.values().flat_map(|(cell, _)| {
            // Four calls for each endpoint make one that must get none show up.
            let times = if matches!(cell.shape.to, To::Pods(_) | To::LastOfPods(_)) {
                2
            } else {
                4 * cell.endpoints.len() + 4
            };
            cell.addresses
                .iter()
                .map(move |address| format!("call {} {address} {times}\n", cell.name))
        });
        let call = format!(
            "call() {{ for i in $(busybox seq $3); do echo $1 $(busybox timeout 5 wget -q -O- http://$2/ 2>/dev/null || echo {FAILED}); done; }}\n"
        );
        let output = shop.exec(client, &(call + &String::from_iter(calls))).output().await?.stdout;
        for (name, (_, answers)) in &mut open {
            *answers = output
                .lines()
                .filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
                .map(str::to_owned)
                .collect();
        }
        open.retain(|_, (cell, answers)| match cell.shape.spec.contains("sessionAffinity") {
            true => answers.len() != 1 || !answers.is_subset(&expected(cell).0),
            false => *answers != expected(cell).0,
        });
        let wrong = open
            .iter()
            .map(|(name, (cell, answers))| format!("\n{name}: {answers:?}, not {:?}", expected(cell).0));
        if open.is_empty() {
            Ok(())
        } else {
            Err(CommandFailure(wrong.collect()))
        }
    };
    wait(&format!("{client} gets the expected answers")).until(check).await;
    for cell in cells {
        if let Some(words) = expected(cell).1 {
            shop.event(&format!("reason=ServiceDiffers,involvedObject.name={}", cell.name), words)
                .await;
        }
    }
}

/// Waits until a datagram from `client` reaches each backend. BusyBox has no UDP server, so the backend's kernel counts it as undeliverable.
async fn udp_arrives(shop: &TestNamespace<'_>, client: &str) {
    for (set, backend) in [("inside", "in"), ("outside", "out")] {
        let undelivered = shop.exec(backend, "busybox awk '/^Udp: [0-9]/ { print $3 } /^Udp6NoPorts/' /proc/net/snmp*");
        let send = shop.exec(
            client,
            &format!("busybox timeout 0.3 busybox tftp -g -r x -l /dev/null udp-{set} 80; true"),
        );
        let before = undelivered.run().await;
        let has_arrived = async || {
            send.run().await;
            undelivered.run().await != before
        };
        wait(&format!("a datagram of {client} reaches {backend}")).until(has_arrived).await;
    }
}

#[tokio::test]
#[ignore = "needs a cluster: make test-platforms"]
async fn each_service_type_works_unchanged_or_gets_an_event() {
    let cluster = KubeTestCluster::shared().await;
    let shop = secure_mesh(&cluster, "table").await.namespace("table").await;
    set_tls_mode(&shop, "Permissive").await;
    let pods = start_pods(&shop).await;
    let (mut cells, mut manifests) = (Vec::new(), String::new());
    for (shape, (set, prefixes)) in SHAPES.iter().flat_map(|shape| SETS.map(|set| (shape, set))) {
        let is_endpoint = |pod: &&Pod| match pod.name_any().split_once('-') {
            Some((prefix, _)) => prefixes.contains(&prefix) && shape.spec.contains("publishNotReadyAddresses"),
            None => prefixes.contains(&pod.name_any().as_str()),
        };
        let cell = Cell {
            shape,
            name: format!("{}-{set}", shape.name),
            endpoints: pods.iter().filter(is_endpoint).collect(),
            addresses: Vec::new(),
        };
        manifests += &cell.manifest(set);
        cells.push(cell);
    }
    shop.apply(&manifests).run().await;
    for cell in &mut cells {
        cell.find_addresses(&shop.api::<Service>().get(&cell.name).await.unwrap());
    }

    compare(&shop, "plain", &cells, |cell| cell.as_in_kubernetes()).await;
    // Until a Service's MeshService has reached the client, its calls pass through to Kubernetes, and prove nothing about the mesh.
    let has_all = |listed: &[kube::api::DynamicObject]| {
        let mut of_mesh = cells
            .iter()
            .filter(|cell| !cell.name.ends_with("-outside") && !["alias", "headless-bare"].contains(&cell.shape.name));
        of_mesh.all(|cell| listed.iter().any(|service| service.name_any() == cell.name))
    };
    wait_for_list(
        &shop.custom("kuma.io/v1alpha1", "MeshService"),
        "",
        "the Services are in the mesh",
        has_all,
    )
    .await;
    cluster
        .zone()
        .await
        .wait_for("/_in-effect", "the proxies run them", |answer| answer["inEffect"] == true)
        .await;
    compare(&shop, "client", &cells, |cell| cell.in_mesh(false)).await;

    set_tls_mode(&shop, "Strict").await;
    shop.exec("plain", "wget -q -O- http://two-ports-inside/ || echo refused")
        .prints("refused")
        .await;
    compare(&shop, "client", &cells, |cell| cell.in_mesh(true)).await;
    udp_arrives(&shop, "client").await;
}
