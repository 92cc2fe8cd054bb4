//! Makes the Dataplane of a zone ingress from its settings. The advertised address is sent in the metadata of the Envoy node.
//!
//! As in Kuma 3, a zone proxy is a Dataplane with `networking.listeners`. Without a workload label it gets no identity.
use std::net::IpAddr;

use serde_json::{Value, json};
use ursa_model::labels::WORKLOAD;
use ursa_model::relay::{RELAY, THROUGH_PROXY, TUNNELS};
use ursa_proxy::ProxySpec;
use ursa_runtime::outbound::TcpConnector;

use crate::Config;

/// Key in Envoy's dynamic metadata for the host name or IP address at which other zones reach this ingress. While this proxy is connected,
/// the zone control plane builds the zone's MeshZoneAddress from the value.
pub const ADVERTISED_ADDRESS: &str = "ursa.io/advertised-address";
/// Key in the dynamic metadata: the port at which other zones reach this ingress, as decimal text.
pub const ADVERTISED_PORT: &str = "ursa.io/advertised-port";

/// Builds the identity and settings with which this zone ingress runs as a proxy. `config` must already be validated.
pub fn spec(config: &Config) -> ProxySpec {
    let mesh = config.meshes.first().cloned().unwrap_or_default();
    let mut spec = ProxySpec::new(mesh.clone(), &config.name);
    spec.is_ingress = true;
    spec.dataplane = Some(dataplane(config, &mesh).to_string());
    if config.relay.is_some() {
        return spec;
    }
    let advertised = config.advertised_address.clone().unwrap_or_else(|| config.address.to_string());
    let port = config.advertised_port.unwrap_or(config.port);
    spec.dynamic_metadata.insert(ADVERTISED_ADDRESS.to_owned(), advertised);
    spec.dynamic_metadata.insert(ADVERTISED_PORT.to_owned(), port.to_string());
    spec
}

fn dataplane(config: &Config, mesh: &str) -> Value {
    let listener =
        |kind: &str, name: &str, address: IpAddr, port: u16| json!({"type": kind, "address": address, "port": port, "name": name});
    let mut listeners = vec![listener("ZoneIngress", "ingress", config.address, config.port)];
    if let Some(port) = config.egress_port {
        listeners.push(listener("ZoneEgress", "egress", config.address, port));
    }
    let mut labels = config.labels.clone();
    labels.insert(WORKLOAD.to_owned(), config.workload.clone());
    let uses_proxy = config.relay.is_some() && TcpConnector::from_environment().has_proxy();
    labels.insert(TUNNELS.to_owned(), if uses_proxy { THROUGH_PROXY } else { "direct" }.to_owned());
    labels.extend(config.relay.clone().map(|relay| (RELAY.to_owned(), relay)));
    json!({
        "type": "Dataplane",
        "mesh": mesh,
        "name": config.name,
        "labels": labels,
        "networking": {"address": config.address, "listeners": listeners},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_dataplane_matches_the_demo() {
        let config = Config {
            address: "127.0.2.2".parse().unwrap(),
            egress_port: Some(10002),
            ..Config::default()
        };
        let spec = spec(&config);
        let made: Value = serde_json::from_str(spec.dataplane.as_deref().unwrap()).unwrap();
        let wanted = json!({
            "type": "Dataplane", "mesh": "default", "name": "zone-ingress",
            "labels": {"kuma.io/workload": "zone-ingress", "ursa.io/tunnels": "direct"},
            "networking": {"address": "127.0.2.2", "listeners": [
                {"type": "ZoneIngress", "address": "127.0.2.2", "port": 10001, "name": "ingress"},
                {"type": "ZoneEgress", "address": "127.0.2.2", "port": 10002, "name": "egress"},
            ]},
        });
        assert_eq!(made, wanted);
        assert_eq!(
            (spec.mesh.as_str(), spec.name.as_str(), spec.proxy_type.as_str()),
            ("default", "zone-ingress", "dataplane")
        );
        assert_eq!(spec.dynamic_metadata[ADVERTISED_ADDRESS], "127.0.2.2");
        assert_eq!(spec.dynamic_metadata[ADVERTISED_PORT], "10001");
    }

    #[test]
    fn advertised_address_may_differ_from_the_listen_address() {
        let config = Config {
            advertised_address: Some("lb.example".into()),
            advertised_port: Some(443),
            ..Config::default()
        };
        let spec = spec(&config);
        assert_eq!(spec.dynamic_metadata[ADVERTISED_ADDRESS], "lb.example");
        assert_eq!(spec.dynamic_metadata[ADVERTISED_PORT], "443");
        assert!(
            !spec.dataplane.unwrap().contains("lb.example"),
            "Envoy listens where it is, not where it is reached"
        );
    }
}
