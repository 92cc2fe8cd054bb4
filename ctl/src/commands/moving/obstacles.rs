//! Finds the gateways, external services and IPv6 settings that would stop working when a machine leaves Kuma. It does no I/O.
use std::collections::BTreeSet;

use serde_json::Value;
use ursa_ctl_client::error::Result;
use ursa_diagnosis::listed;
use ursa_model::kind::{mesh_external_service::EGRESS_ZONE, mesh_zone_address::EGRESS_WORKLOADS};
use ursa_model::labels;

use super::fields::{GatewaySpec, KumaGateway, Networking, Parsed, Specified, Tags};
use super::planes::Proxy;
use crate::clusters::waiting::require;
use crate::resource::{display_name, label, meta};

/// Fails if an external service lacks its egress. `proxies` are those of Ursa's zone, and `addresses` the MeshZoneAddresses of all zones.
pub(super) fn require_egresses(services: &[Value], proxies: &[&Proxy], addresses: &[Value]) -> Result<()> {
    let local = proxies
        .iter()
        .find(|proxy| proxy.is_connected() && proxy.label(labels::LISTENER_ZONE_EGRESS) == "enabled");
    let published = addresses.iter().filter(|one| !label(one, EGRESS_WORKLOADS).is_empty());
    let mut zones = BTreeSet::from_iter(published.map(|one| label(one, labels::ZONE)));
    zones.extend(local.into_iter().flat_map(|proxy| ["", proxy.label(labels::ZONE)]));
    let cut_off = listed(
        services
            .iter()
            .filter(|one| !zones.contains(label(one, EGRESS_ZONE)))
            .map(display_name),
    );
    require(
        cut_off.is_empty(),
        format!(
            "Ursa has no egress for the external services {cut_off}: run the ingress of each zone with --egress-port 10002, and a token with the tag {}=enabled",
            labels::LISTENER_ZONE_EGRESS
        ),
    )
}

/// Fails if a gateway's port would close, or its callers in other meshes would lose it. `old` is the machine's Dataplane, and `new` has the
/// labels of the converted one. `at_kuma` are the MeshGateways of all meshes, and `at_ursa` those of the machine's mesh.
pub(super) fn require_listeners(
    old: &Proxy,
    new: &Tags,
    at_kuma: &[Parsed<KumaGateway>],
    at_ursa: &[Parsed<Specified<GatewaySpec>>],
) -> Result<()> {
    let shared = at_kuma
        .iter()
        .filter(|one| one.conf.listeners.iter().any(|listener| listener.cross_mesh));
    let shared = listed(shared.map(|one| display_name(&one.resource)));
    require(
        shared.is_empty(),
        format!(
            "Ursa's sidecars cannot call the `crossMesh` listeners of {shared}: at Kuma, first replace them with ordinary listeners and external services"
        ),
    )?;
    let gateway = &old.networking().gateway;
    if !gateway.is_builtin() {
        return Ok(());
    }
    let selects = |wanted: &Tags, given: &Tags| {
        let mut wanted = wanted.iter();
        wanted.all(|(key, value)| value == "*" || [given, &old.labels].iter().any(|all| all.get(key) == Some(value)))
    };
    let serves = |port: &u64| {
        let own = at_ursa.iter().filter(|one| selects(&one.spec.target_ref.labels, new));
        own.flat_map(|one| &one.spec.listeners).any(|listener| listener.port == *port)
    };
    let own = at_kuma.iter().filter(|one| {
        let mut selectors = one.selectors.iter();
        meta(&one.resource).mesh == meta(&old.resource).mesh && selectors.any(|selector| selects(&selector.tags, &gateway.tags))
    });
    let ports = own.flat_map(|one| &one.conf.listeners).map(|listener| listener.port);
    let closed = listed(ports.filter(|port| !serves(port)).map(|port| port.to_string()));
    require(
        closed.is_empty(),
        format!(
            "no MeshGateway of Ursa has its ports {closed}: replace these listeners as the report of `ursactl migrate` says, or remove them at Kuma"
        ),
    )
}

/// Fails if Kuma's iptables rules may not work with Ursa's sidecar on a machine with an IPv6 address.
pub(super) fn require_redirection(networking: &Networking, has_ipv4: bool) -> Result<()> {
    let proxying = networking.transparent_proxying.as_ref();
    // A sidecar can get its redirection by a flag, so a Dataplane without outbounds may have one too.
    let is_redirected = proxying.is_some() || (networking.outbound.is_empty() && !networking.gateway.is_builtin());
    if !is_redirected || !networking.address.as_ref().is_some_and(|address| address.contains(':')) {
        return Ok(());
    }
    require(
        proxying.is_none_or(|ports| [None, ports.redirect_port_inbound].contains(&ports.redirect_port_inbound_v6)),
        "Ursa's sidecar has one inbound port for IPv4 and IPv6: first install the rules of Kuma 2.14, and remove `redirectPortInboundV6`",
    )?;
    require(
        has_ipv4,
        "its address is IPv6, but Ursa's virtual IPs are IPv4: give the machine any IPv4 address and a route for 240.0.0.0/4, unless it has them, and pass --has-ipv4",
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn external_service_needs_the_egress_of_its_zone() {
        let egress = Proxy::new(json!({"labels": {labels::LISTENER_ZONE_EGRESS: "enabled", labels::ZONE: "east"},
            "dataplaneInsight": {"subscriptions": [{}]}}))
        .unwrap();
        let addresses = [json!({"labels": {labels::ZONE: "west", EGRESS_WORKLOADS: "a"}})];
        let passes = |proxies: &[&Proxy]| {
            let services = ["", "east", "west", "north"].map(|zone| json!({"name": "bank", "labels": {EGRESS_ZONE: zone}}));
            services.map(|service| require_egresses(&[service], proxies, &addresses).is_ok())
        };
        assert_eq!(passes(&[&egress]), [true, true, true, false]);
        assert_eq!(passes(&[]), [false, false, true, false]);
    }

    #[test]
    fn gateway_moves_only_with_all_its_ports() {
        let tags = json!({"kuma.io/service": "edge"});
        let old = Proxy::new(json!({"mesh": "a", "dataplane": {"networking": {"gateway": {"type": "BUILTIN", "tags": tags}}}})).unwrap();
        let at_ursa = [("edge", 80), ("other", 81)]
            .map(|(name, port)| json!({"spec": {"targetRef": {"labels": {labels::WORKLOAD: name}}, "listeners": [{"port": port}]}}));
        for (mesh, listener, passes) in [
            ("a", json!({"port": 80}), true),
            ("a", json!({"port": 81}), false),
            ("b", json!({"port": 81}), true),
            ("b", json!({"port": 80, "crossMesh": true}), false),
        ] {
            let at_kuma = [json!({"name": "edge", "mesh": mesh, "selectors": [{"match": tags}], "conf": {"listeners": [listener]}})];
            let new = Tags::from([(labels::WORKLOAD.to_owned(), "edge".to_owned())]);
            let result = require_listeners(
                &old,
                &new,
                &Parsed::all(at_kuma.clone()).unwrap(),
                &Parsed::all(at_ursa.clone()).unwrap(),
            );
            assert_eq!(result.is_ok(), passes, "{at_kuma:?}");
        }
    }

    #[test]
    fn redirected_machine_needs_ipv4_and_one_inbound_port() {
        let apart = json!({"redirectPortInbound": 15006, "redirectPortInboundV6": 15010});
        for (networking, passes) in [
            (json!({"address": "10.0.0.1", "transparentProxying": apart}), [true, true]),
            (json!({"address": "fd00::1", "outbound": [{}]}), [true, true]),
            (json!({"address": "fd00::1"}), [false, true]),
            (json!({"address": "fd00::1", "transparentProxying": apart}), [false, false]),
        ] {
            assert_eq!(
                [false, true]
                    .map(|has_ipv4| require_redirection(&Parsed::<Networking>::new(networking.clone()).unwrap(), has_ipv4).is_ok()),
                passes,
                "{networking}"
            );
        }
    }
}
