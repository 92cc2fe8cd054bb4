//! Tests which protocols the ports of Pods and Services get, and what `ursactl check` says about them.

use serde_json::{Value, json};
use ursa_model::kind::mesh::{BY_NAME, POD_PORTS, PORT_PROTOCOLS};

use super::{
    shapes::{Zone, shaped},
    tests::{place, pod},
    *,
};
use crate::checks::Checks;

const NEW: &[(&str, &str)] = &[(PORT_PROTOCOLS, BY_NAME)];

/// Returns a Service whose ports are given as their name, their number and their target.
fn with_ports(name: &str, ports: &[(&str, u16, Value)]) -> Service {
    let ports = ports
        .iter()
        .map(|(name, port, target)| json!({"name": name, "port": port, "targetPort": target}));
    shaped(name, json!({"ports": Vec::from_iter(ports)}))
}

fn named(service: &str, port: &str) -> Service {
    with_ports(service, &[(port, 80, json!("http"))])
}

fn zone(mesh: &[(&str, &str)], services: Vec<Service>, pods: &[&Pod]) -> Zone {
    let mut zone = Zone::new(services);
    zone.label_mesh(mesh);
    zone.with(pods);
    zone
}

impl Zone {
    /// Returns the port, protocol and state of each inbound of a Pod.
    fn inbounds(&self, pod: &str) -> Vec<String> {
        let spec: Dataplane = self.get(Kind::Dataplane, pod).unwrap().spec().unwrap();
        let real = spec.networking.inbound.iter();
        let real = real.filter(|one| one.port != ursa_model::kind::dataplane::NO_SERVICE_PORT);
        real.map(|one| format!("{} {} {:?}", one.port, one.protocol(), one.state)).collect()
    }

    fn protocols(&self, service: &str) -> Vec<String> {
        self.spec(service).ports.into_iter().map(|port| port.app_protocol).collect()
    }

    fn findings(&self) -> String {
        let checks = Checks::default();
        checks.note_undeclared("shop", |_| true, self.cluster.wanted("shop", &self.view, &place()).undeclared);
        let all = checks.of_protocols().into_iter();
        all.map(|finding| format!("{}. {}\n", finding.message, finding.advice)).collect()
    }
}

#[test]
fn port_name_gives_the_protocol_only_in_a_mesh_that_reads_names() {
    let web = pod("web-1", true);
    let mut zone = zone(&[], vec![named("web", "http")], &[&web]);
    for (mesh, protocol, finding) in [
        (&[][..], "tcp", "service web 80.service.kuma.io/protocol=http"),
        (NEW, "http", ""),
        (
            &[(PORT_PROTOCOLS, "declared")],
            "tcp",
            "service web 80.service.kuma.io/protocol=http",
        ),
    ] {
        zone.label_mesh(mesh);
        zone.with(&[&web]);
        assert_eq!(zone.inbounds("web-1"), [format!("8080 {protocol} Ready")]);
        assert_eq!(zone.protocols("web"), [protocol]);
        let found = zone.findings();
        assert!(
            found.contains(finding) && found.lines().count() == usize::from(protocol == "tcp"),
            "{found}"
        );
    }
    zone.label_mesh(NEW);
    zone.with(&[]);
    assert_eq!(zone.protocols("web"), ["http"], "a Service without Pods");
}

#[test]
fn declared_protocol_wins_over_a_name() {
    let own = shaped(
        "web",
        json!({"ports": [{"name": "http", "port": 80, "targetPort": "http", "appProtocol": "tcp"}]}),
    );
    let mut annotated = named("web", "http");
    annotated
        .annotations_mut()
        .insert("80.service.kuma.io/protocol".into(), "tcp".into());
    let other = shaped("other", json!({"ports": [{"port": 81, "targetPort": 8080, "appProtocol": "tcp"}]}));
    for services in [vec![own], vec![annotated], vec![named("web", "http"), other]] {
        let zone = zone(NEW, services, &[&pod("web-1", true)]);
        assert_eq!(zone.inbounds("web-1"), ["8080 tcp Ready"]);
        assert_eq!((zone.protocols("web"), zone.findings()), (vec!["tcp".to_owned()], String::new()));
    }
}

#[test]
fn names_that_disagree_about_one_target_leave_it_tcp() {
    for services in [
        vec![with_ports("web", &[("http", 80, json!(8080)), ("https", 443, json!(8080))])],
        vec![with_ports("web", &[("http", 80, json!("http")), ("https", 443, json!(8080))])],
        vec![named("web", "http"), named("other", "grpc")],
    ] {
        let zone = zone(NEW, services, &[&pod("web-1", true)]);
        assert_eq!(zone.inbounds("web-1"), ["8080 tcp Ready"]);
        assert!(zone.protocols("web").iter().all(|protocol| protocol == "tcp"));
        assert_eq!(zone.findings(), "");
    }
}

#[test]
fn headless_service_gives_each_pod_the_protocol_of_the_name() {
    let ports = json!([{"name": "grpc-peers", "port": 80, "targetPort": 8080}]);
    let zone = zone(
        NEW,
        vec![shaped("web", json!({"clusterIP": "None", "ports": ports}))],
        &[&pod("web-1", true)],
    );
    let all = zone.view.list(Kind::MeshService).map(|service| service.spec["ports"].clone());
    let protocols = all
        .flat_map(|ports| ports.as_array().unwrap().clone())
        .map(|port| port["appProtocol"].clone());
    assert_eq!(Vec::from_iter(protocols), ["grpc"; 3]);
}

#[test]
fn check_lists_only_ports_that_default_to_tcp() {
    let ports = [("web", 80), ("peers", 7000), ("redis", 7001), ("main", 5432), ("https", 7002)];
    let service = with_ports("web", &ports.map(|(name, port)| (name, port, json!(port))));
    let found = zone(NEW, vec![service], &[&pod("web-1", true)]).findings();
    let command = "kubectl -n shop annotate --field-manager=ursactl service web 80.service.kuma.io/protocol=http \
        7000.service.kuma.io/protocol=tcp\n";
    assert!(found.contains("at web:80, web:7000.") && found.ends_with(command), "{found}");
}

/// Returns a Pod with these labels, which declares these ports.
fn labelled(labels: Value, ports: Value) -> Pod {
    let mut pod = json!(pod("web-1", true));
    json_patch::merge(&mut pod["metadata"]["labels"], &labels);
    pod["spec"]["containers"][0]["ports"] = ports;
    serde_json::from_value(pod).unwrap()
}

fn selecting(name: &str, selector: Value, protocol: &str) -> Service {
    shaped(
        name,
        json!({"selector": selector, "ports": [{"name": protocol, "port": 80, "targetPort": 8080}]}),
    )
}

#[test]
fn declared_port_takes_the_protocol_of_a_blue_green_service() {
    let green = labelled(json!({"color": "green", "slot": "b"}), json!([{"containerPort": 8080}]));
    for selector in [
        json!({"color": "blue"}),
        json!({"color": "blue", "slot": "a"}),
        json!({"app": null, "color": "blue"}),
        json!({"app": "web-primary"}),
    ] {
        let zone = zone(NEW, vec![selecting("web", selector.clone(), "http")], &[&green]);
        assert_eq!(zone.inbounds("web-1"), ["8080 http Ignored"], "{selector}");
    }
}

#[test]
fn blue_green_service_opens_no_port_and_overrides_no_protocol() {
    let blue = || selecting("web", json!({"color": "blue"}), "grpc");
    let green = |ports| labelled(json!({"color": "green"}), ports);
    let declared = green(json!([{"containerPort": 8080}]));
    let mut scraped = declared.clone();
    scraped.annotations_mut().insert("prometheus.io/port".into(), "8080".into());
    let tcp = Some("8080 tcp Ignored");
    for (mesh, other, pod, expected) in [
        (NEW, None, &green(json!([])), None),
        (&[NEW[0], (POD_PORTS, "services")][..], None, &declared, None),
        (NEW, None, &green(json!([{"name": "metrics", "containerPort": 8080}])), tcp),
        (NEW, None, &scraped, tcp),
        (NEW, None, &labelled(json!({}), json!([{"containerPort": 8080}])), tcp),
        (
            NEW,
            None,
            &labelled(json!({"app": "db", "color": "red"}), json!([{"containerPort": 8080}])),
            tcp,
        ),
        (NEW, Some(selecting("other", json!({"color": "red"}), "http")), &declared, tcp),
        (
            NEW,
            Some(selecting("own", json!({"color": "green"}), "own")),
            &declared,
            Some("8080 tcp Ready"),
        ),
    ] {
        let zone = zone(mesh, [blue()].into_iter().chain(other).collect(), &[pod]);
        assert_eq!(zone.inbounds("web-1"), expected.as_slice(), "{pod:?}");
    }
}
